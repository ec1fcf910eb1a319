"""Commands in the test's own process: for usage errors, and for reports on stored results.

A test whose subject is a process, a signal, a terminal or a user's module starts the command with
`tests.cli.command` instead. Python would keep that module for later tests.
"""

import contextlib
import io
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from emucoll.harness.cli import forkserver
from emucoll.harness.cli.commands import run_command
from emucoll.harness.exit_codes import INTERRUPT_SIGNALS, USAGE
from tests.cli.command import Ended


def in_process(*arguments: object, cwd: Path = Path()) -> Ended:
    """Run `emucoll` from its arguments to its exit code. It must leave no temporary file."""
    out, err = io.BytesIO(), io.StringIO()
    with (
        tempfile.TemporaryDirectory() as scratch,
        pytest.MonkeyPatch.context() as patch,
        io.TextIOWrapper(out, "utf-8", write_through=True) as stdout,
    ):
        patch.chdir(cwd)
        patch.setattr(sys, "argv", ["emucoll", *map(str, arguments)])
        patch.setattr(sys, "path", list(sys.path))
        patch.setattr(sys, "stdout", stdout)
        patch.setattr(sys, "stderr", err)
        patch.setattr(tempfile, "tempdir", scratch)
        # A fork of pytest would go on to run tests. emucoll then starts a new interpreter instead.
        patch.setattr(forkserver, "fork_here", lambda _for_programs: None)
        with _restored_signals(), pytest.raises(SystemExit) as exit_request:
            run_command()
        assert os.listdir(scratch) == []
        return Ended(exit_request.value.code or 0, out.getvalue(), err.getvalue())


def refusal(*arguments: object) -> str:
    """Return the message with which `emucoll` refuses these arguments, and its advice."""
    ended = in_process(*arguments, "--json")
    assert ended.exit_code == USAGE, ended.out
    return "\n".join(filter(None, map(ended.error.get, ("what", "evidence", "cause", "next"))))


@contextlib.contextmanager
def _restored_signals() -> Iterator[None]:
    """A command ignores signals once it has printed, and cancels pytest-timeout's alarm."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGALRM, *INTERRUPT_SIGNALS)}
    alarm = signal.getitimer(signal.ITIMER_REAL)
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        signal.setitimer(signal.ITIMER_REAL, *alarm)
