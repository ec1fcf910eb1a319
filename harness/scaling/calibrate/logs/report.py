"""Formats a calibration from logs as text. Each line without a `#` is one value of the cluster."""

import shlex

from emucoll.harness.formatting import printable
from emucoll.harness.report.common import warning_notes
from emucoll.harness.report.model import Line, Notes, Row, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.scaling.calibrate.logs.cluster_file import format_value
from emucoll.harness.scaling.calibrate.schema import DEFAULT_BASE, CalibrateResult


def render_cluster_calibration(result: CalibrateResult) -> str:
    """Return the whole result as text for stdout."""
    assert result.spec is not None and result.file is not None
    rows: list[Row] = []
    for value in result.values:
        has_range = value.low < value.high
        ends = (format_value(value, end) if has_range else None for end in (value.low, value.high))
        rows.append((value.name, format_value(value, value.value), *ends))
    file = printable(shlex.quote(result.file))
    base = printable(result.spec.extends or DEFAULT_BASE)
    return render_text(
        f"a cluster from a job's logs; the file has each value's source, and extends {base}",
        Table(("key", "value", "low", "high"), rows, is_data=True),
        Notes([(f"not resolved, {entry.name}", entry.why) for entry in result.unresolved]),
        warning_notes(result),
        "What this cannot tell: the times are taken to stay the same in a larger job, and "
        "connections that NCCL makes at the first collective are in no timer.",
        Line(f"Result: {printable(result.file)}"),
        Line(
            "Next: ", command=f"emucoll project --plan PLAN -np N --groups LAYOUT --cluster {file}"
        ),
    )
