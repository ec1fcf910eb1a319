"""Finds the costly lines of a program that cannot be simulated, from its runs over sockets.

The least time that the traffic takes at the target is divided among the lines that cause it, and
each such finding has the growth of the line's exact count. Findings about the program's own CPU and
its memory are made as for any other run.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Literal

from emucoll.harness.results.analysis.growth import Exponent
from emucoll.harness.scaling.profile.findings import (
    MAX_CONNECTIONS_PER_RANK,
    MIN_SUPERLINEAR_EXPONENT,
    Evidence,
    exponent_fields,
    remedy_fields,
    weighted_findings,
)
from emucoll.harness.scaling.profile.known_bottlenecks import bottleneck_of_line
from emucoll.harness.scaling.profile.program_lines import Line, Traffic
from emucoll.harness.scaling.profile.ranking import MIN_FINDING_SHARE, worst_first
from emucoll.harness.scaling.profile.schema import UNITS, Finding, GrowthFigure
from emucoll.programs.program import PROGRAM

MAX_LINES = 20
"""The most lines whose counts become figures."""


def program_findings(evidence: Evidence, lines: Sequence[Line]) -> list[Finding]:
    """Return all findings about a program, the worst at the target first."""
    traffic_s = _traffic_seconds(evidence)
    # A program's author wants to know of growing memory long before it reaches the limit.
    weighted = [
        (weight, finding)
        for weight, finding in weighted_findings(evidence, min_share_of_limit=0.0)
        if not _is_explained_by_lines(finding, traffic_s)
    ]
    for line, seconds in _divide_among_lines(traffic_s, lines, evidence.spec.target).items():
        weighted += _line_findings(evidence, line, seconds)
    return worst_first(weighted)


def _traffic_seconds(evidence: Evidence) -> dict[tuple[str, str], float]:
    """Return by entity and phase the seconds at the target that traffic takes."""
    seconds: dict[tuple[str, str], float] = defaultdict(float)
    for times in evidence.phase_times:
        seconds[times.entity, times.phase] += times.seconds[evidence.spec.target]
    for metric, excess_s in evidence.excess_s.items():
        if metric.entity == "store":
            seconds[metric.entity, metric.phase] += excess_s
    return seconds


def _is_explained_by_lines(finding: Finding, traffic_s: dict[tuple[str, str], float]) -> bool:
    role = finding.entity.partition(" ")[0]  # `rank` of `rank 7`
    if role == "rank" and finding.kind == "measured":
        return finding.resource == "connections"
    return (role, finding.phase) in traffic_s


def _divide_among_lines(
    traffic_s: dict[tuple[str, str], float], lines: Sequence[Line], target: int
) -> dict[Line, dict[str, float]]:
    """Return each line's seconds by entity. A phase's time goes to the lines of its operation, or
    else to all, in proportion to their load.
    """
    load_s = {line: load_s for line in lines if (load_s := line.load_s(target)) > 0}
    divided: dict[Line, dict[str, float]] = {line: defaultdict(float) for line in load_s}
    for (entity, phase), seconds in traffic_s.items():
        causes = [line for line in load_s if _phase_of(line) == phase] or list(load_s)
        total_s = sum(load_s[line] for line in causes)
        for line in causes:
            divided[line][entity] += seconds * load_s[line] / total_s
    return divided


def _phase_of(line: Line) -> str:
    return f"{PROGRAM}.{line.call.operation}"


def _line_findings(
    evidence: Evidence, line: Line, seconds: dict[str, float]
) -> Iterator[tuple[float, Finding]]:
    """Yield the findings about a line with their weights: one about the count that takes most of
    its time, if that is notable, and one for each count that grows faster than the ranks.
    """
    target = evidence.spec.target
    share = sum(seconds.values()) / evidence.whole_s if evidence.whole_s else 0.0
    costs_s = line.costs_s(target)
    costliest = max(costs_s, key=lambda resource: costs_s[resource])
    entity = max(seconds, key=lambda name: seconds[name], default="rank")
    for resource, growth in line.growth.items():
        is_superlinear = _is_superlinear(growth.exponent)
        weight = share if resource == costliest else 0.0
        if resource == "connections" and is_superlinear:
            weight = max(weight, growth.at_target / target / MAX_CONNECTIONS_PER_RANK)
        # Bytes that only grow with their requests would repeat that finding.
        is_news = is_superlinear and not _is_superlinear(line.growth[costliest].exponent)
        if weight >= MIN_FINDING_SHARE or (is_superlinear if resource == costliest else is_news):
            time_share = share if resource == costliest else None
            yield weight, _line_finding(evidence, line, entity, resource, time_share)


def _is_superlinear(exponent: Exponent | None) -> bool:
    return exponent is not None and exponent.value > MIN_SUPERLINEAR_EXPONENT


def _line_finding(
    evidence: Evidence, line: Line, entity: str, resource: Traffic, share: float | None
) -> Finding:
    """Return the finding about one count of a line, which takes `share` of the target's time."""
    spec, call, growth = evidence.spec, line.call, line.growth[resource]
    largest = max(n for n in spec.n if n in line.counts[resource])
    bottleneck = bottleneck_of_line(call, resource, _is_superlinear(growth.exponent), entity)
    return Finding(
        entity=entity,
        phase=_phase_of(line),
        resource=resource,
        law=growth.law,
        laws=[growth.law],
        **exponent_fields(growth.exponent),
        share_at_target=share,
        at_target=growth.at_target,
        per_rank_at_target=growth.at_target / spec.target,
        in_total_at_target=growth.at_target,
        time_at_target_s=None if share is None else share * evidence.whole_s,
        largest_size=largest,
        at_largest_size=line.counts[resource][largest],
        location=call.location,
        caller=call.function,
        source_line=call.code,
        kind="measured",
        **remedy_fields(bottleneck),
        text="",
    )


def line_figures(
    lines: Sequence[Line],
    target: int,
    kind: Literal["measured", "simulated"],
    is_target_simulated: bool = False,
) -> list[GrowthFigure]:
    """Return the counts of the lines with the most load at the target, as figures."""
    return [
        GrowthFigure(
            entity="rank",
            phase=_phase_of(line),
            resource=resource,
            location=line.call.location,
            kind=kind,
            unit=UNITS.get(resource, ""),
            sizes=list(line.counts[resource]),
            values=list(map(float, line.counts[resource].values())),
            law=growth.law,
            **exponent_fields(growth.exponent),
            at_target=growth.at_target,
            simulated_at_target=is_target_simulated,
        )
        for line in sorted(lines, key=lambda line: -line.load_s(target))[:MAX_LINES]
        for resource, growth in line.growth.items()
        if growth.at_target
    ]
