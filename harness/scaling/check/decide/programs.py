"""What gates need to know of programs: which counts depend on timing, and which line is to blame.

Over sockets, a program that polls or races has other counts in every run. Gates therefore count no
call that came too early or lost a race. Where an operation's counts still differ between repeats,
as those of the `get` before a `compare_set` do, it is left out on both sides.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.harness.results.analysis.curves import ORDERS
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.program_lines import (
    CONNECTIONS,
    QUANTITY_BY_COUNT,
    Quantity,
    changed_lines,
    quantity_of,
)
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.decide.gates import MetricSeries, Values
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import Gate

BEYOND_TIMING = 2.0
"""A count that varies is judged all the same if the candidate's lowest is more than this many times
the base's highest.
"""
_OTHER_TRAFFIC = ProgramCall(file="", line=0, function="", operation="other")
"""It stands for what the ranks send outside of an AllGather's calls, as in their formation."""
Site = tuple[str, str]
"""An operation, and the function that calls it."""


class Calls(NamedTuple):
    """A program's calls at one size, with one list for each time that it was run."""

    base: list[list[ProgramCall]]
    candidate: list[list[ProgramCall]]


class SteadyCounts(NamedTuple):
    """A count without what depends on timing."""

    series: MetricSeries
    calls: dict[int, Calls]
    """The calls that are still counted, by number of ranks."""
    left_out: list[str]
    """The operations and lines of which something is not counted."""


def remove_timing(gate: Gate, series: MetricSeries, calls: dict[int, Calls]) -> SteadyCounts:
    """Return a series without the calls that depend on timing. `calls` belong to its values."""
    quantity = QUANTITY_BY_COUNT.get(series.metric)
    if quantity is None:
        return SteadyCounts(series, calls, [])
    if not gate.needs_base:
        calls = {nranks: Calls([], sides.candidate) for nranks, sides in calls.items()}
    varying = {site for sides in calls.values() for site in _varying_calls(quantity, sides)}
    left_out = {
        f"{call.operation} at {call.location}": None
        for sides in calls.values()
        for run in (*sides.candidate, *sides.base)
        for call in run
        if _site(call) in varying or quantity.of(_without_retries(call)) != quantity.of(call)
    }
    if not left_out:
        return SteadyCounts(series, calls, [])

    def steady(run: Sequence[ProgramCall]) -> list[ProgramCall]:
        return [_without_retries(call) for call in run if _site(call) not in varying]

    def recount(values: Sequence[float], runs: Sequence[Sequence[ProgramCall]]) -> list[float]:
        # A rank's first connection to the store belongs to no line.
        return [
            sum(map(quantity.of, steady(run)))
            + (value - sum(map(quantity.of, run)) if quantity is CONNECTIONS else 0)
            for value, run in zip(values, runs, strict=False)
        ]

    sizes = {
        nranks: Values(*map(recount, values, calls[nranks], strict=False))
        for nranks, values in series.sizes.items()
    }
    steady_calls = {
        nranks: Calls(*([*map(steady, runs)] for runs in sides)) for nranks, sides in calls.items()
    }
    steady_series = MetricSeries(series.metric, series.unit, series.name, sizes, series.in_pairs)
    return SteadyCounts(steady_series, steady_calls, list(left_out))


def _site(call: ProgramCall) -> Site:
    return call.operation, call.function


def _without_retries(call: ProgramCall) -> ProgramCall:
    """Return a call's counts less the share of its retries. A refused connection is not counted as
    a connection in the first place.
    """
    share = 1 - call.retries / call.calls if call.retries else 1
    names = ("calls", "requests", "sent_bytes", "received_bytes")
    return replace(call, retries=0, **{name: round(getattr(call, name) * share) for name in names})


def _varying_calls(quantity: Quantity, sides: Calls) -> set[Site]:
    return varying_sites(*([_count_by_site(quantity, run) for run in runs] for runs in sides))


def varying_sites(base: Sequence[Counter[Site]], candidate: Sequence[Counter[Site]]) -> set[Site]:
    """Return the sites whose counts differ between the repeats of a side."""
    varying = set()
    for site in {site for counts in (*base, *candidate) for site in counts}:
        in_base, in_candidate = ({counts[site] for counts in runs} for runs in (base, candidate))
        has_risen = bool(in_base) and min(in_candidate) > BEYOND_TIMING * max(in_base)
        if max(len(in_base), len(in_candidate)) > 1 and not has_risen:
            varying.add(site)
    return varying


def _count_by_site(quantity: Quantity, run: Sequence[ProgramCall]) -> Counter[Site]:
    counts = Counter[Site]()
    for call in run:
        counts[_site(call)] += round(quantity.of(_without_retries(call)))
    return counts


def sends_of(result: RunResult) -> list[ProgramCall]:
    """Return the calls of a run's AllGathers, if they have any. The rest of the ranks' traffic is
    a last call without a line, so that no send is blamed for a rise in the formation.
    """
    sends, work = [call for gather in result.allgathers for call in gather.sends], result.work.ranks
    if not sends or work is None:
        return []
    messages = (work.messages or 0) - sum(call.calls for call in sends)
    sent_bytes = (work.bytes or 0) - sum(call.sent_bytes for call in sends)
    return [*sends, replace(_OTHER_TRAFFIC, calls=messages, sent_bytes=sent_bytes)]


def allowed_growth(result: GateResult, smaller: int, larger: int) -> float:
    """Return the factor by which a `law` gate lets its metric grow between two sizes."""
    order = ORDERS[str(result.bound)]
    return order.at(larger) / order.at(smaller)


def blame_line(gate: Gate, result: GateResult, calls: Mapping[int, Calls]) -> GateResult:
    """Return the result of a failed gate with the line that has added most to its metric: over the
    base, or else over what the allowed growth or the bound leaves room for.
    """
    quantity = quantity_of(result.metric)
    if quantity is None or result.nranks is None:
        return result
    base, candidate = calls[result.nranks]
    if gate.grows is not None:
        smaller, largest = sorted(calls)[-2:]
        allowed = allowed_growth(result, smaller, largest)
        changes = changed_lines(quantity, calls[smaller].candidate[-1], candidate[-1], allowed)
        sizes = f" at {smaller:,} ranks", f" at {largest:,}"
    else:
        changes = changed_lines(quantity, base[-1] if base else [], candidate[-1])
        sizes = "", ""
    rise = next((change for change in changes if change.candidate > change.base), None)
    if rise is None or rise.operation == _OTHER_TRAFFIC.operation:
        return result
    text = rise.describe(*sizes)
    if gate.grows is None and not base:
        text = f"The largest share comes from {rise.operation} at {rise.location}."
    note = text if result.note is None else f"{result.note} {text}"
    return replace(result, note=note, location=rise.location)
