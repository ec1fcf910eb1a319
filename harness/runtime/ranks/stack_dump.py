"""Lets the user ask a running command where its ranks wait: by SIGQUIT, or with `emucoll stacks`.

The command listens on an abstract Unix socket, which leaves no file. Whoever asks connects and
sends SIGURG, since a simulation watches no socket; a process that does not expect that signal
ignores it. Only the same user gets an answer.
"""

import os
import re
import signal
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeAlias

import msgspec

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.results.escaping import encode_escaped
from emucoll.harness.results.stacks import Stacks

StacksReceiver: TypeAlias = Callable[[Stacks], object]
Collector: TypeAlias = Callable[[StacksReceiver], object]
"""A function that has the stacks collected, and passed to its argument soon. It is called in a
signal handler.
"""
ANSWER_TIMEOUT_S = 60.0
"""The seconds that `request_stacks` waits."""
SEND_TIMEOUT_S = 2.0
"""The seconds that a run waits for the client to read."""
_SOCKET_NAME = "emucoll-stacks"
_UCRED = struct.Struct("iII")  # struct ucred: pid, uid, gid

_collectors: list[Collector] = []
"""The collector of the run that is under way, if there is one."""


@contextmanager
def offer_stacks(collect: Collector) -> Iterator[None]:
    """Within the block, let `collect` serve the requests for a stack dump."""
    _collectors.append(collect)
    try:
        yield
    finally:
        _collectors.remove(collect)


@contextmanager
def serve_stack_dumps(show: StacksReceiver) -> Iterator[None]:
    """Answer `emucoll stacks` within the block, and pass the stacks to `show` at each SIGQUIT."""
    with ExitStack() as stack:

        def install_handler(number: signal.Signals, act: Callable[[], None]) -> None:
            """Call `act` at each signal `number`, until the block ends."""
            previous = signal.signal(number, lambda *_: act())
            stack.callback(signal.signal, number, previous)

        install_handler(signal.SIGQUIT, partial(_collect, show))
        # `emucoll stacks` connects to an abstract Unix socket, then sends SIGURG to have it served.
        # A process of another pid namespace may have taken the name; then only SIGQUIT works.
        with suppress(OSError):
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.setblocking(False)
            install_handler(signal.SIGURG, partial(_answer_waiting_clients, listener))
            listener.bind(f"\0{_SOCKET_NAME}/{os.getuid()}/{os.getpid()}")
            listener.listen()
        yield


def _collect(answer: StacksReceiver) -> None:
    """Pass the stacks of the present run to `answer`; between two runs there are none."""
    if _collectors:
        _collectors[-1](answer)
    else:
        answer(Stacks())


def _answer_waiting_clients(listener: socket.socket) -> None:
    """Send the stacks to every client of the same user that waits at `listener`."""
    with suppress(OSError):  # the listener does not block: no more clients wait
        while True:
            client, _ = listener.accept()
            _, uid = _peer_credentials(client)
            if uid == os.getuid():
                _collect(partial(_send, client))
            else:
                client.close()


def _send(client: socket.socket, stacks: Stacks) -> None:
    """Send the stacks, unless the client has gone."""
    with client, suppress(OSError):
        client.settimeout(SEND_TIMEOUT_S)
        client.sendall(encode_escaped(msgspec.json.encode, stacks))


def _peer_credentials(connection: socket.socket) -> tuple[int, int]:
    """Return the process id and user id of the other end, as the kernel knows them."""
    pid, uid, _ = _UCRED.unpack(
        connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
    )
    return pid, uid


def running_commands() -> list[int]:
    """Return the process ids of this user's emucoll commands that listen for `emucoll stacks`."""
    sockets = Path("/proc/net/unix").read_text(errors="replace")  # abstract names begin with @
    # A socket is listed once it is bound, but has this flag only once it listens.
    pids = re.findall(rf" 00010000 .* @{_SOCKET_NAME}/{os.getuid()}/(\d+)$", sockets, re.M)
    return sorted(set(map(int, pids)))


def request_stacks(pid: int) -> Stacks:
    """Return where the ranks of the command with this process id wait. Raises UsageError if there
    is no such command, and HarnessError if it does not answer.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(ANSWER_TIMEOUT_S)
        try:
            connection.connect(f"\0{_SOCKET_NAME}/{os.getuid()}/{pid}")
            listening_pid, _ = _peer_credentials(connection)
            is_that_process = listening_pid == pid  # any process could have taken the name
        except OSError:
            is_that_process = False
        if not is_that_process:
            raise UsageError(f"process {pid} is not one of your emucoll runs, sweeps or profiles")
        try:
            os.kill(pid, signal.SIGURG)  # makes it accept: a simulation watches no socket
            with connection.makefile("rb") as answer:
                return msgspec.json.decode(answer.read(), type=Stacks)
        except TimeoutError:
            raise HarnessError(
                f"process {pid} did not answer within {ANSWER_TIMEOUT_S:g} s. It may be stopped."
            ) from None
        except OSError, msgspec.DecodeError:
            raise HarnessError(f"process {pid} ended before it had answered") from None
