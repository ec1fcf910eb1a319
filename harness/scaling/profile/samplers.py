"""The programs that sample a process: py-spy for Python, and perf for a real libnccl or torch,
which serves in threads that py-spy does not see.

A tool is a command that writes a file, and a way to read stacks from that file. A stack is a string
of functions from the outermost to the innermost, joined by `;`.
"""

import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from itertools import groupby
from pathlib import Path
from typing import Protocol

SAMPLE_INTERVAL_S = 0.005
"""The seconds between two samples of a process."""
STACK_BYTES = 8192
"""The bytes of a stack that perf copies to find the callers."""
_RATE = str(round(1 / SAMPLE_INTERVAL_S))
_LINE = re.compile(r"(.*) (\d+)")
_FRAME = re.compile(r"\s*[0-9a-f]+ (?P<name>.*) \((?P<file>.*)\)")
_THREAD = re.compile(r"\s*(?P<process>\d+)/(?P<thread>\d+)\s*")
_UNKNOWN = "[unknown]"


class Tool(Protocol):
    """A program that samples one process until that ends."""

    def command(self, pid: int, output: Path) -> list[str]:
        """Return the command that samples `pid` and writes to `output`."""

    def has_begun(self, said: bytes, output: Path) -> bool:
        """Return whether the tool has begun to sample. `said` is what it has printed."""

    def stacks(self, output: Path) -> Counter[str]:
        """Return how often each stack was seen, from the tool's file."""


def _find(program: str) -> str | None:
    """Return the path of a program beside this interpreter or in PATH; None where there is none."""
    beside = Path(sys.executable).parent
    return shutil.which(program, path=f"{beside}{os.pathsep}{os.environ.get('PATH', '')}")


class PySpy:
    """Samples Python code. Frames are `function (file:line)`.

    Frames of C code are left out: py-spy finds them only by stopping the process for every sample,
    which slows a run of thousands of ranks down.
    """

    def __init__(self, program: str) -> None:
        """`program` is the path of py-spy."""
        self._program = program

    @classmethod
    def find(cls) -> "PySpy | None":
        """Return the tool, or None where it is not installed."""
        program = _find("py-spy")
        return None if program is None else cls(program)

    def command(self, pid: int, output: Path) -> list[str]:
        """See Tool."""
        return [
            *(self._program, "record", "--pid", str(pid), "--format", "raw", "--function"),
            *("--nonblocking", "--rate", _RATE, "--duration", "86400", "--output", str(output)),
        ]

    def has_begun(self, said: bytes, output: Path) -> bool:
        """See Tool."""
        return b"Sampling process" in said

    def stacks(self, output: Path) -> Counter[str]:
        """See Tool."""
        counts: Counter[str] = Counter()
        for line in output.read_text(errors="replace").splitlines():
            match = _LINE.fullmatch(line)
            if match is not None:
                counts[match[1]] += int(match[2])
        return counts


class Perf:
    """Samples native code. Frames are `symbol (library)`; the kernel's are there where the user may
    see them.
    """

    def __init__(self, program: str) -> None:
        """`program` is the path of perf."""
        self._program = program

    @classmethod
    def find(cls) -> "Perf | None":
        """Return the tool, or None where it is not installed."""
        program = _find("perf")
        return None if program is None else cls(program)

    def command(self, pid: int, output: Path) -> list[str]:
        """See Tool. Callers are found by DWARF, because libraries are built without frame
        pointers.
        """
        return [
            *(self._program, "record", "--event", "cpu-clock", "--freq", _RATE),
            *("--call-graph", f"dwarf,{STACK_BYTES}", "--pid", str(pid), "--output", str(output)),
        ]

    def has_begun(self, said: bytes, output: Path) -> bool:
        """See Tool. perf writes the head of its file just before it begins."""
        return output.exists() and output.stat().st_size > 0

    def stacks(self, output: Path) -> Counter[str]:
        """See Tool."""
        script = [
            *(self._program, "script", "--input", str(output), "--no-inline"),
            *("--fields", "pid,tid,ip,sym,dso"),
        ]
        printed = subprocess.run(
            script, capture_output=True, text=True, errors="replace", check=False
        )
        return fold_perf_stacks(printed.stdout)


def fold_perf_stacks(script: str) -> Counter[str]:
    """Return how often each stack was seen, from the output of `perf script`.

    That has a paragraph for each sample: the process and thread, then the frames, the innermost
    first. Neighbouring functions without a symbol from the same library become one. The main thread
    is left out: in the process of a real server it is our Python code, which starts the server; the
    server has threads of its own.
    """
    counts: Counter[str] = Counter()
    for has_lines, lines in groupby(script.splitlines(), key=lambda line: bool(line.strip())):
        if not has_lines:
            continue
        head, *stack = lines
        thread = _THREAD.fullmatch(head)
        frames = [match for line in stack if (match := _FRAME.fullmatch(line))]
        if thread is not None and thread["process"] != thread["thread"] and frames:
            names = [_native_name(match["name"], match["file"]) for match in reversed(frames)]
            counts[";".join(name for name, _ in groupby(names))] += 1
    return counts


def _native_name(symbol: str, file: str) -> str:
    """Return a frame as `symbol (library)`."""
    library = file if file.startswith("[") else os.path.basename(file)
    return f"{symbol.replace(';', ',') if symbol != _UNKNOWN else 'without a symbol'} ({library})"
