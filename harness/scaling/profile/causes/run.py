"""Measures the costs of a program, a formation or an AllGather in virtual time."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import msgspec

from emucoll.harness.results.analysis.curves import Amount
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.results.failures import interrupted_result
from emucoll.harness.results.schema import RunFailed
from emucoll.harness.scaling.estimate.breakdown import Breakdown, with_counted_guesses
from emucoll.harness.scaling.estimate.child.branches import (
    describe_branches_not_run,
    describe_groups_not_run,
)
from emucoll.harness.scaling.estimate.child.process import run_trial
from emucoll.harness.scaling.estimate.conclude import conclude
from emucoll.harness.scaling.estimate.ladder import ERROR_FACTOR, Ladder
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.recording.calls import UsersCode
from emucoll.harness.scaling.estimate.recording.users_lines import location_of
from emucoll.harness.scaling.estimate.search import Report, estimate
from emucoll.harness.scaling.estimate.size_runs import failed_run
from emucoll.harness.scaling.estimate.trial import Request, Trial
from emucoll.harness.scaling.estimate.wording import describe_run, describe_target
from emucoll.harness.scaling.profile.causes.decide.failures import Failures
from emucoll.harness.scaling.profile.causes.decide.timeouts import find_long_waits
from emucoll.harness.scaling.profile.causes.explain.costs import CostsOfLines
from emucoll.harness.scaling.profile.causes.explain.stacks import (
    excerpts_of,
    seen_stacks,
    stacks_at_target,
)
from emucoll.harness.scaling.profile.causes.explain.warnings import (
    MEMORY_NOT_MEASURED,
    collect_warnings,
)
from emucoll.harness.scaling.profile.causes.measure.experiment import Removal, run_without
from emucoll.harness.scaling.profile.causes.measure.memory import (
    MIN_BYTES,
    Allocation,
    find_allocations,
    with_observed_memory,
)
from emucoll.harness.scaling.profile.causes.measure.overwrites import MAX_SMALL_JOB
from emucoll.harness.scaling.profile.causes.measure.small_jobs import SmallJobs
from emucoll.harness.scaling.profile.costs import Costs
from emucoll.harness.scaling.profile.program_lines import Line, busiest_counts, follow_lines
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.simulate import setting_of
from emucoll.harness.scaling.profile.spec import BUDGET_S, ProfileSpec, Progress
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.resolved import resolve

_FIRST_MEMORY_SIZE = 32
"""The largest size at which memory is measured if the target finishes, which shows any large
amount.
"""
_ESTIMATE_SHARES = 0.05, 0.95
"""The part of the progress bar that the trials fill."""
LARGE_UNEVEN_SIZE = 1501
"""It leaves a remainder in the code that only jobs above the usual thresholds run."""
_UNEVEN_S = 10.0
"""The most CPU time for that size, which only tests whether the code works."""
_ADVICE = "Raise --budget, so that larger sizes are simulated, or lower --target."
_ADVICE_FOR_STOP = "Check that this line ends in a job of that size. If it does, raise --budget."


class _ProgressBar:
    def __init__(self, progress: Progress) -> None:
        self._progress, self._share = progress, 0.0

    def show(self, stage: str, share: float = 0.0) -> None:
        self._share = max(self._share, share)
        self._progress(stage, self._share)

    def between(self, begin: float, end: float) -> Report:
        return lambda stage, share: self.show(stage, begin + share * (end - begin))


@dataclass
class _Evidence:
    """All that a profile has measured."""

    small: SmallJobs
    question: Question
    trials: list[Trial]
    large_uneven: Trial | None = None
    allocations: list[Allocation] | None = None
    was_interrupted: bool = False

    @property
    def ladder(self) -> Ladder:
        return Ladder(self.question, self.trials)


def follow_causes(
    result: ProfileResult, spec: ProfileSpec, cluster: Cluster, progress: Progress
) -> Costs:
    """Return the costs of the user's code, with its failure at a larger size, if any. `result`
    gets the sizes, the runs, the critical path and the warnings.

    Raises SimulationFailed if the smallest size or one of `-np` fails, and HarnessError.
    """
    bar, code = _ProgressBar(progress), UsersCode(spec.virtual_run_spec(min(spec.n)))
    evidence = _measure(spec, cluster, bar)
    small, ladder = evidence.small, evidence.ladder
    breakdown = conclude(evidence.question, evidence.trials).breakdown
    breakdown = with_counted_guesses(breakdown, small.line_counts, spec.target)
    failures = Failures(small, ladder.runs, evidence.large_uneven, code.entry)
    result.fails += failures.fails
    removal = None
    try:
        if not (evidence.was_interrupted or result.fails):
            _judge_timeouts(result, evidence, breakdown.total)
        if spec.explains and breakdown.impacts and not evidence.was_interrupted:
            bar.show("simulating the job without its bottleneck", _ESTIMATE_SHARES[1])
            worst_first = sorted(breakdown.impacts, key=lambda impact: -impact.time.value)
            removal = run_without(ladder.question, ladder.finished(), [i.seen for i in worst_first])
    except KeyboardInterrupt:
        evidence.was_interrupted = True

    _describe_runs(result, evidence)
    result.warnings[:0] = collect_warnings(small, [*ladder.runs, *ladder.timings], breakdown)
    result.warnings += [MEMORY_NOT_MEASURED] * (evidence.allocations is None) + failures.warnings
    result.excerpts = excerpts_of(impact.seen for impact in breakdown.impacts)
    costs = _explain(evidence, code, breakdown, removal)
    costs.failure = failures.fatal
    if evidence.was_interrupted:
        costs.failure = RunFailed(interrupted_result("interrupted after the small sizes"))
    return costs


def _measure(spec: ProfileSpec, cluster: Cluster, bar: _ProgressBar) -> _Evidence:
    """Make the runs. Once a few sizes have finished, Ctrl-C only leaves out the rest."""
    small = SmallJobs(spec, cluster, bar.show)
    was_interrupted = False
    try:
        small.run_all(spec.budget_s or BUDGET_S)
    except KeyboardInterrupt:
        if len(small.runs) < MIN_POINTS:
            raise
        was_interrupted = True
    evidence = _Evidence(small, spec.question(), list(small.runs), was_interrupted=was_interrupted)
    if small.failure is not None:
        evidence.trials.append(Trial(n=small.failure.n, ending="failed", kind="small"))
    try:
        if not was_interrupted:
            _measure_larger_jobs(evidence, bar)
    except KeyboardInterrupt:
        evidence.was_interrupted = True
    return evidence


def _measure_larger_jobs(evidence: _Evidence, bar: _ProgressBar) -> None:
    small, question = evidence.small, evidence.question
    ladder = estimate(question, bar.between(*_ESTIMATE_SHARES), evidence.trials).ladder
    largest = _FIRST_MEMORY_SIZE if ladder.has_finished_target else MAX_SMALL_JOB
    evidence.allocations = find_allocations(small, largest)
    if not small.spec.chooses_sizes:
        return
    small.run_uneven_sizes()
    n = LARGE_UNEVEN_SIZE
    larger = next((run for run in ladder.finished() if run.n > n), None)
    if larger is not None and larger.running_s * n / larger.n < _UNEVEN_S / ERROR_FACTOR:
        bar.show(f"simulating {n:,} ranks")
        request = Request(n=n, max_cpu_s=ladder.start_s + _UNEVEN_S)
        evidence.large_uneven = run_trial(question, request)


def _judge_timeouts(result: ProfileResult, evidence: _Evidence, total: Amount) -> None:
    small, ladder = evidence.small, evidence.ladder
    total_s = total.value if total.is_supported else math.inf
    for wait in find_long_waits(ladder.finished(), small.spec.target, total_s):
        if not small.fails_if_timeout_expires(wait.line):
            continue
        if wait.failure is not None and not ladder.has_finished_target:
            result.fails.append(wait.failure)
        else:
            result.warnings.append(wait.warning)
        return


def _describe_runs(result: ProfileResult, evidence: _Evidence) -> None:
    small, ladder, spec = evidence.small, evidence.ladder, evidence.small.spec
    trials = (*ladder.runs, evidence.large_uneven)
    sampled = [run for run in trials if run and run.kind == "sampled"]
    ended = [
        *small.uneven_runs,
        *(describe_run(run, not ladder.is_surprise(run)) for run in sampled),
    ]
    if small.failure is not None:
        ended.append(failed_run(small.failure.n, small.failure.plain_error))
    by_size = {run.n: run for run in ended}
    result.target_run = describe_target(ladder, evidence.was_interrupted)
    if spec.target in by_size and small.failure is not None:  # it may have failed as a small job
        result.target_run = by_size[spec.target]
    result.other_runs = [by_size[n] for n in sorted(by_size) if n != spec.target]
    finished = ladder.finished()
    others = (run.n for run in result.other_runs if run.outcome == "finished")
    result.simulated_sizes = sorted({*(run.n for run in finished), *others})
    result.kind = result.kind or "simulated"
    if spec.chooses_sizes:
        complete = [run.n for run in finished if run.n < spec.target]
        result.spec = msgspec.structs.replace(spec, n=tuple(complete or [small.runs[0].n]))
    if ladder.has_finished_target:
        result.critical_path = finished[-1].path

    executed = {(line.file, line.number) for line in small.line_counts}
    executed.update(*(run.executed_statements for run in sampled))
    if sampled:  # the meters of the small jobs watch only a few ranks
        result.unseen_branches = describe_branches_not_run(executed, ladder.has_finished_target)
    if not ladder.has_finished_target:
        per_host = spec.ranks_per_host or small.cluster.gpus_per_host
        result.unseen_branches += describe_groups_not_run(
            executed, finished[-1].n, spec.target, per_host
        )


def _explain(
    evidence: _Evidence, code: UsersCode, breakdown: Breakdown, removal: Removal | None
) -> Costs:
    """Return the costs that the verdict, the tables and the charts are made from."""
    small = evidence.small
    finished = evidence.ladder.finished()
    target, lines = small.spec.target, _follow_lines(small, finished)
    line_costs = CostsOfLines(small.spec, small.cluster, code, finished, breakdown, lines)
    times = line_costs.times(removal)
    allocations = with_observed_memory(evidence.allocations or [], finished[-1], target)
    memory = [
        line_costs.memory(allocation, times)
        for allocation in allocations
        if allocation.size_bytes.at(target) >= MIN_BYTES
    ]
    # The number of polls changes its growth once their server is overloaded, so do not project it.
    polls = {location_of(each.cause.site.line) for each in breakdown.impacts if each.may_overload}
    counts = [
        replace(count, is_withheld=count.is_projected and count.location in polls)
        for count in busiest_counts(lines)
    ]
    total, stopped = breakdown.total, [each for each in breakdown.impacts if each.may_never_end]
    return Costs(
        costs=[*times, *memory],
        quantities=[
            *line_costs.quantities(),
            *line_costs.executions(small.line_counts),
            *counts,
            *(cost.amount for cost in memory),
        ],
        whole=total,
        total_s=total.value if total.is_supported else None,
        least_total_s=breakdown.least_total_s,
        largest_total_s=finished[-1].reached_s,
        stacks=stacks_at_target(breakdown),
        seen_stacks=seen_stacks(finished[-1], breakdown),
        missed_cost=next(
            (
                f"The run of {each.n:,} ranks was stopped at {location_of(each.cause.site.line)}, "
                "which may never end."
                for each in stopped
            ),
            None,
        ),
        advice=_ADVICE_FOR_STOP if stopped else _ADVICE,
    )


def _follow_lines(small: SmallJobs, runs: Sequence[Trial]) -> Sequence[Line]:
    """Return the counts of each line of a program."""
    spec = small.spec
    smallest = spec.virtual_run_spec(min(spec.n))
    if (program := resolve(smallest).program) is None:
        return []
    prices = setting_of(smallest, small.cluster).costs
    return follow_lines(
        program, {run.n: run.calls for run in runs}, spec.target, prices, "simulated"
    )
