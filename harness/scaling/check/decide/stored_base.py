"""Lets a stored baseline take the place of the base's runs."""

from collections.abc import Sequence

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.changed_plans import corrections_since
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.schema import Baseline
from emucoll.harness.scaling.check.spec import CheckSpec, Run
from emucoll.harness.spec.profiles.clusters import CLUSTER_REVISION, as_of_revision
from emucoll.loading import is_path


def compared_metrics(spec: CheckSpec) -> list[str]:
    """Return the metrics that the gates compare with a base, as the check file names them."""
    names = (name for gate in spec.gates if gate.needs_base for name in gate.metrics)
    return list(dict.fromkeys(names))


def older_cluster(baseline: Baseline, run: Run) -> str | None:
    """Return the run's cluster as it was when the baseline was made; None if it is unchanged."""
    name = run.spec.cluster
    if name is None or baseline.cluster_revision == CLUSTER_REVISION:
        return None
    older = as_of_revision(name, baseline.cluster_revision)
    if baseline.cluster_revision == 1 and is_path(run.spec.formation):
        # The keys of its batches took no time then.
        older += "+store.parse=0s+store.lookup=0s"
    return older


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
        if cluster := older_cluster(baseline, record.run):
            record.run = record.run.with_options("--cluster", cluster)
        if not force and not record.run.is_simulated:
            # Keep only the counts. All repeats of a metric are of the same kind.
            stored = {name: values for name, values in stored.items() if values[0].kind == "exact"}
        # Transpose the repeats of each metric into the metrics of each repeat.
        repeat_count = max([1, *map(len, stored.values())])
        record.base = [{} for _ in range(repeat_count)]
        for name, values in stored.items():
            for repeat, value in zip(record.base, values, strict=False):
                repeat[name] = value
