"""Turns the counted lines of a few ranks into the seconds that each loop or line computes."""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from statistics import median
from typing import NamedTuple

from emucoll.harness.results.analysis.curves import Curve, Order, exponent_between, sum_of, term
from emucoll.harness.results.analysis.growth import CPU_TIME, fit_growth
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline, usual_ranks
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.large_jobs import (
    STEP,
    LargeJobs,
    TimedRun,
    curve_through,
)
from emucoll.harness.scaling.profile.causes.measure.meters import Charge, LineUse, TimeMeter
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    Observation,
    WantedLine,
)
from emucoll.harness.scaling.profile.causes.measure.traced_run import Trace
from emucoll.harness.scaling.profile.causes.users_lines import enclosing_loop
from emucoll.sim.causes.network import COMPUTE
from emucoll.sim.causes.trail import Call, Cost, Line, Scaling, Site

MIN_SECONDS = 100e-6
"""What a rank computes at the target, below which a line is left out. Even if all ranks did that
one after another, their messages would take longer.
"""
_MIN_LINE_S = 25e-9
"""The least that CPython takes for a line. The meter's delay is too uncertain to measure less."""
_HEAVY_S = 2e-6
"""The time of one execution from which on a line does measurable work of its own, mostly in C.
Such a line is called heavy, and any other cheap.
"""
_CLEAR_LINE_S = 100e-6
"""A line's total time from which on cold caches cannot imitate growth. In recorded runs, they added
up to 55 µs to a line that ran once.
"""
_CLEAR_RANK_S = 2e-3
"""The same for the whole CPU time of a rank, which includes some of emucoll's."""
_METER_ERROR_S = 1e-6
"""The uncertainty of the meter's delay, which is about as large as that delay."""
_TIMING_SPREAD = 2.0
"""The factor by which a line may be slower or faster in a large job than it was timed here."""
_RESUMPTION_S = 10e-6
"""The most that the meter adds when a coroutine resumes, which it does with cold caches. Otherwise
an `await` of a loop over the ranks would seem to compute more in a larger job.
"""
_TURN_S = 25e-6
"""Roughly what emucoll's own code adds to the CPU time of each turn."""
_SHORT_EXECUTION_S, _MAX_SHORT_GROWTH = 300e-6, Order(1, 1)
"""A short execution and its fastest growth. One that went through all pairs would not be short."""
_SLOPE_ROUNDING, _NOISY_SLOPE = 0.4, 0.3
"""A slope is rounded up from 0.6 on. Other load on the machine often makes a time 1.5 times as
long, which is a slope of 0.3, and sometimes twice as long, which is one of 0.5.
"""
_MAX_UNTRACED_S = 2.0
_MAX_TIMINGS, _TIMING_SHARE = 5, 0.05
"""How often lines are timed without the meter, and the share of the budget for repeated timings."""
_LONG_LOOP, _MAX_DELAY_FACTOR = 500, 4.0
"""The executions that make a loop long, and the most that a run may lengthen the meter's delay."""


class _Timing(NamedTuple):
    """One line at one size, in the ranks that execute it most."""

    executions: int
    each_s: float
    use: LineUse
    only_rank: int | None
    share_of_ranks: float
    """The share of the watched ranks that execute it about as often."""
    is_uniform: bool
    """Whether it takes about as long in all of them."""


class _Calibration(NamedTuple):
    """The factor by which cheap lines take longer than the meter has estimated at size `n`."""

    n: int
    factor: float


