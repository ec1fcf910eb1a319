"""The processes of real ranks on one machine.

Logs and the topology are files in memory without a name, so that nothing can be left behind.
"""

import asyncio
import io
import os
import signal
import socket
import struct
import subprocess
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from emucoll.harness.runtime.library import events
from emucoll.harness.runtime.library.build import PROGRAM, Build
from emucoll.harness.runtime.library.environment import process_environment
from emucoll.harness.runtime.library.logs import LOG_GAP
from emucoll.harness.runtime.library.stacks import name_frames
from emucoll.memory_file import create_memory_file

MAX_LOG_BYTES = 8 << 20
"""Of a longer log, the beginning and the end are kept."""
_TURN_WAIT_S, _MAX_TURNS = 2, 64


@dataclass
class _Process:
    popen: subprocess.Popen[bytes]
    channel: socket.socket
    log: int
    partial_line: bytes = b""


class RankProcesses:
    """Carries out the controller's requests, and passes each event to `on_event` with the name of
    its process. It must be used within a running event loop, and be closed.
    """

    def __init__(
        self,
        build: Build,
        topology_xml: str,
        variables: dict[str, str],
        interface: str,
        on_event: Callable[[str, events.Event], None],
        take_turns: bool = False,
    ) -> None:
        """`variables` are those of `rank_variables`; ranks use the network `interface`. With
        `take_turns`, no more of them compute at a time than this process has cores.
        """
        self._build, self._on_event = build, on_event
        self._loop = asyncio.get_running_loop()
        self._processes: dict[str, _Process] = {}
        self._shared_memory: list[str] = []
        self._topology = create_memory_file("topology")
        os.write(self._topology, topology_xml.encode())
        self._environment = process_environment(
            variables, build.folder, build.cuda_version, interface, self._topology
        )
        self._turns = _create_turns() if take_turns else []
        if self._turns:
            self._environment["EMUCOLL_STANDIN_TURNS"] = ",".join(map(str, self._turns))

    def request(self, name: str, request: events.Request) -> None:
        """Act on a request for the process `name`. Its answer comes as an event."""
        process = self._processes.get(name)
        match request:
            case events.Start():
                self._start(name, request)
            case events.LibraryCall() if process is not None:
                with suppress(OSError):  # it has ended, which is an event of its own
                    process.channel.sendall(f"{request.line}\n".encode())
            case events.AskState() if process is not None:
                process.popen.send_signal(signal.SIGUSR1 if request.with_stack else signal.SIGUSR2)
            case events.ReadLog():
                text = "" if process is None else name_frames(read_log(process.log))
                self._on_event(name, events.Log(text=text))

    def close(self) -> None:
        """Kill all processes, and remove the shared memory that they have left."""
        self._on_event = lambda _name, _event: None
        for process in self._processes.values():
            process.popen.kill()
        for name, process in self._processes.items():
            process.popen.wait()
            while self._receive(name):  # its last events may name more shared memory
                pass
            self._loop.remove_reader(process.channel)
            process.channel.close()
            os.close(process.log)
        for path in self._shared_memory:
            Path(path).unlink(missing_ok=True)
        for descriptor in (self._topology, *self._turns):
            os.close(descriptor)

    def _start(self, name: str, start: events.Start) -> None:
        channel, childs_end = socket.socketpair()
        log = create_memory_file("log")
        libraries = self._build.placeholders, self._build.library
        try:
            with childs_end:
                popen = subprocess.Popen(
                    [f"{self._build.folder}/{PROGRAM}", *libraries, str(start.device)],
                    stdin=childs_end.fileno(),
                    stdout=log,
                    stderr=log,
                    pass_fds=[self._topology, *self._turns],
                    env={**self._environment, **start.variables, "NCCL_HOSTID": start.host},
                )
        except OSError as error:
            channel.close()
            os.close(log)
            self._on_event(name, events.LoadFailed(reason=f"{error.filename}: {error.strerror}"))
            return
        channel.setblocking(False)
        self._processes[name] = _Process(popen, channel, log)
        self._loop.add_reader(channel, self._receive, name)
        self._on_event(name, events.Started(pid=popen.pid))

    def _receive(self, name: str) -> bool:
        """Pass on the events that a process has sent, and return whether more may have come."""
        process = self._processes[name]
        try:
            data = process.channel.recv(1 << 16)
        except BlockingIOError:
            return False
        except ConnectionResetError:  # it has ended without reading a request
            data = b""
        if not data:
            self._loop.remove_reader(process.channel)
            process.popen.kill()  # no effect on the exit code of a process that is ending already
            self._on_event(name, events.Exited(code=process.popen.wait()))
            return False
        *lines, process.partial_line = (process.partial_line + data).split(b"\n")
        for event in map(events.decode_event, lines):
            if isinstance(event, events.SharedMemory):
                self._shared_memory.append(event.path)
            else:
                self._on_event(name, event)
        return True


def _create_turns() -> list[int]:
    """Return the descriptors through which ranks take and give turns. See `standin/turns.c`."""
    taking, giving = socket.socketpair(type=socket.SOCK_DGRAM)
    taking.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", _TURN_WAIT_S, 0))
    for _ in range(min(len(os.sched_getaffinity(0)), _MAX_TURNS)):
        giving.send(b"\0")
    return [taking.detach(), giving.detach()]


def read_log(log: int, *, keeps_warnings: bool = False) -> str:
    """Return the text in a descriptor of a log, without its middle if it is too long. With
    `keeps_warnings`, the warnings in the middle remain, and the log must have a bounded size.
    """
    # The process shares the file's offset, so reading must not move it.
    size, half = os.fstat(log).st_size, MAX_LOG_BYTES // 2
    if size <= MAX_LOG_BYTES:
        return os.pread(log, size, 0).decode(errors="replace")
    # Both parts are cut between lines, or half a warning would count as another one.
    head = os.pread(log, half, 0).rpartition(b"\n")[0]
    tail = os.pread(log, half, size - half).partition(b"\n")[2]
    middle_bytes = size - len(head) - len(tail)
    warnings = []
    if keeps_warnings:
        middle = os.pread(log, middle_bytes, len(head))
        warnings = [line for line in io.BytesIO(middle) if b" NCCL WARN " in line]
    gap = f"\nemucoll: {middle_bytes - sum(map(len, warnings))} {LOG_GAP}\n".encode()
    return b"".join([head, gap, *warnings, tail]).decode(errors="replace")
