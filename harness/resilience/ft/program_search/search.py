"""Chooses the schedules of a search, and reduces those that fail to one example of each kind."""

import math
import os
import random
import shlex
import time
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple, get_args

from msgspec.structs import replace

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.exit_codes import USAGE
from emucoll.harness.formatting import as_sentence, format_duration, pluralize
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.known_violations import (
    KnownViolations,
    SearchInterrupted,
    identify,
    refusal,
)
from emucoll.harness.resilience.ft.program_search.faults import FaultChooser
from emucoll.harness.resilience.ft.program_search.gaps import gaps_in_code, gaps_in_faults
from emucoll.harness.resilience.ft.program_search.trial import Outcome, Point, Trial, run_trial
from emucoll.harness.resilience.ft.schema import FuzzResult, ProgramSearch, Violation
from emucoll.harness.resilience.ft.search_spec import (
    STORE_FAULTS,
    FaultKind,
    SearchSpec,
    check_search,
    format_command,
)
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.runtime.failure.recovery import (
    PROGRAMS_FAILURES,
)
from emucoll.harness.runtime.processes.pool import ProcessPool
from emucoll.harness.runtime.simulation.program_faults import GRACE_S
from emucoll.harness.spec.faults import Outage
from emucoll.harness.spec.options.run import complete_spec
from emucoll.harness.spec.program import ProgramWorkload
from emucoll.harness.spec.run import Spec
from emucoll.loading import find_program, look_in_working_folder, own_search_path
from emucoll.programs.modules import root_of
from emucoll.programs.usage import Usage
from emucoll.source_files import loaded_files

Schedule = tuple[Outage, ...]
_BATCH = 256
"""The number of schedules that are handed to the pool at a time."""
_MAX_BASELINE_CPU_S = 30.0
_MIN_TRIAL_CPU_S, _TRIAL_CPU_FACTOR = 20.0, 20.0
"""A schedule may use this many times the CPU time of the run without faults, or else this time."""
_EXAMPLES_TRIED = 3
"""How many schedules of one kind are replayed in a new process, until one fails again."""


class _Tried(NamedTuple):
    schedule: Schedule
    outcome: Outcome


def search(spec: SearchSpec, progress: Progress) -> tuple[FuzzResult, int]:
    """Return what the search has found, and the exit code. Raises UsageError, HarnessError, and
    RunFailed for a program that cannot be searched.
    """
    check_search(spec)
    known = KnownViolations(spec.accept, spec.compare)
    look_in_working_folder()
    find_program(spec.program)  # this says at once if native code cannot be confined
    # Two processes have different seeds for their hashes, which shows a program that depends on it.
    processes = max(2, len(os.sched_getaffinity(0)))
    with ProcessPool(processes, has_own_seeds=True) as pool:
        return _Search(spec, _job_without_faults(spec), pool, progress).run(known)