@dataclass(frozen=True)
class Computation:
    """A loop or a single line that computes."""

    call: Call
    """The line that stands for it, and the calls that lead there."""
    counts: Mapping[Line, Curve]
    """The executions of each of its lines in the busiest rank."""
    each_s: Mapping[Line, Curve]
    """The seconds of one execution."""
    is_in_c: bool
    """Whether a single execution takes longer in a larger job."""
    only_ranks: Mapping[int, int]
    """By size, the one rank that does this, if the others do far less of it."""
    target: int
    share_of_ranks: float = 1.0
    """Unless a single rank does this, the share of the ranks that do."""
    is_uniform: bool = True
    """Whether all ranks do about as much of it as the busiest. In a tree, for example, few do."""
    timed_sizes: Sequence[int] = ()
    """The sizes at which a rank was timed here, in ascending order."""

    @property
    def cost(self) -> Cost:
        """What its time is charged to."""
        return Cost("computation", self.call.site)

    @cached_property
    def seconds(self) -> Curve:
        """The time of the busiest rank."""
        lines = (self.counts[line].times(self.each_s[line]) for line in self.counts)
        return sum_of(lines, self.target)

    def lines_in_all_ranks(self, n: int) -> float:
        """Return about how many lines a job of `n` ranks executes in it."""
        return sum(count.at(n) for count in self.counts.values()) * self.ranks(n)

    def ranks(self, n: int) -> float:
        """Return about how many of `n` ranks do this."""
        return 1 if self.only_ranks else self.share_of_ranks * n


def charges_at(computations: Iterable[Computation], n: int) -> dict[Line, Charge]:
    """Return the virtual time of each execution of the lines in a job of `n` ranks."""
    return {
        line: Charge(computation.call, each_s.at(n))
        for computation in computations
        for line, each_s in computation.each_s.items()
    }


def find_computations(
    experiments: Experiments, baseline: Baseline, large_jobs: LargeJobs | None = None
) -> list[Computation]:
    """Return the loops and lines that compute for a notable time at the target."""
    if not (meters := _usable_meters(experiments, baseline)):
        return []
    target, delay_s = experiments.spec.target, _meter_delay_s()
    by_line: dict[Line, dict[int, _Timing]] = defaultdict(dict)
    for n, meter in meters.items():
        for line, observation in _observe(meter, delay_s).items():
            by_line[line][n] = observation
    largest = max(meters)
    by_line = {line: by_size for line, by_size in by_line.items() if largest in by_size}
    _retime_growing_lines(experiments, baseline, by_line, delay_s)
    calibration = _calibrate_cheap_lines(experiments, baseline, meters, delay_s)

    executions = {
        line: {n: by_size[n].executions if n in by_size else 0 for n in meters}
        for line, by_size in by_line.items()
    }
    counts = {line: fit_growth(executions[line], None, target) for line in by_line}
    each_s = {line: _fit_each_s(by_size, calibration, target) for line, by_size in by_line.items()}

    at_largest = {line: by_size[largest] for line, by_size in by_line.items()}
    wanted = {line: counts[line] for line in by_line if _grows(counts[line], each_s[line], target)}
    # The count of a line that only the last sizes run is a guess, which must not end a run early.
    late = (line for line, by_size in by_line.items() if len(by_size) < MIN_POINTS <= len(meters))
    wanted |= {line: counts[line].times(term(STEP)) for line in late}
    large_times_s: dict[Line, dict[int, float]] = {}
    if large_jobs is not None and wanted:
        runs = large_jobs.time_lines(wanted, largest)
        large_times_s = _times_in_large_jobs(runs, each_s, delay_s)
        for line, seen in _counts_in_large_jobs(runs).items():
            counts[line] = fit_growth(executions[line] | seen, None, target)
    for line, times_s in large_times_s.items():
        last_s = times_s[max(times_s)]
        at_largest[line] = at_largest[line]._replace(each_s=last_s)
        # The meter's delay swamps a cheap line, for which the calibrated time is better.
        if last_s > _HEAVY_S or each_s[line].at(max(times_s)) > _HEAVY_S:
            each_s[line] = _extend_each_s(by_line[line], times_s, each_s[line], counts[line])

    computations = []
    for lines in _group_by_loop(at_largest, counts):
        # Times vary between profiles, so the line that stands for a group is chosen by its count.
        main_line = max(lines, key=lambda line: (at_largest[line].executions, -line.number))
        computation = Computation(
            Call(Site(main_line, COMPUTE), rank=0, callers=at_largest[main_line].use.callers),
            counts={line: counts[line] for line in lines},
            each_s={line: each_s[line] for line in lines},
            is_in_c=each_s[main_line].order.power > 0,
            only_ranks=_only_ranks(by_line[main_line]),
            target=target,
            share_of_ranks=_share_of_ranks(by_line[main_line], meters),
            is_uniform=at_largest[main_line].is_uniform,
            timed_sizes=[*by_line[main_line], *large_times_s.get(main_line, ())],
        )
        if computation.seconds.at(target) >= MIN_SECONDS:
            computations.append(computation)
    return computations


