"""Turns the costs of a script's lines into a profile's findings, figures and flame graph."""

import linecache
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import format_size
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.runtime.script.lines import describe_line, is_users_own, location_of
from emucoll.harness.runtime.script.messages import Frame
from emucoll.harness.scaling.profile.findings import exponent_fields
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE
from emucoll.harness.scaling.profile.schema import (
    UNITS,
    Finding,
    GrowthFigure,
    ProfileResult,
    StackTime,
)
from emucoll.harness.scaling.profile.script.blame import nameable_lines
from emucoll.harness.scaling.profile.script.costs import Cost, find_costs
from emucoll.harness.scaling.profile.script.evidence import TIMES, ScriptRun
from emucoll.harness.scaling.profile.script.report import ScriptWording
from emucoll.harness.scaling.profile.script.spec import FEWEST_SIZES
from emucoll.harness.scaling.profile.source_lines import excerpt
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.library_plan import MAX_REACH
from emucoll.harness.spec.profiles.clusters import Cluster

_MAX_FINDINGS, _MAX_FIGURES = 12, 24
_MIN_CONSTANT_S = 0.1
"""A line that does not grow is a finding only if it takes longer."""
_MIN_BAR_SHARE = 0.002
_NO_LINE = "garbage collection and other time outside the script's lines"


def analyse(
    result: ProfileResult, runs: Sequence[ScriptRun], spec: ProfileSpec, cluster: Cluster
) -> None:
    """Fill `result` with all that the runs show about the target."""
    costs, largest = find_costs(runs, spec.target), max(runs, key=lambda run: run.n)
    result.kind, result.script = "measured", largest.result.script
    lines = [cost for cost in costs if cost.line is not None]
    result.figures = [_figure(c) for c in costs if c in lines[:_MAX_FIGURES] or _is_rest(c)]
    if len({run.n for run in runs}) < FEWEST_SIZES and largest.n < spec.target:
        result.error = _undecided("Too few sizes have run to show how the script grows.", spec)
        return
    whole_s = sum(cost.at_target.value for cost in costs if cost.resource in TIMES)
    result.whole_at_target_s = whole_s
    result.total_at_target_s = largest.result.total_s if largest.n == spec.target else whole_s
    result.stacks_at_target = _stacks_at_target(costs, whole_s)

    describer = _Describer(spec, cluster, whole_s)
    ranked = sorted(_by_line(list(_notable(lines, whole_s))), key=describer.fits_into_host)
    del ranked[_MAX_FINDINGS:]
    result.findings = list(map(describer.finding, ranked))
    result.error = _doubt(costs, largest.n, spec)
    result.ok = result.error is None
    growing = [f for f, cost in zip(result.findings, ranked, strict=True) if cost.grows]
    if result.ok and growing:
        result.verdict = result.findings[0]
        result.fastest_growing = _overtaker(result.findings, ranked)
    if spec.target > MAX_REACH * largest.n:
        text = (
            f"The target is {spec.target / largest.n:,.0f} times the largest size that ran. A cost "
            "that begins in a larger job is not seen."
        )
        result.warnings.append(RunWarning(code="far-target", text=text))
    ScriptWording(result, spec).fill_in_texts()


def _is_rest(cost: Cost) -> bool:
    return cost.line is None and any(cost.values)


def _notable(lines: Sequence[Cost], whole_s: float) -> Iterator[Cost]:
    """Memory that does not grow is that of the model, and no finding."""
    min_s = max(_MIN_CONSTANT_S, MIN_FINDING_SHARE * whole_s)
    for cost in lines:
        is_large_time = cost.resource in TIMES and cost.at_target.value >= min_s
        if cost.grows or (is_large_time and not cost.may_grow):
            yield cost


def _by_line(costs: Sequence[Cost]) -> list[Cost]:
    """Order the lines by what they take of all resources together, as a gather takes of several."""
    weights_s: dict[Frame | None, float] = defaultdict(float)
    for cost in costs:
        weights_s[cost.line] += cost.weight_s
    return sorted(costs, key=lambda cost: (-weights_s[cost.line], -cost.weight_s))


def _overtaker(findings: Sequence[Finding], costs: Sequence[Cost]) -> Finding | None:
    """Return the worst finding that grows faster than the first."""

    def order(cost: Cost) -> int:
        return cost.grows + cost.is_steep

    pairs = zip(findings, costs, strict=True)
    return next((finding for finding, cost in pairs if order(cost) > order(costs[0])), None)


def _doubt(costs: Sequence[Cost], largest: int, spec: ProfileSpec) -> RunError | None:
    """Return why the costs support neither a verdict nor the answer that nothing grows."""
    lines = [cost for cost in costs if cost.line is not None]
    worst = next((cost for cost in lines if cost.may_grow), None)
    if worst is not None and not worst.grows:
        assert worst.line is not None
        what = f"The cost at {location_of(worst.line)} seems to grow, but that may be noise."
        return _undecided(what, spec)
    if worst is None and any(cost.grows for cost in costs):
        return _undecided("The script's cost grows, but no single line stands out.", spec)
    if worst is None and spec.target > MAX_REACH * largest:
        what = f"Nothing grows up to {largest:,} ranks, but that is too far from the target."
        return _undecided(what, spec)
    return None


def _undecided(what: str, spec: ProfileSpec) -> RunError:
    advice = "Give a longer --budget." if spec.chooses_sizes else "Give -np more and larger sizes."
    if spec.max_np is not None:
        advice = "Raise --max-np, or give a longer --budget."
    return RunError(code=ErrorCode.NO_BOTTLENECK, what=what, next=advice)


