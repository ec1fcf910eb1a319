"""Start, and connect to, the fork server: the process that forks the processes of runs.

To import what workers need takes longer than a short run. A command has imported most of it
already, so it forks that process from itself, once for all its runs (`fork_here`). A
program that uses emucoll may have threads, which a fork would not copy, and modules that workers
don't need. There, each run starts an interpreter instead (`spawn_fork_server`).
"""

import atexit
import gc
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import IO

from emucoll.harness.runtime.processes.forkserver import preload_modules
from emucoll.harness.runtime.processes.helper import defer_signals

SINGLE_THREAD_ENV = dict.fromkeys(
    ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1"
)
"""Environment variables that limit a process to one thread for numpy's BLAS. Without them it would
allocate memory for every core.
"""


class ForkServerHandle:
    """A running fork server, as its clients see it."""

    def __init__(
        self, control: socket.socket, pid: int, wait: Callable[[], int], log: IO[bytes]
    ) -> None:
        """`control` is the socket that leads to the process, `wait` returns its exit code, and
        `log` holds its output.
        """
        self.pid = pid
        self.log = log
        self._control = control
        self._wait = wait
        self._parent_pid = os.getpid()
        self._exit_code: int | None = None

    def connect(self) -> socket.socket:
        """Open a connection for one run. Raises OSError if the process has ended."""
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                # A descriptor can only be sent along with at least one byte of data.
                socket.send_fds(self._control, [b"."], [theirs.fileno()])
            except OSError:
                ours.close()
                raise
        return ours

    def terminate(self) -> None:
        """End the process and all that it has forked, without waiting."""
        os.kill(self.pid, signal.SIGTERM)

    def end(self) -> int:
        """Close the control socket, which makes the fork server exit, and wait for that. Return its
        exit code, or 0 if it is not a child of this process.
        """
        self._control.close()
        if self._exit_code is None:
            self._exit_code = self._wait() if os.getpid() == self._parent_pid else 0
        return self._exit_code


_shared_fork_server: ForkServerHandle | None = None


def shared_fork_server() -> ForkServerHandle | None:
    """Return the fork server that all runs of this command share; None if there is none."""
    return _shared_fork_server


def spawn_fork_server() -> tuple[ForkServerHandle, socket.socket]:
    """Start a fork server for one run in a new interpreter, and return it with the run's
    connection.

    Raises OSError.
    """
    ours, theirs = socket.socketpair()
    log = tempfile.TemporaryFile()  # noqa: SIM115  # read when it has failed
    module = "emucoll.harness.runtime.processes.forkserver"
    with theirs:
        try:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", module, str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[theirs.fileno()],
                env={**os.environ, **SINGLE_THREAD_ENV},
                process_group=0,
            )
        except OSError:
            ours.close()
            log.close()
            raise
        fork_server = ForkServerHandle(ours, process.pid, process.wait, log)
        # Connect at once, so that an early exit shows as the end of the connection.
        return fork_server, fork_server.connect()


def fork_here(for_programs: bool = True) -> socket.socket | None:
    """Fork this process to make the fork server that all further runs share.

    Modules that this command imports later are not in it. Nothing happens if this process has
    threads, or has a fork server already. Returns None in this process, and in the new one the
    socket to pass to `forkserver.serve`. `for_programs` is false if no run will have a `--program`.

    `emucoll check` calls this function by name in the trees of other revisions.
    """
    global _shared_fork_server
    if _shared_fork_server is not None:
        return None
    preload_modules(for_programs)
    if len(os.listdir("/proc/self/task")) > 1:  # it has other threads, which a fork would not copy
        return None
    gc.freeze()  # a collection would write to shared pages, and so copy them
    with defer_signals(), ExitStack() as stack:
        try:
            ours, theirs = map(stack.enter_context, socket.socketpair())
            log = stack.enter_context(tempfile.TemporaryFile())
            pid = os.fork()
        except OSError:  # the start of a run tries again, and reports the error
            return None
        stack.pop_all()  # the fork has succeeded: keep the sockets and the log open
        if pid == 0:
            ours.close()
            _drop_inherited_state(theirs, log)
            return theirs
        theirs.close()
        _shared_fork_server = ForkServerHandle(ours, pid, lambda: _wait_for_exit(pid), log)
        atexit.register(_shared_fork_server.end)
    return None


def _wait_for_exit(pid: int) -> int:
    """Wait until a child process has ended, and return its exit code; 0 if it is unknown."""
    try:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    except ChildProcessError:  # with SIGCHLD ignored, the kernel drops the code
        return 0


def _drop_inherited_state(control: socket.socket, log: IO[bytes]) -> None:
    """Make a fork server that was forked from the command resemble one in a fresh interpreter. Of
    its descriptors it keeps only `control`, and its output goes to `log`.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the controller handles Ctrl-C
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # on the way out it kills its children
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # under nohup it stays ignored
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
    sys.unraisablehook = sys.__unraisablehook__
    os.setpgid(0, 0)  # a process group of its own

    null = os.open(os.devnull, os.O_RDWR)
    # The targets 0, 1 and 2 are stdin, stdout and stderr.
    for target, descriptor in enumerate((null, log.fileno(), log.fileno())):
        os.dup2(descriptor, target)
    log.close()
    for name in os.listdir("/proc/self/fd"):
        if int(name) > 2 and int(name) != control.fileno():
            with suppress(OSError):  # the listing's own descriptor is closed already
                os.close(int(name))

    # A fresh one is started with -P, which keeps the command's own folder out of the path.
    if not sys.flags.safe_path:
        del sys.path[0]
