"""A program's connection to the store: the exchanges of TCPStore's protocol, as coroutines.

It sends the same requests as PyTorch's client (TCPStore.cpp of 2.13), and counts them for the line
of the program that has caused them.
"""

import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

from emucoll.errors import ConnectionClosed, EmucollError
from emucoll.formation.store_client import READ_BYTES, StoreClient, pytorch_pauses
from emucoll.net.base import READY, Channel, within
from emucoll.programs.calls import CallSite
from emucoll.programs.green import block
from emucoll.programs.locks import Lock
from emucoll.programs.process import EmulatedProcess
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.sleep import sleep_until
from emucoll.wire import tcpstore
from emucoll.wire.tcpstore import Op, Request

WITHOUT_REPLY = frozenset({Op.SET, Op.APPEND, Op.MULTI_SET, Op.QUEUE_PUSH})
_READ_S = 1e-3
"""Enough time to read an answer that has already arrived."""


class StoreConnection:
    """One connection to the store, which serves one call at a time."""

    __slots__ = (
        "_channel",
        "_is_idle",
        "_is_unanswered",
        "_read",
        "_unread",
        "lock",
        "process",
        "site",
    )

    def __init__(self, process: EmulatedProcess, channel: Channel) -> None:
        self.process, self._channel = process, channel
        self.lock = Lock()
        """As in PyTorch, a call that waits keeps the calls of other threads waiting."""
        self.site: CallSite
        """The call that is being served. Its caller sets it."""
        self._unread, self._read = bytearray(), 0
        """The bytes that have been received, and how many of them have been consumed."""
        self._is_idle, self._is_unanswered = True, False

    @classmethod
    async def open(cls, process: EmulatedProcess) -> StoreConnection:
        """Connect to the run's store, with PyTorch's pauses between attempts."""
        shared = process.shared
        client = await StoreClient.open(process.rank, shared.job, pytorch_pauses)
        shared.greetings += 1
        connection: StoreConnection = (shared.make_connection or cls)(process, client.channel)
        shared.connections.append(connection)
        return connection

    @classmethod
    def open_for(cls, owner: object, process: EmulatedProcess, timeout_s: float) -> StoreConnection:
        """Open a further connection of the running rank, for as long as `owner` exists. Raises
        TimeoutError if a fault has kept the store away for `timeout_s`.
        """
        site = process.shared.calls.count("connect")
        site.connections += 1
        opening = partial(cls._open_further, process, owner)
        if process.shared.on_call is None or timeout_s <= 0:
            return block(opening(), site, peer="store")
        on_end = process.observe_call(site)
        try:
            connection = block(within(timeout_s, opening()), site, peer="store")
        except TimeoutError as error:
            if on_end is not None:
                on_end(error)
            raise
        if on_end is not None:
            on_end(None)
        return connection

    @classmethod
    async def _open_further(cls, process: EmulatedProcess, owner: object) -> StoreConnection:
        # PyTorch closes a connection when its store is freed. Here, closing has to wait for a reply
        # from the store, so it is postponed until the rank needs another descriptor.
        owned: dict[StoreConnection, weakref.ref[object]] = process.own(cls, dict)
        unused = [connection for connection, reference in owned.items() if reference() is None]
        # Remove them all before the first await, since another thread of the rank may get here.
        for connection in unused:
            del owned[connection]
        for connection in unused:
            with suppress(EmucollError):  # the program has broken this connection
                await connection.settle()
            connection.close()
        connection = await cls.open(process)
        owned[connection] = weakref.ref(owner)
        return connection

    def exchange(self, wait: Request | None, timeout: timedelta, request: Request | None) -> Any:
        """Make the requests of `emucoll.programs.store.call`, and block the running thread until
        they are answered. Raises TimeoutError if the wait takes over `timeout`, unless that is
        negative.
        """
        return block(self._exchange_bytes(wait, timeout, request), self.site, peer="store")

    async def _exchange_bytes(
        self, wait: Request | None, timeout: timedelta, request: Request | None
    ) -> Any:
        """The requests are encoded here, so that this does not count as the program's CPU time."""
        self._is_idle = False
        further_strings = _further_strings(wait) + _further_strings(request)
        if further_strings:
            await self._compute(sent_strings=further_strings)
        if wait is not None:
            await self._send(tcpstore.encode(wait))
            timeout_s = timeout.total_seconds()
            try:
                await (self._fill(1) if timeout_s < 0 else self._await_answer(timeout_s))
            except TimeoutError:
                await self._give_up_wait()
            self._take(1)
        if request is None:
            self._is_idle, self._is_unanswered = True, False
            return None
        await self._send(tcpstore.encode(request))
        return await self._read_reply(request)

    async def _read_reply(self, request: Request) -> Any:
        """Return the reply to a request that was sent, or None if it has none. This ends a call."""
        reply: Any = None
        if request.op is Op.MULTI_GET:
            reply = await self._read_values(len(request.keys))
        elif request.op in _READERS:
            reply = await _READERS[request.op](self)
        self._is_idle, self._is_unanswered = True, request.op in WITHOUT_REPLY
        return reply

    def _await_answer(self, timeout_s: float) -> Awaitable[None]:
        if self.process.shared.on_call is None:  # this saves each waiting rank a coroutine
            return within(timeout_s, self._fill(1))
        return self._await_answer_despite_pauses(timeout_s)

    async def _await_answer_despite_pauses(self, timeout_s: float) -> None:
        """A process that resumes after its timeout first reads what has arrived meanwhile."""
        try:
            await within(timeout_s, self._fill(1))
        except TimeoutError:
            if self.process.resumption is None:
                raise
            await self.process.until_resumed()
            await within(_READ_S, self._fill(1))
        await self.process.until_resumed()

    def _compute(self, sent_strings: int = 0, received_strings: int = 0) -> Awaitable[None]:
        """Charge the client's CPU time for a batch of keys. This does nothing over sockets."""
        if not isinstance(self._channel, VirtualChannel):
            return READY
        network = self._channel.network
        seconds = network.costs.batch.client_s(sent_strings, received_strings)
        return sleep_until(network.loop, network.cpu.spend(network.loop.time(), seconds))

    async def _give_up_wait(self) -> NoReturn:
        """Cancel a wait that has timed out, and raise TimeoutError. Replies are not tagged, so a
        late reply to this wait would otherwise pass for the next call's.
        """
        await self._send(tcpstore.cancel_wait_request())
        # The answer to the wait may have been under way. PyTorch reports a timeout all the same.
        while tcpstore.stopped_waiting(await self._read_bytes(1)):
            pass
        self._is_idle, self._is_unanswered = True, False
        raise TimeoutError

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

    async def _read_bytes(self, count: int) -> bytes:
        """Return the next bytes of a reply."""
        await self._fill(count)
        return self._take(count)

    async def _read_number(self) -> int:
        """Return a reply that is a number."""
        return tcpstore.decode_number(await self._read_bytes(tcpstore.NUMBER_BYTES))

    async def _read_readiness(self) -> bool:
        """Return the reply to CHECK."""
        return tcpstore.is_ready(await self._read_bytes(1))

    async def _read_value(self) -> bytes:
        """Return a value or a key, which comes after its length."""
        length = tcpstore.value_length(await self._read_bytes(tcpstore.LENGTH_BYTES))
        return await self._read_bytes(length)

    async def _read_values(self, count: int) -> list[bytes]:
        """Return the reply to MULTI_GET of `count` keys."""
        values = [await self._read_value() for _ in range(count)]
        if count > 1:
            await self._compute(received_strings=count - 1)
        return values

    async def _read_keys(self) -> list[bytes]:
        """Return the reply to LIST_KEYS."""
        return await self._read_values(await self._read_number())

    async def _read_popped(self) -> bytes | None:
        """Return the reply to QUEUE_POP; None if the queue was empty."""
        return await self._read_value() if await self._read_number() else None

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()

    async def settle(self) -> None:
        """Wait until the store has handled the last request, if that has no reply of its own."""
        if self._is_idle and self._is_unanswered and not self.process.is_dead:
            self._is_unanswered = False
            self.process.shared.pings += 1
            self.process.rank.trace.requests += 1
            # The store handles a connection's requests in order, so the echo confirms all before
            # it.
            await self._channel.send(tcpstore.ping(0))
            await self._channel.recv(tcpstore.NONCE_BYTES)


_READERS: dict[Op, Callable[[StoreConnection], Awaitable[object]]] = {
    Op.COMPARE_SET: StoreConnection._read_value,
    Op.GET: StoreConnection._read_value,
    Op.ADD: StoreConnection._read_number,
    Op.CHECK: StoreConnection._read_readiness,
    Op.GETNUMKEYS: StoreConnection._read_number,
    Op.DELETE_KEY: StoreConnection._read_number,
    Op.QUEUE_POP: StoreConnection._read_popped,
    Op.QUEUE_LEN: StoreConnection._read_number,
    Op.LIST_KEYS: StoreConnection._read_keys,
}


def _further_strings(request: Request | None) -> int:
    """Return by how many keys and values a batch exceeds a request for a single key."""
    if request is None or len(request.keys) < 2:
        return 0
    strings_per_key = 2 if request.values else 1
    return strings_per_key * (len(request.keys) - 1)
