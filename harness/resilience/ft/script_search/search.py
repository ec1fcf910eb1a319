"""Chooses the states from which a script is restarted, and collects what goes wrong."""

import os
import shlex
import stat
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np
from msgspec.structs import replace

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import (
    as_sentence,
    format_duration,
    format_size,
    join_words,
    name_some,
    pluralize,
)
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.known_violations import (
    KnownViolations,
    SearchInterrupted,
    identify,
    refusal,
)
from emucoll.harness.resilience.ft.schema import FuzzResult, ScriptSearch, Violation
from emucoll.harness.resilience.ft.script_search.judge import Judge, kind_of_steps
from emucoll.harness.resilience.ft.script_search.report import describe_crash
from emucoll.harness.resilience.ft.script_search.runs import Request, Run, run_script
from emucoll.harness.resilience.ft.script_search.states import (
    NATIVE_CODE,
    State,
    Tree,
    contents_of,
    find_states,
    most_different_first,
)
from emucoll.harness.resilience.ft.search_spec import ScriptSearchSpec
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.runtime.layer.names import shorten, without_numbers
from emucoll.harness.runtime.layer.places import paths_in_use
from emucoll.harness.runtime.layer.workspace import Workspace, private_files
from emucoll.harness.runtime.processes.pool import ProcessPool
from emucoll.harness.runtime.script.fit.population import JobShape, Population
from emucoll.harness.runtime.script.fit.search import FEWEST_SAMPLES, HELD_OUT
from emucoll.harness.runtime.script.run import parse_script, paths_of_job
from emucoll.harness.runtime.script.save_log import MAX_BYTES
from emucoll.harness.spec.options.run import complete_spec
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import installed_torch

_REQUIRED_SAVES = 2
"""A pass needs each change of the first save, which has no checkpoint to fall back on, and of the
second, which may damage one. Later saves repeat these, apart from changes such as a first removal.
"""
_MAX_PARALLEL = 4
"""Each restart has several processes with PyTorch, which need about 2 GiB together."""
_MAX_ALL_REAL = 16
"""Up to this size, the search lets all ranks run if a few are not enough."""
_MIN_RESTART_S, _RESTART_FACTOR = 60.0, 5.0
"""A restart may take this many times as long as the first run, or else this time."""


class _NeedsMoreRanks(Exception):
    """The answers or the files of absent ranks would leave the search undecided."""

    def __init__(self, count: int) -> None:
        self.count = count


def search(spec: ScriptSearchSpec, progress: Progress) -> tuple[FuzzResult, int]:
    """Return what the search has found, and the exit code. Raises UsageError, HarnessError, and
    RunFailed for a script that cannot be searched.
    """
    if spec.budget_s <= 0:
        raise UsageError(f"--budget is {spec.budget_s:g} s: expected more than 0")
    known, began_s = KnownViolations(spec.accept, spec.compare), time.monotonic()
    source = parse_script(job := _job_of(spec))
    paths = paths_in_use(source, spec.script_args)
    installed_torch()
    with private_files() as files, files.watching(paths, paths_of_job(job, source)):
        may_add_ranks = not (spec.real or spec.real_ranks)
        while True:
            try:
                attempt = _Search(spec, known, files, began_s, progress, may_add_ranks)
                result, exit_code = attempt.run()
                break
            except _NeedsMoreRanks as needed:
                progress.note(f"The script needs more real ranks, so {needed.count} now run.")
                spec = _with_real_ranks(spec, needed.count)
    result.warnings[:0] = files.warnings
    return result, exit_code


def _job_of(spec: ScriptSearchSpec) -> Spec:
    """Return the checked spec of a run. A rank that started late would write its files late, so
    the real ranks are fixed. Raises UsageError.
    """
    names = "script", "script_args", "nranks", "real", "real_ranks", "cluster", "deadline_s"
    fields = {name: getattr(spec, name) for name in (*names, "ranks_per_host")}
    if not spec.real and not spec.real_ranks:
        fields["real_ranks"] = (max(0, spec.nranks - 1),)
    return complete_spec({**fields, "world": "virtual"})


def _with_real_ranks(spec: ScriptSearchSpec, count: int) -> ScriptSearchSpec:
    """Return the search with the first and the last rank, and others that are unlike them."""
    if count == spec.nranks:
        return replace(spec, real="all", real_ranks=())
    job = _job_of(spec)
    everyone = Population(JobShape(job.nranks, job.host_map.most), np.arange(job.nranks))
    added = everyone.unlike(job.real_ranks, count - len(job.real_ranks))
    return replace(spec, real_ranks=tuple(sorted([*job.real_ranks, *added])))


