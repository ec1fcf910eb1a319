"""Follows what each line of a program has done over the sizes, and estimates what that costs."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, TypeAlias

from emucoll.harness.results.analysis.curves import Curve
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.scaling.estimate.fits import fit_largest
from emucoll.harness.scaling.estimate.recording.source_lines import definition_of
from emucoll.harness.scaling.profile.costs import Kind, Quantity
from emucoll.harness.scaling.profile.phases import SERVER_PHASE
from emucoll.harness.scaling.profile.simulate import Part, TimeBreakdown
from emucoll.parameters import split_name
from emucoll.programs.program import PROGRAM, Program
from emucoll.sim.cost import Costs

Traffic: TypeAlias = Literal["requests", "bytes", "connections"]
TRAFFIC: tuple[Traffic, ...] = ("requests", "bytes", "connections")
CONNECT = "connect"
_GREETING_REQUESTS = 2
"""A connection to the store begins with VALIDATE and PING."""
_BATCHES = ("wait", "check", "multi_get", "multi_set")
_BYTES_PER_KEY = 24
"""The bytes of a typical key with its length. Only the bytes of a batch are counted."""
_MAX_LINES = 20
"""The most lines whose counts become figures."""
_MIN_COST_S = 1e-15
"""Keeps lines comparable on a cluster where everything is free."""


@dataclass(eq=False)
class Line:
    """One operation at one line of a program, at all sizes."""

    call: ProgramCall
    """What it has done at the largest size."""
    target: int
    costs: Costs
    uses_store: bool
    kind: Kind
    counts: dict[Traffic, dict[int, int]] = field(default_factory=dict)
    """The sums over all ranks, by resource and size."""

    @cached_property
    def quantities(self) -> dict[Traffic, Quantity]:
        """Each count with its growth."""
        return {
            name: Quantity.of(
                by_size,
                self._fit(by_size),
                self.target,
                resource=name,
                phase=self.phase,
                location=self.call.location,
                kind=self.kind,
            )
            for name, by_size in self.counts.items()
        }

    def _fit(self, by_size: Mapping[int, int]) -> Curve:
        """Fit the largest sizes, since a rank's traffic stops growing once its group is full."""
        return fit_largest(by_size, self.target, is_measured=False)

    @property
    def phase(self) -> str:
        """The phase that the line's time belongs to."""
        return f"{PROGRAM}.{self.call.operation}"

    def costs_s(self, n: int) -> dict[Traffic, float]:
        """Return by resource how long the line's traffic at `n` ranks keeps its receivers busy."""
        costs = self.costs
        read_s = costs.recv_s if costs.store_read_s is None else costs.store_read_s
        request_s = read_s + costs.send_s
        unit_s: dict[Traffic, float] = {
            "requests": request_s,
            "bytes": costs.byte_s,
            "connections": costs.accept_s + _GREETING_REQUESTS * request_s * self.uses_store,
        }
        size_bytes = self.call.sent_bytes + self.call.received_bytes
        if self.call.operation in _BATCHES and size_bytes:
            keys = self.call.sent_bytes / _BYTES_PER_KEY
            unit_s["bytes"] += (costs.batch.parse_s + costs.batch.lookup_s) * keys / size_bytes
        elif not self.uses_store and size_bytes:
            # Streams have no requests. Each call moves some bytes, and is a system call.
            unit_s["bytes"] += costs.recv_s * self.call.calls / size_bytes
        costs_s = {}
        for name, quantity in self.quantities.items():
            count = quantity.values.get(n, quantity.at_target.value)
            costs_s[name] = max(unit_s[name], _MIN_COST_S) * count
        return costs_s

    def load_s(self, n: int) -> float:
        """Return the sum of `costs_s`."""
        return sum(self.costs_s(n).values())


def follow_lines(
    program: Program,
    calls_by_size: Mapping[int, Sequence[ProgramCall]],
    target: int,
    costs: Costs,
    kind: Kind,
) -> list[Line]:
    """Return the lines that were run at any size. The connection that each rank of a Store program
    is given counts for the line that defines the program's function.
    """
    lines: dict[tuple[str, str], Line] = {}
    for n, calls in sorted(calls_by_size.items()):
        for call in calls if program.is_async else (*calls, _given_connections(program, n)):
            key = call.location, call.operation
            if key not in lines:
                zeros = {name: dict.fromkeys(sorted(calls_by_size), 0) for name in TRAFFIC}
                lines[key] = Line(call, target, costs, not program.is_async, kind, zeros)
            line = lines[key]
            line.call = call
            line.counts["requests"][n] += call.requests
            line.counts["bytes"][n] += call.sent_bytes + call.received_bytes
            line.counts["connections"][n] += call.connections
    return list(lines.values())


def busiest_counts(lines: Sequence[Line]) -> list[Quantity]:
    """Return the counts of the lines with the most load at the target."""
    busiest = sorted(lines, key=lambda line: -line.load_s(line.target))[:_MAX_LINES]
    return [each for line in busiest for each in line.quantities.values() if each.at_target.value]


def _given_connections(program: Program, n: int) -> ProgramCall:
    file, line = definition_of(program.function) or (program.path, 0)
    name = split_name(program.path)[0].partition(":")[2]
    return ProgramCall(
        file=file, line=line, function=name, operation=CONNECT, calls=n, connections=n
    )


def estimate_breakdown(lines: Sequence[Line], n: int) -> TimeBreakdown:
    """Return the least time that the lines' traffic takes at `n` ranks, for a program that cannot
    be simulated. One store serves all requests in turn; streams are taken to be spread evenly.
    """
    load_s = sum(line.load_s(n) for line in lines)
    if any(line.uses_store for line in lines):
        parts = {Part("store", SERVER_PHASE, "cpu"): load_s}
        return TimeBreakdown(load_s, parts, path=[], served_s={"store": load_s})
    return TimeBreakdown(load_s / n, {Part("rank", PROGRAM, "bytes"): load_s / n}, path=[])
