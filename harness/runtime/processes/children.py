"""Start the processes of a run on this machine, and end them.

All are forked from one process, the fork server, since the imports of each would take longer than a
short run.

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

from emucoll import compiling
from emucoll.errors import HarnessError
from emucoll.harness.runtime.processes.forkserver import (
    RUN_MODULES,
    ProcessRequest,
    request_process,
)
from emucoll.harness.runtime.processes.forkserver_client import (
    SINGLE_THREAD_ENV,
    ForkServerHandle,
    shared_fork_server,
    spawn_fork_server,
)
from emucoll.harness.runtime.processes.hash_seeds import users_hash_seed
from emucoll.harness.runtime.processes.helper import log_tail
from emucoll.harness.runtime.rpc.client import TOKEN_VARIABLE
from emucoll.harness.runtime.state_machine import ProcessLoss

FORK_SERVER_NAME = "forking"
"""The name of the fork server, as `ps -o comm` shows it too."""


class Process:
    """One process of a run that was started on this machine."""

    def __init__(self, name: str, pid: int, log: IO[bytes]) -> None:
        """`log` holds what the process writes to stdout and stderr."""
        self.name = name
        self.pid = pid
        self._exit_code: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._log = log

    async def wait(self) -> int:
        """Wait until the process has ended. Return its exit code, or the negative number of the
        signal that ended it.
        """
        # The future is shared, so a waiter that is cancelled must not cancel it for the others.
        return await asyncio.shield(self._exit_code)

    def record_exit(self, code: int) -> None:
        """Record that the process has ended with this exit code. Only the first call counts."""
        if not self._exit_code.done():
            self._exit_code.set_result(code)

    def output_tail(self) -> str:
        """Return the last lines of the process's output; empty after `wait_or_kill`, which closes
        the log.
        """
        return "" if self._log.closed else log_tail(self._log)

    def kill(self) -> None:
        """Send SIGKILL to the process."""
        self.signal(signal.SIGKILL)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process, unless it has ended."""
        if not self._exit_code.done():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    async def wait_or_kill(self, timeout_s: float) -> bool:
        """Wait until the process has ended, and kill it after `timeout_s` seconds. Close its log,
        and return whether it ended by itself.
        """
        try:
            async with asyncio.timeout(timeout_s):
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
    started: asyncio.Future[Process]