class _Search:
    def __init__(
        self,
        spec: ScriptSearchSpec,
        known: KnownViolations,
        files: Workspace,
        began_s: float,
        progress: Progress,
        may_add_ranks: bool,
    ) -> None:
        self._spec, self._known, self._folder = spec, known, files.new_folder()
        self._confinement, self._may_add_ranks = files.confinement, may_add_ranks
        self._began_s, self._progress = began_s, progress
        self._job = _job_of(spec)
        cores = len(os.sched_getaffinity(0))
        self._pool = ProcessPool(1 if spec.real else min(cores, _MAX_PARALLEL))
        self._read_logs: set[str] = set()
        self._trusts_answers = True
        self._restarts: list[tuple[State, Run]] = []
        self._tried: dict[State, Run] = {}
        """This includes the states that a restart from another one stands for."""

    def run(self) -> tuple[FuzzResult, int]:
        with self._pool:
            self._record()
            self._learn_from_complete_checkpoints()
            required = self._required_states()
            try:
                self._try(required)
                if not self._spec.crash_after and all(map(self._known.accepts, self._violations())):
                    self._try(self._states)
            except KeyboardInterrupt:
                raise SearchInterrupted(self._conclude(required)[0]) from None
        if not self._violations() and any(run.error for run in self._tried.values()):
            self._ask_for_better_answers()
        return self._conclude(required)

    # -- what makes a script searchable

    def _ask_for_ranks(self, count: int) -> None:
        """Raise _NeedsMoreRanks if fewer are running, and if more can."""
        has_fewer = not self._spec.real and len(self._job.real_ranks) < count
        if self._may_add_ranks and has_fewer and self._left_s() > 0:
            raise _NeedsMoreRanks(count)

    def _ask_for_better_answers(self) -> None:
        """All ranks make the answers exact. In a larger job, a few more let them be fitted."""
        nranks = self._spec.nranks
        self._ask_for_ranks(nranks if nranks <= _MAX_ALL_REAL else FEWEST_SAMPLES)

    def _refuse(self, problem: str, advice: str) -> Exception:
        what = f"{self._spec.script} {problem}"
        return refusal(RunError(code=ErrorCode.INVALID_INPUT, what=what, next=advice))

    def _record(self) -> None:
        self._progress.step("searching", 0.0, "recording a run without faults", time_left_s=None)
        began_s = time.monotonic()
        [self._first] = self._run_all([self._request(None)])
        limit_s = max(_MIN_RESTART_S, _RESTART_FACTOR * (time.monotonic() - began_s))
        self._job = replace(self._job, deadline_s=min(limit_s, self._job.deadline_s))
        if self._first.lacks_witnesses:
            self._ask_for_ranks(HELD_OUT + 1)
        self._require_clean_run(self._first)
        self._states = self._find_states()
        sizes = (size for state in self._states for _, size in contents_of(state.tree).values())
        if not any(sizes):
            advice = (
                "Let it save about three times. Logs and what unconfined native code writes do not "
                "count."
            )
            raise self._refuse("never saves, so there is nothing to search", advice)
        if not self._first.steps(kind_of_steps(self._first)):
            advice = "A step is that of an optimizer, or else a pass of a loop `for step in`."
            raise self._refuse("makes no step that emucoll can see", advice)

    def _require_clean_run(self, run: Run) -> None:
        for event in run.events:
            if event.kind == "too-large":
                problem = f"saves more than the {format_size(MAX_BYTES)} that a search keeps"
                advice = f"Use a smaller model or fewer saves. It had got to {shorten(event.path)}."
                raise self._refuse(problem, advice)
        if run.error is None:
            return
        if run.error.code == ErrorCode.DEADLINE:
            raise self._refuse("does not end", "Give it a few steps only, or raise --deadline.")
        problem = "cannot be run"
        if run.is_scripts_failure and not run.had_inexact_answers:
            problem = "fails without any fault"
        elif run.is_scripts_failure or run.error.code == ErrorCode.UNDECIDED:
            self._ask_for_better_answers()
            problem = "fails without any fault, perhaps because not all of its ranks ran"
        advice = "If `emucoll run` passes, rank 0 may not wait for the other ranks' files."
        what = f"{self._spec.script} {problem}. {run.error.what}"
        raise refusal(replace(run.error, what=what, next=run.error.next or advice))

    def _find_states(self) -> list[State]:
        return find_states(self._first.events, kind_of_steps(self._first), self._read_logs)

    def _learn_from_complete_checkpoints(self) -> None:
        """Restart from the first saves, which shows what the script restores."""
        complete = [state for state in self._states if state.is_between_saves and state.steps]
        # A script may note its progress at every step, so the first states need not be saves.
        new_at = {state.steps for state in self._states if state.repeat < _REQUIRED_SAVES}
        first_saves = [state for state in complete if state.steps in new_at]
        for references in (first_saves[: 2 * _REQUIRED_SAVES], complete[-_REQUIRED_SAVES:]):
            self._try(references, is_limited=False)
            self._judge = Judge(self._first, self._tried, complete)
            if any(run.error or self._judge.has_resumed(run) for run in self._tried.values()):
                break
        else:
            advice = "Give it the arguments with which it resumes, and a save before its last step."
            raise self._refuse("ignores its checkpoint, since every restart begins anew", advice)
        runs = list(self._tried.values())
        if all(run.error and run.had_inexact_answers for run in runs):
            self._ask_for_better_answers()
            # No restart has shown that the answers of the absent ranks are good enough.
            self._trusts_answers = False
        self._read_logs = {without_numbers(path) for run in runs for path in run.reads()}
        self._states, self._tried = self._find_states(), {}

    # -- restarting

    def _required_states(self) -> list[State]:
        wanted = self._spec.crash_after
        if wanted is None:
            return [state for state in self._states if state.repeat < _REQUIRED_SAVES]
        named = [state for state in self._states if state.name in (wanted, f"{wanted}#1")]
        if not named:
            raise UsageError(
                f"--crash-after {wanted}: the script made no such change. Its lines may have "
                "moved, so search again without this option."
            )
        return named

    def _left_s(self) -> float:
        return self._began_s + self._spec.budget_s - time.monotonic()

    def _request(self, tree: Tree | None) -> Request:
        return Request(
            spec=self._job, folder=self._folder, confinement=self._confinement, tree=tree
        )

    def _run_all(self, requests: Sequence[Request]) -> list[Run]:
        return self._pool.map(run_script, requests, lambda *_: None)

    def _try(self, states: Sequence[State], is_limited: bool = True) -> None:
        """Restart from these states until the budget is used up."""
        pending = most_different_first(states, self._read_logs)
        while True:
            for state in pending:
                if (run := self._equivalent_restart(state)) is not None:
                    self._tried[state] = run
            pending = [state for state in pending if state not in self._tried]
            if not pending or (is_limited and self._left_s() < 0):
                return
            share = max(
                len(self._tried) / len(self._states), 1 - self._left_s() / self._spec.budget_s
            )
            detail = f"restarted from {len(self._tried):,} of {len(self._states):,} states"
            self._progress.step("searching", min(1.0, share), detail, time_left_s=None)
            batch = pending[: self._pool.max_processes]
            requests = [self._request(state.tree) for state in batch]
            self._restarts += zip(batch, self._run_all(requests), strict=True)

    def _equivalent_restart(self, state: State) -> Run | None:
        """Return a restart that had the same names, and has read none of the files that differ."""
        contents = contents_of(state.tree, self._read_logs)
        for other, run in self._restarts:
            others = contents_of(other.tree, self._read_logs)
            if others.keys() == contents.keys():
                differing = {path for path in contents if contents[path] != others[path]}
                files = {path for path in differing if stat.S_ISREG(state.tree[path].mode)}
                if files == differing and differing.isdisjoint(run.reads(with_appends=True)):
                    return run
        return None

    # -- the result

    def _errors(self) -> Iterator[tuple[State, RunError, bool]]:
        """Yield the restarts that went wrong, and whether that is certainly the script's fault."""
        for state in filter(self._tried.__contains__, self._states):
            run = self._tried[state]
            if run.error is not None:
                is_exact = self._trusts_answers or not run.had_inexact_answers
                yield state, run.error, run.is_scripts_failure and is_exact
            elif (error := self._judge.find_error(state, run)) is not None:
                yield state, error, error.code != ErrorCode.UNDECIDED

    def _violations(self) -> list[Violation]:
        by_id = defaultdict(list)
        for state, error, is_certain in self._errors():
            if is_certain:
                # A file that is empty and one that is cut off fail in two ways at the same line.
                detail = self._tried[state].failed_code or without_numbers(error.what)
                by_id[identify(replace(error, traceback=[]), detail)].append((state, error))
        violations = []
        for name, failures in by_id.items():
            # Failing although there is an earlier checkpoint says more than in the first save.
            later = (failure for failure in failures if failure[0].repeat)
            state, error = next(later, failures[0])
            violation = Violation(
                id=name,
                what=error.what,
                seed=0,
                faults=1,
                command=self._command(state),
                schedules=len(failures),
                calls=sorted({failed.cause.location for failed, _ in failures}),
                error=error,
                crash=describe_crash(state, contents_of(state.tree, self._read_logs)),
            )
            violations.append(violation)
        return sorted(violations, key=lambda violation: -(violation.schedules or 0))

    def _command(self, state: State) -> str:
        spec = self._spec
        usual = ScriptSearchSpec(script=spec.script, nranks=spec.nranks)
        words = ["emucoll", "ft", "fuzz", "--script", spec.script, "-np", str(spec.nranks)]
        for name in ("real", "cluster", "ranks_per_host"):
            if getattr(spec, name) != getattr(usual, name):
                words += [f"--{name.replace('_', '-')}", str(getattr(spec, name))]
        if spec.real_ranks:
            words += ["--real-ranks", ",".join(map(str, spec.real_ranks))]
        if spec.deadline_s != usual.deadline_s:
            words += ["--deadline", f"{spec.deadline_s:g}s"]
        words += ["--crash-after", state.name]
        return shlex.join([*words, "--", *spec.script_args] if spec.script_args else words)

    def _conclude(self, required: Sequence[State]) -> tuple[FuzzResult, int]:
        warnings = []
        undecided = [
            (state, error) for state, error, is_certain in self._errors() if not is_certain
        ]
        if undecided:
            state, error = undecided[0]
            reason = " ".join(filter(None, [as_sentence(error.what), error.cause, error.next]))
            text = (
                f"emucoll could not judge {pluralize(len(undecided), 'restart')}. The first is "
                f"`{self._command(state)}`. {reason}"
            )
            warnings.append(RunWarning(code="undecided-schedules", text=text))
        missing = sum(state not in self._tried for state in required)
        if missing and self._left_s() < 0:
            text = (
                f"The budget of {format_duration(self._spec.budget_s)} left "
                f"{pluralize(missing, 'state')} of the first saves untried. Raise --budget."
            )
            warnings.append(RunWarning(code="budget", text=text))
        result = FuzzResult(
            kind="measured",
            environment=read_environment("virtual"),
            ok=False,
            warnings=warnings,
            schedules=len(self._tried),
            violations=self._violations(),
            seconds=time.monotonic() - self._began_s,
            not_checked=list(self._gaps()),
            script_search=ScriptSearch(
                spec=self._spec,
                steps=self._judge.total_steps,
                states=len(self._states),
                restarts=len(self._restarts),
                undecided=len(undecided),
                compared=sorted({part.name for part in self._judge.restored}),
            ),
        )
        return self._known.judge(result, warnings[0].text if warnings else None)

    def _gaps(self) -> Iterator[str]:
        if not self._judge.restored:
            yield (
                "No restart began a step with weights that the first run had, so emucoll could not "
                "check what is loaded. That needs an optimizer, and a save before the last step."
            )
        elif parts := self._judge.uncompared_parts():
            yield f"Even a complete checkpoint does not restore {name_some(parts, 6)} exactly."
        if not any(
            state.repeat and state.steps < self._judge.total_steps for state in self._states
        ):
            yield "What a second save leaves was not checked. Save twice before the last step."
        if self._judge.loses_schedule():
            yield (
                "After a restart, the learning rate takes values that the first run never had. "
                "The checkpoint may lack the scheduler's state."
            )
        if self._first.commands:
            commands = join_words(self._first.commands)
            yield f"No crash came within the programs that {commands} starts."
        if natives := sorted({shorten(s.path) for s in self._states if s.cause is NATIVE_CODE}):
            yield (
                f"Native code changes {name_some(natives, 3)}. No crash came within such a change, "
                "so no restart has met half of it."
            )
        if not self._spec.real and len(self._job.real_ranks) < self._spec.nranks:
            ranks = join_words([str(rank) for rank in self._job.real_ranks])
            yield f"Only ranks {ranks} ran, and the others' files appeared together (--real all)."
        yield (
            "The ranks wrote in one order, with rank 0 ahead. Buffers, schedulers, random numbers "
            "and the position in the data were not compared. No signal handler ran, no write "
            "failed, and no restart crashed again. A loss of power, which also loses data that was "
            "never synced, was not tested."
        )
