"""Decides how much of the budget the run of the target gets.

The small sizes predict what it will need. While it runs, its own pace shows whether it can finish,
and that counts for more than the prediction. This module only calculates: it starts and stops
nothing.
"""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from emucoll.collectives.dry_run import MAX_MESSAGES
from emucoll.harness.formatting import format_size
from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline
from emucoll.harness.scaling.profile.causes.measure.computation import Computation
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.memory import Allocation
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    Request,
    Status,
    is_retried,
)
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.spec import NO_ALLGATHER
from emucoll.sim.causes.trail import Line

_TRACING_SLOWDOWN, _EVENTS_PER_MESSAGE = 2.0, 2.0
_ERROR_FACTOR = 1.5
"""The factor by which a predicted CPU time is often wrong. On a shared machine, the same work takes
that much longer in one minute than in the next.
"""
_HOPELESS_SHARE = 0.2
"""The share of the budget for a run that is expected not to finish. It can still show a failure,
which mostly comes before the slow part, or a pace that refutes the expectation.
"""
_PATIENT_SHARE = 0.4
"""The share for any other run, beyond which it has to show that it can finish."""
_MAX_ERROR_FACTOR = 4.0
"""The most by which a predicted number of messages is taken to be wrong."""
_IDENTIFIED_TURN_S = 3.0
"""The computation without a pause after which all samples in `Status.busy` belong to it."""
EVENTS = "events"
"""The only kind of work that a formation or an AllGather counts."""


@dataclass(frozen=True, kw_only=True)
class Expectation:
    """What the small sizes predict that the run of the target needs of this machine."""

    cpu_s: float
    least_cpu_s: float
    """The same if only the busiest rank does the computations that differ between ranks."""
    skipping_cpu_s: float = 0.0
    """The same if only one rank does each computation."""
    own_bytes: float = 0.0
    """The memory that the user's code allocates in all ranks."""
    least_own_bytes: float = 0.0
    """The part of it at the lines where all ranks allocate."""
    is_known: bool = True
    work: Mapping[str, float] = field(default_factory=dict)
    """The number of calls by line, without polls; or else of EVENTS."""
    computing_s: Mapping[Line, float] = field(default_factory=dict)
    """For each line of a computation, the time of the whole computation in the busiest rank."""


def expect(
    experiments: Experiments,
    baseline: Baseline,
    computations: list[Computation],
    allocations: list[Allocation],
) -> Expectation:
    """Return what the run of the target will need."""
    spec, largest = experiments.spec, baseline.largest
    target = spec.target
    events = fit_growth({n: trace.events for n, trace in baseline.traces.items()}, None, target)
    computing_s = least_computing_s = one_rank_s = 0.0
    seconds_by_line: dict[Line, float] = {}
    for computation in computations:
        rank_s = computation.seconds.at(target)
        one_rank_s += rank_s
        computing_s += rank_s * computation.ranks(target)
        least_computing_s += rank_s * (target if computation.is_uniform else 1)
        seconds_by_line |= dict.fromkeys(computation.counts, rank_s)
    least_computing_s = min(least_computing_s, computing_s)

    own_bytes = least_own_bytes = 0.0
    for allocation in allocations:
        size_bytes = allocation.size_bytes.at(target) * (1 if allocation.only_ranks else target)
        own_bytes += size_bytes
        if allocation.is_in_all_ranks:
            least_own_bytes += size_bytes

    if spec.workload.forms_ring and spec.allgather != NO_ALLGATHER:
        # A large AllGather is computed without events, up to a limit on its messages. So these
        # count as free below that limit, and as impossible above it.
        share_of_limit = events.at(target) / _EVENTS_PER_MESSAGE / MAX_MESSAGES
        return Expectation(
            cpu_s=math.inf if share_of_limit > 1 else computing_s,
            least_cpu_s=math.inf if share_of_limit > _MAX_ERROR_FACTOR else least_computing_s,
            skipping_cpu_s=math.inf if share_of_limit > _MAX_ERROR_FACTOR else one_rank_s,
            own_bytes=own_bytes,
            least_own_bytes=least_own_bytes,
            is_known=False,
            computing_s=seconds_by_line,
        )
    per_event_s = min(trace.cost_s / trace.events for trace in baseline.traces.values())
    all_events = max(events.at(target), largest.events * target / largest.n)
    all_events_s = all_events * per_event_s / _TRACING_SLOWDOWN
    return Expectation(
        cpu_s=all_events_s + computing_s,
        least_cpu_s=all_events_s + least_computing_s,
        skipping_cpu_s=all_events_s + one_rank_s,
        own_bytes=own_bytes,
        least_own_bytes=least_own_bytes,
        work=_expected_calls(baseline, target) or {EVENTS: all_events},
        computing_s=seconds_by_line,
    )