def _shared_fields(cost: Cost) -> dict[str, Any]:
    """Return the fields that a figure and a finding have in common."""
    is_projected = cost.target not in cost.by_size
    return {
        "entity": _who(cost),
        "phase": "" if cost.line else "other lines",
        "resource": cost.resource,
        "kind": "simulated" if cost.resource == "wait" else "measured",
        "location": cost.line and location_of(cost.line),
        "law": cost.laws[0],
        "laws": cost.laws,
        **exponent_fields(cost.exponent),
        "at_target": cost.at_target.value,
        "at_target_low": cost.at_target.low if is_projected else None,
        "at_target_high": cost.at_target.high if is_projected else None,
    }


def _who(cost: Cost) -> str:
    """Return `rank`, or the one real rank that takes far more than all others."""
    first, *others = sorted(cost.ranks, key=lambda rank: -cost.ranks[rank])
    is_alone = others and cost.ranks[first] > 4 * cost.ranks[others[0]]
    return f"rank {first}" if is_alone else "rank"


def _figure(cost: Cost) -> GrowthFigure:
    return GrowthFigure(
        **_shared_fields(cost),
        unit=UNITS[cost.resource],
        sizes=list(cost.by_size),
        values=cost.values,
    )


class _Describer:
    """Makes the finding about a line."""

    def __init__(self, spec: ProfileSpec, cluster: Cluster, whole_s: float) -> None:
        self._ranks_per_host = spec.ranks_per_host or cluster.gpus_per_host
        self._limit_bytes, self._whole_s = cluster.host_memory_bytes, whole_s

    def _host_bytes(self, cost: Cost) -> float:
        return cost.at_target.value * (self._ranks_per_host if _who(cost) == "rank" else 1)

    def fits_into_host(self, cost: Cost) -> bool:
        """Return False for memory with which the job could not run at all."""
        return cost.resource != "memory" or self._host_bytes(cost) <= self._limit_bytes

    def finding(self, cost: Cost) -> Finding:
        """Return the finding, without its text."""
        assert cost.line is not None
        seconds = cost.at_target.value if cost.resource in TIMES else None
        callers = _users_callers(cost, cost.line)
        users = cost.line if is_users_own(cost.line.file) else next(reversed(callers), None)
        return Finding(
            **_shared_fields(cost),
            share_at_target=seconds and seconds / self._whole_s,
            saves_s=seconds,
            per_rank_at_target=cost.at_target.value,
            largest_size=max(cost.by_size),
            at_largest_size=cost.values[-1],
            growth_note=self._note(cost),
            caller=cost.line.function,
            source_line=linecache.getline(cost.line.file, cost.line.line).strip() or None,
            callers=[f"{location_of(frame)} in {frame.function}" for frame in callers],
            user_location=users and location_of(users),
            excerpt=excerpt(cost.line.file, cost.line.line),
            text="",
        )

    def _note(self, cost: Cost) -> str | None:
        if cost.resource == "memory":
            outcome = "out of" if self.fits_into_host(cost) else "which does not fit into"
            return (
                f"One host needs {format_size(self._host_bytes(cost))} for it, {outcome} its "
                f"{format_size(self._limit_bytes)}."
            )
        if cost.resource != "cpu":
            return None
        by_line: dict[tuple[str, str], float] = defaultdict(float)
        for stack, seconds in cost.stacks.items():
            line = describe_line(stack)
            by_line[line["location"], line["function"]] += seconds
        location, function = inner = max(by_line, key=by_line.__getitem__)
        assert cost.line is not None
        if function == cost.line.function or 2 * by_line[inner] < sum(by_line.values()):
            return None
        return f"Most of that time is spent at {location} in {function}."


def _users_callers(cost: Cost, line: Frame) -> list[Frame]:
    """Return the user's lines on the costliest way to `line`, the outermost first."""
    totals: dict[tuple[Frame, ...], float] = defaultdict(float)
    for stack, amount in cost.stacks.items():
        frames = nameable_lines(stack)
        functions = [(frame.file, frame.function) for frame in frames]
        # The line of a loop is not on the stacks of its body, but its function is.
        depth = (
            frames.index(line) if line in frames else functions.index((line.file, line.function))
        )
        totals[tuple(frame for frame in frames[:depth] if is_users_own(frame.file))] += amount
    return list(max(totals, key=totals.__getitem__, default=()))


def _stacks_at_target(costs: Sequence[Cost], whole_s: float) -> list[StackTime]:
    """Scale the stacks of each line to its time at the target, without bars too narrow to see."""
    scaled: list[tuple[tuple[str, ...], bool, float]] = []
    widths_s: dict[tuple[str, ...], float] = defaultdict(float)
    for cost in costs:
        if cost.resource in TIMES and (measured_s := sum(cost.stacks.values())):
            for stack, seconds in cost.stacks.items():
                names = [f"{frame.function} ({location_of(frame)})" for frame in reversed(stack)]
                path = tuple(names or [_NO_LINE])
                seconds *= cost.at_target.value / measured_s
                scaled.append((path, cost.resource == "wait", seconds))
                for depth in range(len(path)):
                    widths_s[path[: depth + 1]] += seconds
    merged: dict[tuple[tuple[str, ...], bool], float] = defaultdict(float)
    for path, is_waiting, seconds in scaled:
        while len(path) > 1 and widths_s[path] < _MIN_BAR_SHARE * whole_s:
            path = path[:-1]
        merged[path, is_waiting] += seconds
    return [
        StackTime(
            frames=list(path), activity="waiting" if is_waiting else "computation", seconds=seconds
        )
        for (path, is_waiting), seconds in sorted(merged.items())
    ]
