"""The report of `emucoll doctor`: whether a run fits, what limits it, and what it would cost."""

from collections.abc import Sequence

from emucoll.harness.formatting import format_bytes, pluralize
from emucoll.harness.report.model import Block, Line, Report, Section, Statement, Table, labelled
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import DoctorResult, Estimate, Limit, RunWarning
from emucoll.harness.runtime.preflight.choose_layout import (
    Layout,
    describe_fit,
    describe_largest_fit,
)
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of

_UNLIMITED = 2**62
"""The kernel reports a limit that is not set as a number near 2^63."""
_STATUS_IF_EXCEEDED = {"refuse": "REFUSED", "warn": "warning", "info": "note"}


def doctor_result(
    spec: Spec, fits: bool, limits: list[Limit], warnings: list[RunWarning]
) -> DoctorResult:
    """Return the result of examining `spec` on this machine."""
    return DoctorResult(
        kind="projected",  # nothing was run, so nothing was measured
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=fits,
        warnings=warnings,
        fits=fits,
        limits=limits,
    )


def build_report(
    result: DoctorResult, verdict: Sequence[Statement], section: Section | None = None
) -> Report:
    """Return the report. Its verdict and its section depend on where the ranks would run."""
    assert result.spec is not None
    return Report(
        result=result,
        title=f"Preflight check for {pluralize(result.spec.nranks, 'rank')}",
        setup=f"The ranks would run {workload_of(result.spec).describe()}.",
        verdict=verdict,
        sections=[section],
        explains_error=True,
    )


def machine_verdict(layout: Layout, estimate: Estimate) -> list[Statement]:
    """Say why the run does not fit this machine, or else what it would cost."""
    largest = describe_largest_fit(layout)
    if not layout.fits:
        return [
            Statement("FAILED", describe_fit(layout), is_failure=True),
            *labelled("cause", (limit.summary for limit in layout.blocking_limits)),
            # Two limits may have the same remedy.
            *labelled("next", dict.fromkeys(str(limit.remedy) for limit in layout.blocking_limits)),
            Statement("", largest),
        ]
    cost = f"The run should need {format_bytes(estimate.memory_bytes)} of memory (projected)."
    if estimate.transfers is not None:
        blocks, size = pluralize(estimate.transfers, "block"), format_bytes(estimate.bytes)
        cost += f" The ranks would send each other {size}, in {blocks}."
    return [
        Statement("OK", f"{describe_fit(layout)} {largest}".rstrip()),
        *labelled("cost", [cost, estimate.because or ""]),
        *labelled("WARNING", (f"{limit.summary} [{limit.name}]" for limit in layout.warnings)),
    ]


def limits_section(layout: Layout) -> Section:
    """Return this machine's limits beside what the run needs, and details on the exceeded ones."""
    workers = f"The ranks would run in {pluralize(layout.workers, 'worker process')}"
    if layout.window is None:
        workers += ", and all start together."
    else:
        workers += f". In each, at most {layout.window:,} ranks would join the ring at a time."
    rows = [
        (
            limit.name,
            _format_amount(limit.have, limit.unit),
            _format_amount(limit.need, limit.unit),
            "ok" if limit.ok else _STATUS_IF_EXCEEDED[limit.severity],
        )
        for limit in layout.limits
    ]
    # A remedy has a line of its own, so that its command can be copied.
    exceeded: list[Block] = [
        [f"{limit.name}: {limit.because}", Line(f"  {limit.remedy}")]
        for limit in layout.limits
        if not limit.ok
    ]
    table = Table(("limit", "available", "needed", "status"), rows)
    return Section("limits", "Limits of this machine", [[workers, table], *exceeded])


def _format_amount(amount: float | None, unit: str) -> str:
    if amount is None:
        return "unknown"
    return "unlimited" if amount >= _UNLIMITED else f"{amount:,.0f} {unit}".rstrip()