def _grows(count: Curve, each_s: Curve, target: int) -> bool:
    """Return whether a line does predictably more work in a larger job. Polls, for one, do not."""
    return count.times(each_s).order.power > 0 and count.estimate(target).is_supported


def _whole_count(wanted: WantedLine, run: Observation) -> int | None:
    """Return how often ranks have executed a line if that was less than expected, as it is once
    their groups are full. A special rank of a small job need not be special in this one.
    """
    if not run.is_finished or not set(wanted.ranks) <= set(usual_ranks(run.n)):
        return None
    uses = (use for use in chain(*run.line_uses.values()) if use.line == wanted.line)
    most = max(uses, key=lambda use: use.count, default=None)
    return None if most is None or wanted.is_done(most) else most.count


def _counts_in_large_jobs(runs: Iterable[TimedRun]) -> dict[Line, dict[int, int]]:
    counts: dict[Line, dict[int, int]] = defaultdict(dict)
    for wanted_lines, run in runs:
        for wanted in wanted_lines:
            if (count := _whole_count(wanted, run)) is not None:
                counts[wanted.line][run.n] = count
    return counts


def _times_in_large_jobs(
    runs: Iterable[TimedRun],
    each_s: Mapping[Line, Curve],
    quiet_delay_s: float,
) -> dict[Line, dict[int, float]]:
    """Return by line and size the time of one execution in the slowest rank. `each_s` is what the
    small sizes predict.
    """
    times_s: dict[Line, dict[int, float]] = defaultdict(dict)
    for wanted_lines, run in runs:
        uses = list(chain(*run.line_uses.values()))
        delay_s = _delay_in_run_s(uses, quiet_delay_s)
        for wanted in wanted_lines:
            line, here = wanted.line, [use for use in uses if use.line == wanted.line]
            if not here:
                continue
            slowest = max(here, key=lambda use: use.amount)
            if _whole_count(wanted, run) is not None:
                times_s[line][run.n] = _each_s(slowest, delay_s)
                continue
            # Divide by the expected count, so that the line's time is right even if that is not.
            seconds = _each_s(slowest, delay_s) * slowest.count / max(1.0, wanted.executions)
            # An unfinished line has only shown its least time, which matters if it is surprising.
            earlier_s = [size_s * run.n / size for size, size_s in times_s.get(line, {}).items()]
            is_surprising = seconds > max(_HEAVY_S, each_s[line].at(run.n), *earlier_s[-1:])
            # A rank that has returned with far fewer executions is not the one that does the work.
            has_returned = run.is_finished and 2 * slowest.count > wanted.executions
            if has_returned or wanted.is_done(slowest) or is_surprising:
                times_s[line][run.n] = seconds
    return times_s


def _extend_each_s(
    small: Mapping[int, _Timing], large_s: Mapping[int, float], fitted: Curve, count: Curve
) -> Curve:
    """Return the time of one execution of a line, which goes on as between the largest sizes."""
    times_s = {n: timing.each_s for n, timing in small.items()} | dict(large_s)
    last = max(times_s)
    earlier = max((n for n in times_s if STEP * n <= last), default=min(times_s))
    offset_s = _offset_s(small[max(small)].use)
    slope = exponent_between(earlier, times_s[earlier] + offset_s, last, times_s[last] + offset_s)
    # The end of a cache makes one step steeper than the growth is. So a line is not taken to go
    # through more than all pairs of ranks, unless the small sizes have shown that, too.
    max_power = max(1, 2 - math.floor(count.order.power), round(fitted.order.power))
    power = min(max(0, math.floor(slope + _SLOPE_ROUNDING)), max_power)
    # A copy that is only beginning to show has a low slope, so the range allows for one.
    rise_per_rank_s = max(0.0, times_s[last] - times_s[earlier]) / (last - earlier)
    return curve_through(times_s, Order(power), rise_per_rank_s if slope > _NOISY_SLOPE else 0.0)


