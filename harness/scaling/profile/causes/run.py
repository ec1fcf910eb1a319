"""Profiles a program or a formation in virtual time, and fills in the result."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import format_duration, join_words
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.baseline import Baseline, simulate_baseline
from emucoll.harness.scaling.profile.causes.blame import Blame
from emucoll.harness.scaling.profile.causes.computation import (
    find_computations,
    uncounted_computation,
)
from emucoll.harness.scaling.profile.causes.curves import MIN_POINTS
from emucoll.harness.scaling.profile.causes.experiments import Experiments
from emucoll.harness.scaling.profile.causes.explanations import location_of
from emucoll.harness.scaling.profile.causes.findings import Findings
from emucoll.harness.scaling.profile.causes.memory import find_allocations
from emucoll.harness.scaling.profile.causes.ranking import Judgement, Ranker, Ranking
from emucoll.harness.scaling.profile.critical_path import merge_short_segments
from emucoll.harness.scaling.profile.program_findings import line_figures
from emucoll.harness.scaling.profile.program_lines import follow_lines
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE, fastest_growing
from emucoll.harness.scaling.profile.schema import TARGET_NOT_SIMULATED, ProfileResult
from emucoll.harness.scaling.profile.simulate import SimulationFailed, setting_of
from emucoll.harness.scaling.profile.spec import BUDGET_S, ProfileSpec, Progress
from emucoll.harness.scaling.profile.wording import Wording
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.loading import find_program

_MIN_DOMINANT_SHARE = 0.5
_MIN_OF_LARGEST = 0.8
"""The share of the largest simulated job's time that the projected total must reach."""


def follow_causes(
    result: ProfileResult,
    spec: ProfileSpec,
    cluster: Cluster,
    progress: Progress,
) -> SimulationFailed | None:
    """Fill `result` with the findings about the user's code, and return its failure at a larger
    size, if any.

    Raises SimulationFailed if the smallest size or one of `-np` fails, and HarnessError.
    """
    experiments = Experiments(spec, cluster, Budget(spec.budget_s or BUDGET_S), progress)
    baseline = simulate_baseline(experiments, min(spec.max_np or spec.target, spec.target))
    computations = find_computations(experiments, baseline)
    allocations = find_allocations(experiments, baseline)
    ranking = Ranker(experiments, baseline, computations).rank()

    lines = []
    if spec.program is not None:
        calls = {n: trace.program_calls for n, trace in baseline.traces.items()}
        costs = setting_of(spec.virtual_run_spec(min(spec.n)), cluster).costs
        lines = follow_lines(find_program(spec.program), calls, spec.target, costs)
    findings = Findings(experiments, baseline, computations, ranking, lines)
    is_simulated = ranking.at_target is not None
    result.findings = findings.all(allocations or ())
    polls = {location_of(site.line) for site in baseline.elastic}
    counts = [
        # The number of polls changes its growth once their server is overloaded.
        replace(figure, at_target=None) if figure.location in polls and not is_simulated else figure
        for figure in line_figures(lines, spec.target, "simulated", is_simulated)
    ]
    result.figures = [*findings.figures(), *counts, *result.figures]
    result.stacks_at_target, result.simulated_sizes = findings.stacks(), list(baseline.traces)
    result.total_at_target_s = result.whole_at_target_s = findings.total_s
    if ranking.at_target is not None:
        result.critical_path = merge_short_segments(findings.path_segments(ranking.at_target))
    if spec.chooses_sizes:
        result.spec = replace(spec, n=tuple(baseline.traces))
    result.kind = result.kind or "simulated"
    warnings = _warnings(experiments, baseline, ranking, has_memory=allocations is not None)
    result.warnings = [
        *(RunWarning(code=code, text=text) for code, text in warnings),
        *result.warnings,
    ]

    is_memory = bool(result.findings) and result.findings[0].resource == "memory"
    doubt = None if is_memory else _doubt(baseline, ranking, spec.target)
    if doubt is None and result.findings:
        result.verdict, result.ok = result.findings[0], baseline.failure is None
        result.fastest_growing = fastest_growing(result.findings)
    else:
        result.error = RunError(
            code=ErrorCode.NO_BOTTLENECK,
            what=f"it is undecided what dominates at {spec.target:,} ranks",
            evidence=doubt or "Your code takes no measurable time.",
            next="Raise --budget, so that larger sizes are simulated, or lower --target.",
        )
    Wording(result, spec).fill_in_texts()
    return baseline.failure


def _doubt(baseline: Baseline, ranking: Ranking, target: int) -> str | None:
    """Return why the first judgement may not be the bottleneck; None if it clearly is."""
    largest = baseline.largest
    if ranking.at_target is not None or not ranking.judgements:
        return None
    if len(baseline.traces) < MIN_POINTS:
        sizes = join_words([f"{n:,}" for n in baseline.traces])
        return f"Only {sizes} ranks could be simulated, which does not show how the costs grow."
    worst, *others = ranking.judgements
    if worst.has_figure and ranking.total_s < _MIN_OF_LARGEST * largest.total_s:
        return (
            f"The simulation of {largest.n:,} ranks takes {format_duration(largest.total_s)}, "
            "which is more than the fitted curves explain."
        )
    if worst.is_supported:
        return None
    # Without a fit, a cost still decides if it already dominates and is still growing, or if it
    # would do so even with one power of n less.
    on_path_s = ranking.blames[largest.n].get(worst.suspect, Blame()).seconds
    rival_s = max((other.seconds for other in others), default=0.0)
    is_dominant = on_path_s > _MIN_DOMINANT_SHARE * largest.total_s and all(
        other.order <= worst.order for other in _notable(others, ranking)
    )
    if is_dominant or worst.seconds * largest.n / target > rival_s:
        return None
    return (
        f"The cost at {location_of(worst.suspect.site.line)} may be the largest, but its growth up "
        f"to {largest.n:,} ranks fits no curve."
    )


def _notable(judgements: Sequence[Judgement], ranking: Ranking) -> list[Judgement]:
    return [each for each in judgements if each.seconds >= MIN_FINDING_SHARE * ranking.total_s]


def _warnings(
    experiments: Experiments, baseline: Baseline, ranking: Ranking, has_memory: bool
) -> Iterator[tuple[str, str]]:
    spec, largest = experiments.spec, baseline.largest
    yield (
        "projected",
        f"The times are simulated for {spec.cluster}, whose costs are mostly assumptions. The "
        "speed of your own code was measured on this machine.",
    )
    if ranking.at_target is None:
        yield (
            TARGET_NOT_SIMULATED,
            f"The figures for {spec.target:,} ranks are projected from simulations of up to "
            f"{largest.n:,} ranks. They miss whatever your code does only in larger jobs.",
        )
    if not ranking.is_complete:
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
    if overloads := [each for each in ranking.judgements[1:] if each.saturates]:
        yield (
            "polling",
            f"At {spec.target:,} ranks, the calls at {location_of(overloads[0].suspect.site.line)} "
            "will overload their server, which can also slow down everything else that uses it.",
        )
