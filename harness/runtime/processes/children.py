"""Start the processes of a run on this machine, and end them.

A worker or server is a command that takes the controller's address, so that Slurm or a shell on
another host can start it too. On this machine all are forked from one process, since the imports of
each would take longer than a short run.

Each process gets a process group of its own, so that Ctrl-C reaches the controller alone, and the
run's token in its environment, where other users can't see it. All stay in one session: where the
kernel schedules by session (autogroup), niceness counts only within one. The output of a process
goes into a file without a name, which needs no removal, not even after the controller was killed.
"""

import asyncio
import contextlib
import os
import random
import signal
import socket
import tempfile
from collections.abc import Mapping
from typing import IO, NamedTuple

from emucoll.errors import HarnessError
from emucoll.harness.runtime.processes.forkserver import (
    RUN_MODULES,
    ProcessRequest,
    request_process,
)
from emucoll.harness.runtime.processes.forkserver_client import (
    SINGLE_THREAD_ENV,
    Forker,
    shared_forker,
    start_forking_interpreter,
)
from emucoll.harness.runtime.processes.helper import log_tail
from emucoll.harness.runtime.rpc.client import TOKEN_VARIABLE
from emucoll.harness.runtime.state_machine import ProcessLoss

FORKING = "forking"
"""The name of the process that forks the others, as `ps -o comm` shows it too."""


class Process:
    """One process of a run that was started on this machine."""

    def __init__(self, name: str, pid: int, log: IO[bytes]) -> None:
        """`log` holds what the process writes to stdout and stderr."""
        self.name = name
        self.pid = pid
        self._code: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._log = log

    async def wait(self) -> int:
        """Wait until the process has ended. Return its exit code, or the negative number of the
        signal that ended it.
        """
        return await asyncio.shield(self._code)

    def record_exit(self, code: int) -> None:
        """Record that the process has ended with this exit code. Only the first call counts."""
        if not self._code.done():
            self._code.set_result(code)

    def output_tail(self, lines: int = 3) -> str:
        """Return the last lines of the process's output; empty once the process is known to have
        stopped.
        """
        return "" if self._log.closed else log_tail(self._log, lines)

    def kill(self) -> None:
        """Send SIGKILL to the process."""
        self.signal(signal.SIGKILL)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process, unless it has ended."""
        if not self._code.done():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    async def wait_or_kill(self, patience_s: float) -> bool:
        """Wait until the process has ended, and kill it after `patience_s` seconds. Return whether
        it ended by itself.
        """
        try:
            async with asyncio.timeout(patience_s):
                await self.wait()
        except TimeoutError:
            self.kill()
            await self.wait()
            return False
        finally:
            self._log.close()
        return True


class _PendingStart(NamedTuple):
    """A process that was requested and has not started yet."""

    name: str
    log: IO[bytes]
    answer: asyncio.Future[Process]


class Launcher:
    """The processes of one run, which are forked on request. Their ends are reported
    from then on.
    """

    def __init__(self, modules: Mapping[str, str] = RUN_MODULES) -> None:
        """`modules` has the module to run for each role: the first word of a process's name."""
        self._modules = modules
        self._forker: Forker | None = None
        self._run: socket.socket | None = None
        self._read = b""
        self.lost: ProcessLoss | None = None
        """How the process that forks the others has ended; None while it runs. When it ends, the
        others are killed.
        """
        self._pending: _PendingStart | None = None
        self._processes: dict[int, Process] = {}

    async def start(self, name: str, endpoint: str, token: str) -> Process:
        """Start the process `name`, which connects to the controller at `endpoint`. Only one call
        may be in progress at a time. Raises HarnessError.
        """
        module = self._modules[name.partition(" ")[0]]
        if self.lost is not None:
            raise HarnessError(f"{name} could not be started: {self._describe_forker_exit()}")
        loop = asyncio.get_running_loop()
        environment = {**os.environ, **SINGLE_THREAD_ENV, TOKEN_VARIABLE: token}
        cores = sorted(os.sched_getaffinity(0))
        with contextlib.ExitStack() as stack:
            try:
                run = self._connection()
                log = stack.enter_context(tempfile.TemporaryFile())
                self._pending = _PendingStart(name, log, loop.create_future())
                # If the forking process has ended, `_read_answers` reports that.
                with contextlib.suppress(ConnectionError):
                    request_process(
                        run,
                        ProcessRequest(name, module, endpoint, os.getcwd(), cores, environment),
                        log.fileno(),
                    )
            except OSError as error:
                text = f"the processes of the run could not be started: {error.strerror}"
                raise HarnessError(text) from None
            process = await self._pending.answer
            stack.pop_all()
            return process

    def _connection(self) -> socket.socket:
        """Return the run's connection to the forking process, which is opened at the first call.
        Raises OSError.
        """
        if self._run is None:
            self._forker = shared_forker()
            if self._forker is not None:
                with contextlib.suppress(OSError):  # it has ended: start another one
                    self._run = self._forker.connect()
            if self._run is None:
                self._forker, self._run = start_forking_interpreter()
            asyncio.get_running_loop().add_reader(self._run, self._read_answers)
        return self._run

    def cancel_start(self) -> None:
        """Stop waiting for a process that is just being started. An interpreter that is still
        importing is ended, since that may take long.
        """
        if self._forker is not shared_forker() and self._is_starting():
            assert self._forker is not None
            self._forker.terminate()

    def _is_starting(self) -> bool:
        """Return whether a process was requested that has not started yet."""
        return self._pending is not None and not self._pending.answer.done()

    def _read_answers(self) -> None:
        """Read which processes have started, ended or failed to start."""
        assert self._run is not None
        try:
            more = self._run.recv(1 << 16)
        except ConnectionError:
            more = b""
        if not more:
            self._handle_forker_exit()
        *lines, self._read = (self._read + more).split(b"\n")
        for line in lines:
            what, *words = line.decode().split(" ")
            if what == "ended":
                pid, code = map(int, words)
                self._processes[pid].record_exit(code)
            elif what == "forked":
                assert self._pending is not None
                process = Process(self._pending.name, int(words[0]), self._pending.log)
                self._processes[process.pid] = process
                self._pending.answer.set_result(process)
            else:
                self._fail_start(" ".join(words))

    def _handle_forker_exit(self) -> None:
        """Kill all processes, since the process that reports their ends has itself ended."""
        assert self._run is not None and self._forker is not None
        asyncio.get_running_loop().remove_reader(self._run)
        for process in self._processes.values():
            process.kill()
            process.record_exit(-signal.SIGKILL)
        words = log_tail(self._forker.said)
        self.lost = ProcessLoss(FORKING, self._forker.end(), words)
        if self._is_starting():
            self._fail_start(self._describe_forker_exit())

    def _describe_forker_exit(self) -> str:
        """Return why the process that forks the others has ended."""
        assert self.lost is not None
        ended = f"the process that forks it {describe_exit(self.lost.exit_code)}"
        return self.lost.last_words or ended

    @property
    def pid(self) -> int | None:
        """The id of the process that forks the others; None before the first start."""
        return None if self._forker is None else self._forker.pid

    def _fail_start(self, why: str) -> None:
        """Raise a HarnessError where the start of the requested process is awaited."""
        assert self._pending is not None
        what = f"{self._pending.name} could not be started: {why}"
        self._pending.answer.set_exception(HarnessError(what))

    def close(self) -> None:
        """Close the run's connection, after all processes have ended. Any that still run are
        killed.
        """
        if self._run is not None and self._forker is not None:
            asyncio.get_running_loop().remove_reader(self._run)
            self._run.close()
            if self._forker is not shared_forker():
                self._forker.end()
                self._forker.said.close()