def _retime_growing_lines(
    experiments: Experiments,
    baseline: Baseline,
    by_line: Mapping[Line, dict[int, _Timing]],
    delay_s: float,
) -> None:
    """Time the short lines that seem to grow a second time, and keep the shorter time of each size.
    Over a few small sizes, other load on the machine can imitate growth. All sizes are repeated or
    none, since shortening only some would bend the curve.
    """
    meters, budget = _usable_meters(experiments, baseline), experiments.budget
    if sum(baseline.traces[n].cost_s for n in meters) > _TIMING_SHARE * budget.total_s:
        return
    doubtful = [
        line
        for line, by_size in by_line.items()
        if by_size[max(by_size)].each_s < _SHORT_EXECUTION_S
        and _fit_each_s(by_size, None, experiments.spec.target).order.power > 0
    ]
    if not doubtful:
        return
    repeated = {}
    for n, first_meter in meters.items():
        meter = TimeMeter(set(first_meter.uses()))
        if experiments.attempt(n, Scaling(), meter, budget.left_s(0.6)) is None:
            return
        repeated[n] = _observe(meter, delay_s)
    for line in doubtful:
        for n, first in by_line[line].items():
            second = repeated[n].get(line, first)
            by_line[line][n] = first._replace(each_s=min(first.each_s, second.each_s))


def _group_by_loop(
    timings: Mapping[Line, _Timing], counts: Mapping[Line, Curve]
) -> list[list[Line]]:
    """A loop's cheap lines with the same growth form one group. Any other line is its own."""
    single_lines = []
    loops = defaultdict(list)
    for line, timing in timings.items():
        loop = enclosing_loop(line)
        if loop is None or timing.each_s > _HEAVY_S:
            single_lines.append([line])
        else:
            loops[line.file, loop, counts[line].order].append(line)
    return [*single_lines, *loops.values()]


def _share_of_ranks(sizes: Mapping[int, _Timing], meters: Mapping[int, TimeMeter]) -> float:
    """Return the share of the ranks that execute a line, from a size at which all were watched."""
    all_watched = [n for n in sizes if meters[n].watched_count == n]
    return sizes[max(all_watched)].share_of_ranks if all_watched else 1.0


def _usable_meters(experiments: Experiments, baseline: Baseline) -> dict[int, TimeMeter]:
    meters = {n: meter for n, meter in baseline.meters.items() if not meter.unfinished}
    are_enough = len(meters) >= min(MIN_POINTS, len(baseline.traces))
    return meters if are_enough and not experiments.has_own_tracer else {}


def uncounted_computation(
    experiments: Experiments, baseline: Baseline
) -> tuple[Cost, Curve] | None:
    """Return the whole CPU time of the busiest rank, if its lines could not be counted. It is
    blamed on the line that ran most as far as they were counted, or else on the program's function.
    """
    if _usable_meters(experiments, baseline):
        return None
    line = experiments.entry
    uses = [use for meter in baseline.meters.values() for use in chain(*meter.uses().values())]
    if uses and not experiments.has_own_tracer:
        line = max(uses, key=lambda use: use.count).line

    # The meter slows a rank down, so use only the sizes that ran without it.
    busiest_s = {}
    for n, trace in baseline.traces.items():
        if n not in baseline.meters or experiments.has_own_tracer:
            busiest_s[n] = max(_own_cpu_s(trace, rank) for rank in trace.cpu_s)
    clear_s = {n: cpu_s for n, cpu_s in busiest_s.items() if cpu_s > _CLEAR_RANK_S}
    if not busiest_s:  # all were metered, so fall back on the warm-up, which never is
        clear_s = {baseline.warm_up.n: max(baseline.warm_up.cpu_s.values())}
    elif baseline.largest.n not in clear_s:  # even that size computes too little to measure
        return None
    growth = fit_growth(clear_s, CPU_TIME, experiments.spec.target)
    return Cost("computation", Site(line, COMPUTE)), growth


