"""Records what a client of `emucoll.sim.store_queue` does, as a list of operations.

A program is a coroutine that uses the requests of `StoreClient`, so the code of emulated ranks can
be recorded. It runs once, before the simulation, and therefore learns neither the time nor a value.
It may depend on the answer to an ADD in the two ways that barriers do:

    if await client.add(key, 1) == count:     # guards exactly one request
        await client.set(other_key, b"")
    while await client.add(key, 0) < count:   # the same operations in every round
        await client.sleep(pause_s)

This module is pure.
"""

from collections.abc import Callable, Coroutine, Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeAlias

from emucoll.sim.cost import Costs
from emucoll.wire.tcpstore import LENGTH_BYTES

Program: TypeAlias = Coroutine[Any, Any, None]
ComputeSeconds: TypeAlias = Callable[[Sequence[float]], Sequence[float]]
"""Returns a duration for each member of a team, from the times at which they arrived at a meeting.
"""


class Operation(NamedTuple):
    """One step of a program. The method of `Client` that records it shows what its fields mean."""

    code: str
    """The name of a `store_events.Code`."""
    tally: int = 0
    slot: int = 0
    amount: int = 0
    argument: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    seconds: float = 0.0


class Recording:
    """The programs of all clients, and the tables that their operations refer to."""

    def __init__(self, costs: Costs) -> None:
        """Begin with the empty program, at operation 0."""
        self.costs = costs
        self.operations = [Operation("END")]
        self.tallies: dict[tuple[str, str | None], int] = {}
        """The index under which an account's span is summed, or with None its requests."""
        self.awaited_keys: list[int] = []
        """The slots of the keys of all waits, one wait after another."""
        self.computed: dict[ComputeSeconds, int] = {}
        """Where each function's results begin, in a table of `computed_count` durations."""
        self.computed_count = 0


class Slots:
    """Numbers the keys, waits and meetings that some clients share."""

    def __init__(self) -> None:
        """Begin with none."""
        self.numbers: dict[Hashable, int] = {}
        self.waits: dict[int, range] = {}
        """The part of `Recording.awaited_keys` that has the keys of each wait."""

    def number(self, name: Hashable) -> int:
        """Return the slot of this name, which is added if it is new."""
        return self.numbers.setdefault(name, len(self.numbers))


