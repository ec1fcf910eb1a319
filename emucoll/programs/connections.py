"""Opens and accepts a program's connections, in tasks of the worker's loop."""

import asyncio
import errno
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

from emucoll.errors import ConnectFailed, ConnectionClosed, ListenFailed, NetworkError
from emucoll.net.base import Address, Listener, begin_drive
from emucoll.net.counters import Counters
from emucoll.net.tcp import TcpListener
from emucoll.programs.addresses import (
    ANY,
    address_text,
    bind,
    bind_error,
    ephemeral_port,
    find_server,
    port_table,
)
from emucoll.programs.calls import CallSite
from emucoll.programs.green import call_in_workers_loop
from emucoll.programs.ports import LOOPBACK, Binding, Endpoint, Greeting, Stream
from emucoll.programs.process import EmulatedProcess
from emucoll.programs.rank_loop import RankLoop
from emucoll.programs.transport import Socket, os_error

_NOWHERE = Address("0.0.0.0", 0)
"""An address at which a simulation refuses connections."""
_CONNECT_LIMIT_S = 3600.0
"""The kernel gives up sooner."""
_ERRORS_OF_THE_PEER = (errno.ECONNREFUSED, errno.ECONNRESET, errno.ETIMEDOUT)


def _fail_for_lack(loop: RankLoop, error: NetworkError) -> None:
    """End the run because the worker has run out of descriptors or ports. A real process would have
    had enough, so the program does not get an OSError, which it might retry for ever.
    """
    remedy = "the ranks of a worker share its descriptors and ports, so raise --workers"
    loop.fail(NetworkError(f"{error}; {remedy}"))


def _client_name(process: EmulatedProcess, greeting: Greeting) -> tuple[str, int]:
    host = LOOPBACK if greeting.is_loopback else process.shared.hosts.host_of(greeting.rank)
    return address_text(host), greeting.port


async def connect(loop: RankLoop, target: Endpoint, site: CallSite) -> tuple[Stream, Socket]:
    """Connect from a task of the rank. Raises OSError as the kernel does."""
    process, rank = loop.process, loop.process.rank
    port_table(process)
    greeting = Greeting(rank.rank, ephemeral_port(process), target.host == LOOPBACK)
    connected: asyncio.Future[Stream | int] = loop.create_future()

    def hand_over(outcome: Stream | int) -> None:
        if not connected.done():
            connected.set_result(outcome)
        # The caller was cancelled meanwhile, so nothing else would close this connection.
        elif not isinstance(outcome, int):
            outcome.close()

    async def attempt() -> None:
        try:
            outcome = await _connect_once(process, target, greeting, site)
        except NetworkError as error:
            _fail_for_lack(loop, error)
            return
        if not loop.is_closed():
            loop.call_soon_threadsafe(hand_over, outcome)

    task, began_s = process.start_task(attempt()), rank.clock.now()
    try:
        outcome = await connected
    except asyncio.CancelledError:
        if not connected.cancelled():  # the attempt finished in the same iteration
            hand_over(connected.result())
        raise
    finally:
        task.cancel()
        site.wait_s += rank.clock.now() - began_s
    peer_name = address_text(target.host), target.port
    if isinstance(outcome, int):
        raise os_error(outcome, f"Connect call failed {peer_name}")
    return outcome, Socket(_client_name(process, greeting), peer_name)


async def _connect_once(
    process: EmulatedProcess, target: Endpoint, greeting: Greeting, site: CallSite
) -> Stream | int:
    """Return a new connection, or an errno. An attempt that fails or is cancelled counts as a
    retry and not as a connection, since the number of those depends on timing.
    """
    rank, server = process.rank, find_server(process, target)
    counters: Counters = cast(Any, rank.network).counters
    address = None if server is None else server.address
    # Count a retry now and undo that on success, so that a cancellation needs no handler.
    site.retries += 1
    rank.trace.retries += 1
    if address is None and not process.shared.is_virtual:
        return errno.ECONNREFUSED
    counters.connects -= 1  # the network counts every attempt
    try:
        channel = cast(Stream, await rank.network.connect(address or _NOWHERE, _CONNECT_LIMIT_S))
        try:
            port_table(process).greet(channel, greeting, counters)
        except ConnectionClosed:
            channel.close()
            return errno.ECONNRESET
    except ConnectFailed as error:
        if error.code not in _ERRORS_OF_THE_PEER:
            raise
        return error.code
    site.retries -= 1
    rank.trace.retries -= 1
    site.connections += 1
    counters.connects += 1
    if server is not None:
        _set_delay(process, channel, server.rank)
    return channel


