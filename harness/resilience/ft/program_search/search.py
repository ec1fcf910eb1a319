"""Chooses the schedules of a search, and reduces those that fail to one example of each kind."""

import math
import os
import random
import shlex
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.exit_codes import OK, UNDECIDED, USAGE, WRONG
from emucoll.harness.formatting import as_sentence, format_duration, pluralize, printable
from emucoll.harness.reflow import Reflowable, fit_command
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.program_search.trial import Outcome, Point, Trial, run_trial
from emucoll.harness.resilience.ft.schema import FuzzResult, ProgramSearch, Violation
from emucoll.harness.resilience.ft.search_spec import SearchSpec, check_search, format_command
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.failures import failure_result
from emucoll.harness.results.schema import RunError, RunFailed, RunWarning
from emucoll.harness.runtime.failure.recovery import (
    KEEP_STATE_LOCAL,
    PROGRAMS_FAILURES,
    describe_shared_globals,
)
from emucoll.harness.runtime.processes.pool import ProcessPool
from emucoll.harness.spec.faults import Outage, RankOutage, StoreOutage
from emucoll.harness.spec.options.run import complete_spec
from emucoll.harness.spec.program import ProgramWorkload
from emucoll.harness.spec.run import Spec
from emucoll.loading import own_search_path
from emucoll.programs.modules import root_of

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
    # Two processes have different seeds for their hashes, which shows a program that depends on it.
    with ProcessPool(max(2, len(os.sched_getaffinity(0)))) as pool:
        searching = _Search(spec, pool, progress)
        try:
            return searching.run()
        except KeyboardInterrupt:
            for command in searching.failing_commands():
                progress.note(_note_on_failure(command))
            raise


def _note_on_failure(command: str) -> Reflowable:
    """Return a note whose command can be pasted even where a terminal wraps it."""
    label, command = "this schedule had failed: ", printable(command)
    return Reflowable(
        lambda width: "\n".join(fit_command(command, width, label)) if width else label + command
    )


