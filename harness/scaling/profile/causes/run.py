"""Measures the costs of a program or a formation in virtual time."""

from collections.abc import Sequence
from dataclasses import replace
from time import thread_time
from typing import NamedTuple

import msgspec

from emucoll.harness.results.analysis.curves import Estimate
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.results.failures import interrupted_result
from emucoll.harness.results.schema import RunFailed
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.decide.decision import decide
from emucoll.harness.scaling.profile.causes.decide.failures import Failures
from emucoll.harness.scaling.profile.causes.decide.timeouts import (
    ProjectedTimeouts,
    project_timeouts,
)
from emucoll.harness.scaling.profile.causes.explain.costs import CostsOfLines
from emucoll.harness.scaling.profile.causes.explain.warnings import (
    MEMORY_NOT_MEASURED,
    collect_warnings,
)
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
)
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.large_jobs import LargeJobs
from emucoll.harness.scaling.profile.causes.measure.line_times import RunTimes, SmallJobs
from emucoll.harness.scaling.profile.causes.measure.memory import (
    MIN_BYTES,
    Allocation,
    find_allocations,
    with_observed_memory,
)
from emucoll.harness.scaling.profile.causes.measure.overwrites import MAX_SMALL_JOB
from emucoll.harness.scaling.profile.causes.measure.sampled_runs import SampledRuns
from emucoll.harness.scaling.profile.causes.measure.target import TargetRun
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown, Estimator
from emucoll.harness.scaling.profile.causes.model.scale_model import LAST_SHARE
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.costs import Costs, JobCost, Quantity, sum_times
from emucoll.harness.scaling.profile.critical_path import merge_short_segments
from emucoll.harness.scaling.profile.program_lines import Line, busiest_counts, follow_lines
from emucoll.harness.scaling.profile.ranking import group_by_line
from emucoll.harness.scaling.profile.schema import (
    ProfileResult,
)
from emucoll.harness.scaling.profile.simulate import setting_of
from emucoll.harness.scaling.profile.spec import BUDGET_S, LONG_BUDGET_S, ProfileSpec, Progress
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.resolved import resolve
from emucoll.loading import is_path

_EXPLAINING_SIZE = 256
"""The largest traced size beside a target that finishes. It only has to show who waits for whom."""
_MAX_TRACED_TARGET = 1024
"""A target up to this size is traced itself, which gives its critical path."""
_FIRST_MEMORY_SIZE = 32
"""The largest size at which memory is measured beside the target, which shows any large amount."""
_LARGE_JOBS_SHARE = 0.2
"""The share of the budget for timing a few ranks of large jobs, in processes of their own."""


class _Evidence(NamedTuple):
    """All that a profile has measured and modelled."""

    baseline: Baseline
    computations: list[Computation]
    allocations: list[Allocation] | None
    runs: SampledRuns
    times: list[RunTimes]
    model: Breakdown
    timeouts: ProjectedTimeouts = ProjectedTimeouts()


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
    evidence = _measure(experiments, budget_s)
    _describe_runs(result, spec, evidence)

    breakdown = decide(
        evidence.model, evidence.times, spec.target, experiments.entry, bool(result.unseen_branches)
    )
    failures = Failures(experiments, evidence.baseline, evidence.runs)
    failures.add_timeouts(evidence.timeouts, breakdown.is_confirmed)

    result.fails += failures.fails
    result.warnings[:0] = collect_warnings(
        experiments, evidence.baseline, evidence.computations, breakdown, result.simulated_sizes[-1]
    )
    if evidence.allocations is None:
        result.warnings.append(MEMORY_NOT_MEASURED)
    result.warnings += failures.warnings
    costs = _explain(result, experiments, evidence, breakdown)
    costs.failure = failures.fatal
    if experiments.was_interrupted:
        costs.failure = RunFailed(interrupted_result("interrupted after the small sizes"))
    return costs


