"""Reports the line coverage of recorded test runs, or how many planted faults their tests catch.

    python -m benchmarks.protection coverage RECORDING…
    python -m benchmarks.protection faults RECORDING…

`faults` edits the source while it runs, so use a clone that nothing else uses.
"""

import argparse
import json
import signal
from functools import reduce
from operator import or_
from pathlib import Path
from urllib.parse import quote

from benchmarks.protection.faults import Fault, find_catching_test, sample_faults
from benchmarks.protection.recording import Recording, read_recording, source_files
from benchmarks.resume import STUDIES, collect


def report_coverage(recording: Recording) -> None:
    """Print how many of the lines in the source's functions the tests have executed."""
    possible = recording.table.lines_of_functions()
    covered = possible & reduce(or_, recording.lines.values())
    share, count = covered.bit_count() / possible.bit_count(), possible.bit_count()
    print(f"{len(recording.seconds):,} tests cover {share:.2%} of {count:,} lines in functions.")


def choose_faults(count: int, seed: int, since: str | None) -> list[Fault]:
    """The list is stored, so that it can be copied to another revision with the same lines."""
    suffix = "" if since is None else f"-{quote(since, safe='')}"
    stored = STUDIES / f"fault-list-{count}-{seed}{suffix}.json"
    if not stored.exists():
        stored.parent.mkdir(parents=True, exist_ok=True)
        stored.write_text(json.dumps(sample_faults(source_files(), count, seed, since)))
    return [Fault(*row) for row in json.loads(stored.read_text())]


def report_faults(recording: Recording, faults_to_plant: list[Fault], outcomes_file: Path) -> None:
    """Plant each fault, run the tests that cover its line, and print which test has caught it."""
    faults = {str(fault): fault for fault in faults_to_plant}

    def plant(name: str) -> dict[str, object]:
        tests = recording.tests_of_line(faults[name].file, faults[name].line)
        return {"tests": len(tests), "caught_by": find_catching_test(faults[name], tests)}

    outcomes = collect(outcomes_file, faults, plant)
    for name, outcome in outcomes.items():
        missed = f"missed by the {outcome['tests']} tests that cover its line"
        print(f"{name}\n    {outcome['caught_by'] or missed}")
    caught = sum(outcome["caught_by"] is not None for outcome in outcomes.values())
    print(f"The tests catch {caught} of {len(faults)} faults.")


def main() -> None:
    """Run the measurement that the command line names."""
    parser = argparse.ArgumentParser("python -m benchmarks.protection")
    parser.add_argument("measurement", choices=("coverage", "faults"))
    parser.add_argument("recordings", nargs="+", type=Path, help="what EMUCOLL_COVERAGE named")
    parser.add_argument("--count", type=int, default=30, help="the number of faults [30]")
    parser.add_argument("--seed", type=int, default=1, help="selects the faults [1]")
    parser.add_argument("--since", metavar="REF", help="put half of the faults into newer lines")
    options = parser.parse_args()
    if options.count < 1:
        parser.error(f"--count is {options.count}: expected at least 1")
    for directory in options.recordings:
        if not any(directory.glob("*.lines")):
            parser.error(f"{directory} has no recording: see benchmarks/README.md")
    try:
        recording = read_recording(options.recordings)
    except ValueError as error:
        parser.error(str(error))
    if options.measurement == "coverage":
        report_coverage(recording)
    else:
        # The outcomes belong to these recordings, so they are stored with the first.
        names = "+".join(directory.name for directory in options.recordings)
        file = options.recordings[0] / f"faults-{options.count}-{options.seed}-{names}.json"
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the source is restored
        report_faults(recording, choose_faults(options.count, options.seed, options.since), file)


if __name__ == "__main__":
    main()