class Client:
    """A process with a connection to the store (implements `Store`, `Clock` and `Caller`)."""

    def __init__(self, recording: Recording, slots: Slots, account: str) -> None:
        """`account` is the name under which spans and requests are counted."""
        self._recording, self._slots, self._account = recording, slots, account
        self._operations = recording.operations
        self._requests = self._tally(None)
        self._is_in_span = False
        self._loop_start: int | None = None

    def record(self, program: Program) -> int:
        """Run a program that uses this client, and return the index of its first operation."""
        first = len(self._operations)
        for _ in program.__await__():
            raise TypeError("a recorded program may await nothing but its client")
        assert self._loop_start is None, "`<` on the answer to an ADD is for `while` only"
        self._operations.append(Operation("END"))
        return first

    def _tally(self, span: str | None) -> int:
        tallies = self._recording.tallies
        return tallies.setdefault((self._account, span), len(tallies))

    def _request(self, code: str, **fields: Any) -> None:
        self._operations.append(Operation(code, self._requests, **fields))

    @property
    def clock(self) -> Client:
        """See Caller.clock."""
        return self

    def now(self) -> float:
        """Raise TypeError, since the time is not known while a program is recorded."""
        raise TypeError("a recorded program cannot read the clock")

    async def sleep(self, s: float) -> None:
        """See Clock.sleep."""
        await self.sleep_repeatedly(s, times=1, times_number=0)

    async def sleep_repeatedly(self, s: float, times: int, times_number: int) -> None:
        """Sleep for `s`, multiplied by `times + times_number * (the number of the team)`."""
        self._operations.append(Operation("SLEEP", amount=times, argument=times_number, seconds=s))

    async def sleep_computed(self, compute: ComputeSeconds, size: int) -> None:
        """Sleep for this client's element of what `compute` returns for its team of `size`, which
        has just met. `compute` is called only for the first team that gets here, and all other
        teams reuse its result.
        """
        recording = self._recording
        if compute not in recording.computed:
            recording.computed[compute] = recording.computed_count
            recording.computed_count += size
        self._operations.append(Operation("SLEEP_COMPUTED", argument=recording.computed[compute]))

    @contextmanager
    def span(self, name: str, peer: str | None = None) -> Iterator[None]:
        """See Caller.span."""
        assert not self._is_in_span, "the spans of a recorded program cannot be nested"
        self._is_in_span = True
        self._operations.append(Operation("BEGIN_SPAN"))
        yield
        self._operations.append(Operation("END_SPAN", self._tally(name)))
        self._is_in_span = False

    async def meet(self, name: Hashable, size: int, takes_s: float) -> None:
        """Continue `takes_s` after `size` clients have arrived at this meeting, which does not
        involve the store. They may then meet again.
        """
        slot = self._slots.number(("meeting", name))
        self._operations.append(Operation("MEET", slot=slot, amount=size, seconds=takes_s))

    async def meet_all(self, takes_s: float) -> None:
        """Meet the clients of all teams."""
        self._operations.append(Operation("MEET_ALL", seconds=takes_s))

    async def round_trips(self, count: int, sent_bytes: int, received_bytes: int) -> None:
        """Make `count` requests, one after another, that the store answers at once, as a single
        event. The bytes are those of all of them together.

        The store serves them in one piece, whereas it would take turns among its clients. The
        total is the same, and a further request waits behind the pieces of the other clients, so
        after it all clients are where they would have been.
        """
        costs = self._recording.costs
        store_s = store_read_s(costs) + costs.send_s
        unhindered_s = count * (costs.send_s + store_s + 2 * costs.latency_s + costs.recv_s)
        self._request(
            "ROUND_TRIPS",
            amount=count,
            argument=sent_bytes,
            received_bytes=received_bytes,
            seconds=unhindered_s,
        )

    async def open(self) -> None:
        """See StoreClient.open."""
        costs = self._recording.costs
        await self.sleep(costs.connect_s + 2 * costs.latency_s)
        self._request("OPEN", amount=2)  # VALIDATE and PING are one write

    async def set(self, key: bytes, value: bytes) -> None:
        """See Store.set."""
        self._request("SET", slot=self._slots.number(key), sent_bytes=len(value))

    async def add(self, key: bytes, delta: int) -> Any:
        """See Store.add. The result stands for the number, and can only be compared."""
        self._request("ADD", slot=self._slots.number(key), amount=delta)
        return _Number(self)

    async def wait(self, keys: tuple[bytes, ...]) -> None:
        """See Store.wait."""
        slots, awaited = self._slots, self._recording.awaited_keys
        # A list may have a thousand keys, so it is identified by its first and last key only.
        slot = slots.number((keys[0], keys[-1]))
        if slot not in slots.waits:
            slots.waits[slot] = range(len(awaited), len(awaited) + len(keys))
            awaited.extend(map(slots.number, keys))
        listed = slots.waits[slot]
        self._request(
            "WAIT", slot=slot, amount=len(listed), argument=listed.start, sent_bytes=_size(keys)
        )

    async def get(self, key: bytes, limit: int) -> bytes:
        """See Store.get. The value is taken to have `limit` bytes."""
        return await self.multi_get((key,), limit)

    async def multi_get(self, keys: tuple[bytes, ...], value_bytes: int) -> bytes:
        """See Store.multi_get."""
        # PyTorch's client sends a WAIT before every GET and MULTI_GET.
        await self.wait(keys)
        received_bytes = len(keys) * (LENGTH_BYTES + value_bytes)
        self._request("GET", sent_bytes=_size(keys), received_bytes=received_bytes)
        return b""

    def _loop_while_less(self, limit: int) -> bool:
        """Record the condition of a `while`, and return True for one round of its body."""
        operations, start = self._operations, self._loop_start
        if start is None:
            self._loop_start = len(operations)
            operations.append(Operation("JUMP_UNLESS_LESS", amount=limit))
            return True
        # This is the second evaluation of the condition. Its ADD has just been recorded at the end
        # of the body, so the jump goes back to the test, not to the first ADD.
        operations.append(Operation("JUMP", argument=start))
        operations[start] = operations[start]._replace(argument=len(operations))
        self._loop_start = None
        return False


class _Number:
    """The answer to a client's latest ADD."""

    __hash__: Any = None

    def __init__(self, client: Client) -> None:
        self._client = client

    def __eq__(self, count: Any) -> Any:
        self._client._operations.append(Operation("COMPARE", amount=count))
        return _IsEqual(self._client._operations)

    def __lt__(self, limit: int) -> bool:
        return self._client._loop_while_less(limit)


class _IsEqual:
    """The result of a client's latest comparison. An `if` on it guards the next operation."""

    def __init__(self, operations: list[Operation]) -> None:
        self._operations = operations

    def __bool__(self) -> bool:
        # Returning True makes Python record the guarded request, which the jump can then skip.
        after_next = len(self._operations) + 2
        self._operations.append(Operation("JUMP_UNLESS_EQUAL", argument=after_next))
        return True


def store_read_s(costs: Costs) -> float:
    """Return the time that the store takes to read a request."""
    return costs.recv_s if costs.store_read_s is None else costs.store_read_s


def _size(keys: tuple[bytes, ...]) -> int:
    """Return the bytes of a request's keys, which are all taken to be as long as the first."""
    return len(keys) * (LENGTH_BYTES + len(keys[0]))
