"""Runs a command on a pseudo-terminal, and returns what a terminal emulator shows at its end."""

import os
import signal
import subprocess
import termios
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pyte

_ROWS = 5000
_EMULATED_COLUMNS = 2000
"""The emulator is wider than the command is told, so that a line that is too long stays whole."""


class Screen(NamedTuple):
    """The text of stdout and stderr, without the progress bars that have been erased."""

    text: str
    exit_code: int


def run_on_terminal(
    command: Sequence[str],
    columns: int,
    folder: Path | None = None,
    environment: Mapping[str, str] = os.environ,
) -> Screen:
    """Run a command whose stdout and stderr are one terminal with this many columns."""
    variables = {
        key: value for key, value in environment.items() if key not in ("COLUMNS", "LINES")
    }
    emulator = pyte.Screen(_EMULATED_COLUMNS, _ROWS)
    stream = pyte.ByteStream(emulator)
    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (50, columns))
    with open(ours, "rb", 0) as terminal:
        try:
            process = subprocess.Popen(
                command,
                cwd=folder,
                env=variables | {"TERM": "xterm"},
                stdin=subprocess.DEVNULL,
                stdout=theirs,
                stderr=theirs,
                start_new_session=True,
            )
        finally:
            os.close(theirs)
        with process:
            try:
                with suppress(OSError):  # how a terminal says that its last writer has gone
                    while chunk := terminal.read(65536):
                        stream.feed(chunk)
            except BaseException:
                os.killpg(process.pid, signal.SIGTERM)
                raise
    rows = (emulator.buffer[number] for number in range(emulator.cursor.y + 1))
    lines = ["".join(row[x].data for x in range(max(row, default=-1) + 1)).rstrip() for row in rows]
    text = "\n".join(lines).rstrip("\n")
    return Screen(text + "\n" if text else "", process.returncode)