class _Search:
    def __init__(self, spec: SearchSpec, job: Spec, pool: ProcessPool, progress: Progress) -> None:
        self._spec, self._job, self._pool = spec, job, pool
        self._progress = progress
        self._began_s = time.monotonic()
        self._search_path = own_search_path()
        self._baseline = Outcome()
        self._max_cpu_s = _MAX_BASELINE_CPU_S
        self._tried: dict[Schedule, Outcome] = {}
        self._violations: dict[object, list[_Tried]] = {}
        self._undecided: list[_Tried] = []
        self._singles: dict[Point, list[Schedule]] = {}
        self._planned = self._timed_out = 0
        self._usage = Usage()
        self._entered: set[tuple[str, int]] = set()

    def run(self, known: KnownViolations) -> tuple[FuzzResult, int]:
        self._progress.step("searching", 0.0, "running without faults", time_left_s=None)
        self._baseline = baseline = self._run_without_faults()
        self._max_cpu_s = max(_MIN_TRIAL_CPU_S, _TRIAL_CPU_FACTOR * baseline.cpu_s)
        self._faults = FaultChooser(self._spec, self._job.host_map, baseline)
        # If time runs out, each line should have been tried once rather than one of them often.
        for point in sorted(baseline.points, key=lambda point: point.nth):
            if faults := list(self._faults.at(point)):
                self._singles[point] = [(fault,) for fault in faults]
        if not self._singles:
            hint = ". SIGTERM needs a handler" if "term" in self._spec.faults else ""
            raise UsageError(
                f"program {self._spec.program}: it makes no call before which one of these faults "
                f"could strike{hint}"
            )
        singles = [schedule for schedules in self._singles.values() for schedule in schedules]
        self._planned = len(singles) + self._spec.seeds
        rng, triples = random.Random(self._spec.first_seed), self._spec.seeds // 3
        try:
            self._try(singles)
            self._try(self._extend(1, self._spec.seeds - triples, rng))
            self._try(self._extend(2, triples, rng))
            return self._conclude(known)
        except KeyboardInterrupt:
            found = [self._describe(same[0], same) for same in self._violations.values()]
            result, _ = known.judge(
                self._result(found, self._undecided_warnings()), "It was interrupted."
            )
            raise SearchInterrupted(result) from None

    # -- running schedules

    def _run_spec(self, schedule: Schedule) -> Spec:
        deadline_s = self._job.deadline_s
        # After each fault, the job may have to begin again.
        expected_s = self._baseline.ended_s * (1 + len(schedule))
        expected_s += sum(fault.back_s or 0.0 for fault in schedule)
        expected_s += sum(GRACE_S for fault in schedule if fault.what == "term")
        if expected_s > deadline_s / 2:  # the faults alone must not make the job look hung
            deadline_s += math.ceil(expected_s)
        return replace(self._job, inject=schedule, deadline_s=deadline_s)

    def _command(self, schedule: Schedule) -> str:
        # Without a fault, a run needs this option also to end a store together with its host.
        is_private = self._usage.changes_files or bool(self._usage.exit_handlers) or not schedule
        run = replace(self._run_spec(schedule), private_files=is_private)
        return _python_path_for(self._spec.program) + format_command(run)

    def _trial(self, schedule: Schedule) -> Trial:
        spec = self._run_spec(schedule)
        return Trial(
            spec=spec,
            search_path=self._search_path,
            max_cpu_s=self._max_cpu_s,
        )

    def _simulate(self, trials: Sequence[Trial], pool: ProcessPool | None = None) -> list[Outcome]:
        outcomes = (pool or self._pool).map(run_trial, trials, lambda *_: None)
        return [outcome for outcome in outcomes if outcome is not None]

    def _run_without_faults(self) -> Outcome:
        """Return the run without faults. Raises RunFailed if it is no basis for a search."""
        trial = self._trial(())
        outcomes = []
        # The first runs alone, since two at a time could collide, as over a port.
        for count in (1, 2, 2):
            outcomes += self._simulate([trial] * count)
            self._note_coverage(outcomes[-1])
            if error := _why_not_searchable(outcomes, self._spec.program):
                command = f"To see this run, use `{self._command(())}`."
                raise refusal(replace(error, next=f"{error.next or ''} {command}".strip()))
        return outcomes[-1]

    def _try(self, schedules: Sequence[Schedule]) -> None:
        """Simulate schedules until the budget is used up, and sort them by their outcome."""
        not_after = self._began_s + self._spec.budget_s
        for first in range(0, len(schedules), _BATCH):
            if time.monotonic() > not_after:
                return
            batch = schedules[first : first + _BATCH]
            trials = [replace(self._trial(schedule), not_after=not_after) for schedule in batch]
            outcomes = self._pool.map(run_trial, trials, self._show_progress)
            for schedule, outcome in zip(batch, outcomes, strict=True):
                if outcome is not None:
                    self._add(_Tried(schedule, outcome))

    def _show_progress(self, done_in_batch: int, _outcome: object) -> None:
        done = len(self._tried) + done_in_batch
        used = (time.monotonic() - self._began_s) / self._spec.budget_s
        detail = f"{pluralize(done, 'schedule')} simulated"
        if self._violations:
            detail += f", {pluralize(len(self._violations), 'kind')} of violation found"
        self._progress.step("searching", min(1.0, max(used, done / self._planned)), detail, None)

    def _note_coverage(self, outcome: Outcome) -> None:
        self._usage.update(outcome.usage)
        self._entered |= outcome.entered
        outcome.entered = set()  # thousands of outcomes are kept

    def _add(self, tried: _Tried) -> None:
        self._tried[tried.schedule] = outcome = tried.outcome
        self._note_coverage(outcome)
        error = _mistake_of(outcome)
        if error is not None:
            command = f"To see this run, use `{self._command(tried.schedule)}`."
            raise refusal(replace(error, next=f"{error.next} {command}"))
        if self._faults.has_forced_timeout(*tried):
            self._timed_out += 1
        elif (kind := _kind_of(outcome)) is not None:
            self._violations.setdefault(kind, []).append(tried)
        elif outcome.error is not None or outcome.stopped_at is not None:
            self._undecided.append(tried)

    # -- choosing schedules

    def _extend(self, length: int, count: int, rng: random.Random) -> list[Schedule]:
        """Return up to `count` schedules that add a fault to one of `length` that has passed."""
        passed = [
            _Tried(schedule, outcome)
            for schedule, outcome in self._tried.items()
            if len(schedule) == length and outcome.points
        ]
        schedules: dict[Schedule, None] = {}
        most = sum(len(outcome.points) for _, outcome in passed) * 4 * len(self._spec.back_s)
        # A small program has fewer schedules than were asked for, so the attempts are limited.
        for _ in range(4 * min(count, most)):
            schedule, outcome = rng.choice(passed)
            if faults := list(self._faults.at(rng.choice(outcome.points), schedule)):
                schedules[*schedule, rng.choice(faults)] = None
            if len(schedules) == count:
                break
        return list(schedules)

    # -- the result

    def _shrink(self, tried: _Tried) -> _Tried:
        """Return a schedule that fails in the same way, and from which no fault can be left out."""
        schedule, kind = tried.schedule, _kind_of(tried.outcome)
        if len(schedule) == 1:
            return tried
        shorter = [schedule[:index] + schedule[index + 1 :] for index in range(len(schedule))]
        outcomes = self._simulate(list(map(self._trial, shorter)))
        for candidate in map(_Tried, shorter, outcomes, strict=True):
            if _kind_of(candidate.outcome) == kind:
                return self._shrink(candidate)
        return tried

    def _confirm(self, same_kind: list[_Tried], new_process: ProcessPool) -> Violation | None:
        """Return the shortest of these schedules that also fails in a process that has done nothing
        else, as the printed command will.
        """
        for tried in same_kind[:_EXAMPLES_TRIED]:  # they were tried in the order of their length
            schedule, found = self._shrink(tried)
            [outcome] = self._simulate(
                [replace(self._trial(schedule), preloads=False)], new_process
            )
            if outcome.error is not None and _kind_of(outcome) == _kind_of(found):
                return self._describe(_Tried(schedule, outcome), same_kind)
        return None

    def _describe(self, example: _Tried, same_kind: list[_Tried]) -> Violation:
        schedule, outcome = example
        assert outcome.error is not None
        return Violation(
            id=_kind_of(outcome),
            what=outcome.error.what,
            seed=self._spec.first_seed,
            faults=len(schedule),
            command=self._command(schedule),
            schedules=len(same_kind),
            calls=_calls_of_single_faults(same_kind),
            error=outcome.error,
            recovery=outcome.recovery,
        )

    def _conclude(self, known: KnownViolations) -> tuple[FuzzResult, int]:
        was_cut_short = time.monotonic() > self._began_s + self._spec.budget_s
        self._progress.step("searching", 1.0, "replaying what was found", time_left_s=None)
        violations, warnings = [], []
        with ProcessPool(1, has_own_seeds=True) as new_process:
            for same_kind in sorted(self._violations.values(), key=len, reverse=True):
                if (violation := self._confirm(same_kind, new_process)) is not None:
                    violations.append(violation)
                else:
                    command = self._command(same_kind[0].schedule)
                    text = (
                        f"The program is not deterministic, since `{command}` did not fail again."
                    )
                    warnings.append(RunWarning(code="not-deterministic", text=text))
        warnings += self._undecided_warnings()
        is_complete = not warnings and self._covered_points() == len(self._singles)
        if was_cut_short:
            text = (
                f"The budget of {format_duration(self._spec.budget_s)} ended the search after "
                f"{pluralize(len(self._tried), 'schedule')}. Raise --budget, or use fewer ranks."
            )
            warnings.append(RunWarning(code="budget", text=text))
        why_incomplete = None if is_complete else warnings[0].text
        return known.judge(self._result(violations, warnings), why_incomplete)

    def _covered_points(self) -> int:
        decided = self._tried.keys() - {tried.schedule for tried in self._undecided}
        return sum(decided.issuperset(schedules) for schedules in self._singles.values())

    def _result(self, violations: list[Violation], warnings: list[RunWarning]) -> FuzzResult:
        lengths, baseline = Counter(map(len, self._tried)), self._baseline
        kinds = {self._faults.kind_of(fault) for schedule in self._tried for fault in schedule}
        search = ProgramSearch(
            spec=self._spec,
            points=len(self._singles),
            covered_points=self._covered_points(),
            singles=lengths[1],
            pairs=lengths[2],
            triples=lengths[3],
            undecided=len(self._undecided),
            store_owner=baseline.store_owner,
            cpu_s=sum(outcome.cpu_s for outcome in self._tried.values()),
            tried_faults=[kind for kind in get_args(FaultKind) if kind in kinds],
            long_pauses_s=self._faults.long_pauses_s,
            timed_out=self._timed_out,
            uses_store=baseline.uses_store,
            uses_streams=baseline.uses_streams,
            only_server=baseline.only_server,
        )
        module = self._spec.program.partition(":")[0]
        in_code = gaps_in_code(self._usage, self._entered, loaded_files([module]).get(module))
        return FuzzResult(
            kind="simulated",
            environment=read_environment("virtual"),
            seed=self._spec.first_seed,
            ok=False,
            warnings=warnings,
            schedules=len(self._tried),
            violations=violations,
            seconds=time.monotonic() - self._began_s,
            search=search,
            not_checked=[*in_code, *gaps_in_faults(search, self._usage)],
        )

    def _undecided_warnings(self) -> list[RunWarning]:
        if not self._undecided:
            return []
        schedule, outcome = self._undecided[0]
        if outcome.error is None:
            reason = f"{_describe_stop(outcome)} If that is a hang, a shorter --deadline shows it."
        else:
            reason = f"{as_sentence(outcome.error.what)} {outcome.error.evidence or ''}".strip()
        text = (
            f"emucoll could not judge {pluralize(len(self._undecided), 'schedule')}. The first is "
            f"`{self._command(schedule)}`. {reason}"
        )
        return [RunWarning(code="undecided-schedules", text=text)]