def _own_cpu_s(trace: Trace, rank: int) -> float:
    """Return a rank's CPU time without that of emucoll's code."""
    return trace.cpu_s[rank] - _TURN_S * trace.turns[rank]


def _each_s(use: LineUse, delay_s: float) -> float:
    meter_s = delay_s * (use.count + 2 * use.calls) + _RESUMPTION_S * use.resumptions
    return max(_MIN_LINE_S, (use.amount - meter_s) / use.count)


def _observe(meter: TimeMeter, quiet_delay_s: float) -> dict[Line, _Timing]:
    """Summarize each line over the ranks that the meter has watched."""
    by_line: dict[Line, dict[int, LineUse]] = defaultdict(dict)
    watched = meter.uses()
    delay_s = _delay_in_run_s(chain(*watched.values()), quiet_delay_s)
    for rank, lines in watched.items():
        for use in lines:
            by_line[use.line][rank] = use
    observations = {}
    for line, by_rank in by_line.items():
        uses = by_rank.values()
        busiest = max(uses, key=lambda use: use.count)
        # Time the line in the ranks that execute it at least half as often as the busiest.
        times_s = sorted(_each_s(use, delay_s) for use in uses if 2 * use.count >= busiest.count)
        # Ranks may differ, as in `range(rank)`, so take the slowest. But if that time is short, it
        # has probably met cold caches, so take the second slowest.
        may_be_outlier = len(times_s) > 1 and times_s[-1] < 1e-3
        each_s = times_s[-2] if may_be_outlier else times_s[-1]
        # A rank counts as busy, and the ranks as uniform, within a factor of 10 of the maximum.
        busy_ranks = [rank for rank, use in by_rank.items() if 10 * use.count > busiest.count]
        only_rank = busy_ranks[0] if len(busy_ranks) == 1 else None
        amounts = [by_rank[rank].amount if rank in by_rank else 0.0 for rank in watched]
        is_uniform = 10 * min(amounts) > max(amounts)
        observations[line] = _Timing(
            busiest.count, each_s, busiest, only_rank, len(busy_ranks) / len(watched), is_uniform
        )
    return observations


def _only_ranks(sizes: Mapping[int, _Timing]) -> dict[int, int]:
    """Return the one rank that executes a line, if each of the two largest sizes has one."""
    ranks = {}
    for n in list(sizes)[-2:]:
        rank = sizes[n].only_rank
        if rank is None:
            return {}
        ranks[n] = rank
    return ranks


def _fit_each_s(
    sizes: Mapping[int, _Timing], calibration: _Calibration | None, target: int
) -> Curve:
    """Return the time of one execution of a line. It grows if the fitter rules out a constant."""
    at_largest = sizes[max(sizes)]
    if at_largest.each_s * at_largest.executions > _CLEAR_LINE_S:
        offset_s = _offset_s(at_largest.use)
        max_order = _MAX_SHORT_GROWTH if at_largest.each_s < _SHORT_EXECUTION_S else None
        times_s = {n: seen.each_s + offset_s for n, seen in sizes.items()}
        curve = fit_growth(times_s, CPU_TIME, target, max_order)
        # `orders` has every growth that fits the times, and `order` the best.
        is_surely_growing = min(curve.orders, default=curve.order).power > 0
        if is_surely_growing:
            return curve
    # The meter's delay differs between sizes, so apply a calibration only to its own size.
    if calibration and calibration.n in sizes and sizes[calibration.n].each_s <= _HEAVY_S:
        return term(calibration.factor * sizes[calibration.n].each_s, spread=_TIMING_SPREAD)
    recent_s = [seen.each_s for seen in sizes.values()][-MIN_POINTS:]
    return term(median(recent_s), spread=_TIMING_SPREAD)