def describe_exit(code: int) -> str:
    """Return an exit code in words. A negative code is the number of a signal."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was ended by {signal.Signals(-code).name}"
    except ValueError:
        return f"was ended by signal {-code}"


class SourceAddresses:
    """Unused addresses in 127.0.0.0/8 for one run, so that ports of other runs, in use or in
    TIME_WAIT, are not in its way.

    Each address is reserved by an abstract Unix socket of that name, which ends with this process.
    """

    def __init__(self, draw: random.Random) -> None:
        """Choose addresses with the random numbers of `draw`."""
        self._draw = draw
        self._reservations: list[socket.socket] = []

    def take(self, ip: str) -> str:
        """Reserve an unused address and return it. For `ip` "6" it is always ::1, since IPv6 has no
        other loopback address.
        """
        if ip == "6":
            return "::1"
        while True:
            draw = self._draw.randrange
            address = f"127.{draw(1, 255)}.{draw(256)}.{draw(1, 255)}"
            if self._reserve(address):
                return address

    def _reserve(self, address: str) -> bool:
        """Reserve an address. Return False if another run has it."""
        reservation = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            reservation.bind(f"\0emucoll/{address}")
        except OSError:
            reservation.close()
            return False
        self._reservations.append(reservation)
        return True

    def release(self) -> None:
        """Give all addresses back."""
        for reservation in self._reservations:
            reservation.close()
        self._reservations.clear()
