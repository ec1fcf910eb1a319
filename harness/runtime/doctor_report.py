"""Formats the result of `emucoll doctor` as text: a line for each limit, then the limits that do
not suffice and their remedies, then the estimate.
"""

from emucoll.harness.formatting import format_bytes
from emucoll.harness.report.common import warning_notes
from emucoll.harness.report.model import Line, Part, Reworded, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.results.schema import DoctorResult
from emucoll.harness.runtime.preflight.choose_layout import Layout, explain_blocking_limits

_UNLIMITED = 2**62
"""The kernel reports a limit that is not set as a number near 2^63."""


def render_doctor(result: DoctorResult, layout: Layout) -> str:
    """Return the text of `emucoll doctor`: how the ranks would be laid out on worker processes, a
    table of this machine's limits beside what the run needs, and whether the run fits.
    """
    window = "all ranks start together"
    if layout.window is not None:  # the start window limits how many ranks bootstrap at once
        window = f"{layout.window} in formation at once per worker"
    rows, readable_rows, remedies = [], [], []
    for limit in layout.limits:
        verdict = "ok" if limit.ok else "REFUSED"
        # The conclusion explains the limits that block the run. The others get their remedy here.
        if not limit.ok and not limit.blocks_run:
            verdict = "warning" if limit.severity == "warn" else "note"
            remedy = Line(f"  remedy: {limit.remedy}")
            remedies.append([Line(f"{limit.name}: {limit.because}"), remedy])
        have = "unknown" if limit.have is None else f"{limit.have:,.0f}"
        unit = f" {limit.unit}" if limit.unit else ""
        rows.append((limit.name, f"{have}{unit}", f"{limit.need:,.0f}{unit}", verdict))
        amounts = (_format_amount(amount, limit.unit) for amount in (limit.have, limit.need))
        readable_rows.append((limit.name, *amounts, "" if limit.have is None else verdict))
    head = ("limit", "have", "need", "")
    return render_text(
        f"{layout.nranks} ranks on {layout.workers} workers; {window}",
        Reworded(Table(head, rows), Table(head, readable_rows)),
        *remedies,
        _conclusion(result, layout),
    )


def _format_amount(amount: float | None, unit: str | None) -> str:
    if amount is None:
        return "unknown"
    if amount >= _UNLIMITED:
        return "unlimited"
    return format_bytes(int(amount)) if unit == "bytes" else f"{amount:,.0f} {unit or ''}".rstrip()


def _conclusion(result: DoctorResult, layout: Layout) -> Part:
    """Return why the run does not fit this machine, or else an estimate of its cost."""
    if not layout.fits:
        return [Line(line) for line in explain_blocking_limits(layout).splitlines()]
    estimate = result.estimate
    assert estimate is not None
    verdict = Reworded("It fits.", "The run fits this machine.")
    if not layout.base.demand.has_groups:  # process groups are given for one number of ranks
        largest = layout.largest_that_fits
        verdict = Reworded(
            f"It fits; with the same flags -np {largest} is the most that would.",
            f"The run fits this machine. With the same options, up to {largest:,} ranks would fit.",
        )
    memory = f"{(estimate.memory_bytes or 0) / 2**30:.1f} GiB"
    if result.spec is not None and result.spec.program is not None:
        return [
            f"projected, not measured: {memory} of {estimate.because}. Only a run can tell its "
            "time and traffic, and whether it holds more connections than are assumed here.",
            verdict,
            warning_notes(result),
        ]
    traffic = f"{estimate.transfers:,} blocks delivered, {estimate.bytes:,} bytes moved"
    return [
        Line(f"projected, not measured: {estimate.because}"),
        Line(f"{traffic}, {memory} of memory"),
        verdict,
        warning_notes(result),
    ]
