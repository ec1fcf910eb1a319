"""A store that knows what a polling client has really waited for.

A client that waits for a key is woken by the write, so its trail leads through the writer. A client
that polls is woken by its own timer, and its trail would lead through all its pauses instead. When
a repeated request finds its key changed, the store therefore grafts the trail onto the writer's.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from emucoll.net.base import Channel
from emucoll.servers.store import StoreServer
from emucoll.sim.causes.network import TracedChannel, TracedWorld
from emucoll.sim.causes.trail import Site, Step, graft
from emucoll.sim.cost import STORE_READ_BYTES, wire_bytes
from emucoll.sim.network import VirtualClock
from emucoll.wire.tcpstore_parser import Op, Request

_ANY_KEY = b""
"""Stands for the set of all keys, which `num_keys` and `list_keys` read."""


class _Write(NamedTuple):
    number: int
    trail: Step | None


class _Read(NamedTuple):
    request: Request
    writes: int
    """How many writes the store had seen until then."""


@dataclass
class Batches:
    """The requests of several keys from one site. The store parses such a request again after each
    read, which costs nothing in a small job and may dominate a large one.
    """

    reparsing_s: float = 0.0
    """The time for all but one pass over each request."""
    pass_s: float = 0.0
    """The time of one further pass over each."""
    reads_s: float = 0.0
    """The same, with each request weighted by its length in reads. That has no steps."""


class _OwnClock(VirtualClock):
    """The clock of the store's time limits, which are no cost of the client that starts them."""

    def __init__(self, world: TracedWorld) -> None:
        super().__init__(world.loop)
        self._world = world

    async def sleep(self, s: float) -> None:
        self._world.loop.call = None
        await super().sleep(s)


class TracedStore(StoreServer):
    """The store of a traced simulation."""

    def __init__(self, world: TracedWorld, handshake_s: float) -> None:
        super().__init__(_OwnClock(world), handshake_s)
        self._world = world
        self._writes = 0
        self.batches: defaultdict[Site, Batches] = defaultdict(Batches)
        self._last_writes: dict[bytes, _Write] = {}
        self._last_reads: dict[tuple[Channel, Site, int], _Read] = {}

    def _handle(self, channel: Channel, requests: Iterator[Request], replies: list[bytes]) -> bool:
        return super()._handle(channel, self._observe(channel, requests), replies)

    def _observe(self, channel: Channel, requests: Iterator[Request]) -> Iterator[Request]:
        """Yield the requests, and note what each one has done once it is handled."""
        assert isinstance(channel, TracedChannel)
        loop = self._world.loop
        for request in requests:
            if channel.request is None:
                yield request
                continue
            if len(request.keys) > 1:
                self._note_batch(request, channel)
            reader = channel, channel.request.site, request.op
            earlier = self._last_reads.pop(reader, None)
            if earlier is not None and earlier.request == request:
                self._follow_writer(earlier, channel.request.site)
            before = self.state.fingerprint(request)
            yield request
            if before == self.state.fingerprint(request):
                self._last_reads[reader] = _Read(request, self._writes)
            else:
                self._writes += 1
                write = _Write(self._writes, loop.trail)
                self._last_writes.update(dict.fromkeys((*request.keys, _ANY_KEY), write))

    def _note_batch(self, request: Request, channel: TracedChannel) -> None:
        if (call := channel.longest_request) is None:
            return
        costs, batches = channel.network.costs.batch, self.batches[call.site]
        one_pass_s = (len(request.keys) - 1) * (costs.parse_s + costs.lookup_s)
        batches.reparsing_s += costs.store_s(request) - one_pass_s
        batches.pass_s += costs.pass_s(request)
        batches.reads_s += costs.pass_s(request) * wire_bytes(request) / STORE_READ_BYTES

    def _follow_writer(self, earlier: _Read, site: Site) -> None:
        request = earlier.request
        keys = (_ANY_KEY,) if request.op in (Op.GETNUMKEYS, Op.LIST_KEYS) else request.keys
        writes = filter(None, map(self._last_writes.get, keys))
        latest = max(writes, key=lambda write: write.number, default=None)
        # A WAIT is no poll: its reply comes when the key is there, however often it is repeated.
        if latest is not None and latest.number > earlier.writes and request.op != Op.WAIT:
            self._world.polls.add(site)
            loop = self._world.loop
            loop.trail = graft(loop.trail, latest.trail)
