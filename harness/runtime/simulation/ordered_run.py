"""A simulation that records the events from which `order` finds the barriers."""

import asyncio
import dis
import linecache
import re
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Hashable
from functools import cache, partial
from types import CodeType, FrameType
from typing import Any
from zlib import crc32

from emucoll.harness.results.barriers import Order
from emucoll.harness.runtime import private_files
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.simulation.order import (
    Call,
    Does,
    Event,
    Flow,
    Function,
    Leave,
    StoreEnds,
    StoreRequest,
    find_order,
)
from emucoll.harness.runtime.simulation.plan import VectorizedInitialization
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.net.base import LISTEN_BACKLOG, Address
from emucoll.programs.process import CURRENT, EmulatedProcess
from emucoll.programs.store import Store, TCPStore
from emucoll.rank import Job, Rank
from emucoll.servers.store import StoreServer
from emucoll.servers.store_state import StoreState
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.network import VirtualListener, VirtualNetwork, VirtualWorld
from emucoll.sim.path import Piece
from emucoll.source_files import is_users_file
from emucoll.wire.tcpstore import Op, Request

MAX_RANKS = 512
"""Each message keeps a clock with an entry for every rank."""
_DELAY_S, _DELAYED_CALLS = 0.01, 4
"""The last rank is this much late in its first calls of each function. Ranks that move in step
would all see each other's writes when they poll, whatever they wait for.
"""
_MAX_CALLS = 256
"""A rank's further calls of a function are not recorded."""
_STORE_BARRIERS = Store.barrier.__code__, TCPStore.barrier.__code__
_FILE_MODULES = "genericpath", "pathlib", "glob", private_files.__name__
_DISCARDS_VALUE = re.compile(r"\s*(await )?[\w.\[\]]+\.(get|multi_get|queue_pop|recv|read)\w*\(")
_WRITES = Op.SET, Op.MULTI_SET, Op.APPEND, Op.QUEUE_PUSH
_UPDATES = Op.ADD, Op.COMPARE_SET, Op.DELETE_KEY, Op.QUEUE_POP, Op.BARRIER
_FETCHES = Op.GET, Op.MULTI_GET, Op.QUEUE_POP
_ALL_KEYS = "all keys"


class _World(VirtualWorld):
    run: OrderedRun


class _Channel(VirtualChannel):
    __slots__ = ("_unread_messages",)
    network: _Network
    peer: _Channel

    def __init__(self, network: _Network, latency_s: float) -> None:
        super().__init__(network, latency_s)
        self._unread_messages: deque[tuple[object, int]] = deque()
        """The node of each message to this end, with its bytes that have not been read."""

    @property
    def node(self) -> Hashable:
        """What one client tells the store reaches another one only through a key."""
        return self if self.network is self.network.world.run.store_network else self.network.number

    def _transmit(self, data: bytes, size: int) -> None:
        message = object()
        self.network.world.run.note_send(self, message)
        self.peer._unread_messages.append((message, size))
        super()._transmit(data, size)

    def _take_arrived(self, limit: int) -> bytes:
        data, run = super()._take_arrived(limit), self.network.world.run
        left = len(data)
        while left > 0:
            message, size = self._unread_messages.popleft()
            run.events.append(Flow(message, self.node))
            if size > left:
                self._unread_messages.appendleft((message, size - left))
            left -= size
        if data and self.peer.network is not run.store_network:
            run.note_wait(self.network.number, has_value=True)
        return data

    def _send_end(self, reset: bool) -> None:
        self.network.world.run.events.append(Flow(self.node, (self.peer, "end")))
        super()._send_end(reset)

    def _on_peer_closed(self, cause: Piece | None = None) -> None:
        if self.reader is not None:
            self.network.world.run.events.append(Flow((self, "end"), self.node))
        super()._on_peer_closed(cause)


class _Listener(VirtualListener):
    __slots__ = ()
    network: _Network

    async def accept(self) -> VirtualChannel:
        channel = await super().accept()
        assert isinstance(channel, _Channel)
        self.network.world.run.events.append(Flow((channel, "opening"), channel.node))
        return channel


