"""Builds the report of a calibration from logs. Each row of data is one value of the cluster."""

import shlex

from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.report.model import Notes, Report, Row, Section, Statement, Table
from emucoll.harness.scaling.calibrate.logs.cluster_file import format_value
from emucoll.harness.scaling.calibrate.schema import DEFAULT_BASE, CalibrateResult

_LIMITS = (
    "The times are assumed to be the same in a larger job. They do not include the connections "
    "that NCCL opens during the first collective, because none of its timers covers those."
)


def build_report(result: CalibrateResult) -> Report:
    """Return the report of a calibration that has written its cluster file."""
    rows: list[Row] = []
    for value in result.values:
        has_range = value.low < value.high
        ends = (format_value(value, end) if has_range else None for end in (value.low, value.high))
        rows.append((value.name, format_value(value, value.value), *ends))
    values = Table(("key", "value", "low", "high"), rows, is_data=True)
    unresolved = Notes([(entry.name, entry.why) for entry in result.unresolved])
    return Report(
        result=result,
        title="Cluster file from the logs of a job",
        verdict=_verdict(result),
        sections=[
            Section("values", "Values from the logs", [values]),
            Section("unresolved", "Values that the logs do not show", [unresolved]),
        ],
        limits=_LIMITS,
    )


def _verdict(result: CalibrateResult) -> list[Statement]:
    assert result.spec is not None and result.file is not None
    found = f"emucoll saved {pluralize(len(result.values), 'value')} from the logs"
    base = result.spec.extends or DEFAULT_BASE
    statements = [
        Statement("OK", f"{found} in the cluster file {result.file}.", has_path=True),
        Statement(
            "", f"The file names the source of each value, and takes all others from {base}."
        ),
    ]
    if names := [entry.name for entry in result.unresolved]:
        statements.append(Statement("missing", f"The logs do not determine {join_words(names)}."))
    cluster = shlex.quote(result.file)
    command = f"emucoll project --plan PLAN -np N --groups LAYOUT --cluster {cluster}"
    return [
        *statements,
        Statement("next", "To project a larger job, run:"),
        Statement("", command, is_command=True),
    ]
