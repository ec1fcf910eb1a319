"""A TCPStore as a queue: its one thread serves requests in the order of their arrival.

Clients are coroutines that use the requests of `StoreClient`. Each has a clock of its own and is
suspended only when the order at the store matters, so a request is one event, where
`emucoll.sim.network` has four. Values are not kept, only their sizes count. Unlike there, a reply
is written right after its request was read, and no accept queue overflows. This module is pure.
"""

import types
from collections import defaultdict
from collections.abc import Coroutine, Generator, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from typing import Any, TypeAlias

from emucoll.sim.cost import Costs
from emucoll.wire.tcpstore import LENGTH_BYTES

Program: TypeAlias = Coroutine[Any, Any, None]


@dataclass(slots=True)
class _Wait:
    """The clients that wait for one list of keys."""

    missing: int
    clients: list["Client"] = field(default_factory=list)


class StoreQueue:
    """The store, and the order of its clients' events."""

    def __init__(self, costs: Costs, scan_s: float = 0.0) -> None:
        """`scan_s` is the time that each open connection adds to accepting a new one."""
        self.costs, self.scan_s = costs, scan_s
        self.read_s = costs.recv_s if costs.store_read_s is None else costs.store_read_s
        self.connections = 0
        self.numbers: defaultdict[bytes, int] = defaultdict(int)
        self.seconds: defaultdict[tuple[str, str], float] = defaultdict(float)
        """The time of all clients' spans, by account and name."""
        self.requests: defaultdict[str, int] = defaultdict(int)
        """By account."""
        self._cpu_free = self._wire_free = 0.0
        self._events: list[tuple[float, int, Client]] = []
        self._order = count()
        self._present: set[bytes] = set()
        self._waits: dict[tuple[bytes, bytes], _Wait] = {}
        """By the first and last key: a list may have a thousand."""
        self._awaited: defaultdict[bytes, list[_Wait]] = defaultdict(list)

    def run(self, programs: Iterable[tuple["Client", Program]]) -> float:
        """Run each client's program, and return when the last one has ended."""
        left, ended_s = 0, 0.0
        for client, program in programs:
            client.program = program
            self.resume(client, client.now_s)
            left += 1
        while self._events:
            _, _, client = heappop(self._events)
            try:
                client.program.send(None)
            except StopIteration:
                left, ended_s = left - 1, max(ended_s, client.now_s)
        assert not left, "clients wait for what nobody does"
        return ended_s

    def resume(self, client: "Client", at_s: float) -> None:
        """Let a client go on when everything before `at_s` has happened."""
        heappush(self._events, (at_s, next(self._order), client))

    def work(self, since_s: float, seconds: float) -> float:
        """Keep the store's thread busy, and return until when."""
        self._cpu_free = max(self._cpu_free, since_s) + seconds
        return self._cpu_free

    def reply(self, client: "Client", size: int = 0, overlapping_s: float = 0.0) -> None:
        """Write a reply, and set the client's clock to when it has read it. If it stands for many
        replies, the store works for `overlapping_s` more while their bytes leave.
        """
        costs = self.costs
        self._cpu_free += costs.send_s
        self._wire_free = max(self._wire_free, self._cpu_free) + size * costs.byte_s
        self._cpu_free += overlapping_s
        client.now_s = max(self._wire_free, self._cpu_free) + costs.latency_s + costs.recv_s

    def publish(self, key: bytes) -> None:
        """Note that a key exists, and answer those who waited for no other."""
        self._present.add(key)
        for wait in self._awaited.pop(key, ()):
            wait.missing -= 1
            if not wait.missing:
                for client in wait.clients:
                    self.reply(client)
                    self.resume(client, client.now_s)

    def must_wait(self, client: "Client", keys: tuple[bytes, ...]) -> bool:
        """Return whether any of the keys is missing. The client is then resumed when none is."""
        wait = self._waits.get((keys[0], keys[-1]))
        if wait is None:
            missing = [key for key in keys if key not in self._present]
            wait = self._waits[keys[0], keys[-1]] = _Wait(len(missing))
            for key in missing:
                self._awaited[key].append(wait)
        if wait.missing:
            wait.clients.append(client)
        return wait.missing > 0


class _Span:
    __slots__ = ("_began_s", "_client", "_name")

    def __init__(self, client: "Client", name: str) -> None:
        self._client, self._name = client, name

    def __enter__(self) -> None:
        self._began_s = self._client.now_s

    def __exit__(self, *_: object) -> None:
        client = self._client
        client.queue.seconds[client.account, self._name] += client.now_s - self._began_s