def _expected_calls(baseline: Baseline, target: int) -> dict[str, float]:
    """Return the number of a program's calls by line. That of polls depends on timing, and making
    more of them is no progress.
    """
    calls = baseline.largest.program_calls
    polls = {location_of(site.line) for site in baseline.elastic}
    polls.update(call.location for call in calls if is_retried(call) or call.is_background)
    counts = {n: _calls_by_line(trace.program_calls) for n, trace in baseline.traces.items()}
    return {
        line: fit_growth({n: counts[n][line] for n in counts}, None, target).at(target)
        for line in counts[baseline.largest.n].keys() - polls
    }


def _calls_by_line(calls: Iterable[ProgramCall]) -> Counter[str]:
    counts = Counter[str]()
    for call in calls:
        counts[call.location] += call.calls
    return counts


class Allowance:
    """Follows one run of the target."""

    def __init__(self, request: Request, expected: Expectation) -> None:
        self._request, self._expected = request, expected
        self._cpu_times_s, self._work_shares = [0.0], [0.0]
        """The share of the expected work that was done at each CPU time."""
        self.lacks_memory = False
        """Whether the run was stopped because it would not fit into its memory."""
        self.reason: str | None = None
        """The prediction because of which it was stopped, if any."""

    @property
    def share_done(self) -> float:
        """A figure for a progress bar. The run ends when either the work is done or the budget is
        used, and the figure keeps rising if there is more work than was expected.
        """
        budget_left = max(0.0, 1 - self._cpu_times_s[-1] / self._request.max_cpu_s)
        work_left = 1 - self._work_shares[-1] / _ERROR_FACTOR
        return 1 - budget_left * work_left

    def allows(self, cpu_s: float, status: Status) -> bool:
        """Record the run's progress, and return whether it should go on."""
        self._cpu_times_s.append(cpu_s)
        self._work_shares.append(self._share_of_work(status))
        left_s = self._request.max_cpu_s - cpu_s
        if left_s <= 0:
            return False
        if status.rss_bytes > self._request.soft_limit_bytes and self._stops_for_memory():
            return False
        if (foreseen_s := self._foreseen_turn_s(status)) is not None:
            # A prediction can be far too high, so even a hopeless one gets the time of any other.
            is_hopeless = _ERROR_FACTOR * foreseen_s - status.turn_s > left_s
            return not is_hopeless or status.turn_s <= self._request.long_turn_s
        if status.turn_s > self._request.long_turn_s:  # it may never end
            return False
        # Beyond its granted time, a run goes on only if its pace may let it finish.
        granted_s = self._granted_s(status.is_skipping)
        if cpu_s <= granted_s or self._time_to_finish_s() < _ERROR_FACTOR * left_s:
            return True
        self.reason = f"Its progress was too slow for --budget {self._request.max_cpu_s:g}s."
        return False

    def _foreseen_turn_s(self, status: Status) -> float | None:
        """Return the predicted time of the long computation that a rank is in. Return None if there
        is none, if the small sizes do not know it, or if it has outlasted their prediction.
        """
        # With a small budget, the run would be stopped before its line is certain.
        min_turn_s = min(_IDENTIFIED_TURN_S, self._request.long_turn_s)
        if status.turn_s <= min_turn_s or not status.busy:
            return None
        running_line = status.busy[-1]
        foreseen_s = self._expected.computing_s.get(running_line, 0.0)
        return foreseen_s if status.turn_s < _ERROR_FACTOR * foreseen_s else None

    def _stops_for_memory(self) -> bool:
        needed_bytes, max_bytes = self._expected.least_own_bytes, self._request.max_bytes
        if needed_bytes <= max_bytes:
            return False
        self.lacks_memory = True
        self.reason = (
            f"Its ranks are projected to need {format_size(needed_bytes)} of memory, but emucoll "
            f"may use only {format_size(max_bytes)} on this machine."
        )
        return True

    def _granted_s(self, is_skipping: bool) -> float:
        """Return the CPU time that the run gets whatever its pace."""
        expected, budget_s = self._expected, self._request.max_cpu_s
        least_s = expected.skipping_cpu_s if is_skipping else expected.least_cpu_s
        if least_s > _ERROR_FACTOR * budget_s:
            return _HOPELESS_SHARE * budget_s
        # The few ranks that skip nothing may compute for long without any sign of progress.
        return _PATIENT_SHARE * budget_s if expected.is_known and not is_skipping else budget_s

    def _share_of_work(self, status: Status) -> float:
        """Return how much of the expected work is done. More than was expected of a line does not
        count: a storm of retries or a new loop over all ranks brings the end no nearer.
        """
        expected = self._expected.work
        done = _calls_by_line(status.calls)
        done[EVENTS] = status.events
        total = sum(expected.values())
        return sum(min(done[kind], expected[kind]) for kind in expected) / total if total else 0.0

    def _time_to_finish_s(self) -> float:
        """Return the CPU time for the rest of the work, at the pace of the run's second half."""
        times_s, shares = self._cpu_times_s, self._work_shares
        middle = bisect_right(times_s, times_s[-1] / 2) - 1
        gained = shares[-1] - shares[middle]
        if gained <= 0:
            return math.inf
        return (1 - shares[-1]) * (times_s[-1] - times_s[middle]) / gained
