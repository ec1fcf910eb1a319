"""Runs the small jobs of a profile in its own process. They show what the code means to do with its
keys, and whether it can be simulated at all.
"""

import gc
import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from time import thread_time

import msgspec

from emucoll.collectives.coroutine import forget_scripts
from emucoll.collectives.dry_run import DryRun, allow_long_turns
from emucoll.errors import AlgorithmError, ErrorCode, OverLimit
from emucoll.guard import MAX_CPU_S, guarded
from emucoll.harness.exit_codes import USAGE, WRONG
from emucoll.harness.results.failures import error_from_exception
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.scaling.estimate.child.observing import observe, with_allgather_alone
from emucoll.harness.scaling.estimate.needs import predict
from emucoll.harness.scaling.estimate.recording.calls import Calls
from emucoll.harness.scaling.estimate.recording.key_writes import (
    Collision,
    CollisionLog,
    KeyHabits,
    SmallJobLog,
)
from emucoll.harness.scaling.estimate.recording.metered_run import MeteredRun
from emucoll.harness.scaling.estimate.recording.recorded_run import RecordedRun
from emucoll.harness.scaling.estimate.recording.timeouts import Timeouts
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.size_runs import failed_run, uneven_sizes
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.harness.scaling.profile.causes.measure.meters import LineMeter
from emucoll.harness.scaling.profile.causes.measure.overwrites import MAX_SMALL_JOB
from emucoll.harness.scaling.profile.simulate import SimulationFailed, setting_of
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import Cluster, Setting
from emucoll.harness.spec.resolved import Resolved, resolve

_MAX_JOB_S = 5.0
"""A job that would take more CPU time is left to the sampled runs."""
_MARGIN_S, _MARGIN_FACTOR = 2.0, 4.0
"""A size is given up when it has taken so much longer than another that has finished."""


