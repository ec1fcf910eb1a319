"""Converts the results of a check's runs into those that a baseline stores."""

import os
from collections.abc import Sequence
from fnmatch import fnmatchcase

import msgspec

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.script_lines import LineCost
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.schema import (
    BaselineRun,
)
from emucoll.harness.scaling.check.spec import Run


def to_baseline_run(record: RunRecord, patterns: Sequence[str]) -> BaselineRun:
    """Return what a baseline stores of a run: the metrics that match `patterns`, and its lines."""
    # `record.candidate` has the working tree's metrics, in one dict for each repeat.
    metrics = {
        name: [repeat[name] for repeat in record.candidate if name in repeat]
        for name in record.candidate[0]
        if any(fnmatchcase(name, pattern) for pattern in patterns)
    }
    calls = [
        [_for_baseline(call, record.run) for call in repeat] for repeat in record.calls.candidate
    ]
    lines = [[*map(_without_folders, repeat)] for repeat in record.script_lines.candidate]
    return BaselineRun(words=record.run.words, metrics=metrics, calls=calls, script_lines=lines)


def _without_folders(line: LineCost) -> LineCost:
    location = os.path.basename(line.location) if os.path.isabs(line.location) else line.location
    return msgspec.structs.replace(line, location=location, user_location=None)


def _for_baseline(call: ProgramCall, run: Run) -> ProgramCall:
    """Return a call without this machine's folders and measured times."""
    file = os.path.basename(call.file) if os.path.isabs(call.file) else call.file
    return msgspec.structs.replace(call, file=file, wait_s=call.wait_s if run.is_simulated else 0.0)
