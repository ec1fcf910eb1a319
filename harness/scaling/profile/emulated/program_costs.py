"""Finds the costly lines of a program that cannot be simulated, from its runs over sockets.

The least time that the traffic takes at the target is divided among the lines that cause it, and
each such cost has the growth of the line's exact count. The program's own CPU and its memory are
treated as in any other run.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace

from emucoll.harness.results.analysis.curves import Estimate
from emucoll.harness.scaling.profile.costs import MAX_CONNECTIONS_PER_RANK, JobCost, Place
from emucoll.harness.scaling.profile.emulated.phase_costs import Evidence, phase_costs, role_of
from emucoll.harness.scaling.profile.known_bottlenecks import bottleneck_of_line
from emucoll.harness.scaling.profile.program_lines import Line

_ESTIMATE_ERROR = Estimate(low=1.0, value=1.0, high=3.0)
"""The estimate of the traffic's time is the least that it can take."""


def program_costs(evidence: Evidence, lines: Sequence[Line]) -> list[JobCost]:
    """Return all costs of a program."""
    traffic_s = _traffic_seconds(evidence)
    # A program's author wants to know of growing memory long before it reaches the limit.
    costs = [
        cost
        for cost in phase_costs(evidence, min_weight_s=0.0)
        if not _is_explained_by_lines(cost, traffic_s)
    ]
    for line, seconds in _divide_among_lines(traffic_s, lines, evidence.spec.target).items():
        costs += _line_costs(line, seconds)
    return costs


def _traffic_seconds(evidence: Evidence) -> dict[tuple[str, str], float]:
    """Return by entity and phase the seconds at the target that traffic takes."""
    seconds: dict[tuple[str, str], float] = defaultdict(float)
    for times in evidence.phase_times:
        seconds[times.entity, times.phase] += times.seconds[evidence.spec.target]
    for metric, excess in evidence.excess.items():
        if metric.entity == "store":
            seconds[metric.entity, metric.phase] += excess.value
    return seconds


def _is_explained_by_lines(cost: JobCost, traffic_s: dict[tuple[str, str], float]) -> bool:
    amount, role = cost.amount, role_of(cost.amount.entity)
    if role == "rank" and amount.kind == "measured":
        return amount.resource == "connections"
    return (role, amount.phase) in traffic_s


def _divide_among_lines(
    traffic_s: dict[tuple[str, str], float], lines: Sequence[Line], target: int
) -> dict[Line, dict[str, float]]:
    """Return each line's seconds by entity. A phase's time goes to the lines of its operation, or
    else to all, in proportion to their load.
    """
    load_s = {line: line.load_s(target) for line in lines if line.load_s(target) > 0}
    divided: dict[Line, dict[str, float]] = {line: defaultdict(float) for line in load_s}
    for (entity, phase), seconds in traffic_s.items():
        causes = [line for line in load_s if line.phase == phase] or list(load_s)
        total_s = sum(load_s[line] for line in causes)
        for line in causes:
            divided[line][entity] += seconds * load_s[line] / total_s
    return divided


def _line_costs(line: Line, seconds: dict[str, float]) -> Iterator[JobCost]:
    """Yield the count that takes most of a line's time, and others that grow faster than the
    ranks. Bytes that only grow with their requests would repeat that cost.
    """
    call, costs_s = line.call, line.costs_s(line.target)
    costliest = line.quantities[max(costs_s, key=costs_s.__getitem__)]
    entity = max(seconds, key=seconds.__getitem__, default="rank")
    time = replace(
        costliest,
        resource="wait",
        values={n: line.load_s(n) for n in costliest.values},
        at_target=costliest.at_target.scaled_to(sum(seconds.values())).times(_ESTIMATE_ERROR),
    )
    # The connection that each rank is given has no source line.
    users_line = call.location if call.code else None
    place = Place(call.location, call.function, call.code, user_location=users_line)
    for resource, count in line.quantities.items():
        if count is costliest or (count.is_superlinear and not costliest.is_superlinear):
            is_too_many = count.at_target.low > MAX_CONNECTIONS_PER_RANK * line.target
            yield JobCost(
                amount=replace(count, entity=entity),
                time=time if count is costliest else None,
                ranks=line.target,
                place=place,
                bottleneck=bottleneck_of_line(call, resource, count.is_superlinear, entity),
                is_prohibitive=resource == "connections" and is_too_many,
                is_always_listed=count.is_superlinear,
            )
