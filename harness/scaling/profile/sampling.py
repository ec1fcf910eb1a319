"""Samples the processes of a run and counts the stacks by role: with py-spy, and with perf for real
servers.

Nothing else is measured in a sampled run. A short run brings its ranks up again and again, on the
same servers, until there are enough samples.
"""

import math
import os
import re
import signal
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec

from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.report.progress import Silent
from emucoll.harness.results.schema import RunFailed, RunResult, RunWarning
from emucoll.harness.runtime.tcp.loopback import run
from emucoll.harness.scaling.estimate.recording.source_lines import users_functions
from emucoll.harness.scaling.profile.folding import (
    OUTSIDE_USERS_CODE,
    computing_line,
    fold_to_algorithm,
    fold_to_users_code,
    keep_whole,
)
from emucoll.harness.scaling.profile.hot_functions import is_in_allgather
from emucoll.harness.scaling.profile.library.recorder import Recorder
from emucoll.harness.scaling.profile.measure import count_all_roots
from emucoll.harness.scaling.profile.samplers import SAMPLE_INTERVAL_S, PySpy
from emucoll.harness.scaling.profile.samples import RoleSamples
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec

MIN_SAMPLED_S = 3.0
"""The time in seconds for which a run is sampled at least, if MAX_BRING_UPS allows."""
MAX_BRING_UPS = 16
"""The most times that a sampled run brings its ranks up."""
TOOL_TIMEOUT_S = 20.0
"""The seconds that a sampling tool has to begin, and to end."""
_IGNORED_FRAMES = (
    *("<frozen importlib", "_run_module_code", "ThreadedChildWatcher._do_waitpid"),
    *("ProgramRun.__init__ (emucoll/", "Worker.close (emucoll/", "Runner.close (asyncio/"),
)
"""Parts of stacks that are no work of a run: imports, a thread that waits for a process to end,
patching a worker for a program, and closing it.
"""
_BETWEEN_BRING_UPS = re.compile(
    r"(^|;)_(serve|prepare) \(emucoll/harness/runtime/tcp/worker\.py:\d+\)$|^$"
)
"""Matches a worker's stacks between two bring-ups, when it frees what the last one left."""
_IN_EVENT_LOOP = re.compile(r"(^|;)(Runner\.run \(asyncio/|EpollSelector\.select \()[^;]*$")
"""Matches a stack whose innermost function is the event loop: it waits there, and also does work of
its own there.
"""


class SamplingFailed(Exception):
    """Raised where a run could not be sampled. Its text has the reason and the remedy."""