def _measure(experiments: Experiments, budget_s: float) -> _Evidence:
    """Run the target beside the small traced jobs, and then whatever else is needed."""
    spec, traced_budget_s = experiments.spec, experiments.budget.total_s
    max_size = min(spec.max_np or spec.target, spec.target)
    first_size = min(max_size, _first_size(spec)) if spec.runs_target else max_size
    computations: list[Computation] = []
    allocations: list[Allocation] | None = []
    with TargetRun(spec, budget_s) as target_run:
        with experiments.surviving_interruption():
            baseline = simulate_baseline(experiments, first_size)
            if spec.runs_target:
                computations = find_computations(experiments, baseline)
                allocations = find_allocations(experiments, baseline, _FIRST_MEMORY_SIZE)
        runs = SampledRuns(experiments, baseline, target_run)
        runs.wait_for_target(expect(experiments, baseline, computations, allocations or []))
    has_finished = runs.at_target is not None and runs.at_target.is_finished
    if has_finished and not spec.explains:
        times = runs.read_times(SmallJobs(baseline, computations))
        model = Estimator(experiments, baseline, computations).without_estimate()
        return _Evidence(baseline, computations, allocations, runs, times, model)

    with experiments.surviving_interruption():
        if not has_finished:  # the model has to give figures, so it gets more and larger sizes
            add_larger_sizes(experiments, baseline, max_size)
            experiments.finish_stage(BUDGET_SHARE)
            large_jobs = LargeJobs(experiments, baseline, _LARGE_JOBS_SHARE * budget_s)
            computations = find_computations(experiments, baseline, large_jobs)
            experiments.budget.spend(max(0.0, large_jobs.used_s - (budget_s - traced_budget_s)))
            allocations = find_allocations(experiments, baseline)
        model = _make_model(experiments, baseline, computations, runs)
        if has_finished and not _explains_target(experiments, baseline, computations, runs, model):
            # Samples tell less well who waits for whom, so trace jobs that may have several groups.
            experiments.budget = Budget(experiments.budget.total_s, thread_time)
            add_larger_sizes(experiments, baseline, max_size // 2)
            model = _make_model(experiments, baseline, computations, runs)
        experiments.report("comparing the waits with their timeouts")
        timeouts = project_timeouts(baseline, model)
    small_jobs = SmallJobs(baseline, computations)
    runs.run_others(small_jobs, budget_s)
    times = runs.read_times(small_jobs)
    return _Evidence(baseline, computations, allocations, runs, times, model, timeouts)


def _first_size(spec: ProfileSpec) -> int:
    """Return the largest size that is traced beside the run of the target."""
    if spec.explains:
        return spec.target if spec.target <= _MAX_TRACED_TARGET else _EXPLAINING_SIZE
    has_own_keys = spec.workload.makes_own_calls or is_path(spec.formation or "")
    return MAX_SMALL_JOB if has_own_keys else _FIRST_MEMORY_SIZE


def _explains_target(
    experiments: Experiments,
    baseline: Baseline,
    computations: Sequence[Computation],
    runs: SampledRuns,
    model: Breakdown,
) -> bool:
    """Return whether the model has predicted the waiting in the finished run of the target."""
    times = runs.read_times(SmallJobs(baseline, computations))
    return decide(model, times, experiments.spec.target, experiments.entry).is_confirmed


def _describe_runs(result: ProfileResult, spec: ProfileSpec, evidence: _Evidence) -> None:
    runs, traced_sizes = evidence.runs, tuple(evidence.baseline.traces)
    result.target_run, result.other_runs = runs.describe_target(), runs.describe_others()
    result.unseen_branches = [*runs.unseen_branches(), *runs.unseen_groups()]
    ended = [*result.other_runs, result.target_run]
    finished = (run.n for run in ended if run.outcome == "finished")
    result.simulated_sizes = sorted({*traced_sizes, *finished})
    result.kind = result.kind or "simulated"
    if spec.chooses_sizes:
        result.spec = msgspec.structs.replace(spec, n=traced_sizes)


def _explain(
    result: ProfileResult, experiments: Experiments, evidence: _Evidence, breakdown: Breakdown
) -> Costs:
    """Return the costs that the verdict, the tables and the charts are made from."""
    baseline, target = evidence.baseline, experiments.spec.target
    lines = _follow_lines(experiments, evidence.runs)
    _fit_like_times(lines, breakdown)
    line_costs = CostsOfLines(experiments, baseline, evidence.computations, breakdown, lines)
    times = line_costs.times()
    allocations = with_observed_memory(evidence.allocations or [], evidence.runs.at_target, target)
    memory = [
        line_costs.memory(allocation, times)
        for allocation in allocations
        if allocation.size_bytes.at(target) >= MIN_BYTES
    ]
    if breakdown.at_target is not None:
        result.critical_path = merge_short_segments(line_costs.path_segments(breakdown.at_target))
    whole, counts = _total_time(breakdown, times), _counts(lines, baseline)
    return Costs(
        costs=[*times, *memory],
        quantities=[*line_costs.quantities(), *counts, *(cost.amount for cost in memory)],
        whole=whole,
        total_s=whole.value if whole.is_supported else None,
        largest_total_s=0.0 if breakdown.is_sampled else baseline.largest.total_s,
        stacks=line_costs.stacks(),
        seen_stacks=line_costs.seen_stacks(evidence.times),
        advice="Raise --budget, so that larger sizes are simulated, or lower --target.",
    )


def _make_model(
    experiments: Experiments,
    baseline: Baseline,
    computations: Sequence[Computation],
    runs: SampledRuns,
) -> Breakdown:
    """Return what the traced jobs predict, with a proof of the cost that would come first."""
    estimator = Estimator(experiments, baseline, computations)
    model = estimator.estimate()
    experiments.finish_stage(LAST_SHARE)
    lines = _follow_lines(experiments, runs)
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


def _follow_lines(experiments: Experiments, runs: SampledRuns) -> Sequence[Line]:
    """Return the counts of each line of a program, at all sizes that have finished so far."""
    spec = experiments.spec
    smallest = spec.virtual_run_spec(min(spec.n))
    if (program := resolve(smallest).program) is None:
        return []
    prices = setting_of(smallest, experiments.cluster).costs
    return follow_lines(program, runs.calls_by_size(), spec.target, prices, "simulated")


def _fit_like_times(lines: Sequence[Line], breakdown: Breakdown) -> None:
    """Fit the counts of a line to the same sizes as its time, where that has refuted the model."""
    first_sizes = {
        location_of(impact.line): sorted(impact.sampled_s)[-MIN_POINTS]
        for impact in breakdown.impacts
        if len(impact.sampled_s) >= MIN_POINTS
    }
    for line in lines:
        line.fitted_from = first_sizes.get(line.call.location, 0)
