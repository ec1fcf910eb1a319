"""Measures the costs of a program or a formation in virtual time."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from time import thread_time

import msgspec

from emucoll.harness.results.analysis.curves import Estimate
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.results.failures import interrupted_result
from emucoll.harness.results.schema import RunFailed, RunWarning
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.decide.decision import decide
from emucoll.harness.scaling.profile.causes.decide.timeouts import project_timeouts
from emucoll.harness.scaling.profile.causes.explain.costs import CostsOfLines
from emucoll.harness.scaling.profile.causes.larger_sizes import LargerSizes
from emucoll.harness.scaling.profile.causes.measure.allowance import expect
from emucoll.harness.scaling.profile.causes.measure.baseline import (
    BUDGET_SHARE,
    Baseline,
    add_larger_sizes,
    simulate_baseline,
)
from emucoll.harness.scaling.profile.causes.measure.computation import (
    Computation,
    find_computations,
    uncounted_computation,
)
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.large_jobs import MAX_REACH, LargeJobs
from emucoll.harness.scaling.profile.causes.measure.line_times import SmallJobs
from emucoll.harness.scaling.profile.causes.measure.memory import (
    MIN_BYTES,
    find_allocations,
    with_observed_memory,
)
from emucoll.harness.scaling.profile.causes.measure.target import TargetRun
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown, Estimator
from emucoll.harness.scaling.profile.causes.model.scale_model import LAST_SHARE
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.costs import Costs, JobCost, Quantity, sum_times
from emucoll.harness.scaling.profile.critical_path import merge_short_segments
from emucoll.harness.scaling.profile.program_lines import Line, busiest_counts, follow_lines
from emucoll.harness.scaling.profile.ranking import group_by_line
from emucoll.harness.scaling.profile.schema import (
    TARGET_NOT_SIMULATED,
    TIMED_IN_SMALL_JOBS,
    ProfileResult,
)
from emucoll.harness.scaling.profile.simulate import setting_of
from emucoll.harness.scaling.profile.spec import BUDGET_S, LONG_BUDGET_S, ProfileSpec, Progress
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.resolved import resolve

_EXPLAINING_SIZE = 256
"""The largest traced size beside a target that finishes. It only has to show who waits for whom."""
_LARGE_JOBS_SHARE = 0.2
"""The share of the budget for timing a few ranks of large jobs, in processes of their own."""


def follow_causes(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, progress: Progress
) -> Costs:
    """Return the costs of the user's code, with its failure at a larger size, if any. `result`
    gets the sizes, the runs, the critical path and the warnings.

    Raises SimulationFailed if the smallest size or one of `-np` fails, and HarnessError.
    """
    budget_s = spec.budget_s or (LONG_BUDGET_S if spec.runs_target else BUDGET_S)
    traced_budget_s = budget_s
    if spec.runs_target and budget_s > BUDGET_S:
        # Beside the target, larger traced sizes add little, so they get only a part of the time.
        traced_budget_s = max(BUDGET_S, budget_s * BUDGET_S / LONG_BUDGET_S)
    experiments = Experiments(spec, cluster, Budget(traced_budget_s, thread_time), progress)
    max_size = min(spec.max_np or spec.target, spec.target)
    computations: list[Computation] = []
    with TargetRun(spec, budget_s) as target_run:
        with experiments.surviving_interruption():
            first_sizes = min(max_size, _EXPLAINING_SIZE) if spec.runs_target else max_size
            baseline = simulate_baseline(experiments, first_sizes)
            if spec.runs_target:
                computations = find_computations(experiments, baseline)
            allocations = find_allocations(experiments, baseline)
        larger = LargerSizes(experiments, baseline, budget_s)
        expected = expect(experiments, baseline, computations, allocations or [])
        larger.wait_for_target(target_run, expected)

    with experiments.surviving_interruption():
        has_finished = larger.at_target is not None and larger.at_target.is_finished
        if not has_finished:  # the model has to give figures, so it gets more and larger sizes
            add_larger_sizes(experiments, baseline, max_size)
            experiments.finish_stage(BUDGET_SHARE)
            large_jobs = LargeJobs(experiments, baseline, _LARGE_JOBS_SHARE * budget_s)
            computations = find_computations(experiments, baseline, large_jobs)
            experiments.budget.spend(max(0.0, large_jobs.used_s - (budget_s - traced_budget_s)))
        model = _make_model(experiments, baseline, computations, larger)
        experiments.report("comparing the waits with their timeouts")
        timeouts = project_timeouts(baseline, model)
    small_jobs = SmallJobs(baseline, computations)
    larger.run_others(small_jobs)

    runs = larger.read_times(small_jobs)
    breakdown = decide(model, runs, spec.target, experiments.entry)
    larger.judge(breakdown, timeouts)
    larger.describe_in(result)
    lines = _follow_lines(experiments, larger)
    _fit_like_times(lines, breakdown)
    line_costs = CostsOfLines(experiments, baseline, computations, breakdown, lines)
    times = line_costs.times()
    memory = [
        line_costs.memory(allocation, times)
        for allocation in with_observed_memory(allocations or [], larger.at_target, spec.target)
        if allocation.size_bytes.at(spec.target) >= MIN_BYTES
    ]
    counts = _counts(lines, baseline)

    ended = [*result.other_runs, *filter(None, [result.target_run])]
    finished = (run.n for run in ended if run.outcome == "finished")
    result.simulated_sizes = sorted({*baseline.traces, *finished})
    result.kind = result.kind or "simulated"
    if breakdown.at_target is not None:
        result.critical_path = merge_short_segments(line_costs.path_segments(breakdown.at_target))
    if spec.chooses_sizes:
        result.spec = msgspec.structs.replace(spec, n=tuple(baseline.traces))
    warnings = [
        *_warnings(
            experiments,
            baseline,
            breakdown,
            result.simulated_sizes[-1],
            has_memory=allocations is not None,
        ),
        *_timing_warnings(computations, breakdown, spec.target),
    ]
    result.warnings[:0] = [RunWarning(code=code, text=text) for code, text in warnings]
    whole = _total_time(breakdown, times)
    failure: BaseException | None = larger.failure
    if experiments.was_interrupted:
        failure = RunFailed(interrupted_result("interrupted after the small sizes"))
    return Costs(
        costs=[*times, *memory],
        quantities=[*line_costs.quantities(), *counts, *(cost.amount for cost in memory)],
        whole=whole,
        total_s=whole.value if whole.is_supported else None,
        largest_total_s=0.0 if breakdown.is_sampled else baseline.largest.total_s,
        stacks=line_costs.stacks(),
        seen_stacks=line_costs.seen_stacks(runs),
        advice="Raise --budget, so that larger sizes are simulated, or lower --target.",
        failure=failure,
    )


def _make_model(
    experiments: Experiments,
    baseline: Baseline,
    computations: Sequence[Computation],
    larger: LargerSizes,
) -> Breakdown:
    """Return what the traced jobs predict, with a proof of the cost that would come first."""
    estimator = Estimator(experiments, baseline, computations)
    model = estimator.estimate()
    experiments.finish_stage(LAST_SHARE)
    lines = _follow_lines(experiments, larger)
    if times := CostsOfLines(experiments, baseline, computations, model, lines).times():
        top_cost = group_by_line(times)[0][0]
        estimator.prove(model.impacts[times.index(top_cost)])
    return model


def _counts(lines: Sequence[Line], baseline: Baseline) -> list[Quantity]:
    # The number of polls changes its growth once their server is overloaded, so do not project it.
    polls = {location_of(site.line) for site in baseline.elastic}
    return [
        replace(count, is_withheld=count.location in polls and count.is_projected)
        for count in busiest_counts(lines)
    ]


def _total_time(breakdown: Breakdown, times: list[JobCost]) -> Estimate:
    is_exact = all(impact.time.low == impact.time.high for impact in breakdown.impacts)
    if breakdown.is_sampled and is_exact:
        return Estimate.exactly(breakdown.total_s)
    total = sum_times(times).scaled_to(breakdown.total_s)
    if any(impact.saturates or impact.is_lower_bound for impact in breakdown.impacts):
        return total._replace(is_supported=False)
    return total


def _follow_lines(experiments: Experiments, larger: LargerSizes) -> Sequence[Line]:
    """Return the counts of each line of a program, at all sizes that have finished so far."""
    spec = experiments.spec
    smallest = spec.virtual_run_spec(min(spec.n))
    if (program := resolve(smallest).program) is None:
        return []
    prices = setting_of(smallest, experiments.cluster).costs
    return follow_lines(program, larger.calls_by_size(), spec.target, prices, "simulated")


def _fit_like_times(lines: Sequence[Line], breakdown: Breakdown) -> None:
    """Fit the counts of a line to the same sizes as its time, where that has refuted the model."""
    first_sizes = {
        location_of(impact.line): sorted(impact.sampled_s)[-MIN_POINTS]
        for impact in breakdown.impacts
        if len(impact.sampled_s) >= MIN_POINTS
    }
    for line in lines:
        line.fitted_from = first_sizes.get(line.call.location, 0)


def _timing_warnings(
    computations: Sequence[Computation], breakdown: Breakdown, target: int
) -> Iterator[tuple[str, str]]:
    """Warn of a growing computation that no rank has done with much data."""
    growing = [known for known in computations if known.seconds.order.power > 0]
    least = min(growing, key=lambda known: known.timed_sizes[-1], default=None)
    if least is None or breakdown.is_sampled or least.timed_sizes[-1] * MAX_REACH >= target:
        return
    yield (
        TIMED_IN_SMALL_JOBS,
        f"The computation at {location_of(least.call.site.line)} was timed with at most "
        f"{least.timed_sizes[-1]:,} ranks. If it copies its data again and again, it can be far "
        f"slower at {target:,} ranks than this profile says.",
    )


def _warnings(
    experiments: Experiments,
    baseline: Baseline,
    breakdown: Breakdown,
    largest_size: int,
    has_memory: bool,
) -> Iterator[tuple[str, str]]:
    spec = experiments.spec
    yield (
        "projected",
        f"The times are simulated for {spec.cluster}, whose costs are mostly assumptions. The "
        "speed of your own code was measured on this machine.",
    )
    if breakdown.at_target is None and not breakdown.is_sampled:
        yield (
            TARGET_NOT_SIMULATED,
            f"The figures for {spec.target:,} ranks are projected from simulations of up to "
            f"{largest_size:,} ranks. They miss whatever your code does only in larger jobs.",
        )
    if not breakdown.is_complete and not breakdown.is_sampled:
        yield (
            "no-scale-model",
            "Your code could not be simulated with the proportions of the target. Its costs were "
            "added up as if none overlapped, so the total and the savings may be too high.",
        )
    if not baseline.is_repeatable:
        yield (
            "not-deterministic",
            f"Two simulations of {baseline.warm_up.n} ranks differed, so another profile may give "
            "another answer. Your code depends on something that emucoll does not seed, such as "
            "os.urandom, or on state that outlives a run.",
        )
    if experiments.has_own_tracer:
        yield (
            "lines-not-counted",
            "Your code sets a trace function of its own, so emucoll could not count its lines. "
            "Its computation is timed as a whole, and appears at the line that defines it.",
        )
    elif uncounted_computation(experiments, baseline) is not None:
        yield (
            "lines-not-counted",
            "Even in a small job, a rank executes too many lines to count them all. Its "
            "computation is timed as a whole, and appears at the line that ran most often.",
        )
    if not has_memory:
        yield "memory-not-measured", "Your code's memory could not be measured by line."
    # The verdict explains the worst cost anyway, so warn only of other overloads.
    worst = max(breakdown.impacts, key=lambda impact: impact.weight, default=None)
    overloads = [other for other in breakdown.impacts if other.saturates and other is not worst]
    if overloads:
        yield (
            "polling",
            f"At {spec.target:,} ranks, the calls at {location_of(overloads[0].cause.site.line)} "
            "will overload their server, which can also slow down everything else that uses it.",
        )
