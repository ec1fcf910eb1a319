"""Traces a metric of a program's run to lines of its source, and matches the lines of two runs.

Lines move and are reworded between revisions, so two runs are matched by operation and function
first, and only within these by the text of the line.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

import msgspec

from emucoll.harness.formatting import format_duration, printable
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import RunResult


class SourceLine(Protocol):
    """What the lines of programs and of scripts have in common."""

    @property
    def operation(self) -> str:
        """The call that the line makes."""

    @property
    def function(self) -> str:
        """The function that contains the line."""

    @property
    def location(self) -> str:
        """The line, as `file:line`."""

    @property
    def code(self) -> str | None:
        """The text of the line."""


class Quantity(NamedTuple):
    """What a line contributes to a metric."""

    name: str
    of: Callable[[Any], float]
    """It takes a line of the workload that the quantity belongs to."""
    unit: str = ""


REQUESTS = Quantity("requests", attrgetter("requests"))
CONNECTIONS = Quantity("connections", attrgetter("connections"))
SENT = Quantity("bytes sent", attrgetter("sent_bytes"))
RECEIVED = Quantity("bytes received", attrgetter("received_bytes"))
TRAFFIC = (REQUESTS, SENT, RECEIVED, CONNECTIONS)
"""The quantities that are counted for each line."""
_WAITING = Quantity("the time that all ranks together wait", lambda call: _causal_wait_s(call), "s")
QUANTITY_BY_COUNT = {
    "ranks.requests": REQUESTS,
    "store.requests": REQUESTS,
    "ranks.connections": CONNECTIONS,
    "store.connections": CONNECTIONS,
    "ranks.bytes": SENT,
    "store.bytes": RECEIVED,
    # Messages are not counted by line, so these two are close but not exact.
    "ranks.messages": Quantity("messages", lambda call: _messages(call, call.sent_bytes)),
    "store.messages": Quantity("replies", lambda call: _messages(call, call.received_bytes)),
    "allgather.messages": Quantity("messages", attrgetter("calls")),
    "allgather.bytes": SENT,
}


def _causal_wait_s(call: ProgramCall) -> float:
    """Leave out the pauses of a heartbeat or the like, which last as long as the run does."""
    return 0.0 if call.is_background and call.operation in ("lock", "sleep") else call.wait_s


def _messages(call: ProgramCall, nbytes: int) -> int:
    return (call.requests or call.calls) if nbytes else 0


def quantity_of(metric: str) -> Quantity | None:
    """Return what a line contributes to a metric; None for CPU and memory, which have no lines."""
    if metric == "total_s" or metric.endswith(".mean_s"):
        return _WAITING
    return QUANTITY_BY_COUNT.get(metric)


def depends_on_timing(result: RunResult) -> bool:
    """Return whether a program has polled or lost races in a run that does not replay exactly, so
    that another run would have other counts.
    """
    if result.program is None or result.spec is None:
        return False
    has_real_timing = result.spec.world != "virtual" or result.spec.charge_cpu
    return has_real_timing and any(call.retries for call in result.program.calls)


def name_line(location: str, function: str) -> str:
    """Return a line's name for a table: an installed package's file starts at the package."""
    return printable(f"{location.rpartition('site-packages/')[2]} in {function}")


class LineChange(msgspec.Struct, frozen=True, kw_only=True):
    """One quantity of one operation within one function, in two runs."""

    quantity: str
    """What is compared, such as `requests` or `bytes sent`."""
    unit: str = ""
    """The unit of the values. It is `s` for a time, and empty otherwise."""
    operation: str
    """The call that the line makes, such as `get`."""
    function: str
    """The function that contains the line."""
    base: float
    """The value in the base."""
    candidate: float
    """The value in the candidate."""
    location: str
    """The line, as `file:line` in the candidate, or in the base if the line was removed."""
    code: str | None = None
    """The text of the line."""

    def describe(self, base_at: str = "", candidate_at: str = "") -> str:
        """Return a sentence. `base_at` and `candidate_at` follow the two values."""
        base, candidate = (
            format_duration(value) if self.unit else f"{value:,.0f}"
            for value in (self.base, self.candidate)
        )
        return printable(
            f"In the calls of {self.operation} in {self.function}, {self.quantity} went from "
            f"{base}{base_at} to {candidate}{candidate_at}. The largest change is at "
            f"{self.location}" + (f": {self.code}" if self.code else ".")
        )


def changed_lines(
    quantity: Quantity,
    base: Sequence[SourceLine],
    candidate: Sequence[SourceLine],
    allowed_ratio: float = 1.0,
) -> list[LineChange]:
    """Return where the candidate differs from `allowed_ratio` times the base, the largest rise
    first.
    """

    def total(calls: Iterable[SourceLine]) -> float:
        return sum(map(quantity.of, calls))

    def rise(sides: _Sides) -> float:
        return total(sides.candidate) - allowed_ratio * total(sides.base)

    changes = []
    # A renamed function has risen from nothing. An operation that has risen as a whole goes first.
    for of_operation in sorted(_group(_Sides(base, candidate), "operation"), key=rise)[::-1]:
        for sides in sorted(_group(of_operation, "function"), key=rise)[::-1]:
            if not (rise(sides) and rise(of_operation)):  # unchanged, or only moved
                continue
            line = (max if rise(sides) > 0 else min)(_group(sides, "code"), key=rise)
            call = max(line.candidate or line.base, key=quantity.of)
            changes.append(
                LineChange(
                    quantity=quantity.name,
                    unit=quantity.unit,
                    operation=call.operation,
                    function=call.function,
                    base=total(sides.base),
                    candidate=total(sides.candidate),
                    location=call.location,
                    code=call.code,
                )
            )
    return changes


class _Sides(NamedTuple):
    base: Sequence[SourceLine]
    candidate: Sequence[SourceLine]


def _group(sides: _Sides, attribute: str) -> list[_Sides]:
    """Split both sides by the value of one attribute of their calls."""
    groups = defaultdict[object, tuple[list[SourceLine], list[SourceLine]]](lambda: ([], []))
    for index, calls in enumerate(sides):
        for call in calls:
            groups[getattr(call, attribute)][index].append(call)
    return [_Sides(*group) for group in groups.values()]
