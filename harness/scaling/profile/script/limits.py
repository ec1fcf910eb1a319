"""Projects whether a script's job would exceed a timeout or a memory at the target."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from emucoll.harness.formatting import format_duration, format_size
from emucoll.harness.results.analysis.curves import Amount
from emucoll.harness.results.analysis.growth import ALLOCATED, CPU_TIME, fit_growth
from emucoll.harness.results.schema import JobFailure, RunWarning
from emucoll.harness.runtime.script.lines import describe_caller, own_location
from emucoll.harness.runtime.script.messages import SAMPLE_INTERVAL_S, TIME_ERROR
from emucoll.harness.scaling.profile.costs import JobCost
from emucoll.harness.scaling.profile.schema import NEAR_TIMEOUT
from emucoll.harness.scaling.profile.script.evidence import ScriptRun
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster


def project_limits(
    runs: Sequence[ScriptRun], costs: Sequence[JobCost], spec: ProfileSpec
) -> tuple[list[JobFailure], list[RunWarning]]:
    """Return why the job would fail at the target, and the timeouts that it would come close to."""
    runs = sorted(runs, key=lambda run: run.n)
    largest = runs[-1]
    if largest.n == spec.target:
        return largest.result.fails, []
    already = f"It fails with {largest.n:,} ranks already."
    fails = [replace(seen, what=f"{already} {seen.what}") for seen in largest.result.fails]
    warnings = []
    projected = [
        JobFailure(what=cost.note, location=cost.amount.location, is_projected=True)
        for cost in costs
        if cost.is_prohibitive and cost.note
    ]
    if not any(cost.is_prohibitive and cost.amount.resource == "gpu-memory" for cost in costs):
        projected[:0] = _gpu_memory(runs, spec)
    for failure, expires in _long_waits(runs, costs, spec.target):
        if expires:
            projected.append(failure)
        else:
            text = f"A job of {spec.target:,} ranks may fail at {failure.location}. {failure.what}"
            warnings.append(RunWarning(code=NEAR_TIMEOUT, text=text))
    known = {failure.location for failure in fails}
    return fails + [failure for failure in projected if failure.location not in known], warnings


def _long_waits(
    runs: Sequence[ScriptRun], costs: Sequence[JobCost], target: int
) -> Iterator[tuple[JobFailure, bool]]:
    """Yield the waits that may reach their timeout, each with whether it certainly does."""
    noise, reported = CPU_TIME._replace(quantum=SAMPLE_INTERVAL_S), set[str]()
    waits = sorted(runs[-1].waits.items(), key=lambda item: -item[1].seconds)
    for stack, wait in waits:
        by_size: dict[int, list[float]] = defaultdict(list)
        for run in runs:
            if stack in run.waits:
                by_size[run.n].append(run.waits[stack].seconds)
        location = own_location(describe_caller(stack))
        at_target = fit_growth(by_size, noise, target).estimate(target)
        alone = _time_of_single_rank(costs, runs[-1].n, wait.seconds)
        if alone is not None and stack == waits[0][0]:
            is_more_certain = alone.low > wait.timeout_s >= at_target.low
            if is_more_certain or not at_target.is_supported:
                at_target = alone
        is_near = at_target.is_supported and TIME_ERROR * at_target.value > wait.timeout_s
        if is_near and location not in reported:
            reported.add(location)
            what = (
                f"A rank waits there for about {format_duration(at_target.value)}, and its timeout "
                f"is {format_duration(wait.timeout_s)}."
            )
            expires = min(at_target.low, at_target.value / TIME_ERROR) > wait.timeout_s
            yield JobFailure(what=what, location=location, is_projected=True), expires


def _time_of_single_rank(costs: Sequence[JobCost], n: int, wait_s: float) -> Amount | None:
    """Return the projection of the slowest line that one rank runs alone, if a wait among `n` ranks
    was long enough to contain it. A wait adds up several lines, so its own fit is often worse.
    """
    alone = [
        cost.amount
        for cost in costs
        if cost.amount.resource == "cpu" and cost.amount.entity != "rank" and cost.amount.has_figure
    ]
    slowest = max(alone, key=lambda amount: amount.at_target.value, default=None)
    return slowest.at_target if slowest and slowest.values[n] <= wait_s else None


def _gpu_memory(runs: Sequence[ScriptRun], spec: ProfileSpec) -> Iterator[JobFailure]:
    peaks = {
        run.n: max(rank.peak_gpu_bytes + rank.connection_gpu_bytes for rank in script.ranks)
        for run in runs
        if (script := run.result.script) and script.ranks
    }
    if not any(peaks.values()):
        return
    at_target = fit_growth(peaks, ALLOCATED, spec.target).estimate(spec.target)
    limit_bytes = find_cluster(spec.cluster, min(spec.n)).gpu_memory_bytes
    if at_target.is_supported and at_target.value > limit_bytes:
        what = (
            f"A GPU would need {format_size(at_target.value)}, and has {format_size(limit_bytes)} "
            "(limits.gpu_memory)."
        )
        yield JobFailure(what=what, is_projected=True)
