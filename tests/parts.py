"""Divides the tests into parts of about the same duration, for `--part`. A file stays in one part,
so that the fixtures which its tests share are not built in every part.

`make test-all` leaves its reports in `build/tests/`. After a whole run,
`python -m tests.parts` writes their times into `durations.json`.
"""

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from xml.etree import ElementTree

DURATIONS = Path(__file__).with_name("durations.json")
REPORTS = DURATIONS.parents[1] / "build" / "tests"
SHORT_S = 20
"""Files that take less time are not listed, and count as a quarter of it. So does a new file."""
WORKERS = 4
"""The processes that run tests side by side. All of them wait for a test that is marked `alone`."""


def divide(files: Iterable[str], count: int, seconds: Mapping[str, float]) -> list[set[str]]:
    """Return the files of each part. The longest file goes to the shortest part, and so on."""
    seconds = {file: seconds.get(file, SHORT_S / 4) for file in sorted(files)}
    parts: list[set[str]] = [set() for _ in range(count)]
    totals_s = [0.0] * count
    for file in sorted(seconds, key=seconds.__getitem__, reverse=True):
        shortest = totals_s.index(min(totals_s))
        parts[shortest].add(file)
        totals_s[shortest] += seconds[file]
    return parts


def read_reports(folder: Path) -> dict[str, int]:
    """Return the seconds of each long file, from pytest's JUnit reports."""
    seconds: Counter[str] = Counter()
    for report in folder.glob("*.xml"):
        weight = WORKERS if report.stem.endswith("alone") else 1
        for case in ElementTree.parse(report).iter("testcase"):
            seconds[case.attrib["file"]] += weight * float(case.attrib["time"])
    return {file: round(seconds[file]) for file in sorted(seconds) if seconds[file] >= SHORT_S}


if __name__ == "__main__":
    DURATIONS.write_text(json.dumps(read_reports(REPORTS), indent=2) + "\n")