@types.coroutine
def _suspend() -> Generator[None, None, None]:
    yield


class Client:
    """A process with a connection to the store (implements `Store`, `Clock` and `Caller`)."""

    __slots__ = ("_read_until_s", "account", "now_s", "program", "queue")
    program: Program

    def __init__(self, queue: StoreQueue, start_s: float = 0.0) -> None:
        self.queue = queue
        self.now_s, self._read_until_s = start_s, 0.0
        self.account = ""
        """The name under which spans and requests are counted."""

    @property
    def clock(self) -> "Client":
        """See Caller.clock."""
        return self

    def now(self) -> float:
        """See Clock.now."""
        return self.now_s

    async def sleep(self, s: float) -> None:
        """See Clock.sleep."""
        self.now_s += s

    def span(self, name: str, peer: str | None = None) -> _Span:
        """See Caller.span."""
        return _Span(self, name)

    @types.coroutine
    def _send(self, size: int = 0) -> Generator[None, None, None]:
        """Send a request, and go on when the store has read it."""
        queue, costs = self.queue, self.queue.costs
        queue.requests[self.account] += 1
        self.now_s += costs.send_s + size * costs.byte_s
        arrives_s = self.now_s + costs.latency_s
        queue.resume(self, arrives_s)
        yield
        if arrives_s >= self._read_until_s:  # else it is read together with the SET before it
            self._read_until_s = queue.work(arrives_s, queue.read_s)

    async def round_trips(self, count: int, sent_bytes: int, received_bytes: int) -> None:
        """Make `count` requests, one after another, that the store answers at once, as a single
        event. The bytes are those of all of them together.

        The store serves them in one piece, whereas it would take turns among its clients. The
        total is the same, and a further request waits behind the pieces of the other clients, so
        after it all clients are where they would have been.
        """
        queue, costs = self.queue, self.queue.costs
        store_s = queue.read_s + costs.send_s
        unhindered_s = count * (costs.send_s + store_s + 2 * costs.latency_s + costs.recv_s)
        earliest_end_s = self.now_s + unhindered_s + (sent_bytes + received_bytes) * costs.byte_s
        await self._send()
        queue.requests[self.account] += count - 1
        queue.reply(self, received_bytes, overlapping_s=(count - 1) * store_s)
        self.now_s = max(self.now_s, earliest_end_s)

    async def open(self) -> None:
        """See StoreClient.open."""
        queue, costs = self.queue, self.queue.costs
        self.now_s += costs.connect_s + 2 * costs.latency_s
        queue.requests[self.account] += 1  # VALIDATE and PING are one write
        await self._send()
        queue.work(0.0, costs.accept_s + queue.scan_s * queue.connections)
        queue.connections += 1
        queue.reply(self)

    async def set(self, key: bytes, value: bytes) -> None:
        """See Store.set."""
        await self._send(len(value))
        self.queue.publish(key)

    async def add(self, key: bytes, delta: int) -> int:
        """See Store.add."""
        await self._send()
        self.queue.numbers[key] += delta
        self.queue.reply(self)
        return self.queue.numbers[key]

    async def wait(self, keys: tuple[bytes, ...]) -> None:
        """See Store.wait."""
        await self._send(len(keys) * (LENGTH_BYTES + len(keys[0])))
        if self.queue.must_wait(self, keys):
            await _suspend()
        else:
            self.queue.reply(self)

    async def get(self, key: bytes, limit: int) -> bytes:
        """See Store.get. The value is taken to have `limit` bytes."""
        return await self.multi_get((key,), limit)

    async def multi_get(self, keys: tuple[bytes, ...], value_bytes: int) -> bytes:
        """See Store.multi_get."""
        await self.wait(keys)
        await self._send(len(keys) * (LENGTH_BYTES + len(keys[0])))
        self.queue.reply(self, len(keys) * (LENGTH_BYTES + value_bytes))
        return b""


class Meeting:
    """Something that clients do together, without the store, once all of them are there."""

    __slots__ = ("_clients", "_size")

    def __init__(self, size: int) -> None:
        """Expect `size` clients."""
        self._size = size
        self._clients: list[Client] = []

    async def join(self, client: Client, takes_s: float) -> None:
        """Return `takes_s` after the last client has come. They may then meet again."""
        self._clients.append(client)
        if len(self._clients) == self._size:
            ends_s = max(each.now_s for each in self._clients) + takes_s
            for each in self._clients:
                each.now_s = ends_s
                each.queue.resume(each, ends_s)
            self._clients.clear()
        await _suspend()