def _offset_s(use: LineUse) -> float:
    """Subtracting the meter's time leaves an absolute error. Return what has to be added to a
    line's times before they are compared, or a time near zero would seem to rise from nothing.
    """
    return _RESUMPTION_S if use.resumptions else _METER_ERROR_S


def _meter_delay_s() -> float:
    """Return the time that the meter adds to each line that it measures."""
    code = compile("for _ in range(2000):\n    pass", "calibration.py", "exec")
    delays_s = []
    for _ in range(5):
        meter = TimeMeter({0})
        meter.begin_turn(0)
        exec(code, {})
        meter.end_turn()
        delays_s += [use.amount / use.count for use in meter.uses()[0] if use.line.number == 2]
    return min(delays_s)


def _delay_in_run_s(uses: Iterable[LineUse], quiet_delay_s: float) -> float:
    """Return the meter's delay in one simulation, where cold caches and other processes lengthen
    it. The quickest head of a long `for` loop does next to nothing, so it shows that delay. A
    comprehension would not, since its one line also has its body.
    """
    heads = (use for use in uses if use.count >= _LONG_LOOP and _is_head_of_loop(use.line))
    times_s = (use.amount / (use.count + 2 * use.calls) for use in heads)
    delay_s = min(times_s, default=0.0) - _MIN_LINE_S
    return delay_s if quiet_delay_s < delay_s < _MAX_DELAY_FACTOR * quiet_delay_s else quiet_delay_s


def _is_head_of_loop(line: Line) -> bool:
    first, last = enclosing_loop(line) or (0, 0)
    return first == line.number < last


def _calibrate_cheap_lines(
    experiments: Experiments, baseline: Baseline, meters: Mapping[int, TimeMeter], delay_s: float
) -> _Calibration | None:
    """Time the cheap lines again without the meter, whose own delay is several times their time.
    Return None if they take too little time for that.
    """
    affordable = [n for n in meters if baseline.traces[n].cost_s < _MAX_UNTRACED_S]
    n = max(affordable, default=min(meters))
    delay_s = _delay_in_run_s(chain(*meters[n].uses().values()), delay_s)
    # Without the meter, a rank is timed as a whole, so use only those where cheap lines dominate.
    estimates = {}
    for rank, uses in meters[n].uses().items():
        cheap_s, heavy_s = _cheap_and_heavy_s(uses, delay_s)
        if cheap_s > 2 * (heavy_s + _TURN_S * baseline.traces[n].turns[rank]):
            estimates[rank] = cheap_s, heavy_s
    traces = _run_without_meter(experiments, n) if estimates else []
    if not traces:
        return None
    factors = []
    for rank, (cheap_s, heavy_s) in estimates.items():
        real_cheap_s = min(_own_cpu_s(trace, rank) for trace in traces) - heavy_s
        factors.append(max(0.05, real_cheap_s / cheap_s))  # the subtraction may leave 0 or less
    return _Calibration(n, median(factors))


def _run_without_meter(experiments: Experiments, n: int) -> list[Trace]:
    """Return several runs, since other load on the machine can double the time of a single one."""
    experiments.report("timing the computation")
    traces: list[Trace] = []
    budget = experiments.budget
    while len(traces) < _MAX_TIMINGS:
        if (trace := experiments.attempt(n, Scaling(), None, budget.left_s(0.6))) is None:
            break
        traces.append(trace)
        if sum(trace.cost_s for trace in traces) > _TIMING_SHARE * budget.total_s:
            break
    return traces


def _cheap_and_heavy_s(uses: Sequence[LineUse], delay_s: float) -> tuple[float, float]:
    times = [(_each_s(use, delay_s), use.count) for use in uses]
    cheap_s = sum(each_s * count for each_s, count in times if each_s <= _HEAVY_S)
    return cheap_s, sum(each_s * count for each_s, count in times) - cheap_s