class _Search:
    def __init__(self, spec: SearchSpec, pool: ProcessPool, progress: Progress) -> None:
        self._spec, self._pool, self._progress = spec, pool, progress
        self._began_s = time.monotonic()
        self._job = _job_without_faults(spec)
        self._search_path = own_search_path()
        self._baseline = Outcome()
        self._max_cpu_s = _MAX_BASELINE_CPU_S
        self._tried: dict[Schedule, Outcome] = {}
        self._violations: dict[object, list[_Tried]] = {}
        self._undecided: list[_Tried] = []
        self._planned = 0

    def run(self) -> tuple[FuzzResult, int]:
        self._progress.step("searching", 0.0, "running without faults", time_left_s=None)
        self._baseline = baseline = self._run_without_faults()
        self._max_cpu_s = max(_MIN_TRIAL_CPU_S, _TRIAL_CPU_FACTOR * baseline.cpu_s)
        # If time runs out, each line should have been tried once rather than one of them often.
        points = sorted(baseline.points, key=lambda point: point.nth)
        singles = {point: [(fault,) for fault in self._faults_at(point)] for point in points}
        singles = {point: schedules for point, schedules in singles.items() if schedules}
        if not singles:
            raise UsageError(
                f"program {self._spec.program}: it makes no call before which one of these faults "
                "could strike"
            )
        self._planned = sum(map(len, singles.values())) + self._spec.seeds
        self._try([schedule for schedules in singles.values() for schedule in schedules])
        rng, triples = random.Random(self._spec.first_seed), self._spec.seeds // 3
        self._try(self._extend(1, self._spec.seeds - triples, rng))
        self._try(self._extend(2, triples, rng))
        decided = self._tried.keys() - {tried.schedule for tried in self._undecided}
        covered = sum(decided.issuperset(schedules) for schedules in singles.values())
        return self._conclude(len(singles), covered)

    def failing_commands(self) -> list[str]:
        """Return a command for each kind of violation that has been found so far."""
        return [self._command(same_kind[0].schedule) for same_kind in self._violations.values()]

    # -- running schedules

    def _run_spec(self, schedule: Schedule) -> Spec:
        deadline_s = self._job.deadline_s
        # After each fault, the job may have to begin again.
        expected_s = self._baseline.ended_s * (1 + len(schedule))
        expected_s += sum(fault.back_s or 0.0 for fault in schedule)
        if expected_s > deadline_s / 2:  # the faults alone must not make the job look hung
            deadline_s += math.ceil(expected_s)
        return replace(self._job, inject=schedule, deadline_s=deadline_s)

    def _command(self, schedule: Schedule) -> str:
        return _python_path_for(self._spec.program) + format_command(self._run_spec(schedule))

    def _trial(self, schedule: Schedule) -> Trial:
        spec = self._run_spec(schedule)
        return Trial(spec=spec, search_path=self._search_path, max_cpu_s=self._max_cpu_s)

    def _simulate(self, trials: Sequence[Trial], pool: ProcessPool | None = None) -> list[Outcome]:
        outcomes = (pool or self._pool).map(run_trial, trials, lambda *_: None)
        return [outcome for outcome in outcomes if outcome is not None]

    def _run_without_faults(self) -> Outcome:
        """Return the run without faults. Raises RunFailed if it is no basis for a search."""
        trial = self._trial(())
        outcomes = []
        # The first runs alone, since two at a time could collide, as over a file.
        for count in (1, 2, 2):
            outcomes += self._simulate([trial] * count)
            if error := _why_not_searchable(outcomes, self._spec.program):
                command = f"To see this run, use `{self._command(())}`."
                raise _refusal(replace(error, next=f"{error.next or ''} {command}".strip()))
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

    def _add(self, tried: _Tried) -> None:
        self._tried[tried.schedule] = outcome = tried.outcome
        error = _mistake_of(outcome)
        if error is not None:
            command = f"To see this run, use `{self._command(tried.schedule)}`."
            raise _refusal(replace(error, next=f"{error.next} {command}"))
        if (kind := _kind_of(outcome)) is not None:
            self._violations.setdefault(kind, []).append(tried)
        elif outcome.error is not None or outcome.stopped_at is not None:
            self._undecided.append(tried)

    # -- choosing schedules

    def _faults_at(self, point: Point, earlier: Schedule = ()) -> Iterator[Outage]:
        """Yield the faults that may strike before a call, after the `earlier` ones."""
        spec, (rank, call, nth) = self._spec, point
        crashes = sum(fault.back_s is None for fault in earlier)
        # A crash of this rank would take the store along, which few programs are meant to survive.
        owns_store = rank == self._baseline.store_owner
        if "crash" in spec.faults and crashes < spec.allowed_crashes and not owns_store:
            yield RankOutage(rank=rank, what="crash", call=call, nth=nth)
        for back_s in spec.back_s:
            if "pause" in spec.faults:
                yield RankOutage(rank=rank, what="pause", call=call, nth=nth, back_s=back_s)
            if ("store-restart" if owns_store else "restart") in spec.faults:
                yield RankOutage(rank=rank, what="crash", call=call, nth=nth, back_s=back_s)
            if "store-pause" in spec.faults:
                yield StoreOutage(caller=rank, what="pause", call=call, nth=nth, back_s=back_s)
            if "store-restart" in spec.faults and self._baseline.store_owner is None:
                yield StoreOutage(caller=rank, what="crash", call=call, nth=nth, back_s=back_s)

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
            if faults := list(self._faults_at(rng.choice(outcome.points), schedule)):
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
        for candidate in map(_Tried, shorter, outcomes):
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
                return Violation(
                    what=outcome.error.what,
                    seed=self._spec.first_seed,
                    faults=len(schedule),
                    command=self._command(schedule),
                    schedules=len(same_kind),
                    calls=_calls_of_single_faults(same_kind),
                    error=outcome.error,
                    recovery=outcome.recovery,
                )
        return None

    def _conclude(self, points: int, covered: int) -> tuple[FuzzResult, int]:
        was_cut_short = time.monotonic() > self._began_s + self._spec.budget_s
        self._progress.step("searching", 1.0, "replaying what was found", time_left_s=None)
        violations, doubts = [], []
        with ProcessPool(1) as new_process:
            for same_kind in sorted(self._violations.values(), key=len, reverse=True):
                if (violation := self._confirm(same_kind, new_process)) is not None:
                    violations.append(violation)
                else:
                    command = self._command(same_kind[0].schedule)
                    text = (
                        f"The program is not deterministic, since `{command}` did not fail again."
                    )
                    doubts.append(RunWarning(code="not-deterministic", text=text))
        if self._undecided:
            doubts.append(self._describe_undecided())
        warnings = list(doubts)
        if was_cut_short:
            text = (
                f"The budget of {format_duration(self._spec.budget_s)} ended the search after "
                f"{pluralize(len(self._tried), 'schedule')}. Raise --budget, or use fewer ranks."
            )
            warnings.append(RunWarning(code="budget", text=text))
        violated = sum(violation.schedules or 0 for violation in violations)
        error, exit_code = None, OK
        if violations:
            what = f"{violated:,} of {pluralize(len(self._tried), 'schedule')} of faults failed"
            error, exit_code = RunError(code=ErrorCode.INVARIANT_VIOLATED, what=what), WRONG
        elif doubts or covered < points:
            what = "no violation was found, but the search is incomplete"
            error = RunError(code=ErrorCode.UNDECIDED, what=what, cause=warnings[0].text)
            exit_code = UNDECIDED
        lengths = Counter(map(len, self._tried))
        result = FuzzResult(
            kind="simulated",
            environment=read_environment("virtual"),
            seed=self._spec.first_seed,
            ok=error is None,
            warnings=warnings,
            error=error,
            schedules=len(self._tried),
            violations=violations,
            violated=violated,
            seconds=time.monotonic() - self._began_s,
            search=ProgramSearch(
                spec=self._spec,
                points=points,
                covered_points=covered,
                singles=lengths[1],
                pairs=lengths[2],
                triples=lengths[3],
                undecided=len(self._undecided),
                store_owner=self._baseline.store_owner,
                cpu_s=sum(outcome.cpu_s for outcome in self._tried.values()),
            ),
        )
        return result, exit_code

    def _describe_undecided(self) -> RunWarning:
        schedule, outcome = self._undecided[0]
        if outcome.error is None:
            reason = f"{_describe_stop(outcome)} If that is a hang, a shorter --deadline shows it."
        else:
            reason = f"{as_sentence(outcome.error.what)} {outcome.error.evidence or ''}".strip()
        text = (
            f"emucoll could not judge {pluralize(len(self._undecided), 'schedule')}. The first is "
            f"`{self._command(schedule)}`. {reason}"
        )
        return RunWarning(code="undecided-schedules", text=text)


