"""Formats the result of `emucoll doctor` as text: a line for each limit, then the limits that do
not suffice and their remedies, then the estimate.
"""

from emucoll.harness.results.schema import DoctorResult
from emucoll.harness.runtime.preflight.choose_layout import Layout, refusal_message
from emucoll.harness.runtime.report import align, wrap_comment


def render_doctor(result: DoctorResult, layout: Layout) -> str:
    """Return the whole report as plain text."""
    window = (
        "all ranks start together"
        if layout.window is None
        else f"{layout.window} in formation at once per worker"
    )
    lines = [f"# {layout.nranks} ranks on {layout.workers} workers; {window}", "#"]
    rows = [("limit", "have", "need", "")]
    for limit in layout.limits:
        verdict = (
            "ok"
            if limit.ok
            else "REFUSED"
            if limit.refuses
            else "warning"
            if limit.severity == "warn"
            else "note"
        )
        have = "unknown" if limit.have is None else f"{limit.have:,.0f}"
        unit = f" {limit.unit}" if limit.unit else ""
        rows.append((limit.name, f"{have}{unit}", f"{limit.need:,.0f}{unit}", verdict))
    lines += align(rows)
    for limit in layout.limits:
        if not limit.ok and not limit.refuses:
            lines += ["#", f"# {limit.name}: {limit.because}", f"#   remedy: {limit.remedy}"]
    lines.append("#")
    if not layout.fits:
        lines += [f"# {line}" for line in refusal_message(layout).splitlines()]
        return "".join(f"{line}\n" for line in lines)
    assert result.estimate is not None
    estimate = result.estimate
    lines += [
        f"# projected, not measured: {estimate.because}",
        f"# {estimate.transfers:,} blocks delivered, {estimate.bytes:,} bytes moved, "
        f"{(estimate.memory_bytes or 0) / 2**30:.1f} GiB of memory",
        "# It fits."
        if layout.base.demand.has_groups
        else f"# It fits; with the same flags -np {layout.largest_that_fits} is the most that "
        "would.",
    ]
    for warning in result.warnings:
        lines += wrap_comment(f"WARNING {warning.code}: {warning.text}")
    return "".join(f"{line}\n" for line in lines)
