"""Serves a store's clients with the compiled loop for as long as possible, then hands all keys and
clients over to the `StoreServer`. Clients cannot observe the handover, and the server's counters
include the loop's work throughout.
"""

import asyncio
import ipaddress
import os
import select
import time
from collections.abc import Iterable
from contextlib import suppress

import numpy as np

from emucoll.engine import store_loop as loop
from emucoll.engine.calling import TURN_NS, CompiledLoop, collect_counts
from emucoll.engine.store_loop import KEY_BYTES, VALUE_BYTES, Memory
from emucoll.errors import ConnectionClosed
from emucoll.libc import EVENT
from emucoll.net.base import Channel
from emucoll.net.tcp import TcpListener, TcpNetwork
from emucoll.servers.store import StoreServer
from emucoll.spans import REQUESTS
from emucoll.wire.tcpstore import validate, wait_request

READ_BYTES = 1024
MAX_KEYS = 1 << 21
"""The most keys for which there is room. Memory is touched only for the keys that are used."""
SPARE_DESCRIPTORS = 1024
"""More than a store's process has open besides its clients."""


def allocate(keys: int, workers: Iterable[str] = ()) -> Memory:
    """Return the loop's memory for so many keys, and as many clients from these IPv4 addresses."""
    keys = min(keys, MAX_KEYS)
    addresses = [int.from_bytes(ipaddress.IPv4Address(each).packed, "little") for each in workers]
    return Memory(
        control=np.zeros(1, loop.CONTROL),
        counts=np.zeros(1, loop.COUNTS),
        workers=np.array(addresses, np.int64),
        # Twice what is expected: the loop stops at the first descriptor in the upper half.
        clients=np.zeros(2 * (keys + SPARE_DESCRIPTORS), loop.CLIENT),
        buckets=np.zeros(keys + 1, np.int64),
        entries=np.zeros(keys + 1, loop.ENTRY),
        texts=np.zeros((keys + 1, KEY_BYTES + VALUE_BYTES), np.uint8),
        spans=np.zeros((4096, 2), np.int64),
        events=np.zeros(1024, EVENT),
        requests=np.zeros(READ_BYTES, np.uint8),
        replies=np.zeros(READ_BYTES * VALUE_BYTES, np.uint8),  # more than one read can ask for
        scratch=np.zeros(2, np.int64),
    )


class CompiledStore:
    """The compiled loop in front of one store."""

    def __init__(
        self,
        compiled: CompiledLoop,
        memory: Memory,
        server: StoreServer,
        network: TcpNetwork,
        listener: TcpListener,
    ) -> None:
        """Nothing is accepted before `serve` is awaited."""
        self.requests = 0
        """The number of requests that the loop has handled."""
        self._memory, self._serve = memory, compiled(memory)
        self._server, self._network, self._listener = server, network, listener
        self._stopped = asyncio.Event()

    async def serve(self, handshake_s: float) -> list[tuple[float, Channel]]:
        """Serve until the loop stops, or a client is about to exceed `handshake_s`. Return the
        clients, oldest first, each with the time at which it was accepted. A client's state is put
        back into its channel as requests, which the server then handles again.
        """
        running, control, clients = (
            asyncio.get_running_loop(),
            self._memory.control,
            self._memory.clients,
        )
        with select.epoll() as epoll:
            epoll.register(self._listener.fileno(), select.EPOLLIN)
            control["epoll"], control["listener"] = epoll.fileno(), self._listener.fileno()
            running.add_reader(epoll.fileno(), self._turn)
            try:
                # Only the Python server enforces the handshake timeout. Checking every half timeout
                # for a client that is silent for half of it hands the client over in time.
                while not (self._stopped.is_set() or self._has_silent_client(handshake_s / 2)):
                    with suppress(TimeoutError):
                        async with asyncio.timeout(handshake_s / 2):
                            await self._stopped.wait()
            except asyncio.CancelledError:
                for fd in clients["state"].nonzero()[0].tolist():
                    # No channel owns these descriptors yet, so nothing else would close them.
                    os.close(fd)
                raise
            finally:
                self._stopped.set()
                running.remove_reader(epoll.fileno())
        self._hand_over_keys()
        arrivals = sorted(
            (clients["since_ns"].item(fd), fd) for fd in clients["state"].nonzero()[0].tolist()
        )
        return [(since_ns / 1e9, self._hand_over_client(fd)) for since_ns, fd in arrivals]

    def stuck_waits(self) -> list[tuple[bytes, int]]:
        """Return what `StoreState.stuck_waits` would; nothing once the server has taken over."""
        awaited = () if self._stopped.is_set() else self._memory.entries["waiter"].nonzero()[0]
        return sorted((self._key(int(index)), 1) for index in awaited)

    def _has_silent_client(self, for_s: float) -> bool:
        new = self._memory.clients[self._memory.clients["state"] == loop.NEW]
        return bool((new["since_ns"] / 1e9 < time.monotonic() - for_s).any())

    def _turn(self) -> None:
        """Run the loop, and count what it did."""
        if self._stopped.is_set():
            return
        if self._serve(TURN_NS):
            self._stopped.set()
        memory, server = self._memory, self._server
        counts = collect_counts(memory.counts, self._network.counters)
        server.connections += counts["connections"]
        server.validated += counts["validated"]
        server.state.requests += counts["requests"]
        self.requests += counts["requests"]
        if server.spans is not None:
            for began, ended in (memory.spans[: counts["spans"]] / 1e9).tolist():
                server.spans.add(0, REQUESTS, None, began, ended)

    def _key(self, index: int) -> bytes:
        return self._memory.texts[index, : self._memory.entries["key_bytes"][index]].tobytes()

    def _hand_over_keys(self) -> None:
        """Put every key that was set into the server's state."""
        entries, state = self._memory.entries, self._server.state
        for index in entries["is_set"].nonzero()[0].tolist():
            value = self._memory.texts[index, KEY_BYTES:][: entries["value_bytes"][index]].tobytes()
            state.restore(self._key(index), value, entries["was_read"].item(index))

    def _hand_over_client(self, fd: int) -> Channel:
        """Return a client as a new connection. Whatever the server will count a second time is
        subtracted from its counters here.
        """
        memory, server, channel = self._memory, self._server, self._network.adopt(fd)
        state, _, waits_for, is_owed_wake = memory.clients[fd].item()
        *_, last, parsed, received, sent, replied = memory.control.item()
        unsent = bytes((loop.STOP_WAITING,)) * is_owed_wake
        # An unhandled request or unsent reply stops the loop, so only the last client has any.
        if fd == last:
            channel.put_back(memory.requests[parsed:received].tobytes())
            unsent += memory.replies[sent:replied].tobytes()
        # `put_back` prepends, so the server reads VALIDATE, then WAIT, then the unhandled requests.
        if waits_for:
            channel.put_back(wait_request((self._key(waits_for),)))
        if is_valid := state == loop.VALID:
            channel.put_back(validate())
        server.connections -= 1
        server.validated -= is_valid
        server.state.requests -= is_valid + bool(waits_for)
        with suppress(ConnectionClosed, OSError):  # the server will notice the disconnect
            if unsent:
                channel.send(unsent, messages=0)
            if self._listener.hear_of is not None:
                self._listener.hear_of(channel, channel.peer_address().host)
        return channel
