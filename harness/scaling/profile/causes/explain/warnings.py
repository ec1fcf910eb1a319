"""Warns of what a profile of the user's code could not measure or has only assumed."""

from collections.abc import Iterator, Sequence

from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.estimate.breakdown import Breakdown
from emucoll.harness.scaling.estimate.recording.users_lines import location_of
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.harness.scaling.profile.causes.measure.small_jobs import SmallJobs
from emucoll.harness.scaling.profile.schema import TARGET_NOT_SIMULATED, TIMED_IN_SMALL_JOBS

MEMORY_NOT_MEASURED = RunWarning(
    code="memory-not-measured", text="Your code's memory could not be measured by line."
)
_MAX_REACH = 24
"""Up to this factor, a copy that was timed in a smaller job has stayed within a factor of 3."""


def collect_warnings(
    small: SmallJobs, runs: Sequence[Trial], breakdown: Breakdown
) -> Iterator[RunWarning]:
    """`runs` include the timings."""
    spec = small.spec
    yield RunWarning(
        code="projected",
        text=f"The times are simulated for {spec.cluster}, whose costs are mostly assumptions. The "
        "speed of your own code was measured on this machine.",
    )
    if not small.is_repeatable:
        yield RunWarning(
            code="not-deterministic",
            text=f"Two simulations of {small.runs[0].n} ranks differed, so another profile may "
            "give another answer. Your code depends on something that emucoll does not seed, such "
            "as os.urandom, or on state that outlives a run.",
        )
    largest = max(run.n for run in runs if run.is_finished and run.kind in ("small", "sampled"))
    if largest == spec.target:
        return
    yield RunWarning(
        code=TARGET_NOT_SIMULATED,
        text=f"The figures for {spec.target:,} ranks are projected from simulations of up to "
        f"{largest:,} ranks. They miss whatever your code does only in larger jobs.",
    )
    timed = max(largest, *(run.n for run in runs if run.kind == "timing"), 0)
    if timed * _MAX_REACH < spec.target:
        yield RunWarning(
            code=TIMED_IN_SMALL_JOBS,
            text=f"Your code's computation was timed with at most {timed:,} ranks. A line that is "
            f"brief there can still take minutes at {spec.target:,} ranks.",
        )
    for impact in [impact for impact in breakdown.impacts if impact.may_overload][:1]:
        yield RunWarning(
            code="polling",
            text=f"Many ranks poll at {location_of(impact.cause.site.line)}. At {spec.target:,} "
            "ranks, that may overload their server and slow down everything else that uses it.",
        )