def _job_without_faults(spec: SearchSpec) -> Spec:
    """Return the checked spec of the run to which faults are added. Raises UsageError."""
    shared = ("program", "nranks", "invariant", "cluster", "ranks_per_host", "start_skew")
    fields = {name: getattr(spec, name) for name in (*shared, "deadline_s")}
    job = complete_spec({**fields, "world": "virtual"})
    is_about_store = not STORE_FAULTS.isdisjoint(spec.faults)
    if is_about_store and ProgramWorkload(job).load_program().is_async:
        raise UsageError(f"--faults: {spec.program} is a coroutine, which gets no store")
    return job


def _python_path_for(program: str) -> str:
    """Return what a command needs in order to find a program in a folder that pytest has added."""
    known = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    folder = root_of(program.partition(":")[0].partition(".")[0])
    if folder not in own_search_path() or folder in map(os.path.abspath, [".", *known]):
        return ""
    folders = os.pathsep.join(filter(None, [os.path.relpath(folder), *known]))
    return f"PYTHONPATH={shlex.quote(folders)} "


def _calls_of_single_faults(same_kind: list[_Tried]) -> list[str]:
    calls = (schedule[0].call for schedule, _ in same_kind if len(schedule) == 1)
    return [call for call in dict.fromkeys(calls) if call is not None]


