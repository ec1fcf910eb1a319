"""Warns of what a profile of the user's code could not measure or has only assumed."""

from collections.abc import Iterator, Sequence

from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.profile.causes.measure.baseline import (
    Baseline,
)
from emucoll.harness.scaling.profile.causes.measure.computation import (
    Computation,
    uncounted_computation,
)
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.large_jobs import MAX_REACH
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.schema import (
    TARGET_NOT_SIMULATED,
    TIMED_IN_SMALL_JOBS,
)

MEMORY_NOT_MEASURED = RunWarning(
    code="memory-not-measured", text="Your code's memory could not be measured by line."
)


def collect_warnings(
    experiments: Experiments,
    baseline: Baseline,
    computations: Sequence[Computation],
    breakdown: Breakdown,
    largest_size: int,
) -> list[RunWarning]:
    """`largest_size` is the largest that has finished."""
    warnings = [
        *_method_warnings(experiments, baseline, breakdown, largest_size),
        *_timing_warnings(computations, breakdown, experiments.spec.target),
    ]
    return [RunWarning(code=code, text=text) for code, text in warnings]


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


def _method_warnings(
    experiments: Experiments,
    baseline: Baseline,
    breakdown: Breakdown,
    largest_size: int,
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
    # The verdict explains the worst cost anyway, so warn only of other overloads.
    worst = max(breakdown.impacts, key=lambda impact: impact.weight, default=None)
    overloads = [other for other in breakdown.impacts if other.saturates and other is not worst]
    if overloads:
        yield (
            "polling",
            f"At {spec.target:,} ranks, the calls at {location_of(overloads[0].cause.site.line)} "
            "will overload their server, which can also slow down everything else that uses it.",
        )
