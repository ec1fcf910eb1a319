"""Finds the costly lines of a program that cannot be simulated, from its runs over sockets.

The least time that the traffic takes at the target is divided among the lines that cause it, and
each such cost has the growth of the line's exact count. The program's own CPU and its memory are
treated as in any other run.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from emucoll.harness.results.analysis.curves import Amount
from emucoll.harness.scaling.profile.costs import MAX_CONNECTIONS_PER_RANK, JobCost, Place
from emucoll.harness.scaling.profile.emulated.phase_costs import Evidence, phase_costs
from emucoll.harness.scaling.profile.known_bottlenecks import bottleneck_of_line
from emucoll.harness.scaling.profile.program_lines import Line

_ESTIMATE_ERROR = Amount(low=1.0, value=1.0, high=3.0)
"""The estimate of the traffic's time is the least that it can take."""


def program_costs(evidence: Evidence, lines: Sequence[Line]) -> list[JobCost]:
    """Return all costs of a program."""
    # A program's author wants to know of growing memory long before it reaches the limit.
    costs = [cost for cost in phase_costs(evidence, min_weight_s=0.0) if not _is_traffic(cost)]
    # The store may have taken more CPU time than the estimate, which all lines then share.
    excess_s = sum(
        excess.value for metric, excess in evidence.excess.items() if metric.entity == "store"
    )
    traffic_s = evidence.at_target.total_s + excess_s
    loads_s = {line: line.load_s(line.target) for line in lines}
    for line, load_s in loads_s.items():
        if load_s > 0:
            costs += _line_costs(line, traffic_s * load_s / sum(loads_s.values()))
    return costs


def _is_traffic(cost: JobCost) -> bool:
    amount = cost.amount
    return (
        amount.entity == "store" or amount.kind == "simulated" or amount.resource == "connections"
    )


def _line_costs(line: Line, seconds: float) -> Iterator[JobCost]:
    """Yield the count that takes most of a line's time, and others that grow faster than the
    ranks. Bytes that only grow with their requests would repeat that cost.
    """
    call, costs_s = line.call, line.costs_s(line.target)
    costliest = line.quantities[max(costs_s, key=costs_s.__getitem__)]
    entity = "store" if line.uses_store else "rank"
    time = replace(
        costliest,
        resource="wait",
        values={n: line.load_s(n) for n in costliest.values},
        at_target=costliest.at_target.scaled_to(seconds).times(_ESTIMATE_ERROR),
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
