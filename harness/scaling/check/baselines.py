"""Converts between the results of a check's runs and a stored baseline."""

import os
from collections.abc import Sequence
from fnmatch import fnmatchcase

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.changed_plans import corrections_since
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.script_lines import LineCost
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.schema import (
    Baseline,
    BaselineRun,
)
from emucoll.harness.scaling.check.spec import CheckSpec, Run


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


def compared_metrics(spec: CheckSpec) -> list[str]:
    """Return the metrics that the gates compare with a base, as the check file names them."""
    names = (name for gate in spec.gates if gate.needs_base for name in gate.metrics)
    return list(dict.fromkeys(names))


def load_as_base(
    baseline: Baseline, spec: CheckSpec, records: Sequence[RunRecord], force: bool
) -> None:
    """Use the baseline's values as the base's results. Measured values are left out unless
    `--force` is given: a machine's speed changes from day to day, and memory differs by a
    percent between installations. Raises UsageError if the baseline lacks a run or metric of
    the check file.
    """
    advice = (
        "The check file has changed. Save a new baseline with "
        f"`emucoll check {spec.file} --update`."
    )
    for name in compared_metrics(spec):
        if name not in baseline.compared:
            raise UsageError(f"the baseline has no metric {name}\n{advice}")
    stored_runs = {run.words: run for run in baseline.runs}
    for record in records:
        stored_run = stored_runs.get(record.run.words)
        if stored_run is None:
            raise UsageError(f"the baseline has no run {' '.join(record.run.words)!r}\n{advice}")
        stored = stored_run.metrics
        record.calls.base.extend(stored_run.calls)
        record.script_lines.base.extend(stored_run.script_lines)
        if corrections_since(baseline.plan_revision, [record.run.spec]):
            words = (*record.run.words, "--plan-revision", str(baseline.plan_revision))
            record.run = msgspec.structs.replace(record.run, words=words)
        if not force and not record.run.is_simulated:
            # Keep only the counts. All repeats of a metric are of the same kind.
            stored = {name: values for name, values in stored.items() if values[0].kind == "exact"}
        # Transpose the repeats of each metric into the metrics of each repeat.
        repeat_count = max([1, *map(len, stored.values())])
        record.base = [{} for _ in range(repeat_count)]
        for name, values in stored.items():
            for repeat, value in zip(record.base, values, strict=False):
                repeat[name] = value
