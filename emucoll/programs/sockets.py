"""A program's own `socket.socket`. It is real, and also takes the names of emulated hosts."""

import errno
import os
import socket
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from emucoll.hosts import host_address
from emucoll.programs.environment import MASTER_PORT, host_named
from emucoll.programs.green import current_thread
from emucoll.programs.patching import Patches
from emucoll.programs.polling import wait_until_readable
from emucoll.programs.process import EmulatedProcess, NotEmulated
from emucoll.programs.usage import calling_line

_store_listeners: WeakSet[socket.socket] = WeakSet()
"""Sockets that are bound to MASTER_ADDR and MASTER_PORT, as vLLM does before it hands one to a
TCPStore. The run's store serves that address already, so they are only placeholders.
"""


def _wait_for_data(sock: socket.socket, flags: int = 0) -> None:
    """Let other threads and ranks run until a call that receives would not block."""
    timeout_s = sock.gettimeout()
    would_wait = timeout_s != 0 and not flags & socket.MSG_DONTWAIT and sock.fileno() >= 0
    thread = current_thread()
    if not would_wait or thread is None:
        return
    if not wait_until_readable(sock.fileno(), timeout_s, _is_among_ranks(sock, thread.process)):
        raise TimeoutError("timed out")


def _is_among_ranks(sock: socket.socket, process: EmulatedProcess) -> bool:
    """Return whether a socket's peer must be a rank. That is known only in a run with faults."""
    shared = process.shared
    if not shared.socket_ports or shared.usage.subprocesses or sock.family != socket.AF_INET:
        return False
    ports = {sock.getsockname()[1]}
    with suppress(OSError):  # a listener has no peer
        ports.add(sock.getpeername()[1])
    return not ports.isdisjoint(shared.socket_ports)


def _note_owner(process: EmulatedProcess, sock: socket.socket) -> None:
    if process.shared.on_call is not None:
        process.shared.sockets[sock] = process
        if sock not in _store_listeners:
            process.shared.usage.sockets.add(calling_line())


def close_sockets(process: EmulatedProcess) -> None:
    """Close the plain sockets of a process that has ended, as the kernel does."""
    for sock, owner in list(process.shared.sockets.items()):
        # The method `close` would leave a socket open for the files of `makefile`.
        if owner is process and sock.fileno() >= 0:
            os.close(sock.detach())


class _Connection(socket.socket):
    """The class of a program's connected sockets. Patching the methods of `socket.socket` instead
    would slow down emucoll's own traffic.
    """

    __slots__ = ()

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        if size > 0:
            _wait_for_data(self, flags)
        return super().recv(size, flags)

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        _wait_for_data(self, flags)
        return super().recv_into(buffer, nbytes, flags)


def _receive_without_blocking(sock: socket.socket) -> None:
    if type(sock) is socket.socket:  # a subclass, such as that for TLS, stays as it is
        sock.__class__ = _Connection


def patch_sockets(patches: Patches) -> None:
    """Translate host names, and note where ranks use sockets, whose traffic is not counted."""
    for name in ("connect", "connect_ex", "sendto"):
        patches.method(socket.socket, name, _reach)
    patches.method(socket.socket, "bind", _bind)
    patches.method(socket.socket, "listen", _listen)
    patches.method(socket.socket, "accept", _accept)
    patches.method(socket.socket, "getsockname", _own_address)


def _host_in(address: Any, sock: socket.socket, process: EmulatedProcess) -> int | None:
    """Return the emulated host that a socket's address names, if any."""
    is_pair = isinstance(address, tuple) and len(address) >= 2
    host = host_named(address[0], process) if is_pair else None
    if host is not None and sock.family != socket.AF_INET:
        raise NotEmulated(f"an IPv6 socket for {address[0]}", "emulated hosts have IPv4 addresses")
    return host


def _reach(process: EmulatedProcess, original: Any, sock: socket.socket, *arguments: Any) -> Any:
    process.shared.calls.count("socket")
    if arguments and (host := _host_in(arguments[-1], sock, process)) is not None:
        arguments = *arguments[:-1], (host_address(host), *arguments[-1][1:])
    _receive_without_blocking(sock)
    _note_owner(process, sock)
    return original(sock, *arguments)


def _bind(process: EmulatedProcess, original: Any, sock: socket.socket, address: Any) -> None:
    host = _host_in(address, sock, process)
    if host is None:
        _bind_on_this_machine(original, sock, address)
    elif host != process.host:
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    elif host == 0 and address[1] == MASTER_PORT:
        original(sock, (host_address(host), 0))  # any port, so that runs do not collide
        _store_listeners.add(sock)
    else:
        original(sock, (host_address(host), *address[1:]))


def _bind_on_this_machine(original: Any, sock: socket.socket, address: Any) -> None:
    try:
        original(sock, address)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:  # a program may expect this, and try the next port
            error.add_note(
                "emucoll cannot give each emulated host its own ports at this address. Bind the "
                "socket to socket.gethostname() instead."
            )
        raise


def _listen(process: EmulatedProcess, original: Any, sock: socket.socket, *arguments: int) -> None:
    if sock not in _store_listeners:
        process.shared.calls.count("socket")
    original(sock, *arguments)
    _note_owner(process, sock)
    if process.shared.on_call is not None and sock.family == socket.AF_INET:
        process.shared.socket_ports.add(sock.getsockname()[1])


def _accept(process: EmulatedProcess, original: Any, sock: socket.socket) -> Any:
    if sock in _store_listeners:
        raise NotEmulated(
            "socket.accept at MASTER_ADDR and MASTER_PORT",
            "that address belongs to the run's store; use another port, or asyncio.start_server",
        )
    if sock.gettimeout() == 0:  # as are all of emucoll's own listeners
        connection, address = original(sock)
        _note_owner(process, connection)
        return connection, address
    if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):  # otherwise the call fails at once
        _wait_for_data(sock)
    connection, address = original(sock)
    _receive_without_blocking(connection)
    _note_owner(process, connection)
    return connection, address


def _own_address(_process: EmulatedProcess, original: Any, sock: socket.socket) -> Any:
    address = original(sock)
    return (address[0], MASTER_PORT) if sock in _store_listeners else address
