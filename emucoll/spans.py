"""A record of every span: when each rank was in which phase and which peer it waited for, and when
a server worked for which client.

The spans lie in arrays that are allocated beforehand, since recording must cost little.
`trace.Trace` only has their sums per rank and phase. This module records and does nothing else.
"""

from array import array
from collections.abc import Iterable

NO_PEER, PEER_ROOT, PEER_STORE, PEER_ALL = -1, -2, -3, -4
"""The peer numbers that are not ranks: none, the root, the store, all ranks."""
PEERS: dict[object, int] = {
    None: NO_PEER,
    "root": PEER_ROOT,
    "store": PEER_STORE,
    "all": PEER_ALL,
}
"""The peer number of each name that a span's `peer` can have, besides ranks."""
PER_RANK = 24
"""The number of spans that each rank gets room for at first; the arrays grow when that is used up.
"""
SERVED = ("check-in", "answer", "requests")
"""The kinds of a server's work. A root reads a check-in ("check-in") or sends a rank its
successor's address ("answer"); a store handles all requests that arrived together from one client
("requests").
"""
CHECK_IN, ANSWER, REQUESTS = range(len(SERVED))
"""The indices of SERVED."""
PER_CLIENT = 3
"""The number of spans that a server gets room for at first, per client."""


def peer_number(peer: int | str | None) -> int:
    """Return a span's peer as a number: a rank's own, or one of the constants for a server or for
    none.
    """
    return peer if isinstance(peer, int) else PEERS[peer]


class SpanLog:
    """The spans of the ranks of one trace, or of a server's clients. Each rank's or client's spans
    are in the order in which they ended. All arrays have the same length; their first `used`
    entries are spans.
    """

    __slots__ = ("begins", "ends", "peers", "phases", "slots", "used")

    def __init__(self, count: int, each: int = PER_RANK) -> None:
        """Make room for `each` spans of each of `count` ranks or clients."""
        room = each * count
        self.used = 0
        self.slots = array("i", bytes(4 * room))
        """The slots of the ranks in a trace; for servers, the number of the root."""
        self.phases = array("H", bytes(2 * room))
        """Indices into the trace's phase names; for servers, indices into SERVED."""
        self.peers = array("i", bytes(4 * room))
        """The peers, as `peer_number` returns them."""
        self.begins = array("d", bytes(8 * room))
        """The time at which each span began, in seconds on the trace's clock, as are `ends`."""
        self.ends = array("d", bytes(8 * room))

    def add(self, slot: int, phase: int, peer: int | str | None, begin: float, end: float) -> None:
        """Record one span, from `begin` to `end` in seconds on the trace's clock."""
        at = self.used
        if at == len(self.slots):
            self._make_room(1)
        self.slots[at] = slot
        self.phases[at] = phase
        self.peers[at] = peer if isinstance(peer, int) else PEERS[peer]
        self.begins[at] = begin
        self.ends[at] = end
        self.used = at + 1

    def add_each(self, phase: int, peers: memoryview, begins: memoryview, ends: memoryview) -> None:
        """Record one span of the same phase for each rank, in the order of the ranks' slots."""
        at, count = self.used, len(begins)
        if at + count > len(self.slots):
            self._make_room(count)
        slots, phases = array("i", range(count)), array("H", [phase]) * count
        rows = memoryview(slots), memoryview(phases), peers, begins, ends
        for each, its in zip(self._arrays(), rows, strict=True):
            # The view must be released, because an array cannot grow while a view of it exists.
            with memoryview(each) as here:
                here[at : at + count] = its
        self.used = at + count

    def _make_room(self, count: int) -> None:
        """Extend the arrays by `count` entries and half of what is used."""
        for each in self._arrays():
            each.frombytes(bytes(each.itemsize * (self.used // 2 + count)))

    def packed(self) -> dict[str, bytes]:
        """Return the used part of each array as bytes, by the array's name."""
        names = ("slots", "phases", "peers", "begins", "ends")
        return {
            name: memoryview(each)[: self.used].tobytes()
            for name, each in zip(names, self._arrays(), strict=True)
        }

    def _arrays(self) -> Iterable[array[int] | array[float]]:
        return (self.slots, self.phases, self.peers, self.begins, self.ends)
