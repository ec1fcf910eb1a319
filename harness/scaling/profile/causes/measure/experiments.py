"""Runs the traced simulations of one profile, within its time."""

import gc
import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from time import thread_time

import msgspec

from emucoll.collectives.dry_run import allow_long_turns
from emucoll.errors import AlgorithmError, ErrorCode, OverLimit
from emucoll.harness.exit_codes import USAGE, WRONG
from emucoll.harness.results.failures import error_from_exception
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.own_globals import with_own_globals
from emucoll.harness.runtime.processes.signals import record_signals
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.measure.key_writes import (
    Collision,
    CollisionLog,
    KeyHabits,
    SmallJobLog,
)
from emucoll.harness.scaling.profile.causes.measure.meters import Meter
from emucoll.harness.scaling.profile.causes.measure.overwrites import MAX_SMALL_JOB
from emucoll.harness.scaling.profile.causes.measure.traced_formation import TracedFormation
from emucoll.harness.scaling.profile.causes.measure.traced_program import TracedProgram
from emucoll.harness.scaling.profile.causes.measure.traced_run import Trace, TracedRun
from emucoll.harness.scaling.profile.causes.users_lines import defining_line
from emucoll.harness.scaling.profile.phases import ALGORITHM, FORMATION
from emucoll.harness.scaling.profile.simulate import SimulationFailed, setting_of
from emucoll.harness.scaling.profile.source_lines import users_functions
from emucoll.harness.scaling.profile.spec import NO_ALLGATHER, ProfileSpec, Progress
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.resolved import resolve
from emucoll.programs.program import PROGRAM
from emucoll.sim.causes.trail import Scaling, Site

_UNSCALED = Scaling()
_EVENTS_PER_COLLECTION = 50_000
"""The events after which the cycles of finished simulations are freed."""
_TARGET_WEIGHT = 0.5
"""The part of the progress bar that the run of the target fills."""
_AFTER_INTERRUPTION_S = 4.0
"""The time for the experiments that turn the finished sizes into an answer after Ctrl-C."""


class GivenUp(Exception):
    """A simulation has taken more time or events than it was allowed."""

    def __init__(self, run: TracedRun | None, limit: OverLimit | None = None) -> None:
        """There is no `run` if the dry run has reached a limit of the guard."""
        super().__init__()
        self.limit = limit
        self.calls, self.cost_s = (run.calls, run.cost_s) if run else (Counter[Site](), 0.0)
        """The calls and the CPU time until then."""
        self.busy = run.blocked_at if run else ()
        self.busy = self.busy or tuple(site.line for site, _ in self.calls.most_common(1))
        """The lines at which a rank was stopped, or else the line that has made most calls."""


