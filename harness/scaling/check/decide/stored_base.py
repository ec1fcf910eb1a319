"""Lets a stored baseline take the place of the base's runs."""

from collections.abc import Sequence

from emucoll.errors import UsageError
from emucoll.harness.results.changed_plans import corrections_since
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.schema import Baseline
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.spec.profiles.clusters import CLUSTER_REVISION


def compared_metrics(spec: CheckSpec) -> list[str]:
    """Return the metrics that the gates compare with a base, as the check file names them."""
    names = (name for gate in spec.gates if gate.needs_base for name in gate.metrics)
    return list(dict.fromkeys(names))


def why_outdated(baseline: Baseline, record: RunRecord, metric: str) -> str | None:
    """Return why a baseline's value of a metric would differ even if the code were the same."""
    if corrections := corrections_since(baseline.plan_revision, [record.run.spec]):
        return f"The plan has been corrected since the baseline was made: {corrections}."
    value = record.candidate[0].get(metric)
    is_simulated_time = record.run.is_simulated and value is not None and value.unit == "s"
    if is_simulated_time and baseline.cluster_revision < CLUSTER_REVISION:
        return "The simulated times of the baseline come from an earlier model of the cluster."
    return None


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
        if not force and not record.run.is_simulated:
            # Keep only the counts. All repeats of a metric are of the same kind.
            stored = {name: values for name, values in stored.items() if values[0].kind == "exact"}
        # Transpose the repeats of each metric into the metrics of each repeat.
        repeat_count = max([1, *map(len, stored.values())])
        record.base = [{} for _ in range(repeat_count)]
        for name, values in stored.items():
            for repeat, value in zip(record.base, values, strict=False):
                repeat[name] = value