class _Network(VirtualNetwork):
    __slots__ = ()
    channel_type, listener_type = _Channel, _Listener
    world: _World

    def listen(
        self, backlog: int = LISTEN_BACKLOG, address: Address | None = None
    ) -> VirtualListener:
        listener = super().listen(backlog, address)
        self.world.run.events.append(Flow(self.number, listener.address))
        return listener

    async def connect(self, address: Address, deadline_s: float) -> VirtualChannel:
        channel = await super().connect(address, deadline_s)
        self.world.run.events += (
            Flow(self.number, (channel.peer, "opening")),
            Flow(address, self.number),
        )
        return channel


_World.network_type = _Network


class _StoreState(StoreState[Any]):
    """A key has two nodes. A wait learns only what has created the key, and a read all that has
    changed it.
    """

    __slots__ = ("_awaited", "_creations", "_run")

    def __init__(self, run: OrderedRun, wake: Callable[[Any, bytes], None]) -> None:
        super().__init__(partial(self._note_wake, wake))
        self._run = run
        self._creations: dict[bytes, object] = {}
        self._awaited: dict[_Channel, list[Hashable]] = {}

    def handle(self, client: _Channel, request: Request) -> bytes:
        op, keys, run = request.op, request.keys, self._run
        is_poll = op is Op.ADD and not request.number
        if op in _WRITES or op in _UPDATES:
            for key in keys:
                if not self._exists(key):
                    self._creations[key] = object()
                    run.events.append(Flow(client, self._creations[key]))
                run.events += () if is_poll else (Flow(client, key), Flow(client, _ALL_KEYS))
        if keys and op not in _WRITES and (is_poll or op is not Op.ADD):
            run.note_wait(client.peer.network.number, has_value=op in _FETCHES)
        self._awaited[client] = [] if op in _WRITES else [*keys]
        if op in (Op.GETNUMKEYS, Op.LIST_KEYS):
            self._awaited[client] = [_ALL_KEYS]
        elif op in (Op.WAIT, Op.CHECK):
            self._awaited[client] = [self._existence_of(key) for key in keys]
        reply = super().handle(client, request)
        if reply:
            self._note_reply(client)
        return reply

    def _existence_of(self, key: bytes) -> Hashable:
        """A missing key is awaited as a whole: its writes so far are those that have deleted it."""
        return self._creations[key] if self._exists(key) else key

    def _note_reply(self, client: _Channel) -> None:
        self._run.events += (Flow(node, client) for node in self._awaited.pop(client, ()))

    def _note_wake(
        self, wake: Callable[[Any, bytes], None], client: _Channel, reply: bytes
    ) -> None:
        self._note_reply(client)
        wake(client, reply)