def _set_delay(process: EmulatedProcess, channel: Any, peer: int) -> None:
    """Give a connection within a host its own `--hop-delay`."""
    shared = process.shared
    is_local = shared.hosts.host_of(peer) == process.host
    if is_local and shared.intra_host_delay_s is not None and hasattr(channel, "delay_s"):
        channel.delay_s = shared.intra_host_delay_s


class ServerSocket(Socket):
    """The socket of an `asyncio.Server`."""

    def __init__(self, loop: RankLoop, host: int, port: int) -> None:
        """Bind the socket. Raises OSError as the kernel does."""
        self._loop, self._host = loop, host
        self._endpoint: Endpoint | None = bind(loop.process, host, port)
        super().__init__((address_text(host), self._endpoint.port))
        self._listener: Listener | None = None
        self.on_connection: Callable[[Stream, Socket], None] | None = None
        """Gets each connection, outside of the rank's loop."""
        loop.resources[self] = None

    def listen(self, backlog: int) -> None:
        """Begin to accept connections."""
        process, endpoint = self._loop.process, self._endpoint
        assert endpoint is not None
        try:
            self._listener = process.rank.network.listen(backlog)
        except ListenFailed as error:
            _fail_for_lack(self._loop, error)
            return
        table = port_table(process)
        # `bind` claimed the port before the listener had an address, so the entry is replaced.
        table.release(endpoint)
        binding = Binding(process.rank.rank, self._host == ANY, self._listener.address)
        if not table.claim(endpoint, binding):  # another worker's rank has just claimed it
            self._endpoint = None
            self.end(closes=True)
            raise bind_error(errno.EADDRINUSE, self._host, endpoint.port)
        process.start_task(self._accept(self._listener))

    async def _accept(self, listener: Listener) -> None:
        with suppress(ConnectionClosed):  # the server has been closed
            try:
                while True:
                    channel = cast(Stream, await listener.accept())
                    begin_drive(self._welcome(channel), self._on_error)
            except ListenFailed as error:
                _fail_for_lack(self._loop, error)

    def _on_error(self, error: BaseException) -> None:
        if not isinstance(error, GeneratorExit):
            self._loop.fail(error)

    async def _welcome(self, channel: Stream) -> None:
        process, greeting = self._loop.process, None
        with suppress(ConnectionClosed):
            greeting = await port_table(process).greeting(channel)
        if greeting is not None and self.on_connection is not None:
            _set_delay(process, channel, greeting.rank)
            own = address_text(LOOPBACK if greeting.is_loopback else process.host), self._name[1]
            accepted = Socket(own, _client_name(process, greeting))
            accepted._options |= self._options  # Linux copies them, too
            self.on_connection(channel, accepted)
        elif greeting is None or not self._loop.is_ending:
            channel.abort()

    def end(self, closes: bool) -> None:
        """See `Resource`."""
        self.on_connection = None
        self._loop.resources.pop(self, None)
        self._note_overflow()
        is_needed = not closes and self._loop.process.shared.is_ending
        if self._endpoint is not None and not is_needed:  # a crashed rank's port is free again
            port_table(self._loop.process).release(self._endpoint)
            self._endpoint = None
        if closes and self._listener is not None:
            call_in_workers_loop(self._listener.close)
        self._listener = None

    def _note_overflow(self) -> None:
        """Record an overflow of the kernel's accept queue. A simulation tracks that itself."""
        if isinstance(self._listener, TcpListener):
            backlog, dropped = self._listener.overflow()
            if dropped:
                process = self._loop.process
                process.shared.full_queues.append((process.rank.rank, backlog, dropped))
