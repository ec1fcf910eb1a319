"""The network of a recorded run. It finds the user's call whenever a formation uses it, and can
let the messages of some calls take no time.
"""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from typing import Any

from emucoll.errors import ConnectFailed
from emucoll.net.base import LISTEN_BACKLOG, Address, Buffer
from emucoll.sim.call_path import CallPath
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.cost import Costs
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.network import VirtualListener, VirtualNetwork, VirtualWorld
from emucoll.sim.path import Piece


class RecordedLoop(VirtualLoop):
    """A loop that shows its timers to the run."""

    on_timer: Callable[[float, Callable[..., object]], tuple[float, Callable[..., object]]]
    """Gets the time and the callback of a timer, and returns those to use."""

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: object,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """See asyncio."""
        return super().call_at(*self.on_timer(when, callback), *args, context=context)


class _Channel(VirtualChannel):
    __slots__ = ()
    network: _Network  # type: ignore[assignment]

    def send(self, data: Buffer, messages: int = 1) -> Awaitable[None]:
        self.network.world.locate(self.network)
        return super().send(data, messages)

    def recv(self, n: int) -> Any:
        # The rest of a message that has arrived belongs to the call that has waited for it.
        if len(self._arrived) < n or self.phase is None:
            self.phase = self.network.world.locate(self.network) or self.phase
        return super().recv(n)

    def recv_some(self, limit: int) -> Any:
        if not self._arrived or self.phase is None:
            self.phase = self.network.world.locate(self.network) or self.phase
        return super().recv_some(limit)


class _FreeChannel(_Channel):
    """A channel on which the messages of the removed calls take no time."""

    __slots__ = ()

    def _is_free(self) -> bool:
        world, process = self.network.world, self.network.number
        is_server = process >= world.nranks
        return world.is_removed((is_server and self.phase) or world.path.phase_of(process))

    def _transmit(self, data: bytes, size: int) -> None:
        network, costs, latency_s = self.network, self.network.costs, self.latency_s
        if self._is_free():
            network.costs, self.latency_s = Costs(), 0.0
        super()._transmit(data, size)
        network.costs, self.latency_s = costs, latency_s

    def _read(self) -> None:
        if self._is_reading or not self._is_free():
            super()._read()
            return
        self._is_reading, loop = True, self.network.loop
        loop.at(loop.now, VirtualChannel._finish_read, self)


class _Listener(VirtualListener):
    __slots__ = ()
    network: _Network

    def established(self, channel: VirtualChannel) -> None:
        # A program's server accepts without any line of the user's, so the client's line pays.
        if self.network.world.is_program and channel.causes and channel.causes[0] is not None:
            channel.phase = channel.causes[0].phase
        super().established(channel)

    async def accept(self) -> VirtualChannel:
        world = self.network.world
        world.locate(self.network)
        channel = await super().accept()
        if self.network.number < world.nranks:  # a rank has lines of its own for what follows
            channel.phase = None
        return channel

    def _accept_s(self, channel: VirtualChannel) -> float:
        is_free = channel.phase is not None and self.network.world.is_removed(channel.phase)
        return 0.0 if is_free else super()._accept_s(channel)


class _Network(VirtualNetwork):
    __slots__ = ()
    channel_type, listener_type = _Channel, _Listener
    world: RecordedWorld

    def listen(
        self, backlog: int = LISTEN_BACKLOG, address: Address | None = None
    ) -> VirtualListener:
        world, now = self.world, self.loop.now
        world.locate(self)
        listener = super().listen(backlog, address)
        if world.refused:
            world.listened[listener.address] = world.path.close(
                self.number, now, self.cpu.done_s(now)
            )
        return listener

    async def connect(self, address: Address, deadline_s: float) -> VirtualChannel:
        """A rank that was refused before has really waited for the server."""
        world = self.world
        world.locate(self)
        attempt = self.number, world.path.phase_of(self.number)
        try:
            channel = await super().connect(address, deadline_s)
        except ConnectFailed:
            world.refused.add(attempt)
            raise
        if attempt in world.refused and address in world.listened:
            world.refused.remove(attempt)
            world.path.follow_change(self.number, world.listened[address])
        return channel


class _FreeNetwork(_Network):
    __slots__ = ()
    channel_type = _FreeChannel


class RecordedWorld(VirtualWorld):
    """The networks of all processes."""

    network_type: Callable[..., VirtualNetwork] = _Network  # type: ignore[misc]
    path: CallPath
    nranks: int
    is_program: bool

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.refused: set[tuple[int, str]] = set()
        """The ranks and the calls whose last attempt to connect has failed."""
        self.listened: dict[Address, Piece | None] = {}
        """What has led to each listener that was opened after such an attempt."""
        self.locate: Callable[[VirtualNetwork], str | None] = lambda network: None
        """Is called before each operation of a process. Where nothing else tells the path which
        call a rank makes, this does, and returns its label.
        """
        self.is_removed: Callable[[str], bool] = lambda label: False

    def remove_calls(self, is_removed: Callable[[str], bool]) -> None:
        """Let the messages of some labels take no time. No process may exist yet."""
        self.is_removed, self.network_type = is_removed, _FreeNetwork
