"""Runs emucoll commands in processes that are forked from one that has already imported emucoll,
since the import takes longer than a short run.

Apart from that, each command has a process of its own as usual: its arguments, folder, environment
and streams, and the interpreter's normal exit. This module does not depend on which command is run.
"""

import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from emucoll.errors import HarnessError
from emucoll.harness.runtime.processes.hash_seeds import SAME_SEED
from emucoll.harness.scaling.check.checkouts import forkserver


class ForkedCommand:
    """A running command, with the parts of subprocess.Popen's interface that are needed."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        """`pid` is the process id of the command, which has already started."""
        self._server = server
        self.pid = pid
        self.returncode: int | None = None

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the command and return its exit code. Raises subprocess.TimeoutExpired."""
        if self.returncode is None:
            self.returncode = self._server.wait_for_exit(timeout)
        return self.returncode

    def poll(self) -> int | None:
        """Return the command's exit code, or None while it runs."""
        try:
            return self.wait(timeout=0.0)
        except subprocess.TimeoutExpired:
            return None

    def terminate(self) -> None:
        """Send SIGTERM to the command, unless it has ended."""
        if self.poll() is None:
            os.kill(self.pid, signal.SIGTERM)


class ForkServer:
    """A server process that has imported emucoll and forks commands, one at a time. It ends with
    the process that started it.
    """

    def __init__(
        self, folder: Path, environment: Mapping[str, str], modules: Sequence[str]
    ) -> None:
        """Start Python in `folder` with this environment, and import `modules` before the first
        command.
        """
        self._process = subprocess.Popen(
            [sys.executable, forkserver.__file__, *modules],
            cwd=folder,
            # Threads of OpenBLAS would not survive a fork.
            env={**SAME_SEED, **environment, "OPENBLAS_NUM_THREADS": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            process_group=0,  # so that Ctrl-C reaches only the process that started the server
        )
        self._command: ForkedCommand | None = None
        self._is_idle = True
        self.pid = self._process.pid
        """The process id of the server. The processes that a command starts descend from the
        server, not from the command.
        """

    def poll(self) -> int | None:
        """Return None while a command runs, else the last command's exit code (0 before the first).
        This lets the server stand in for its command where a subprocess.Popen is expected.
        """
        return 0 if self._command is None else self._command.poll()

    def start(
        self,
        arguments: Sequence[str],
        folder: str | os.PathLike[str],
        environment: Mapping[str, str],
        stdout_path: str | os.PathLike[str],
        stderr_path: str | os.PathLike[str],
        cores: Sequence[int] = (),
    ) -> ForkedCommand:
        """Start `emucoll` with these arguments in `folder`, with its output going to the two files.
        It is pinned to `cores` before it starts, since it starts as many workers as it sees cores.
        """
        assert self._is_idle, "one at a time"
        self._is_idle = False
        if cores:
            # The command inherits the server's cores when it is forked.
            os.sched_setaffinity(self._process.pid, cores)
        request = [
            list(arguments),
            str(folder),
            dict(environment),
            str(stdout_path),
            str(stderr_path),
        ]
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        self._command = ForkedCommand(self, pid=self._read_number())
        return self._command

    def wait_for_exit(self, timeout: float | None) -> int:
        """Wait for the running command and return its exit code. Raises
        subprocess.TimeoutExpired.
        """
        assert self._process.stdout is not None
        # The server writes the exit code to its stdout when the command has ended.
        readable, _, _ = select.select([self._process.stdout], [], [], timeout)
        if not readable:
            raise subprocess.TimeoutExpired("emucoll", timeout or 0.0)
        code = self._read_number()
        self._is_idle = True
        return code

    def _read_number(self) -> int:
        """Return the next line that the server writes: a command's process id or exit code. Raises
        HarnessError if the server has ended.
        """
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise HarnessError("the process that starts the runs ended unexpectedly")
        return int(line)

    def end(self) -> None:
        """Wait for the last command and end the server. May be called more than once."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.close()  # the server ends at the end of its input
        self._process.wait()
        self._process.stdout.close()
