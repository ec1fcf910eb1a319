"""The methods of a rank's event loop that use the network or the operating system."""

import asyncio
import inspect
import signal
import socket
from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any

from emucoll.programs.addresses import ANY, address_text, resolve_host, resolve_port
from emucoll.programs.calls import STARTED_AT, CallSite
from emucoll.programs.connections import ServerSocket, connect
from emucoll.programs.patching import refuse
from emucoll.programs.ports import LOOPBACK, Endpoint, Stream
from emucoll.programs.process import NotEmulated
from emucoll.programs.rank_loop import RankLoop
from emucoll.programs.signals import UNCATCHABLE, is_main_thread, reset_handler, set_handler
from emucoll.programs.transport import Socket, Transport

_USE_TCP = "only plain TCP is counted and simulated; use open_connection and start_server"
_REFUSED_METHODS = {
    "create_datagram_endpoint create_unix_connection create_unix_server start_tls sendfile "
    "connect_accepted_socket sock_connect sock_accept sock_recv sock_recv_into sock_recvfrom "
    "sock_recvfrom_into sock_sendall sock_sendto sock_sendfile add_reader add_writer "
    "remove_reader remove_writer connect_read_pipe connect_write_pipe getnameinfo": _USE_TCP,
    "subprocess_exec subprocess_shell": "thousands of ranks share this process; use a task",
}
_REFUSED_ARGUMENTS = {
    "ssl": "only plain TCP is counted and simulated; turn TLS off for this run",
    "sock": "the program's own sockets are not counted; give a host and a port",
    "local_addr": "a rank has one address; leave it out",
    "reuse_port": "a port has one server; leave it out",
}
_IGNORED_ARGUMENTS = frozenset(
    {
        *("family", "proto", "flags", "happy_eyeballs_delay", "interleave", "all_errors"),
        *("reuse_address", "keep_alive", "server_hostname"),
        *("ssl_handshake_timeout", "ssl_shutdown_timeout"),
    }
)
ProtocolFactory = Callable[[], asyncio.BaseProtocol]


def _check_arguments(method: str, host: object, port: object, keywords: dict[str, Any]) -> None:
    for name, value in keywords.items():
        if name in _REFUSED_ARGUMENTS and value:
            raise NotEmulated(f"asyncio's {method} with `{name}=`", _REFUSED_ARGUMENTS[name])
        if name not in _REFUSED_ARGUMENTS and name not in _IGNORED_ARGUMENTS:
            raise TypeError(f"{method}() got an unexpected keyword argument {name!r}")
    if host is None and port is None:
        raise ValueError("Neither host/port nor sock were specified")