class Sampler:
    """Samples all processes of one run."""

    def __init__(
        self, real: Set[str] = frozenset(), by_line: bool = False, with_controller: bool = False
    ) -> None:
        """Find the sampling tools. `real` names the servers ("root", "store") that run native code,
        which takes perf to sample. With `by_line`, workers' frames have their running lines.
        `with_controller` samples this process, too. Raises SamplingFailed where py-spy is missing.
        """
        py_spy = PySpy.find()
        if py_spy is None:
            raise SamplingFailed("py-spy is missing. Run `pip install py-spy`.")
        self._py_spy, self._by_line, self._with_controller = py_spy, by_line, with_controller
        self._recorders = {name: Recorder(with_main_thread=False) for name in real}
        self._recordings = ExitStack()
        self._tool_processes: dict[str, subprocess.Popen[bytes]] = {}
        self._folder = tempfile.TemporaryDirectory(prefix="emucoll-")
        self.unsampled: dict[str, str] = {}
        """Real servers that were not sampled, and why."""

    def __enter__(self) -> Sampler:
        return self

    def __exit__(self, *exception: Any) -> None:
        """End all tools that still run, and remove their files."""
        for process in self._tool_processes.values():
            if process.poll() is None:
                process.kill()
            process.wait()
        self._folder.cleanup()
        self._recordings.__exit__(*exception)

    def attach(self, pids: Mapping[str, int]) -> None:
        """Sample these processes (name → pid) until they end. Returns when every tool has begun or
        given up, or after TOOL_TIMEOUT_S.
        """
        sampled = {name: pid for name, pid in pids.items() if name != "controller"}
        if self._with_controller:
            sampled["controller"] = os.getpid()
        for name, pid in sampled.items():
            if name in self._recorders:
                self._recordings.enter_context(self._recorders[name].record(pid, SAMPLE_INTERVAL_S))
                continue
            by_line = self._by_line and name.startswith("worker")
            with self._log_file(name).open("wb") as log:
                self._tool_processes[name] = subprocess.Popen(
                    self._py_spy.command(pid, self._samples_file(name), by_line),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    # In a process group of its own the tool does not get the terminal's Ctrl-\,
                    # with which the user asks emucoll for stacks, and which would end the tool.
                    process_group=0,
                )
        deadline = time.monotonic() + TOOL_TIMEOUT_S
        while time.monotonic() < deadline:
            if all(self._began_or_ended(name) for name in self._tool_processes):
                return
            time.sleep(0.005)

    def _began_or_ended(self, name: str) -> bool:
        """Return whether the tool that samples `name` has begun or given up."""
        if self._tool_processes[name].poll() is not None:
            return True
        return self._py_spy.has_begun(self._log(name))

    def collect(self) -> dict[str, Counter[str]]:
        """Return by role how often each stack was seen. Call it when the run is over. Raises
        SamplingFailed where no process could be sampled.
        """
        # Each tool ends with the process that it samples. The controller is this very process,
        # which goes on, so its tool has to be stopped.
        if self._with_controller:
            self._tool_processes["controller"].send_signal(signal.SIGINT)
        self._recordings.close()
        by_role: dict[str, Counter[str]] = {}
        for name, recorder in self._recorders.items():
            if recorder.failure is not None:
                self.unsampled[name] = recorder.failure
            elif recorder.stacks:
                by_role[name] = recorder.stacks
        for name, process in self._tool_processes.items():
            try:
                process.wait(TOOL_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
            output = self._samples_file(name)
            stacks = self._py_spy.stacks(output) if output.exists() else Counter[str]()
            if relevant := keep_bring_up_stacks(stacks):
                role = "rank" if name.startswith("worker") else name
                by_role.setdefault(role, Counter()).update(relevant)
        # A very short run may end between two samples, which is no failure.
        if not by_role and not self._py_spy.has_begun(self._log("worker 0")):
            raise SamplingFailed(self._explain_no_samples())
        return by_role

    def _explain_no_samples(self) -> str:
        """Return the reason why py-spy saw nothing, with a remedy where it is known."""
        # Every run has a worker 0, so its log stands for all.
        if "ermission" in self._log("worker 0"):  # "permission", with or without a capital P
            return (
                "py-spy is not allowed to inspect other processes. Run as root, give the container "
                "CAP_SYS_PTRACE, or set kernel.yama.ptrace_scope to 0."
            )
        last_line = self._log("worker 0").rpartition("\n")[2]
        return f"py-spy recorded no samples ({last_line or 'it printed no reason'})."

    def _log(self, name: str) -> str:
        """Return the output so far of the tool that samples the process `name`."""
        file = self._log_file(name)
        return file.read_text(errors="replace").strip() if file.exists() else ""

    def _log_file(self, name: str) -> Path:
        """Return the file with the output of the tool that samples the process `name`."""
        return Path(self._folder.name) / f"{name}.log"

    def _samples_file(self, name: str) -> Path:
        """Return the file with the samples of the process `name`."""
        return Path(self._folder.name) / f"{name}.raw"


def keep_bring_up_stacks(stacks: Mapping[str, int]) -> Counter[str]:
    """Return the sample counts without the stacks that are no part of a bring-up: imports, and a
    worker's cleanup between two bring-ups.
    """
    return Counter(
        {
            stack: count
            for stack, count in stacks.items()
            if not any(frame in stack for frame in _IGNORED_FRAMES)
            and not _BETWEEN_BRING_UPS.search(stack)
        }
    )


def drop_idle_samples(stacks: Counter[str], cpu_s: float | None) -> Counter[str]:
    """Remove samples of the event loop that cannot have used CPU.

    A process that is woken often looks busy where it waits. So the loop keeps only as many samples
    as fit into the `cpu_s` that the role used; None, where that is not known, removes nothing.
    """
    if cpu_s is None:
        return stacks
    in_loop = {stack: count for stack, count in stacks.items() if _IN_EVENT_LOOP.search(stack)}
    loop_samples = sum(in_loop.values())
    busy_samples = cpu_s / SAMPLE_INTERVAL_S
    # All samples outside the loop count as busy. What they leave over was used in the loop.
    busy_in_loop = max(0.0, busy_samples - stacks.total() + loop_samples)
    kept_share = min(1.0, busy_in_loop / max(1, loop_samples))
    kept = {stack: round(count * kept_share) for stack, count in in_loop.items()}
    remaining = +Counter({**stacks, **kept})  # unary plus drops the counts of 0
    return remaining or stacks  # never drop all: callers divide by the number of samples


def limit_outside_samples(
    folded: Counter[tuple[str, ...]], program_cpu_s: float, total_cpu_s: float
) -> Counter[tuple[str, ...]]:
    """Remove the samples outside a program that its measured share of the CPU does not allow.

    On a busy machine, a worker that waits for a core looks busy. It mostly loses its core in a
    system call, and these are outside the program.
    """
    outside = (OUTSIDE_USERS_CODE,)
    inside_count = folded.total() - folded[outside]
    if not inside_count:
        return folded
    allowed = round(inside_count * (total_cpu_s - program_cpu_s) / program_cpu_s)
    return +Counter({**folded, outside: min(folded[outside], allowed)})


def _sampled_cpu_s(result: RunResult, role: str, bring_ups: int) -> float | None:
    """Return the CPU seconds of a role while it was sampled, or None. Ranks report only their last
    bring-up, which is multiplied by `bring_ups`.
    """
    work = result.work.ranks if role == "rank" else getattr(result.work, role)
    if work is None or work.cpu_s is None:
        return None
    return float(work.cpu_s) * (bring_ups if role == "rank" else 1)


def sample(
    spec: ProfileSpec, totals_s: Mapping[int, float], progress: Progress
) -> tuple[list[RoleSamples], list[RunWarning]]:
    """Run each size once more and sample it. `totals_s` is how long a run of each size takes.

    Returns the samples, and warnings for what was not sampled. Raises RunFailed if a run is
    interrupted.
    """
    sampled: list[RoleSamples] = []
    unsampled: dict[str, str] = {}
    warnings: list[RunWarning] = []
    for index, n in enumerate(spec.n):
        progress(f"sampling {n:,} ranks", index / len(spec.n))
        # A short run initializes its ranks several times, so that there are enough samples.
        bring_ups = min(MAX_BRING_UPS, math.ceil(MIN_SAMPLED_S / max(totals_s[n], 1e-3)))
        if not spec.workload.supports("restarts"):  # starting new processes each time takes long
            bring_ups = min(bring_ups, spec.repeat)
        try:
            sampled += _sample_size(spec, n, bring_ups, unsampled)
        except SamplingFailed as error:
            remaining_sizes = ", ".join(map(str, spec.n[index:]))
            text = f"No functions were sampled at {remaining_sizes} ranks. {error}"
            warnings.append(RunWarning(code="not-sampled", text=text))
            break
    # A server may do too little at small sizes to be seen, so warn only if no size has samples.
    warnings += [
        RunWarning(code="not-sampled", text=f"The real {role} was not sampled. {reason}")
        for role, reason in unsampled.items()
        if role not in {samples.role for samples in sampled}
    ]
    return sampled, warnings


def _sample_size(
    spec: ProfileSpec, n: int, bring_ups: int, unsampled: dict[str, str]
) -> Iterator[RoleSamples]:
    """Sample `bring_ups` initializations of `n` ranks, and yield the samples of each role. Real
    servers that were not seen are added to `unsampled`. Raises SamplingFailed, and RunFailed if a
    run is interrupted.
    """
    # A program cannot restart on the same store, which has its keys, so it needs several runs.
    runs, restarts = (1, bring_ups - 1) if spec.workload.supports("restarts") else (bring_ups, 0)
    run_spec = msgspec.structs.replace(spec.real_run_spec(n), restarts=restarts)
    resolved = resolve(run_spec)
    has_users_code = bool(users_functions(resolved))
    stacks_by_role: dict[str, Counter[str]] = defaultdict(Counter)
    cpu_by_role: dict[str, float] = defaultdict(float)
    program_cpu_s = 0.0
    for _ in range(runs):
        with Sampler(spec.real_servers, has_users_code, spec.sample_controller) as sampler:
            result = _run_sampled(run_spec, sampler)
            program_cpu_s += 0.0 if result.program is None else result.program.cpu_s
            for role, stacks in sampler.collect().items():
                cpu_s = _sampled_cpu_s(result, role, restarts + 1)
                stacks_by_role[role] += drop_idle_samples(stacks, cpu_s)
                cpu_by_role[role] += cpu_s or 0.0
            unsampled |= sampler.unsampled
    steps_run = sum(gather.rounds(n, run_spec.steps) for gather in resolved.plan.gathers)
    all_steps = sum(gather.schedule.rounds(n) for gather in resolved.plan.gathers)
    for role, stacks in stacks_by_role.items():
        fold: Callable[[Sequence[str]], tuple[str, ...]] = fold_to_algorithm
        if role == "controller" or role in spec.real_servers:
            fold = keep_whole
        elif role == "rank" and has_users_code:
            fold = fold_to_users_code
        folded, in_allgathers, lines = Counter[tuple[str, ...]](), Counter[object](), Counter[str]()
        for text, count in stacks.items():
            stack = text.split(";")
            folded[shown := fold(stack)] += count
            in_allgathers[shown] += count if is_in_allgather(stack) else 0
            if fold is fold_to_users_code and (line := computing_line(stack)) is not None:
                lines[line] += count
        if role == "rank" and program_cpu_s:
            folded = limit_outside_samples(folded, program_cpu_s, cpu_by_role[role])
        yield RoleSamples(
            role=role,
            n=n,
            roots=count_all_roots(resolved) if role == "root" else 1,
            bring_ups=bring_ups,
            steps=all_steps / steps_run if steps_run else 1.0,  # scales up AllGathers cut short
            every_s=cpu_by_role[role] / folded.total() or SAMPLE_INTERVAL_S,  # CPU per sample
            stacks=[list(stack) for stack, _ in folded.most_common()],
            counts=[count for _, count in folded.most_common()],
            allgather_counts=[in_allgathers[stack] for stack, _ in folded.most_common()],
            by_line=fold is fold_to_users_code,
            lines=dict(lines),
        )


def _run_sampled(spec: Spec, sampler: Sampler) -> RunResult:
    """Run `spec` under `sampler`. Raises SamplingFailed, and RunFailed if it is interrupted."""
    result = run(spec, Silent(), sampler.attach)
    if result.exit_code == INTERRUPTED:
        raise RunFailed(result)
    if result.error is not None:
        evidence = "" if result.error.evidence is None else f" ({result.error.evidence})"
        restarts = " It initializes the ranks several times, as --restarts does."
        raise SamplingFailed(
            f"The run for sampling failed: {result.error.what.rstrip('.')}{evidence}."
            f"{restarts if spec.restarts else ''}"
        )
    return result
