"""Start, and connect to, the process from which the processes of runs are forked.

To import what workers need takes longer than a short run. A command has imported most of it
already, so it forks that process from itself, once for all its runs (`fork_here`). A
program that uses emucoll may have threads, which a fork would not copy, and modules that workers
don't need. There, each run starts an interpreter instead (`start_forking_interpreter`).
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
from contextlib import ExitStack
from typing import IO

from emucoll.harness.runtime.processes.forkserver import preload_modules
from emucoll.harness.runtime.processes.helper import defer_signals

SINGLE_THREAD_ENV = dict.fromkeys(
    ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1"
)
"""Environment variables that limit a process to one thread for numpy's BLAS. Without them it would
allocate memory for every core.
"""


class Forker:
    """A running process that forks the processes of runs on request."""

    def __init__(
        self, control: socket.socket, pid: int, wait: Callable[[], int], said: IO[bytes]
    ) -> None:
        """`control` is the socket that leads to the process, `wait` returns its exit code, and
        `said` holds what it writes.
        """
        self.pid = pid
        self.said = said
        self._control = control
        self._wait = wait
        self._starter = os.getpid()
        self._code: int | None = None

    def connect(self) -> socket.socket:
        """Open a connection for one run. Raises OSError if the process has ended."""
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                socket.send_fds(self._control, [b"."], [theirs.fileno()])
            except OSError:
                ours.close()
                raise
        return ours

    def terminate(self) -> None:
        """End the process and all that it has forked, without waiting."""
        os.kill(self.pid, signal.SIGTERM)

    def end(self) -> int:
        """Wait until the process has ended, after the last run. Return its exit code, or 0 if
        another process has started it.
        """
        self._control.close()
        if self._code is None:
            self._code = self._wait() if os.getpid() == self._starter else 0
        return self._code


_shared_forker: Forker | None = None


def shared_forker() -> Forker | None:
    """Return the process from which all runs of this command are forked, or None."""
    return _shared_forker


def start_forking_interpreter() -> tuple[Forker, socket.socket]:
    """Start an interpreter that forks the processes of one run, and return it with the run's
    connection.

    Raises OSError.
    """
    ours, theirs = socket.socketpair()
    said = tempfile.TemporaryFile()  # noqa: SIM115  # read when it has failed
    module = "emucoll.harness.runtime.processes.forkserver"
    with theirs:
        try:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", module, str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=said,
                stderr=said,
                pass_fds=[theirs.fileno()],
                env={**os.environ, **SINGLE_THREAD_ENV},
                process_group=0,
            )
        except OSError:
            ours.close()
            said.close()
            raise
        forker = Forker(ours, process.pid, process.wait, said)
        return forker, forker.connect()  # at once: its end is then noticed by the connection


def fork_here() -> socket.socket | None:
    """Fork, from this command, the process from which the processes of all further runs are forked.

    Modules that this command imports later are not in it. Nothing happens if this process has
    threads, or has forked such a process already. Returns a socket in the new process alone, for
    `forking.serve`; None in this one.

    `emucoll check` calls this function by name in the trees of other revisions.
    """
    global _shared_forker
    if _shared_forker is not None:
        return None
    preload_modules()
    if len(os.listdir("/proc/self/task")) > 1:
        return None
    gc.freeze()  # a collection would write to shared pages, and so copy them
    with defer_signals(), ExitStack() as stack:
        try:
            ours, theirs = map(stack.enter_context, socket.socketpair())
            said = stack.enter_context(tempfile.TemporaryFile())
            pid = os.fork()
        except OSError:  # the start of a run tries again, and reports the error
            return None
        stack.pop_all()
        if not pid:
            ours.close()
            _drop_inherited_state(theirs, said)
            return theirs
        theirs.close()
        _shared_forker = Forker(ours, pid, lambda: _wait_for_exit(pid), said)
        atexit.register(_shared_forker.end)
    return None


def _wait_for_exit(pid: int) -> int:
    """Wait until a child process has ended, and return its exit code; 0 if it is unknown."""
    try:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    except ChildProcessError:  # with SIGCHLD ignored, the kernel drops the code
        return 0


def _drop_inherited_state(control: socket.socket, said: IO[bytes]) -> None:
    """Drop, in the new process, everything that a fresh interpreter would not have."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
    sys.unraisablehook = sys.__unraisablehook__
    os.setpgid(0, 0)
    null = os.open(os.devnull, os.O_RDWR)
    for standard, descriptor in enumerate((null, said.fileno(), said.fileno())):
        os.dup2(descriptor, standard)
    said.close()
    for name in os.listdir("/proc/self/fd"):
        if int(name) > 2 and int(name) != control.fileno():
            try:
                os.close(int(name))
            except OSError:  # it belonged to the listing, which is over
                continue
    if not sys.flags.safe_path:
        del sys.path[0]  # the command's own folder
