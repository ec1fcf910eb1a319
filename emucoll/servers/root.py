"""NCCL's root as a coroutine on emucoll's network interface. It serves one connection at a time,
and its state decides when it answers: as early as possible (NCCL 2.23 and later) or after the last
check-in (2.22 and before).

Like the real root's single thread, it reads each check-in to its end before it accepts the next
peer. A real root waits for ever on a silent peer; this one drops it after `handshake_s` seconds. It
also drops a peer with the right magic and a wrong socket type, as NCCL 2.30.7 and later do; up to
2.30.4 the root quits. This module must not know which network it runs on.
"""

from collections.abc import Callable

from emucoll.errors import ConnectFailed, RemoteProtocolError
from emucoll.net.base import Address, Channel, Clock, Listener, Network, within
from emucoll.net.retries import nccl_backoff, nccl_backoff_2_23, pause_s
from emucoll.servers.root_state import CollectingRootState, RootState
from emucoll.spans import ANSWER, CHECK_IN, SpanLog
from emucoll.trace import DroppedConnections
from emucoll.wire.nccl import (
    HELLO_BYTES,
    LENGTH_BYTES,
    CheckIn,
    CheckInLayout,
    SocketType,
    check_hello,
    frame,
    pack_hello,
    unpack_length,
)


class RootServer:
    """One root. `serve` ends when every rank has been sent its successor's address."""

    def __init__(
        self,
        network: Network,
        clock: Clock,
        state: RootState | CollectingRootState,
        magic: int,
        layout: CheckInLayout,
        handshake_s: float = 10.0,
        on_check_in: Callable[[int], None] | None = None,
        spans: SpanLog | None = None,
        number: int = 0,
    ) -> None:
        """`on_check_in` is called after each check-in with the number of ranks that have checked
        in. `spans` records when this root, number `number`, read each rank's check-in and answered
        it.
        """
        self._network = network
        self._clock = clock
        self._state = state
        self._hello = pack_hello(magic, SocketType.BOOTSTRAP)
        self._magic = magic
        self._layout = layout
        self._handshake_s = handshake_s
        self._on_check_in = on_check_in
        self._spans, self._number = spans, number
        self._rank_at: dict[Address, int] = {}
        """The rank that waits at each reply address; only used if spans are recorded."""
        self._backoff = nccl_backoff_2_23 if layout.collects else nccl_backoff
        self.connections = 0
        self.retries = 0
        self.dropped = DroppedConnections()
        """The reasons for which connections were dropped."""
        self.reading: Channel | None = None
        """The connection whose check-in is being read, while all other peers wait; None between
        check-ins.
        """
        self.reading_since = 0.0
        """The time at which the root began to read the present or last check-in."""
        self.wasted_s = 0.0
        """The seconds that the root spent on reading from peers that it then dropped."""

    @property
    def is_done(self) -> bool:
        """True if all expected check-ins have been read."""
        return self._state.complete

    @property
    def checked_in(self) -> int:
        """The number of valid check-ins so far."""
        return self._state.received

    async def serve(self, listener: Listener, deadline_s: float) -> None:
        """Read every check-in and answer it. Raises RemoteProtocolError when a rank's check-in
        contradicts the job.
        """
        while not self._state.complete:
            channel = await listener.accept()
            began = self._clock.now()
            self.connections += 1
            self.reading, self.reading_since = channel, began
            check_in = await self._read(channel)
            self.reading = None
            channel.close()
            if check_in is None:
                self.wasted_s += self._clock.now() - began
                continue
            if self._spans is not None:
                self._rank_at[check_in.reply] = check_in.rank
                self._record_span(CHECK_IN, check_in.rank, began)
            # Like NCCL's single thread, the root accepts no peer while it sends answers. New
            # check-ins wait in the accept queue meanwhile.
            await self._deliver(self._state.check_in(check_in), deadline_s)
            if self._on_check_in is not None:
                self._on_check_in(self._state.received)
        await self._deliver(self._state.finish(), deadline_s)

    async def _read(self, channel: Channel) -> CheckIn | None:
        """Read a check-in; return None after noting the reason if the peer is silent or sends
        something else.
        """
        try:
            return await within(self._handshake_s, self._read_check_in(channel))
        except TimeoutError:
            self.dropped.append(f"silent for {self._handshake_s:g} s in the middle of its check-in")
        except RemoteProtocolError as error:
            self.dropped.append(str(error))
        return None

    async def _read_check_in(self, channel: Channel) -> CheckIn:
        """Receive a hello and a check-in. Raises RemoteProtocolError if either is malformed."""
        check_hello(await channel.recv(HELLO_BYTES), self._magic, SocketType.BOOTSTRAP)
        length = unpack_length(await channel.recv(LENGTH_BYTES), self._layout.size)
        return self._layout.unpack(await channel.recv(length))

    async def _deliver(self, replies: list[tuple[Address, Address]], deadline_s: float) -> None:
        """Connect to each reply address and send it the successor's address."""
        for to, address in replies:
            began = self._clock.now()
            channel = await self._connect(to, deadline_s)
            await channel.send(self._hello)
            await channel.send(frame(self._layout.pack_connect_info(address)))
            await channel.flush()
            channel.close()
            if self._spans is not None:
                self._record_span(ANSWER, self._rank_at.pop(to), began)

    def _record_span(self, what: int, rank: int, began: float) -> None:
        """Record what this root has done for a rank since `began`. Needs `spans`."""
        assert self._spans is not None
        self._spans.add(self._number, what, rank, began, self._clock.now())

    async def _connect(self, to: Address, deadline_s: float) -> Channel:
        """Connect to a rank, with the same retries as the emulated release of NCCL."""
        backoff = self._backoff()
        while True:
            try:
                self.connections += 1
                return await self._network.connect(to, deadline_s)
            except ConnectFailed as error:
                wait_s = pause_s(backoff, error.code)
                if wait_s is None:
                    raise
            self.retries += 1
            await self._clock.sleep(wait_s)