def _describe_stop(outcome: Outcome) -> str:
    return (
        f"It was stopped after {format_duration(outcome.cpu_s)} of CPU time and "
        f"{format_duration(outcome.ended_s)} of virtual time, when it was busy at "
        f"{outcome.stopped_at}."
    )


def _mistake_of(outcome: Outcome) -> RunError | None:
    """Return what makes all results of a search unreliable, if a trial has shown such a thing."""
    return outcome.error if outcome.exit_code == USAGE else None


def _why_not_searchable(outcomes: Sequence[Outcome], program: str) -> RunError | None:
    """Return why these runs without faults are no basis for a search, if they are not."""
    first = outcomes[0]
    if mistake := _mistake_of(first):
        return mistake
    never_ends = f"{program} does not end, even without a fault"
    advice = "Let every rank return. If the job only takes long, raise --deadline."
    if first.stopped_at is not None:
        evidence = _describe_stop(first)
        return RunError(code=ErrorCode.DEADLINE, what=never_ends, evidence=evidence, next=advice)
    if (error := first.error) is not None:
        if error.code in (ErrorCode.HANG, ErrorCode.DEADLINE):
            return replace(error, what=f"{never_ends}: {error.what}", next=advice)
        return replace(error, what=f"{program} fails without any fault: {error.what}")
    if any(other.digest != first.digest or other.error for other in outcomes):
        return RunError(
            code=ErrorCode.INVALID_INPUT,
            what=f"{program} is not deterministic, so no schedule could be replayed",
            evidence="Two runs without faults made different calls, or made them in another order.",
            cause="The program depends on something that emucoll does not seed or reset, such as "
            "os.urandom, uuid4, the order of a set of strings, or a file from a subprocess.",
            next="Take random numbers from the module `random`, sort sets, and keep state in the "
            "store.",
        )
    return None


def _kind_of(outcome: Outcome) -> str | None:
    """Return what violations with the same cause are likely to share; None for no violation."""
    error = outcome.error
    if error is None or error.code not in PROGRAMS_FAILURES:
        return None
    return identify(error)
