"""Simulates the user's code as it is, at doubling sizes, for as long as time and memory allow."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median

import psutil

from emucoll.errors import HarnessError
from emucoll.harness.formatting import format_duration
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.runtime.processes.usage import peak_rss_bytes
from emucoll.harness.scaling.profile.budget import predict_cost
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments, GivenUp
from emucoll.harness.scaling.profile.causes.measure.meters import TimeMeter
from emucoll.harness.scaling.profile.causes.measure.traced_run import Trace
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.schema import SizeRun
from emucoll.harness.scaling.profile.simulate import SimulationFailed
from emucoll.harness.scaling.profile.size_runs import failed_run, uneven_sizes
from emucoll.sim.causes.trail import Cost, Line, Scaling, Site

BUDGET_SHARE = 0.33
"""The share of the budget after which no larger size is simulated."""
MAX_BYTES = 1.5 * 2**30
"""The most memory that a simulation may be expected to need, if at least twice as much is free."""
_MIN_BYTES_TO_PREDICT = 30e6
_MAX_WATCHED_ALL = 32
"""The largest size at which the lines of all ranks are counted, to find those that differ."""
_MAX_CPU_TO_WATCH_ALL_S = 0.05
_MAX_WATCHED = 9
_MIN_ADDED_SIZE = 16
_SHORT_PAUSE_S = 20e-6
SURPRISE_FACTOR = 2.0
"""A size that takes so many times as long as predicted does something that smaller ones do not."""
LARGE_UNEVEN_SIZE = 1501
"""It leaves a remainder in the code that only jobs above the usual thresholds run."""


@dataclass
class Baseline:
    """The simulations of the unchanged program, in which computation takes no time."""

    warm_up: Trace
    """A first simulation of the smallest size, which has paid for imports and caches."""
    traces: dict[int, Trace] = field(default_factory=dict)
    """By ascending size."""
    meters: dict[int, TimeMeter] = field(default_factory=dict)
    """The counted lines, up to the first size at which a rank has executed too many."""
    elastic: set[Site] = field(default_factory=set)
    """The sites whose number of calls depends on how long something else takes: polls, the pauses
    between them, and heartbeats.
    """
    is_repeatable: bool = True
    failure: SimulationFailed | None = None
    """The failure at the size that follows the last of `traces`."""
    given_up: SizeRun | None = None
    """The run of that size, if it has taken too long."""
    busy: tuple[Line, ...] = ()
    """The lines that it was busy with."""
    sites: set[Site] = field(default_factory=set)
    """All sites that have made a call, also in that run."""
    uneven_meters: list[TimeMeter] = field(default_factory=list)

    @property
    def largest(self) -> Trace:
        """The trace of the largest size."""
        return self.traces[max(self.traces)]

    def is_adaptive(self, cost: Cost) -> bool:
        """Return whether a cost adapts to the other costs, so that it cannot be scaled."""
        return cost.kind == "backlog" or cost.site in self.elastic

    def executed_lines(self) -> set[tuple[str, int]]:
        """Return the files and the numbers of the lines that are known to have run."""
        lines = {site.line for trace in self.traces.values() for site in trace.calls}
        for meter in (*self.meters.values(), *self.uneven_meters):
            lines.update(use.line for uses in meter.uses().values() for use in uses)
        return {(line.file, line.number) for line in lines}


def simulate_baseline(experiments: Experiments, max_size: int) -> Baseline:
    """Simulate the sizes of the profile, and then larger ones up to `max_size`. Raises
    SimulationFailed if a size of `-np` or the smallest one fails, and HarnessError if not even the
    smallest fits into the budget.
    """
    given = [n for n in sorted(experiments.spec.n) if n <= max_size]
    # The experiments need small jobs, so add some. The user's code may not work at sizes that were
    # not given, so start again without them after a failure.
    fractions = [given[0] // divisor for divisor in (16, 8, 4, 2)]
    smaller = [n for n in fractions if n >= _MIN_ADDED_SIZE]
    if smaller:
        try:
            baseline = _simulate_sizes(experiments, [*smaller, *given], max_size)
            has_reached_given = baseline.failure is None or baseline.failure.n > given[-1]
            if has_reached_given:
                return baseline
        except SimulationFailed as failure:  # of the smallest size, or of one of `-np`
            if failure.is_interruption or failure.n in given:
                raise
    return _simulate_sizes(experiments, given, max_size)


def add_larger_sizes(experiments: Experiments, baseline: Baseline, max_size: int) -> None:
    """Go on up to `max_size`, unless a size has failed or taken too long."""
    if baseline.failure is None and baseline.given_up is None:
        _add_sizes(experiments, baseline, _larger_sizes([baseline.largest.n], max_size))


def _simulate_sizes(experiments: Experiments, sizes: Sequence[int], max_size: int) -> Baseline:
    try:
        baseline = _warm_up(experiments, sizes[0])
        _simulate_size(experiments, baseline, sizes[0])
    except GivenUp as stop:
        raise stop.limit or HarnessError(
            f"the budget is too short to simulate even {sizes[0]} ranks. Raise --budget."
        ) from None
    baseline.is_repeatable = _is_same(baseline.warm_up, baseline.largest)
    _add_sizes(experiments, baseline, _larger_sizes(sizes, max_size))
    experiments.may_be_interrupted = True
    return baseline


def _add_sizes(experiments: Experiments, baseline: Baseline, sizes: Iterator[int]) -> None:
    """Simulate one size after another, until one fails or would take too much time or memory."""
    initial_bytes = peak_rss_bytes()
    grown_bytes: list[tuple[int, float]] = []
    max_bytes = min(MAX_BYTES, psutil.virtual_memory().available / 2)
    for n in sizes:
        costs_s = [(size, trace.cost_s) for size, trace in baseline.traces.items()]
        expected_s = predict_cost(costs_s, n)
        is_too_slow = expected_s > experiments.budget.left_s(BUDGET_SHARE)
        is_too_large = predict_cost(grown_bytes, n, _MIN_BYTES_TO_PREDICT) > max_bytes
        if (is_too_slow or is_too_large) and not _is_required(experiments, n):
            break
        if experiments.was_interrupted:
            break
        # Ctrl-C ends the whole profile, until there are enough sizes for an answer.
        experiments.may_be_interrupted = len(baseline.traces) >= MIN_POINTS
        try:
            _simulate_size(experiments, baseline, n)
        except GivenUp as stop:
            if not experiments.was_interrupted:
                is_expected = stop.cost_s < SURPRISE_FACTOR * expected_s
                baseline.given_up = _given_up(n, stop, is_expected)
                baseline.busy = stop.busy
                baseline.sites.update(stop.calls)
            break
        except SimulationFailed as failure:
            is_from_np = n in experiments.spec.n and not experiments.spec.chooses_sizes
            if failure.is_interruption or is_from_np:
                raise
            baseline.failure = failure
            break
        grown_bytes.append((n, float(peak_rss_bytes() - initial_bytes)))


def _given_up(n: int, stop: GivenUp, is_expected: bool) -> SizeRun:
    if stop.limit is not None:
        location, reason = stop.limit.line or None, f"It {stop.limit.need}."
        return SizeRun(n=n, outcome="too-slow", location=location, reason=reason, is_expected=False)
    return SizeRun(
        n=n,
        outcome="too-slow",
        location=location_of(stop.busy[-1]) if stop.busy else None,
        reason=f"emucoll stopped it after {format_duration(stop.cost_s)} of CPU time.",
        is_expected=is_expected,
        cpu_s=stop.cost_s,
    )


def simulate_uneven_sizes(experiments: Experiments, baseline: Baseline) -> list[SizeRun]:
    """Simulate sizes that leave a remainder, only to see whether they work. A fit could not use
    them, since counts such as that of the hosts rise in steps.
    """
    runs = []
    ranks_per_host = experiments.spec.ranks_per_host or experiments.cluster.gpus_per_host
    for n in uneven_sizes(ranks_per_host):
        next_larger = min((size for size in baseline.traces if size >= n), default=None)
        if next_larger is None or experiments.was_interrupted:
            break
        experiments.report(f"simulating {n:,} ranks")
        first_on_partial_host = n - n % ranks_per_host
        meter = TimeMeter({0, n - 1, first_on_partial_host})
        baseline.uneven_meters.append(meter)
        try:
            with experiments.budget.paused():
                allowed_s = 2 + 4 * baseline.traces[next_larger].cost_s
                experiments.run(n, meter=meter, max_cpu_s=allowed_s, watches_keys=True)
            runs.append(SizeRun(n=n, outcome="finished"))
        except GivenUp as stop:
            if not experiments.was_interrupted:
                runs.append(_given_up(n, stop, is_expected=False))
        except SimulationFailed as failure:
            if failure.is_interruption:
                raise
            runs.append(failed_run(n, failure.plain_error))
    return runs


def _is_required(experiments: Experiments, n: int) -> bool:
    return n <= max(experiments.spec.n) and not experiments.spec.chooses_sizes


def _run(experiments: Experiments, n: int, meter: TimeMeter | None) -> Trace:
    experiments.report(f"simulating {n:,} ranks")
    if _is_required(experiments, n):
        with experiments.budget.paused():
            return experiments.run(n, meter=meter, watches_keys=True)
    # A prediction may be a little too low, and giving up wastes the run, so allow a larger share.
    allowed_s = experiments.budget.left_s(1.4 * BUDGET_SHARE)
    return experiments.run(n, meter=meter, max_cpu_s=allowed_s, watches_keys=True)


def _simulate_size(experiments: Experiments, baseline: Baseline, n: int) -> None:
    counts_lines = not any(meter.unfinished for meter in baseline.meters.values())
    meter = TimeMeter(watched_ranks(baseline, n)) if counts_lines else None
    baseline.traces[n] = trace = _run(experiments, n, meter)
    baseline.elastic |= trace.polls
    baseline.sites.update(trace.calls)
    if meter is not None:
        baseline.meters[n] = meter


def _larger_sizes(given: Sequence[int], target: int) -> Iterator[int]:
    yield from given[1:]
    n = max(given)
    while n < target:
        n = min(2 * n, target)
        yield n


def _warm_up(experiments: Experiments, n: int) -> Baseline:
    """Simulate the smallest size once, so that no later measurement includes the program's imports
    and caches, and find the sleeps with which it polls.
    """
    trace = _run(experiments, n, meter=None)
    baseline = Baseline(trace)
    for cost, load in trace.loads.items():
        if cost.kind == "sleep" and trace.calls[cost.site]:
            baseline.elastic |= _sites_that_poll_with(experiments, trace, cost, load.total_s)
    experiments.pauses = frozenset(
        cost.site for cost in trace.loads if cost.kind == "sleep" and cost.site in baseline.elastic
    )
    return baseline


def _sites_that_poll_with(
    experiments: Experiments, trace: Trace, sleep: Cost, total_s: float
) -> set[Site]:
    """Shorten a sleep. If it is then repeated more often, it is a pause in a loop that waits for
    something else, and the result is that loop's sites.
    """
    shorter_s = min(_SHORT_PAUSE_S, total_s / trace.calls[sleep.site] / 4)
    scaling = Scaling(fixed_s={sleep: shorter_s})
    try:
        allowed_s = 1.0 + 10 * trace.cost_s
        max_events = 4 * trace.events + 2000
        calls = experiments.run(trace.n, scaling, None, allowed_s, max_events).calls
    except GivenUp as stop:
        calls = stop.calls  # fast polls may hit a limit, and the calls so far show them too
    except SimulationFailed as failure:
        if failure.is_interruption:
            raise
        return set()
    called_more = {site for site, count in calls.items() if count > trace.calls[site]}
    return called_more if sleep.site in called_more else set()


def _is_same(first: Trace, second: Trace) -> bool:
    # A thread pool joins its threads in the order of their addresses, so ignore waits for locks.
    sites = (site for site in {*first.calls, *second.calls} if site.operation != "lock")
    has_same_calls = all(first.calls[site] == second.calls[site] for site in sites)
    return has_same_calls and math.isclose(first.total_s, second.total_s, rel_tol=1e-3)


def usual_ranks(n: int) -> tuple[int, ...]:
    """Return the first rank, the last, and two in the middle. Only one of these leads a host, which
    tells the work of all leaders from that of rank 0.
    """
    return 0, n - 1, n // 2 + 1, n // 2


def watched_ranks(baseline: Baseline, n: int) -> set[int]:
    """Return the ranks whose lines are counted at size `n`: all of a small job, and else a few that
    stand for those that have done most at some line.
    """
    first = baseline.warm_up
    previous = baseline.largest if baseline.traces else first
    if n <= _MAX_WATCHED_ALL and _untraced_cpu_s(first) * (n / first.n) < _MAX_CPU_TO_WATCH_ALL_S:
        return set(range(n))
    ranks = dict.fromkeys(usual_ranks(n))
    for rank in _special_ranks(baseline, previous):
        # It may keep its number, its distance from the end or its fraction, so watch all three.
        ranks |= dict.fromkeys((rank, n - (previous.n - rank), rank * n // previous.n))
    return set(list(ranks)[:_MAX_WATCHED])


def _untraced_cpu_s(trace: Trace) -> float:
    """Return the CPU time of all ranks, with a typical rank in place of the first to run, which
    has also imported modules.
    """
    seconds = sorted(trace.cpu_s.values())
    return sum(seconds[:-1]) + seconds[len(seconds) // 2]


def _special_ranks(baseline: Baseline, previous: Trace) -> list[int]:
    """Return the ranks that the usual ones do not stand for. Each has executed some line clearly
    more often than these and than all lower ranks, so similar ranks are returned only once.
    """
    if previous.n not in baseline.meters:
        return [previous.busiest_rank]
    uses = baseline.meters[previous.n].uses()
    usual = set(usual_ranks(previous.n))
    highest_counts: dict[Line, int] = {}
    special = []
    for rank in sorted(uses.keys() & usual) + sorted(uses.keys() - usual):
        stands_out = any(use.count > 1.5 * highest_counts.get(use.line, 0) for use in uses[rank])
        if stands_out and rank not in usual:
            special.append(rank)
        for use in uses[rank]:
            highest_counts[use.line] = max(highest_counts.get(use.line, 0), use.count)
    # A rank may be special only in large jobs, so add an unwatched one whose CPU time stands out.
    unwatched_s = {rank: cpu_s for rank, cpu_s in previous.cpu_s.items() if rank not in uses}
    if unwatched_s:
        busiest = max(unwatched_s, key=unwatched_s.__getitem__)
        if unwatched_s[busiest] > max(1e-3, 10 * median(previous.cpu_s.values())):
            special.append(busiest)
    return special
