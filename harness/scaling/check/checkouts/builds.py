"""Runs the `build` commands of a check file in a tree, and leaves none of their processes."""

import os
import re
import shlex
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import one_line, printable_lines
from emucoll.harness.runtime.processes.helper import log_tail
from emucoll.harness.runtime.processes.signals import postpone_signals
from emucoll.harness.scaling.check.checkouts.worktrees import Tree
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.git_environment import git_environment

_LINES_SHOWN = 40
"""How many of its last lines a failed build shows. A parallel make goes on after the error."""
_PROGRESS_INTERVAL_S = 0.5
_GRACE_S = 3.0
"""The seconds between SIGTERM and SIGKILL, in which make removes half-written targets."""


class BuildFailed(UsageError):
    """A `build` command has failed. The message's further lines are the end of its output."""

    error_code = ErrorCode.BUILD_FAILED

    def __init__(self, tree: Tree, command: str, returncode: int, output: str) -> None:
        ending = f"exit code {returncode}" if returncode > 0 else f"signal {-returncode}"
        self.reason = f"The command `{one_line(command)}` ended with {ending}."
        self.output = printable_lines(output.expandtabs()) or "(it printed nothing)"
        super().__init__(f"{tree.name} does not build. {self.reason}\n{self.output}")

    def __str__(self) -> str:
        """Return the whole message, because a compiler's commands and symbols are often long."""
        return str(self.args[0])


def named_files(command: str, folder: Path) -> list[Path]:
    """Return the existing files that a shell command names, if it runs in `folder`."""
    words = re.findall(r"""[^\s;&|()<>='"]+""", command)
    with suppress(ValueError):  # the shell will complain about the quotes
        words += shlex.split(command)
    paths = (Path(os.path.normpath(folder / os.path.expanduser(word))) for word in words)
    return [path for path in dict.fromkeys(paths) if os.path.isfile(path)]


def build(tree: Tree, runs: Sequence[Run], progress: Callable[[str, float], None]) -> None:
    """Run each distinct `build` command of the runs once, in order. Raises BuildFailed."""
    for command in dict.fromkeys(run.build for run in runs if run.build is not None):
        with tempfile.TemporaryFile() as log, ExitStack() as cleanup:
            with postpone_signals():
                shell = subprocess.Popen(
                    command,
                    shell=True,
                    cwd=tree.folder,
                    env=git_environment(tree.folder),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
                cleanup.callback(_end_session, shell)
            while shell.returncode is None:
                last_line = log_tail(log, lines=1)
                progress(f"building {tree.name}" + (f": {last_line}" if last_line else ""), 0.0)
                with suppress(subprocess.TimeoutExpired):
                    shell.wait(_PROGRESS_INTERVAL_S)
            if shell.returncode:
                raise BuildFailed(tree, command, shell.returncode, log_tail(log, _LINES_SHOWN))


def _end_session(shell: subprocess.Popen[bytes]) -> None:
    """End the shell and all that it has started. A signal to its process group would miss the
    compilers of ninja, which gives each a group of its own.
    """
    with postpone_signals():
        for number in (signal.SIGTERM, signal.SIGKILL):
            signalled: set[int] = set()
            give_up_at = time.monotonic() + _GRACE_S
            while (members := _session_members(shell.pid)) and time.monotonic() < give_up_at:
                for pid in members - signalled:
                    with suppress(OSError):  # it has just ended, or is another user's
                        os.kill(pid, number)
                signalled |= members
                time.sleep(0.01)
        shell.wait()


def _session_members(session: int) -> set[int]:
    """Return the processes of a session that have not ended."""
    members = set()
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError):  # it has ended meanwhile
            if os.getsid(pid) == session:
                # The state follows the program's name, which may have parentheses of its own.
                state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[:1]
                if state != [b"Z"]:
                    members.add(pid)
    return members