class NetworkLoop(RankLoop):
    """The event loop that a program gets."""

    _handled_signals: frozenset[int] = frozenset()

    async def create_connection(  # type: ignore[override]
        self, protocol_factory: ProtocolFactory, host: Any = None, port: Any = None, **keywords: Any
    ) -> tuple[Transport, asyncio.BaseProtocol]:
        """See asyncio."""
        _check_arguments("create_connection", host, port, keywords)
        number = LOOPBACK if host is None else resolve_host(self.process, host)
        target = Endpoint(LOOPBACK if number == ANY else number, resolve_port(port))
        site = self.process.shared.calls.count("connect")
        on_end = self.process.observe_call(site, host, port) or _ignore
        try:
            transport = Transport(self, *await connect(self, target, site), site)
        except (OSError, asyncio.CancelledError) as error:
            on_end(error)
            raise
        on_end(None)
        transport.start(protocol := protocol_factory())
        return transport, protocol

    async def create_server(
        self,
        protocol_factory: ProtocolFactory,
        host: Any = None,
        port: Any = None,
        *,
        backlog: int = 100,
        start_serving: bool = True,
        **keywords: Any,
    ) -> asyncio.Server:
        """See asyncio. Each host of a list gets a socket."""
        _check_arguments("create_server", host, port, keywords)
        names = host if isinstance(host, Sequence) and not isinstance(host, str) else [host or ""]
        hosts = dict.fromkeys(resolve_host(self.process, name) for name in names)
        # Other ranks can see the port once it is bound, so charge this rank's CPU time first.
        self.catch_up()
        sockets: list[Any] = []
        try:
            for number in hosts:
                sockets.append(ServerSocket(self, number, resolve_port(port)))
        except OSError:
            for sock in sockets:
                sock.end(closes=True)
            raise
        server = asyncio.Server(self, sockets, protocol_factory, None, backlog, None)
        if start_serving:
            await server.start_serving()
        return server

    def _start_serving(
        self,
        factory: ProtocolFactory,
        sock: ServerSocket,
        _ssl: None,
        server: Any,
        *_arguments: object,
        **_keywords: object,  # Python 3.15 adds one
    ) -> None:
        """Pass the socket's connections to the program. `asyncio.Server` calls this."""
        site, context = self.process.shared.calls.count("listen"), copy_context()
        context.run(STARTED_AT.set, (site.code, site.line))
        serve = partial(self._serve, factory, server, site)

        def on_connection(channel: Stream, accepted: Socket) -> None:
            self.call_soon_threadsafe(serve, channel, accepted, context=context)

        sock.on_connection = on_connection

    def _stop_serving(self, sock: ServerSocket) -> None:
        sock.end(closes=not self.is_ending)

    def _serve(
        self, factory: ProtocolFactory, server: Any, site: CallSite, channel: Stream, sock: Socket
    ) -> None:
        if self.is_ending:
            return
        if not server.is_serving():
            channel.abort()
            return
        transport = Transport(self, channel, sock, site, server._detach)
        server._attach(transport)
        transport.start(factory())

    async def getaddrinfo(
        self, host: Any, port: Any, *, flags: int = 0, **_keywords: int
    ) -> list[tuple[Any, ...]]:
        """See asyncio. Only the job's own names are known, and no name server is asked."""
        default = ANY if flags & socket.AI_PASSIVE else LOOPBACK
        number = default if host is None else resolve_host(self.process, host)
        name = address_text(number), resolve_port(port)
        return [(Socket.family, Socket.type, Socket.proto, "", name)]

    def add_signal_handler(self, sig: int, callback: Any, *args: Any) -> None:  # type: ignore[override]
        """See asyncio, and `emucoll.programs.signals` for the signals that a rank can get."""
        if asyncio.iscoroutine(callback) or inspect.iscoroutinefunction(callback):
            raise TypeError("coroutines cannot be used with add_signal_handler()")
        _check_signal(sig)
        if not is_main_thread(self.process):
            raise RuntimeError("set_wakeup_fd only works in main thread of the main interpreter")
        if sig in UNCATCHABLE:
            raise RuntimeError(f"sig {sig:d} cannot be caught")
        set_handler(self.process, sig, lambda *_: self.call_soon_threadsafe(callback, *args))
        self._handled_signals |= {sig}

    def remove_signal_handler(self, sig: int) -> bool:
        """See asyncio."""
        _check_signal(sig)
        if sig not in self._handled_signals:
            return False
        self._handled_signals -= {sig}
        reset_handler(self.process, sig)
        return True

    def close(self) -> None:
        """See asyncio."""
        super().close()
        for number in self._handled_signals:
            self.remove_signal_handler(number)


def _ignore(_outcome: object) -> None:
    pass


def _check_signal(number: object) -> None:
    if not isinstance(number, int):
        raise TypeError(f"sig must be an int, not {number!r}")
    if number not in signal.valid_signals():
        raise ValueError(f"invalid signal number {number}")


for _names, _advice in _REFUSED_METHODS.items():
    for _name in _names.split():
        setattr(NetworkLoop, _name, refuse(f"asyncio's {_name}", _advice))