def _job_without_faults(spec: SearchSpec) -> Spec:
    """Return the checked spec of the run to which faults are added. Raises UsageError."""
    shared = ("program", "nranks", "invariant", "cluster", "ranks_per_host", "start_skew")
    fields = {name: getattr(spec, name) for name in (*shared, "deadline_s")}
    job = complete_spec({**fields, "world": "virtual"})
    is_about_store = any(kind.startswith("store-") for kind in spec.faults)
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


def _refusal(error: RunError) -> RunFailed:
    return RunFailed(replace(failure_result(error.what, exit_code=USAGE), error=error))


def _describe_stop(outcome: Outcome) -> str:
    return (
        f"It was stopped after {format_duration(outcome.cpu_s)} of CPU time and "
        f"{format_duration(outcome.ended_s)} of virtual time, when it was busy at "
        f"{outcome.stopped_at}."
    )


def _mistake_of(outcome: Outcome) -> RunError | None:
    """Return what makes all results of a search unreliable, if a trial has shown such a thing."""
    if names := outcome.recovery.shared_globals:
        return RunError(
            code=ErrorCode.INVALID_INPUT,
            what=f"the ranks share the global {names[0]}, which a restart should reset",
            cause=describe_shared_globals(names),
            next=KEEP_STATE_LOCAL,
        )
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
            "os.urandom, uuid4, the order of a set of strings, or a file from an earlier run.",
            next="Take random numbers from the module `random`, sort sets, and keep state in the "
            "store.",
        )
    return None


def _kind_of(outcome: Outcome) -> object:
    """Return what violations with the same cause are likely to share; None for no violation."""
    error = outcome.error
    if error is None or error.code not in PROGRAMS_FAILURES:
        return None
    frames = [line for line in error.traceback if line.lstrip().startswith("File ")]
    exception = (
        (error.evidence or "").partition(":")[0] if frames and error.rank is not None else ""
    )
    # After a timeout or a hang, the cause is where the other ranks are. Their functions are
    # compared, since a rank that polls is now at one line of its loop, and now at another.
    places = error.stacks.places if error.stacks else []
    functions = frozenset((place.file, place.function) for place in places)
    return error.code, exception, tuple(frames[-1:]), functions