class SmallJobs:
    """The small jobs of one profile."""

    def __init__(self, spec: ProfileSpec, cluster: Cluster, report: Callable[[str], None]) -> None:
        self.spec, self.cluster, self.report = spec, cluster, report
        self.runs: list[Trial] = []
        """Those that have finished, by ascending size."""
        self.failure: SimulationFailed | None = None
        """That of the size after these."""
        self.uneven_runs: list[SizeRun] = []
        self.is_repeatable = True
        self.key_habits = KeyHabits()
        self.collisions: dict[int, list[Collision]] = {}
        """By size, from a job that is not small enough to show the habits."""
        self.line_counts: dict[Line, dict[int, int]] = defaultdict(dict)
        """By size, how often the busiest of the ranks that a meter has watched executes a line."""

    def run_all(self, budget_s: float) -> None:
        """Run the smallest size, and then larger ones for as long as they are small. Raises
        SimulationFailed if the smallest or a size of `-np` fails, OverLimit, and KeyboardInterrupt.
        """
        spec = self.spec
        smallest = min(spec.n)
        first = self._observe(smallest, budget_s)  # it pays for imports and caches
        self.runs.append(self._observe(smallest, budget_s))
        self.is_repeatable = _is_same(first, self.runs[0])
        for n in self._larger_sizes():
            if (expected_s := predict(self.runs, n).cpu_s) > min(_MAX_JOB_S, budget_s / 4):
                return
            try:
                self.runs.append(self._observe(n, _MARGIN_S + _MARGIN_FACTOR * expected_s))
            except OverLimit:  # a sampled run can tell more about that
                return
            except SimulationFailed as failure:
                if n in spec.n and not spec.chooses_sizes:
                    raise
                self.failure = failure
                return

    def _larger_sizes(self) -> Iterator[int]:
        spec = self.spec
        largest = min(MAX_SMALL_JOB, spec.max_np or spec.target, spec.target)
        yield from (n for n in sorted(spec.n)[1:] if n <= largest)
        n = max(spec.n)
        while (n := 2 * n) <= largest:
            yield n

    def run_uneven_sizes(self) -> None:
        """Run sizes that leave a remainder, only to see whether they work."""
        ranks_per_host = self.spec.ranks_per_host or self.cluster.gpus_per_host
        for n in uneven_sizes(ranks_per_host):
            if (larger := next((run for run in self.runs if run.n >= n), None)) is None:
                return
            self.report(f"simulating {n:,} ranks")
            first_on_partial_host = n - n % ranks_per_host
            try:
                self.meter(n, LineMeter({0, n - 1, first_on_partial_host}), larger, True)
                run = SizeRun(n=n, outcome="finished")
            except OverLimit as limit:
                location, reason = limit.line or None, f"It {limit.need}."
                run = SizeRun(
                    n=n, outcome="too-slow", location=location, reason=reason, is_expected=False
                )
            except SimulationFailed as failure:
                run = failed_run(n, failure.plain_error)
            self.uneven_runs.append(run)

    def meter(self, n: int, meter: LineMeter, like: Trial, watches_keys: bool = False) -> None:
        """Let a meter watch `n` ranks, which take about as long as those of `like`. Raises
        SimulationFailed and OverLimit.
        """

        def make_run(resolved: Resolved, setting: Setting) -> MeteredRun:
            # Only in a simulation of each message do the ranks execute the user's AllGather.
            setting = replace(setting, times_only=False, vectorize_above=math.inf)
            run = MeteredRun(resolved, setting, meter)
            run.on_end = meter.end_job
            return run

        # Tracing makes the watched ranks, and tracemalloc all ranks, several times slower.
        max_cpu_s = _MARGIN_FACTOR * (_MARGIN_S + _MARGIN_FACTOR * like.cpu_s)
        try:
            self._simulate(n, make_run, max_cpu_s, watches_keys)
        finally:
            meter.end_job()
            for use in chain.from_iterable(meter.uses().values()):
                counts = self.line_counts[use.line]
                counts[n] = max(counts.get(n, 0), use.count)

    def fails_if_timeout_expires(self, line: Line) -> bool:
        """Return whether an expired timeout at a line ends the job. The code may handle it."""
        for run in reversed(self.runs):
            for wait in (wait for wait in run.waits if wait.line == line):
                try:
                    max_cpu_s = _MARGIN_S + _MARGIN_FACTOR * run.cpu_s
                    self._observe(run.n, max_cpu_s, Timeouts(expiring=wait))
                except SimulationFailed as failure:
                    return failure.error.code == ErrorCode.TIMEOUT
                except OverLimit:
                    pass
                return False
        return False

    def _observe(self, n: int, max_cpu_s: float, changed: Timeouts | None = None) -> Trial:
        self.report(f"simulating {n:,} ranks")
        calls = Calls(self.spec.virtual_run_spec(n))

        def make_run(resolved: Resolved, setting: Setting) -> RecordedRun:
            run = RecordedRun(resolved, setting, calls)
            run.timeouts, run.refuses_sockets = changed or Timeouts(), True
            return run

        began_s = thread_time()
        with _locating_in_dry_runs(calls):
            run = self._simulate(n, make_run, max_cpu_s, watches_keys=changed is None)
        cpu_s = thread_time() - began_s
        seen = with_allgather_alone(observe(run, "finished"), run)
        return msgspec.structs.replace(seen, kind="small", cpu_s=cpu_s, running_s=cpu_s)

    def _simulate[Run: VirtualRun](
        self,
        n: int,
        make_run: Callable[[Resolved, Setting], Run],
        max_cpu_s: float,
        watches_keys: bool,
    ) -> Run:
        """Return a run that has finished. Raises SimulationFailed, OverLimit, KeyboardInterrupt."""
        spec = msgspec.structs.replace(self.spec.virtual_run_spec(n), charge_cpu=False)
        resolved = resolve(spec)
        with guarded(min(max_cpu_s, MAX_CPU_S)):
            try:
                with allow_long_turns(max_cpu_s):
                    resolved.plan.scripts(n)  # this reports a wrong algorithm before the run
            except AlgorithmError as error:
                raise SimulationFailed.with_error(
                    spec, error_from_exception(error), WRONG
                ) from None
            run = make_run(resolved, setting_of(spec, self.cluster))
            outcome = self._run_watching_keys(run) if watches_keys else run.run()
        gc.collect(1)  # the collector is off, and the processes of a simulation form cycles
        if outcome.failure is not None:
            failure = SimulationFailed.of(spec, outcome)
            if failure.is_interruption:
                raise KeyboardInterrupt
            raise failure
        if outcome.recovery is not None and not outcome.recovery.faults:
            what = f"the job had ended before --inject {spec.inject[0]}, so there is no recovery"
            too_late = RunError(code=ErrorCode.INVALID_INPUT, what=what, next="Inject it earlier.")
            raise SimulationFailed.with_error(spec, too_late, USAGE)
        return run

    def _run_watching_keys(self, run: VirtualRun) -> Outcome:
        n = run.spec.nranks
        # Where -np has left no small size, the smallest one has to stand in.
        log = SmallJobLog() if n <= max(MAX_SMALL_JOB, min(self.spec.n)) else CollisionLog()
        run.trace.on_store_request = log.note
        outcome = run.run()
        if isinstance(log, SmallJobLog):
            log.add_to(self.key_habits)
        else:
            self.collisions[n] = log.collisions(has_finished=outcome.failure is None)
        return outcome


@contextmanager
def _locating_in_dry_runs(calls: Calls) -> Iterator[None]:
    """The labels in an AllGather's list of messages hold only for the run that has made it."""
    forget_scripts()
    DryRun.locate = calls.in_dry_run
    try:
        yield
    finally:
        DryRun.locate = None


def _is_same(first: Trial, second: Trial) -> bool:
    # A thread pool joins its threads in the order of their addresses, so ignore waits for locks.
    counts = (
        {(call.location, call.calls) for call in run.calls if call.operation != "lock"}
        for run in (first, second)
    )
    return next(counts) == next(counts) and math.isclose(
        first.reached_s, second.reached_s, rel_tol=1e-3
    )
