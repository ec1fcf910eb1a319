"""The programs that sample a process: py-spy for Python, and perf for a real libnccl or torch,
which serves in threads that py-spy does not see.

A stack is a string of functions from the outermost to the innermost, joined by `;`.
"""

import os
import re
import shutil
import sys
from collections import Counter
from itertools import groupby
from pathlib import Path
from typing import ClassVar, Self

from emucoll.harness.scaling.profile.folding import shorten_own_file

SAMPLE_INTERVAL_S = 0.005
"""The seconds between two samples of a process."""
_RATE_HZ = str(round(1 / SAMPLE_INTERVAL_S))
_STACK_AND_COUNT = re.compile(r"(?P<stack>.*) (?P<count>\d+)")
_PERF_FRAME = re.compile(r"\s*[0-9a-f]+ (?P<name>.*) \((?P<file>.*)\)")
_PERF_HEADER = re.compile(r"\s*(?P<process>\d+)/(?P<thread>\d+)\s*")
_UNKNOWN_SYMBOL = "[unknown]"


class Tool:
    """A program that samples one process until that ends."""

    name: ClassVar[str]
    """The name of the executable."""

    def __init__(self, program: str) -> None:
        """`program` is the path of the executable."""
        self.program = program

    @classmethod
    def find(cls) -> Self | None:
        """Return the tool if it is installed beside this interpreter or in PATH, else None."""
        folders = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
        program = shutil.which(cls.name, path=folders)
        return None if program is None else cls(program)


class PySpy(Tool):
    """Samples Python code. Frames are `function (file:line)`.

    Frames of C code are left out: py-spy finds them only by stopping the process for every sample,
    which slows a run of thousands of ranks down.
    """

    name = "py-spy"

    def command(self, pid: int, output: Path, by_line: bool) -> list[str]:
        """Return the command that samples `pid` and writes folded stacks to `output`. With
        `by_line`, a frame has the line that was running, instead of its function's first line.
        """
        # The duration, a day, is never reached: py-spy ends with the process.
        return [
            *(self.program, "record", "--pid", str(pid), "--format", "raw", "--full-filenames"),
            *(() if by_line else ("--function",)),
            *("--nonblocking", "--rate", _RATE_HZ, "--duration", "86400", "--output", str(output)),
        ]

    def has_begun(self, log: str) -> bool:
        """Return whether py-spy has announced in its `log` that it is sampling."""
        return "Sampling process" in log

    def stacks(self, output: Path) -> Counter[str]:
        """Return how often each stack was seen, from py-spy's file of folded stacks."""
        counts: Counter[str] = Counter()
        for line in output.read_text(errors="replace").splitlines():
            if match := _STACK_AND_COUNT.fullmatch(line):
                frames = map(shorten_own_file, match["stack"].split(";"))
                counts[";".join(frames)] += int(match["count"])
        return counts


class Perf(Tool):
    """Samples native code. Frames are `symbol (library)`; the kernel's are there where the user may
    see them.
    """

    name = "perf"

    def script_command(self) -> list[str]:
        """Return the command that prints the samples on its input for `fold_perf_stacks`."""
        fields = "pid,tid,ip,sym,dso"
        return [self.program, "script", "--input", "-", "--no-inline", "--fields", fields]


def fold_perf_stacks(script: str, with_main_thread: bool = False) -> Counter[str]:
    """Return how often each stack was seen, from the output of `perf script`.

    That has a paragraph for each sample: the process and thread, then the frames, the innermost
    first. Neighbouring frames of the same name, such as those without a symbol in one library,
    become one. The main thread is left out by default: in the process of a real server it is our
    Python code, which starts the server; the server has threads of its own.
    """
    counts: Counter[str] = Counter()
    for has_lines, lines in groupby(script.splitlines(), key=lambda line: bool(line.strip())):
        if not has_lines:
            continue
        header, *stack = lines
        ids = _PERF_HEADER.fullmatch(header)
        frames = [match for line in stack if (match := _PERF_FRAME.fullmatch(line))]
        # The main thread is the one that has the id of its process.
        is_wanted = ids is not None and (with_main_thread or ids["thread"] != ids["process"])
        if is_wanted and frames:
            names = [_native_name(match["name"], match["file"]) for match in reversed(frames)]
            counts[";".join(name for name, _ in groupby(names))] += 1  # groupby drops repeats
    return counts


def _native_name(symbol: str, file: str) -> str:
    """Return a frame as `symbol (library)`."""
    # perf puts brackets around what is not a file, as in [kernel.kallsyms].
    library = file if file.startswith("[") else os.path.basename(file)
    # A semicolon separates the frames of a stack, so a name must not have one.
    name = "without a symbol" if symbol == _UNKNOWN_SYMBOL else symbol.replace(";", ",")
    return f"{name} ({library})"