class Experiments:
    """Simulates the user's code, as it is or with other costs."""

    def __init__(
        self, spec: ProfileSpec, cluster: Cluster, budget: Budget, progress: Progress
    ) -> None:
        self.spec, self.cluster, self.budget = spec, cluster, budget
        any_run = resolve(spec.virtual_run_spec(min(spec.n)))
        self.entry = defining_line(users_functions(any_run)[0])
        """The line that defines the user's code. It gets the costs that have no line of their own,
        so any of the user's functions would do.
        """
        self.noun = PROGRAM
        """What the user's code is called. The names of its phases begin with this, too."""
        if spec.workload.forms_ring:
            self.noun = FORMATION if spec.allgather == NO_ALLGATHER else ALGORITHM
        self.pauses: frozenset[Site] = frozenset()
        """The sleeps with which ranks poll, once they are known."""
        self.key_habits = KeyHabits()
        self.collisions: dict[int, list[Collision]] = {}
        """By size, from the runs that have watched the keys of a job that is not small."""
        self.has_own_tracer = False
        """Whether the user's code calls `sys.settrace`, so that its lines cannot be counted."""
        self.may_be_interrupted = False
        """Whether enough sizes have finished for an answer, should the user press Ctrl-C."""
        self.was_interrupted = False
        self._unshared_globals: tuple[str, ...] = ()
        self._signals: list[int] = []
        self._progress = progress
        self._share = self._finished_share = self._target_share = 0.0
        self._uncollected_events = 0

    def report(self, stage: str, target_share: float | None = None) -> None:
        """Show what the profile is doing, and how far the run of the target has come."""
        share = min(1.0, max(self._finished_share, self.budget.used_s / self.budget.total_s))
        if target_share is not None:
            self._target_share = target_share
        if self.spec.runs_target:
            share = _TARGET_WEIGHT * self._target_share + (1 - _TARGET_WEIGHT) * share
        self._share = max(self._share, share)
        self._progress(stage, self._share)

    def finish_stage(self, budget_share: float) -> None:
        """Count the share of the budget up to which a stage could have run as done, so that the
        progress of a quick profile does not lag.
        """
        self._finished_share = budget_share

    @contextmanager
    def surviving_interruption(self) -> Iterator[None]:
        """Let the first Ctrl-C within the block only shorten the work that remains."""
        with record_signals() as self._signals:
            yield
        self.check_signals()

    def check_signals(self) -> None:
        """Act on a Ctrl-C that was held back. Raises KeyboardInterrupt."""
        if self._signals:
            self._signals.clear()
            if not self.try_shortening_budget():
                raise KeyboardInterrupt

    def try_shortening_budget(self) -> bool:
        """Cut the budget after Ctrl-C. Return False if the profile has to end at once instead."""
        if self.was_interrupted or not self.may_be_interrupted:
            return False
        self.was_interrupted = True
        self.budget = Budget(_AFTER_INTERRUPTION_S, thread_time)
        return True

    def run(
        self,
        n: int,
        scaling: Scaling = _UNSCALED,
        meter: Meter | None = None,
        max_cpu_s: float = math.inf,
        max_events: float = math.inf,
        watches_keys: bool = False,
    ) -> Trace:
        """Simulate `n` ranks within `max_cpu_s` and `max_events`. With `watches_keys`,
        add to `key_habits` or `collisions`. Raises GivenUp at a limit, and SimulationFailed.
        """
        self.check_signals()
        if self._uncollected_events > _EVENTS_PER_COLLECTION:
            gc.collect()
            self._uncollected_events = 0
        spec = msgspec.structs.replace(
            self.spec.virtual_run_spec(n), charge_cpu=False, unshared_globals=self._unshared_globals
        )
        run_class = TracedFormation if self.spec.workload.forms_ring else TracedProgram
        resolved = resolve(spec)
        try:
            with allow_long_turns(max_cpu_s if max_cpu_s < math.inf else 0.0):
                resolved.plan.scripts(n)  # called only to report a wrong algorithm before the run
        except AlgorithmError as error:
            raise SimulationFailed.with_error(spec, error_from_exception(error), WRONG) from None
        except OverLimit as limit:
            raise GivenUp(None, limit) from None
        run = run_class(
            resolved,
            replace(setting_of(spec, self.cluster), times_only=False, vectorize_above=math.inf),
            entry=self.entry,
            scaling=scaling,
            meter=meter or Meter(),
            pauses=self.pauses,
            max_cost_s=max_cpu_s,
            max_events=max_events,
        )
        habits_before = deepcopy(self.key_habits) if watches_keys else self.key_habits
        try:
            outcome = self._run_watching_keys(run) if watches_keys else run.run()
        except OverLimit as limit:
            raise GivenUp(run, limit) from None
        self._uncollected_events += run.loop.events
        if outcome.trouble is not None:
            failure = SimulationFailed.of(run.spec, outcome)
            if failure.is_interruption:
                if self.try_shortening_budget():
                    raise GivenUp(run)
                raise failure
            # The watchdog enforces our limit within a turn, so its stop is no failure of the job.
            has_overrun_in_turn = bool(run.blocked_at) and max_cpu_s < math.inf
            if run.was_given_up or has_overrun_in_turn:
                raise GivenUp(run)
            if (again := with_own_globals(spec, failure.plain_error)) is not None:
                # The keys of the failed run are as doubtful as its failure.
                self._unshared_globals, self.key_habits = again.unshared_globals, habits_before
                return self.run(n, scaling, meter, max_cpu_s, max_events, watches_keys)
            raise failure
        has_ended_before_fault = outcome.recovery is not None and not outcome.recovery.faults
        if has_ended_before_fault:
            what = f"the job had ended before --inject {spec.inject[0]}, so there is no recovery"
            too_late = RunError(code=ErrorCode.INVALID_INPUT, what=what, next="Inject it earlier.")
            raise SimulationFailed.with_error(spec, too_late, USAGE)
        self.has_own_tracer |= run.meter.was_displaced
        return Trace(
            n=n,
            total_s=0.0 if run.last_trail is None else run.last_trail.until_s - run.counts_from_s,
            path=run.critical_path(),
            loads=run.loads,
            calls=run.calls,
            polls=frozenset(run.world.polls),
            batches=run.batches,
            program_calls=run.program_calls(),
            cpu_s=run.cpu_s,
            turns=run.turns,
            events=run.loop.events,
            cost_s=run.cost_s,
            timeouts=run.loop.timeouts,
        )

    def _run_watching_keys(self, run: TracedRun) -> Outcome:
        n = run.spec.nranks
        # Where -np has left no small size, the smallest one has to stand in.
        has_seen_small_job = bool(self.key_habits.patterns)
        stands_in = n == min(self.spec.n) and not has_seen_small_job
        is_small = n <= MAX_SMALL_JOB or stands_in
        log = SmallJobLog() if is_small else CollisionLog()
        run.trace.on_store_request = log.note
        outcome = run.run()
        if isinstance(log, SmallJobLog):
            log.add_to(self.key_habits)
        else:
            self.collisions[n] = log.collisions(has_finished=outcome.trouble is None)
        return outcome

    def attempt(
        self,
        n: int,
        scaling: Scaling,
        meter: Meter | None,
        max_cpu_s: float,
        max_events: float = math.inf,
        on_failure: Callable[[SimulationFailed], None] = lambda failure: None,
    ) -> Trace | None:
        """Return an experiment's trace, or None if it has failed or has taken too long. A failure
        is not the program's, since changed costs can break what it rightly assumes about timing.
        """
        if max_cpu_s <= 0:
            return None
        try:
            return self.run(n, scaling, meter, max_cpu_s, max_events)
        except GivenUp:
            return None
        except SimulationFailed as failure:
            if failure.is_interruption:
                raise
            on_failure(failure)
            return None
