"""Reads what the recorder has written: which tests cover which branches."""

import json
import sqlite3
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from coverage import Coverage

Arc = tuple[int, int]
"""A jump from one line to another. Negative numbers stand for entering or leaving a function."""
SOURCE_DIRECTORIES = ("emucoll", "harness")


def source_files() -> list[Path]:
    """Return the Python files of the product, relative to the checkout."""
    files = (file for name in SOURCE_DIRECTORIES for file in Path(name).rglob("*.py"))
    return sorted(file for file in files if file.resolve() == Path.cwd() / file)


@dataclass
class Recording:
    """The arcs that tests have executed. A label is a test's id, or a file for its fixtures."""

    labels: dict[str, dict[Arc, set[str]]] = field(
        default_factory=lambda: defaultdict(lambda: defaultdict(set))
    )
    """The labels that cover an arc, by source file."""
    seconds: dict[str, float] = field(default_factory=dict)
    """How long each test took that was not skipped."""

    def tests_of_line(self, file: str, line: int) -> list[str]:
        """Return the tests that execute a line, the quickest first."""
        arcs = self.labels.get(file, {})
        labels = {label for arc, labels in arcs.items() if line in arc for label in labels}
        tests = [test for test in self.seconds if {test, test.partition("::")[0]} & labels]
        return sorted(tests, key=self.seconds.__getitem__)

    def totals(self) -> dict[str, float]:
        """Return the totals of coverage.py's JSON report, for all source files."""
        with TemporaryDirectory() as scratch:
            coverage = Coverage(data_file=f"{scratch}/data", branch=True, config_file=False)
            arcs = {str(Path.cwd() / file): set(arcs) for file, arcs in self.labels.items()}
            coverage.get_data().add_arcs(arcs)
            report = Path(scratch, "report.json")
            coverage.json_report([str(file) for file in source_files()], outfile=str(report))
            totals: dict[str, float] = json.loads(report.read_text())["totals"]
            return totals


def read_recording(directories: Iterable[Path]) -> Recording:
    """Join the recordings in these directories, which must have been made in this checkout."""
    recording, top = Recording(), f"{Path.cwd()}/"
    for timeline in (file for each in directories for file in each.glob("*/timeline.jsonl")):
        entries = [json.loads(line) for line in timeline.read_text().splitlines()]
        recording.seconds |= {
            entry["label"]: entry["ended"] - entry["began"]
            for entry in entries
            if "::" in entry["label"] and not entry["skipped"]
        }
        starts = [entry["began"] for entry in entries]
        for data_file in timeline.parent.glob("data.*"):
            running = entries[max(0, bisect_right(starts, data_file.stat().st_mtime) - 1)]
            is_pytest = f".pid{timeline.parent.name}." in data_file.name
            for path, source, target, context in _read_arcs(data_file):
                label = context if is_pytest else running["label"]
                recording.labels[path.removeprefix(top)][source, target].add(label)
    return recording


def _read_arcs(data_file: Path) -> list[tuple[str, int, int, str]]:
    """Return each arc's file, two lines and context. CoverageData would need a query for each pair
    of a file and a context, so this uses coverage.py's documented schema.
    """
    query = """
        SELECT path, fromno, tono, context FROM arc
        JOIN file ON file.id = file_id JOIN context ON context.id = context_id
    """
    try:
        with closing(sqlite3.connect(data_file)) as database:
            return database.execute(query).fetchall()
    except sqlite3.DatabaseError:
        return []  # a test has killed the process while it was writing