@cache
def _watched_function(code: CodeType) -> Function | None:
    if code in _STORE_BARRIERS:
        return Function("store.barrier", "PyTorch")
    if code.co_name.startswith("<") or not _is_users_code(code.co_filename):
        return None
    constants = (each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_CONST")
    text = "".join(sorted({each for each in constants if isinstance(each, str)}))
    location = f"{short_path(code.co_filename)}:{code.co_firstlineno}"
    return Function(code.co_qualname, location, crc32(ascii(text).encode()) if text else 0)


@cache
def _is_users_code(file: str) -> bool:
    return is_users_file(file) and not file.startswith("<")


class OrderedRun(VirtualRun):
    """A run of a program or of a formation with `--barriers`."""

    world_type = _World
    world: _World

    def __init__(self, resolved: Resolved, setting: Setting) -> None:
        super().__init__(resolved, setting)
        self.world.run = self
        self.events: list[Event] = []
        self._task_ranks: dict[object, int] = {}
        self._lines: dict[int, tuple[str, int]] = {}
        """The line from which each rank has last called emucoll or Python."""
        self._call_counts: dict[int, Counter[Function]] = defaultdict(Counter)
        self._is_delay_due = False
        if resolved.workload.forms_ring:
            self.loop.set_task_factory(self._make_task)

    def order(self) -> Order:
        """Return what the events show."""
        return find_order(self.events, self.spec.nranks)

    def _start_ranks(self, initialization: VectorizedInitialization) -> asyncio.Future[Any]:
        self._cleanup.callback(sys.settrace, sys.gettrace())
        sys.settrace(self._on_call)
        return super()._start_ranks(initialization)

    def _on_call(self, frame: FrameType, _event: str, _value: object) -> Any:
        """A coroutine that is resumed has its trace function already."""
        function, caller = _watched_function(frame.f_code), frame.f_back
        is_from_user = caller is not None and _is_users_code(caller.f_code.co_filename)
        if frame.f_trace is not None and function is not None:
            return frame.f_trace
        if not (function or is_from_user) or (rank := self._running_rank()) is None:
            return None
        if caller is not None and is_from_user:
            self._lines[rank] = caller.f_code.co_filename, caller.f_lineno
        if function is None:
            if frame.f_globals.get("__name__", "").startswith(_FILE_MODULES):
                self.events.append(Does(rank, "uses files"))
            return None
        counts = self._call_counts[rank]
        counts[function] += 1
        if counts[function] > _MAX_CALLS:
            return None
        self._is_delay_due |= rank == self.spec.nranks - 1 and counts[function] <= _DELAYED_CALLS
        is_outermost = caller is not None and not is_from_user and _is_entry(caller)
        call = Call(
            rank, function, function.location if is_outermost else self._line_of(rank), is_outermost
        )
        self.events.append(call)
        frame.f_trace_lines = False
        return partial(self._on_leave, call)

    def _on_leave(self, call: Call, _frame: FrameType, event: str, _value: object) -> None:
        if event == "return":
            self.events.append(Leave(call))

    def _line_of(self, rank: int) -> str:
        file, line = self._lines.get(rank, ("", 0))
        return f"{short_path(file)}:{line}"

    def _running_rank(self) -> int | None:
        if (process := CURRENT.get()) is not None:
            return process.rank.rank
        return self._task_ranks.get(asyncio.current_task(self.loop))

    def _make_task(self, loop: Any, coroutine: Any, **keywords: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=loop, **keywords)
        if (rank := self._running_rank()) is not None:
            self._task_ranks[task] = rank
        return task

    def _initialize(self, rank: Rank, initialization: VectorizedInitialization) -> Awaitable[None]:
        if self._program is None:
            self._task_ranks[asyncio.current_task(self.loop)] = rank.rank
        return super()._initialize(rank, initialization)

    def note_send(self, channel: _Channel, message: object) -> None:
        """Note that a message leaves a process."""
        network = channel.network
        if self._is_delay_due and network.number == self.spec.nranks - 1:
            network.cpu.spend(self.loop.now, _DELAY_S)
            self._is_delay_due = False
        # After the last rank has returned, only emucoll makes requests.
        if channel.peer.network is self.store_network and self.done < self.spec.nranks:
            self.events.append(StoreRequest(network.number, self._line_of(network.number)))
        self.events.append(Flow(channel.node, message))

    def note_wait(self, rank: int, has_value: bool) -> None:
        """Note that a rank asks for something of another one. A value that its line discards is
        only a signal.
        """
        self.events.append(Does(rank, "waits"))
        line = linecache.getline(*self._lines.get(rank, ("", 0)))
        if has_value and not _DISCARDS_VALUE.match(line):
            self.events.append(Does(rank, "fetches"))

    def _make_store(self, network: VirtualNetwork) -> StoreServer:
        store = super()._make_store(network)
        store.state = _StoreState(self, store.state.wake)
        return store

    def _allows_direct_connections(self) -> bool:
        return False

    def _prepare_program(self, job: Job) -> None:
        super()._prepare_program(job)
        if self._program is not None:
            self._program.shared.on_server_freed = self._note_server_freed

    def _note_server_freed(self, process: EmulatedProcess) -> None:
        if not self.totals[process.rank.slot]:
            self.events.append(StoreEnds(process.rank.rank))

    def _count_finished(self, rank: Rank) -> None:
        shared = None if self._program is None else self._program.shared
        is_owner = shared is not None and shared.store_owner == rank.rank
        if is_owner and shared and shared.store_server and shared.store_server() is not None:
            self.events.append(StoreEnds(rank.rank))
        super()._count_finished(rank)


def _is_entry(caller: FrameType | None) -> bool:
    """Return whether no line of the user's has led to a frame."""
    while caller is not None and caller.f_code is not VirtualRun._run_rank.__code__:
        if _is_users_code(caller.f_code.co_filename):
            return False
        caller = caller.f_back
    return True
