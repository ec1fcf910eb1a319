"""Starts a helper by forking the command's process, which saves it half a second of imports."""

import multiprocessing
import os
import signal
import subprocess
import sys
import weakref
from collections.abc import Callable
from typing import IO, ClassVar

from emucoll.harness.runtime.processes import skip_cleanup


def can_fork() -> bool:
    """Return whether a fork of this process would behave as a new interpreter does: the process is
    a command, and has neither other threads nor code of the user, which may hold any state.
    """
    is_command = skip_cleanup.may_abandon() and not skip_cleanup.needs_normal_exit()
    return is_command and len(os.listdir("/proc/self/task")) == 1


class ForkedProcess:
    """A fork with pipes to its stdin and stdout, and those methods of `subprocess.Popen` that a
    `Helper` uses.
    """

    _all: ClassVar[weakref.WeakSet[ForkedProcess]] = weakref.WeakSet()

    def __init__(self, main: Callable[[], None], log: IO[bytes]) -> None:
        """Call `main` in a new process whose stderr goes to `log`. Raises OSError."""
        (its_stdin, stdin), (stdout, its_stdout) = os.pipe(), os.pipe()
        # `Helper` closes these two.
        self.stdin, self.stdout = os.fdopen(stdin, "wb"), os.fdopen(stdout, "rb")
        self._all.add(self)
        streams = its_stdin, its_stdout, log.fileno()
        self._process = multiprocessing.get_context("fork").Process(
            target=self._run, args=(main, streams)
        )
        try:
            self._process.start()
        finally:
            os.close(its_stdin)
            os.close(its_stdout)
        assert self._process.pid is not None
        self.pid = self._process.pid

    def _run(self, main: Callable[[], None], streams: tuple[int, int, int]) -> None:
        """Leave the command's streams and signals behind, and call `main`."""
        os.setpgid(0, 0)  # so that Ctrl-C reaches only the command
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_DFL)
        for other in self._all:  # a helper ends when all copies of its stdin are closed
            other.stdin.close()
            other.stdout.close()
        for target, descriptor in enumerate(streams):
            os.dup2(descriptor, target)
        sys.stdin, sys.stdout, sys.stderr = map(os.fdopen, (0, 1, 2), "rww", strict=True)
        main()

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit code. Raises subprocess.TimeoutExpired."""
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired("a forked helper", timeout or 0.0)
        return self._process.exitcode

    def kill(self) -> None:
        """Send SIGKILL, unless the process has ended."""
        self._process.kill()
