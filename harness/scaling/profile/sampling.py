"""Samples the processes of a run and counts the stacks by role: with py-spy, and with perf for real
servers.

Nothing else is measured in a sampled run. A short run brings its ranks up again and again, on the
same servers, until there are enough samples.
"""

import math
import os
import re
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping, Set
from pathlib import Path

import msgspec

from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.report.progress import Silent
from emucoll.harness.results.schema import RunFailed, RunResult, RunWarning
from emucoll.harness.runtime.tcp.loopback import run
from emucoll.harness.scaling.profile.samplers import SAMPLE_INTERVAL_S, Perf, PySpy, Tool
from emucoll.harness.scaling.profile.samples import RoleSamples
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.resolved import resolve

MIN_SAMPLED_S = 3.0
"""The time in seconds for which a run is sampled at least, if MAX_BRING_UPS allows."""
MAX_BRING_UPS = 16
"""The most times that a sampled run brings its ranks up."""
TOOL_TIMEOUT_S = 20.0
"""The seconds that a sampling tool has to begin, and to end."""
_IGNORED_FRAMES = ("<frozen importlib", "_run_module_code", "ThreadedChildWatcher._do_waitpid")
"""Parts of stacks that are no work of a run: imports, and a thread that waits for a process to
end.
"""
_BETWEEN_BRING_UPS = re.compile(
    r"(^|;)_(serve|prepare) \(emucoll/harness/runtime/tcp/worker\.py:\d+\)$|^$"
)
"""Matches a worker's stacks between two bring-ups, when it frees what the last one left."""
_IN_EVENT_LOOP = re.compile(r"(^|;)(Runner\.run \(asyncio/|EpollSelector\.select \()[^;]*$")
"""Matches a stack whose innermost function is the event loop: it waits there, and also does work of
its own there.
"""
NO_PERF = (
    "perf is missing, which sees what runs without Python: install linux-perf (Debian) or "
    "linux-tools (Ubuntu)"
)


class SamplingFailed(Exception):
    """Raised where a run could not be sampled. Its text says why, and what to do."""


