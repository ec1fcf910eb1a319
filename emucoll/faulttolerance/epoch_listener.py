"""A listener for connections that belong to certain views, in whatever order they arrive.

A peer that connects sends the view's epoch, added to a magic number of the job. A connection for a
view that this rank does not know yet is queued. A connection for a view that is over is closed at
once, since the peer would wait in vain for a rank that has left.
"""

import asyncio

from emucoll.errors import ConnectionClosed, EmucollError
from emucoll.faulttolerance.message_reader import close_on_timeout
from emucoll.net.base import Address, Channel, Listener, begin_drive
from emucoll.net.waits import DirectTask
from emucoll.trace import DroppedConnections
from emucoll.wire.nccl import HELLO_BYTES, SocketType, check_hello, pack_hello

_MAGIC_BYTES = 8
_MASK = (1 << 64) - 1
_LAST_EPOCH = (1 << 32) - 1
"""The last possible epoch. A number that is further from the job's magic belongs to another job, or
is no hello at all.
"""
_MAX_EARLY_CONNECTIONS = 16
"""The most connections that wait for later views. When there are more, the oldest is closed."""


def hello_for(magic: int, epoch: int) -> bytes:
    """Return the bytes with which a rank begins a connection that belongs to the view `epoch`."""
    return pack_hello(magic + epoch & _MASK, SocketType.BOOTSTRAP)


class EpochListener:
    """A listener that queues incoming connections by the epoch in their hello. It starts accepting
    at the first call of `accept`.
    """

    __slots__ = (
        "_early",
        "_error",
        "_handshake_s",
        "_listener",
        "_magic",
        "_accepting",
        "_ended",
        "_unexpected_clients",
        "_changed",
    )

    def __init__(
        self,
        listener: Listener,
        magic: int,
        unexpected_clients: DroppedConnections,
        handshake_s: float,
    ) -> None:
        """Make a listener for a job's `magic`. A peer has `handshake_s` to send its hello.
        `unexpected_clients` collects the reasons why peers were turned away.
        """
        self._listener = listener
        self._magic = magic
        self._unexpected_clients = unexpected_clients
        self._handshake_s = handshake_s
        self._ended = 0
        """The last epoch for which connections are refused."""
        self._early: list[tuple[int, Channel]] = []
        """The connections that wait, in order of arrival, each with its epoch."""
        self._changed: asyncio.Future[None] | None = None
        """Wakes `accept` when a connection arrives, a view ends, or accepting fails."""
        self._accepting: DirectTask | None = None
        self._error: BaseException | None = None
        """The error that has stopped the listener from accepting."""

    @property
    def address(self) -> Address:
        """Return the address to connect to."""
        return self._listener.address

    def begin(self, epoch: int) -> None:
        """Refuse connections for views before `epoch`, and take those for `epoch`, even if it was
        ended before.
        """
        self._ended = epoch - 1
        self._close_stale()

    def end(self, epoch: int) -> None:
        """Refuse connections for the view `epoch`, both queued and future ones."""
        self._ended = epoch
        # Even a rank that never called `accept` must accept connections in order to close them.
        self._start_accepting()
        self._close_stale()

    def _close_stale(self) -> None:
        late = [channel for epoch, channel in self._early if epoch <= self._ended]
        self._early = [(epoch, channel) for epoch, channel in self._early if epoch > self._ended]
        for channel in late:
            channel.close()
        self._notify()

    async def accept(self, epoch: int) -> Channel:
        """Return the next connection for the view `epoch`. Raises ConnectionClosed when the view is
        over.
        """
        self._start_accepting()
        while True:
            for index, (wanted, channel) in enumerate(self._early):
                if wanted == epoch:
                    del self._early[index]
                    return channel
            if self._error is not None:
                raise self._error
            if epoch <= self._ended:
                raise ConnectionClosed(f"view {epoch} has ended")
            self._changed = asyncio.get_running_loop().create_future()
            await self._changed

    def _notify(self) -> None:
        if self._changed is not None and not self._changed.done():
            self._changed.set_result(None)

    def _start_accepting(self) -> None:
        """Begin to accept connections, unless that is under way. This also tries again after an
        error, because descriptors may have become free.
        """
        if self._accepting is None or self._accepting.done():
            self._error = None
            self._accepting = DirectTask(self._accept_all())

    async def _accept_all(self) -> None:
        try:
            while True:
                channel = await self._listener.accept()
                begin_drive(self._read_hello(channel), self._fail)
        except EmucollError as error:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self._error = error
        self._notify()

    async def _read_hello(self, channel: Channel) -> None:
        """Read a peer's hello, and sort the connection by the view that it names. The hellos of
        several peers are read concurrently.
        """
        try:
            with close_on_timeout(self._handshake_s, channel):
                hello = await channel.recv(HELLO_BYTES)
            epoch = int.from_bytes(hello[:_MAGIC_BYTES], "little") - self._magic & _MASK
            is_ours = epoch <= _LAST_EPOCH
            # For a foreign hello, expect the job's own magic, so that `check_hello` rejects it.
            expected = self._magic + epoch * is_ours & _MASK
            check_hello(hello, expected, SocketType.BOOTSTRAP)
        except EmucollError as error:
            self._unexpected_clients.append(str(error))
            channel.close()
            return
        if epoch <= self._ended:
            channel.close()
            return
        self._early.append((epoch, channel))
        self._limit_early()
        self._notify()

    def _limit_early(self) -> None:
        """Close the oldest connection for later views if there are too many. Those for the next
        view are not limited, because many peers may need this rank's state; but few can know later
        views before this rank does.
        """
        later = [each for each in self._early if each[0] > self._ended + 1]
        if len(later) > _MAX_EARLY_CONNECTIONS:
            self._early.remove(later[0])
            self._unexpected_clients.append(
                "too many peers connected for views that this rank has not received"
            )
            later[0][1].close()
