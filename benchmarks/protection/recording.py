"""Reads what the recorder has written: which tests execute which lines."""

import pickle
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from inspect import CO_OPTIMIZED
from pathlib import Path
from types import CodeType
from typing import NamedTuple

import numpy as np

SOURCE_DIRECTORIES = ("emucoll", "harness")


def source_files() -> list[Path]:
    """Return the Python files of the product, relative to the checkout."""
    files = (file for name in SOURCE_DIRECTORIES for file in Path(name).rglob("*.py"))
    return sorted(file for file in files if file.resolve() == Path.cwd() / file)


class LineTable:
    """Numbers the lines of all source files in one sequence."""

    def __init__(self) -> None:
        self.starts: dict[Path, int] = {}
        self.size = 0
        for file in source_files():
            self.starts[file] = self.size
            self.size += len(file.read_bytes().splitlines()) + 1

    def starts_by_import_path(self) -> dict[str, int]:
        """Return `starts` for the names that code has. `harness` is imported through a link."""
        top = Path.cwd()
        return {
            str(folder / file): start
            for file, start in self.starts.items()
            for folder in (top, top / "emucoll")
        }

    def lines_of_functions(self) -> int:
        """Return the set of the lines that have code within a function, as the bits of a number."""
        marks = np.zeros(self.size, np.uint8)
        for file, start in self.starts.items():
            module = compile(file.read_bytes(), file, "exec")
            marks[[start + line for line in _lines_of_functions(module)]] = 1
        return _as_bits(marks.tobytes())


def _lines_of_functions(code: CodeType) -> Iterator[int]:
    if code.co_name == "__annotate__":
        return
    if code.co_flags & CO_OPTIMIZED:  # neither a module nor the body of a class
        yield from (line for _, _, line in code.co_lines() if line and line != code.co_firstlineno)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _lines_of_functions(constant)


def _as_bits(marks: bytes) -> int:
    bits = np.packbits(np.frombuffer(marks, np.uint8), bitorder="little")
    return int.from_bytes(bits.tobytes(), "little")


class Entry(NamedTuple):
    """What the recorder stores of a test, or of the fixtures of a file."""

    label: str
    seconds: float
    compressed_marks: bytes


@dataclass
class Recording:
    """The lines that tests have executed. A label is a test's id, or a file for its fixtures."""

    table: LineTable = field(default_factory=LineTable)
    lines: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    """The set of lines of each label, as the bits of a number."""
    seconds: dict[str, float] = field(default_factory=dict)
    """How long each test took."""

    def tests_of_line(self, file: str, line: int) -> list[str]:
        """Return the tests that execute a line, the quickest first."""
        bit = 1 << self.table.starts[Path(file)] + line
        labels = {label for label, lines in self.lines.items() if lines & bit}
        tests = [test for test in self.seconds if {test, test.partition("::")[0]} & labels]
        return sorted(tests, key=self.seconds.__getitem__)


def read_recording(directories: Iterable[Path]) -> Recording:
    """Join the recordings in these directories. Raises ValueError if they are of other source."""
    recording = Recording()
    for path in (file for folder in directories for file in folder.glob("*.lines")):
        with path.open("rb") as file:
            while file.peek(1):
                entry: Entry = pickle.load(file)
                marks = zlib.decompress(entry.compressed_marks)
                if len(marks) != recording.table.size:
                    raise ValueError(f"the source has changed since {path} was recorded")
                recording.lines[entry.label] |= _as_bits(marks)
                if "::" in entry.label:
                    recording.seconds[entry.label] = entry.seconds
    return recording