class Sampler:
    """Samples all processes of one run."""

    def __init__(self, real: Set[str] = frozenset()) -> None:
        """Find the tools. `real` names the servers that do not run Python. Raises NotSampled where
        py-spy is missing.
        """
        py_spy = PySpy.find()
        if py_spy is None:
            raise SamplingFailed("py-spy is missing: pip install py-spy")
        self._py_spy, self._perf = py_spy, Perf.find() if real else None
        self._real = real
        self._tools: dict[str, Tool] = {}
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._folder = tempfile.TemporaryDirectory(prefix="emucoll-")
        self.unseen: dict[str, str] = {}
        """Real servers that were not sampled, and why."""

    def __enter__(self) -> "Sampler":
        """Return self. Sampling begins with `attach`."""
        return self

    def __exit__(self, *_: object) -> None:
        """End all tools that still run, and remove their files."""
        for process in self._running.values():
            if process.poll() is None:
                process.kill()
            process.wait()
        self._folder.cleanup()

    def attach(self, pids: Mapping[str, int]) -> None:
        """Sample these processes (name → pid) and this one until they end. Returns when every tool
        has begun or given up, or after TOOL_TIMEOUT_S.
        """
        for name, pid in {**pids, "controller": os.getpid()}.items():
            tool = self._perf if name in self._real else self._py_spy
            if tool is None:
                self.unseen[name] = NO_PERF
                continue
            self._tools[name] = tool
            with self._log_file(name).open("wb") as said:
                self._running[name] = subprocess.Popen(
                    tool.command(pid, self._samples_file(name)),
                    stdin=subprocess.DEVNULL,
                    stdout=said,
                    stderr=said,
                    process_group=0,  # Ctrl-\ asks for stacks, and would end the tool
                )
        until = time.monotonic() + TOOL_TIMEOUT_S
        while time.monotonic() < until:
            if all(self._began_or_ended(name) for name in self._running):
                return
            time.sleep(0.005)

    def _began_or_ended(self, name: str) -> bool:
        """Return whether the tool that samples `name` has begun or given up."""
        if self._running[name].poll() is not None:
            return True
        return self._tools[name].has_begun(
            self._log_file(name).read_bytes(), self._samples_file(name)
        )

    def collect(self) -> dict[str, Counter[str]]:
        """Return by role how often each stack was seen. Call it when the run is over. Raises
        NotSampled where no process could be sampled.
        """
        # The other tools end with the processes that they sample; this process goes on.
        self._running["controller"].send_signal(2)
        found: dict[str, Counter[str]] = {}
        for name, process in self._running.items():
            try:
                process.wait(TOOL_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
            output = self._samples_file(name)
            stacks = self._tools[name].stacks(output) if output.exists() else Counter[str]()
            if name in self._real and not stacks:
                self.unseen[name] = f"perf saw nothing: {self._last_log_line(name)}"
            elif of_run := keep_bring_up_stacks(stacks):
                role = "rank" if name.startswith("worker") else name
                found.setdefault(role, Counter()).update(of_run)
        if not found:
            raise SamplingFailed(self._explain_no_samples())
        return found

    def _explain_no_samples(self) -> str:
        """Return the reason why py-spy saw nothing, with a remedy where it is known."""
        if "ermission" in self._log("worker 0"):
            return (
                "py-spy may not look into other processes here: run as root, give the container "
                "CAP_SYS_PTRACE, or set kernel.yama.ptrace_scope to 0"
            )
        return f"py-spy saw nothing: {self._last_log_line('worker 0')}"

    def _last_log_line(self, name: str) -> str:
        """Return the last line that a tool printed."""
        return next(reversed(self._log(name).split("\n")), "") or "it said nothing"

    def _log(self, name: str) -> str:
        """Return all that a tool printed."""
        said = self._log_file(name)
        return said.read_text(errors="replace").strip() if said.exists() else ""

    def _log_file(self, name: str) -> Path:
        """Return the file that takes what a tool prints."""
        return Path(self._folder.name) / f"{name}.said"

    def _samples_file(self, name: str) -> Path:
        """Return the file to which a tool writes its samples."""
        return Path(self._folder.name) / f"{name}.raw"


def keep_bring_up_stacks(stacks: Mapping[str, int]) -> Counter[str]:
    """Return the stacks without those from before and between bring-ups."""
    return Counter(
        {
            stack: count
            for stack, count in stacks.items()
            if not any(each in stack for each in _IGNORED_FRAMES)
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
    waiting = {stack: count for stack, count in stacks.items() if _IN_EVENT_LOOP.search(stack)}
    most = max(0.0, cpu_s / SAMPLE_INTERVAL_S - stacks.total() + sum(waiting.values()))
    left = min(1.0, most / max(1, sum(waiting.values())))
    kept = {stack: round(count * left) for stack, count in waiting.items()}
    found = Counter({**stacks, **kept})
    return +found or stacks


def _cpu_s(result: RunResult, role: str, bring_ups: int) -> float | None:
    """Return the CPU seconds of a role while it was sampled, or None. Ranks report only their last
    bring-up, which is multiplied by `bring_ups`.
    """
    work = result.work.ranks if role == "rank" else getattr(result.work, role)
    if work is None or work.cpu_s is None:
        return None
    return float(work.cpu_s) * (bring_ups if role == "rank" else 1)


def sample(
    spec: ProfileSpec,
    totals_s: Mapping[int, float],
    progress: Callable[[str, float], None],
) -> tuple[list[RoleSamples], list[RunWarning]]:
    """Run each size once more and sample it. `totals_s` is how long a run of each size takes.

    Returns the samples, and warnings for what was not sampled. Raises RunFailed where a run is
    interrupted.
    """
    found: list[RoleSamples] = []
    unseen: dict[str, str] = {}
    warnings: list[RunWarning] = []
    for number, n in enumerate(spec.n):
        progress(f"samples: {n} ranks", number / len(spec.n))
        bring_ups = min(MAX_BRING_UPS, math.ceil(MIN_SAMPLED_S / max(totals_s[n], 1e-3)))
        of_run = msgspec.structs.replace(spec.real_run_spec(n), restarts=bring_ups - 1)
        try:
            with Sampler(spec.real_servers) as sampler:
                result = run(of_run, Silent(), sampler.attach)
                if result.exit_code == INTERRUPTED:
                    raise RunFailed(result)
                if result.error is not None:
                    raise SamplingFailed(
                        f"the run failed: {result.error.what} ({result.error.evidence}); it "
                        "brings the ranks up several times, as --restarts does"
                    )
                by_role = sampler.collect()
                unseen |= sampler.unseen
        except SamplingFailed as error:
            sizes = ", ".join(map(str, spec.n[number:]))
            text = f"functions were not seen at {sizes} ranks: {error}"
            warnings.append(RunWarning(code="not-sampled", text=text))
            break
        resolved = resolve(of_run)
        plan, roots = resolved.plan, max(1, resolved.nroots)
        ran = sum(gather.rounds(n, of_run.steps) for gather in plan.gathers)
        steps = sum(gather.schedule.rounds(n) for gather in plan.gathers) / max(1, ran)
        for role, seen in by_role.items():
            took_s = _cpu_s(result, role, bring_ups)
            counts = drop_idle_samples(seen, took_s)
            found.append(
                RoleSamples(
                    role=role,
                    n=n,
                    roots=roots if role == "root" else 1,
                    bring_ups=bring_ups,
                    steps=steps if ran else 1.0,
                    every_s=took_s / counts.total() if took_s else SAMPLE_INTERVAL_S,
                    stacks=[stack.split(";") for stack, _ in counts.most_common()],
                    counts=[count for _, count in counts.most_common()],
                )
            )
    warnings += [
        RunWarning(code="not-sampled", text=f"no function of the real {role} was seen: {why}")
        for role, why in unseen.items()
        if role not in {each.role for each in found}  # it may do too little for few ranks
    ]
    return found, warnings