class Launcher:
    """Has the fork server start the processes of one run, and records their exits."""

    def __init__(self, modules: Mapping[str, str] = RUN_MODULES) -> None:
        """`modules` has the module to run for each role: the first word of a process's name."""
        self._module_by_role = modules
        self._fork_server: ForkServerHandle | None = None
        self._connection: socket.socket | None = None
        self._partial_line = b""
        self.lost: ProcessLoss | None = None
        """How the fork server has ended; None while it runs. Its end kills all processes."""
        self._pending_start: _PendingStart | None = None
        self._is_compiling = False
        self._processes: dict[int, Process] = {}

    async def start(
        self,
        name: str,
        endpoint: str,
        token: str,
        uses_engine: bool = False,
        hash_seed: int | None = None,
    ) -> Process:
        """Have the fork server start the process `name`, which connects to the controller at
        `endpoint` and shows it `token`. With `uses_engine`, the compiled engine is loaded first.
        It gets `hash_seed`, unless the user has set one on this host.
        Only one call may be in progress at a time. Raises HarnessError.
        """
        module = self._module_by_role[name.partition(" ")[0]]  # the role of "worker 3" is "worker"
        if self.lost is not None:  # the fork server has ended
            raise HarnessError(f"{name} could not be started: {self._describe_fork_server_exit()}")
        loop = asyncio.get_running_loop()
        environment = {**os.environ, **SINGLE_THREAD_ENV, TOKEN_VARIABLE: token}
        if users_hash_seed() is not None:
            hash_seed = None
        cores = sorted(os.sched_getaffinity(0))
        with contextlib.ExitStack() as stack:
            try:
                connection = self._connect()
                log = stack.enter_context(tempfile.TemporaryFile())
                self._pending_start = _PendingStart(name, log, loop.create_future())
                # If the fork server has ended, `_read_replies` reports that.
                with contextlib.suppress(ConnectionError):
                    request = ProcessRequest(
                        name,
                        module,
                        endpoint,
                        os.getcwd(),
                        cores,
                        environment,
                        uses_engine,
                        hash_seed,
                    )
                    request_process(connection, request, log.fileno())
            except OSError as error:
                text = f"the processes of the run could not be started: {error.strerror}"
                raise HarnessError(text) from None
            process = await self._pending_start.started  # `_read_replies` completes it
            stack.pop_all()  # the log belongs to the process now
            return process

    def _connect(self) -> socket.socket:
        """Return the run's connection to the fork server, which is opened at the first call.
        Raises OSError.
        """
        if self._connection is None:
            self._fork_server = shared_fork_server()
            if self._fork_server is not None:
                with contextlib.suppress(OSError):  # it has ended: start another one
                    self._connection = self._fork_server.connect()
            if self._connection is None:
                self._fork_server, self._connection = spawn_fork_server()
            asyncio.get_running_loop().add_reader(self._connection, self._read_replies)
        return self._connection

    def cancel_start(self) -> None:
        """Abort a start that is in progress. A fork server that was started for this run alone, or
        that compiles, is terminated, since it may not answer for a long time yet.
        """
        has_own_fork_server = self._fork_server is not shared_fork_server()
        if (has_own_fork_server or self._is_compiling) and self._is_starting():
            assert self._fork_server is not None
            self._fork_server.terminate()

    def _is_starting(self) -> bool:
        """Return whether a process was requested that has not started yet."""
        return self._pending_start is not None and not self._pending_start.started.done()

    def _read_replies(self) -> None:
        """Read from the fork server which processes have started, ended or failed to start."""
        assert self._connection is not None
        try:
            chunk = self._connection.recv(1 << 16)
        except ConnectionError:
            chunk = b""
        if not chunk:
            self._on_fork_server_exit()
        # Each line is "ended PID CODE", "forked PID", "compiling" or "failed WHY".
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        for line in lines:
            event, _, details = line.decode().partition(" ")
            self._is_compiling = event == "compiling"
            if event == "ended":
                pid, code = map(int, details.split())
                self._processes[pid].record_exit(code)
            elif event == "forked":
                assert self._pending_start is not None
                process = Process(self._pending_start.name, int(details), self._pending_start.log)
                self._processes[process.pid] = process
                self._pending_start.started.set_result(process)
            elif self._is_compiling:
                compiling.announce()
            else:
                self._fail_start(details)

    def _on_fork_server_exit(self) -> None:
        """Record that the fork server has ended, and fail a start that is in progress. All
        processes are killed, since their exits cannot be noticed without the fork server.
        """
        assert self._connection is not None and self._fork_server is not None
        asyncio.get_running_loop().remove_reader(self._connection)
        for process in self._processes.values():
            process.kill()
            process.record_exit(-signal.SIGKILL)
        output = log_tail(self._fork_server.log)
        self.lost = ProcessLoss(FORK_SERVER_NAME, self._fork_server.end(), output)
        if self._is_starting():
            self._fail_start(self._describe_fork_server_exit())

    def _describe_fork_server_exit(self) -> str:
        """Return why the fork server has ended: its last output, or else how it exited."""
        assert self.lost is not None
        ended = f"the fork server {describe_exit(self.lost.exit_code)}"
        return self.lost.last_output or ended

    @property
    def pid(self) -> int | None:
        """The id of the fork server; None before the first start."""
        return None if self._fork_server is None else self._fork_server.pid

    def _fail_start(self, reason: str) -> None:
        """Raise a HarnessError where the start of the requested process is awaited."""
        assert self._pending_start is not None
        text = f"{self._pending_start.name} could not be started: {reason}"
        self._pending_start.started.set_exception(HarnessError(text))

    def close(self) -> None:
        """Close the run's connection to the fork server, which then kills those of the run's
        processes that are left.
        """
        if self._connection is not None and self._fork_server is not None:
            asyncio.get_running_loop().remove_reader(self._connection)
            self._connection.close()
            if self._fork_server is not shared_fork_server():  # it was started for this run alone
                self._fork_server.end()
                self._fork_server.log.close()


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

    def __init__(self, rng: random.Random) -> None:
        """Choose addresses with the random numbers of `rng`."""
        self._rng = rng
        self._reservations: list[socket.socket] = []

    def take(self, ip: str) -> str:
        """Reserve an unused address and return it. For `ip` "6" it is always ::1, since IPv6 has no
        other loopback address.
        """
        if ip == "6":
            return "::1"
        while True:
            octet = self._rng.randrange
            address = f"127.{octet(1, 255)}.{octet(256)}.{octet(1, 255)}"
            reservation = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            try:
                # An abstract Unix socket (the name begins with NUL) is a machine-wide lock.
                reservation.bind(f"\0emucoll/{address}")
            except OSError:  # another run has this address
                reservation.close()
            else:
                self._reservations.append(reservation)
                return address

    def release(self) -> None:
        """Give all addresses back."""
        for reservation in self._reservations:
            reservation.close()
        self._reservations.clear()
