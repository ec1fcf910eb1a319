"""A program's connection to the store: the exchanges of TCPStore's protocol, as coroutines.

It sends the same requests as PyTorch's client (TCPStore.cpp of 2.13), and counts them for the line
of the program that has caused them.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from emucoll.errors import ConnectionClosed
from emucoll.formation.store_client import READ_BYTES, StoreClient, pytorch_pauses
from emucoll.net.base import Channel, within
from emucoll.programs.calls import CallSite
from emucoll.programs.process import EmulatedProcess
from emucoll.wire import tcpstore

T = TypeVar("T")


class StoreConnection:
    """One connection to the store, which serves one call at a time."""

    __slots__ = ("_channel", "_is_idle", "_is_unanswered", "_read", "_unread", "process", "site")

    def __init__(self, process: EmulatedProcess, channel: Channel) -> None:
        self.process, self._channel = process, channel
        self.site: CallSite
        """The call that is being served. Its caller sets it."""
        self._unread, self._read = bytearray(), 0
        """The bytes that have come, and how many of them have been taken."""
        self._is_idle, self._is_unanswered = True, False

    @classmethod
    async def open(cls, process: EmulatedProcess) -> "StoreConnection":
        """Connect to the run's store, with PyTorch's pauses between attempts."""
        shared = process.shared
        client = await StoreClient.open(process.rank, shared.job, pytorch_pauses)
        shared.greetings += 1
        connection = cls(process, client.channel)
        shared.connections.append(connection)
        return connection

    async def exchange(
        self,
        wait: bytes | None,
        timeout_s: float,
        request: bytes | None,
        read_reply: Callable[["StoreConnection"], Awaitable[T]] | None,
    ) -> T | None:
        """Send the WAIT or BARRIER `wait` and await its answer, then send `request` and return its
        reply. Each part may be absent. Raises TimeoutError if the wait takes over `timeout_s`.
        """
        self._is_idle = False
        if wait is not None:
            await self._send(wait)
            try:
                await within(timeout_s, self._fill(1))
            except TimeoutError:
                await self._cancel_wait()
                self._is_idle = True
                raise
            self._take(1)
        if request is not None:
            await self._send(request)
        reply = None if read_reply is None else await read_reply(self)
        self._is_idle, self._is_unanswered = True, request is not None and read_reply is None
        return reply

    async def _cancel_wait(self) -> None:
        await self._send(tcpstore.cancel_wait_request())
        # The answer to the wait may have been under way. PyTorch reports a timeout all the same.
        while tcpstore.stopped_waiting(await self.read_bytes(1)):
            pass

    def _send(self, request: bytes) -> Awaitable[None]:
        self.process.rank.trace.requests += 1
        self.site.requests += 1
        self.site.sent_bytes += len(request)
        return self._channel.send(request)

    async def _fill(self, count: int) -> None:
        """Receive until `count` bytes are there."""
        while len(self._unread) - self._read < count:
            data = await self._channel.recv_some(READ_BYTES)
            if not len(data):
                raise ConnectionClosed("the store has closed the connection")
            self.site.received_bytes += len(data)
            self._unread += data

    def _take(self, count: int) -> bytes:
        data = bytes(self._unread[self._read : self._read + count])
        self._read += count
        if self._read == len(self._unread):
            self._unread, self._read = bytearray(), 0
        return data

    async def read_bytes(self, count: int) -> bytes:
        """Return the next bytes of a reply."""
        await self._fill(count)
        return self._take(count)

    async def read_number(self) -> int:
        """Return a reply that is a number."""
        return tcpstore.decode_number(await self.read_bytes(tcpstore.NUMBER_BYTES))

    async def read_readiness(self) -> bool:
        """Return the reply to CHECK."""
        return tcpstore.is_ready(await self.read_bytes(1))

    async def read_value(self) -> bytes:
        """Return a value or a key, which comes after its length."""
        length = tcpstore.value_length(await self.read_bytes(tcpstore.LENGTH_BYTES))
        return await self.read_bytes(length)

    async def read_values(self, keys: Sequence[object]) -> list[bytes]:
        """Return the reply to MULTI_GET of these keys."""
        return [await self.read_value() for _ in keys]

    async def read_keys(self) -> list[bytes]:
        """Return the reply to LIST_KEYS."""
        return await self.read_values(range(await self.read_number()))

    async def read_popped(self) -> bytes | None:
        """Return the reply to QUEUE_POP; None if the queue was empty."""
        return await self.read_value() if await self.read_number() else None

    async def settle(self) -> None:
        """Wait until the store has handled the last request, if that has no reply of its own."""
        if self._is_idle and self._is_unanswered:
            self.process.shared.pings += 1
            self.process.rank.trace.requests += 1
            await self._channel.send(tcpstore.ping(0))
            await self._channel.recv(tcpstore.NONCE_BYTES)
