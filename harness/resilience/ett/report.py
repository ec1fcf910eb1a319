"""Builds the report of `emucoll ett`. Its data rows are the effective training times by size."""

from collections.abc import Sequence

from msgspec.structs import astuple

from emucoll.harness.formatting import as_sentence, format_number, pluralize
from emucoll.harness.report.common import describe_saving
from emucoll.harness.report.model import Block, Notes, Report, Row, Section, Table
from emucoll.harness.resilience.ett.schema import EttParts, EttPoint, EttResult
from emucoll.harness.resilience.ett.spec import EttSpec
from emucoll.harness.resilience.ett.verdict import (
    MAX_SIZES_SHOWN,
    build_verdict,
    describe_case,
    describe_job,
    main_point,
)
from emucoll.harness.results.file_names import ETT_CHART_FILE
from emucoll.harness.results.schema import GLOO_WARNING, NAMES_WARNING
from emucoll.harness.scaling.project.schema import FAILS_WARNING
from emucoll.harness.spec.profiles.inputs import Input

_LIMITS = (
    "The model assumes that each node fails at a constant rate, that failures come one at a time, "
    "and that restarts succeed. It leaves out slow nodes, correlated failures, waiting for spare "
    "nodes, and planned stops."
)
_ROUTINE_WARNINGS = (
    "extrapolated",
    "assumed",
    "first-order",
    "other-size",
    "no-failures",
    "group-of-one",
    FAILS_WARNING,
    GLOO_WARNING,
    NAMES_WARNING,
)
_POINTS_LEGEND = (
    "ett is the effective training time by the exact formula. The first-order approximation and a "
    "Monte Carlo simulation are cross-checks. The columns low and high are the 90% interval of "
    "ett, which varies because failures are random and some inputs are uncertain. MTBF is the "
    "mean time between failures, and interval is the training time between checkpoints."
)


def build_report(result: EttResult) -> Report:
    """Return the report, without charts."""
    spec = result.spec or EttSpec()
    setup = ["All numbers are calculated. No job was run."]
    if result.profile is not None:
        setup.append(as_sentence(f"Profile {spec.profile}: {result.profile}"))
    numbers = [_points_table(result.points), _breakdown_table(result), _inputs_table(result.inputs)]
    return Report(
        result=result,
        title="Effective training time (projected)",
        verdict=build_verdict(result, spec),
        setup=setup,
        sections=[_advice_section(result), Section("numbers", "Results and inputs", numbers)],
        limits=_LIMITS,
        saved=describe_saving(result, spec.out, ETT_CHART_FILE),
        routine_warnings=_ROUTINE_WARNINGS,
    )


def _advice_section(result: EttResult) -> Section | None:
    """Return what each change would gain, beginning with the job that the verdict is about."""
    if not result.points or not (main := main_point(result)).worth:
        return None
    others = [point for point in result.points if point is not main]
    shown = [main, *others][:MAX_SIZES_SHOWN]
    tables = [_gains_table(point, is_folded=point is not main) for point in shown]
    return Section("advice", "What to change", [*tables, _describe_omitted(result)])


def _describe_omitted(result: EttResult) -> str | None:
    omitted = len(result.points[MAX_SIZES_SHOWN:])
    return f"--json has these numbers for {pluralize(omitted, 'more job')}." if omitted else None


def _gains_table(point: EttPoint, is_folded: bool) -> Table:
    caption = (
        f"The effect of each change by itself at {describe_job(point)}. The unchanged job runs "
        f"{describe_case(point)} for {point.job_length_s / 86_400:.3g} days. It has "
        f"{point.failures:.4g} failures and an effective training time (ett) of {point.ett:.4f}. "
        "A change saves GPU-hours by finishing the same training sooner."
    )
    rows = [(gain.text, f"{gain.ett:.4f}", f"{gain.gpu_hours_saved:,.0f}") for gain in point.worth]
    return Table(("change", "ett", "GPU-hours saved"), rows, caption=caption, is_folded=is_folded)


def _points_table(points: Sequence[EttPoint]) -> Block:
    head = ["GPUs", "nodes", "plan", "replicas", "MTBF\n(h)", "interval\n(s)", "ett", "low\n(5%)"]
    head += ["high\n(95%)", "first\norder", "Monte\nCarlo", "without\nisolation"]
    rows: list[Row] = []
    for point in points:
        job = point.n, point.nodes, point.plan, point.isolation  # the last is a count of replicas
        mtbf_hours = None if point.mtbf_s is None else f"{point.mtbf_s / 3600:.4g}"
        interval_s = point.checkpoint_interval_s
        interval = "never" if interval_s is None else f"{interval_s:.1f}"
        shares = [f"{share:.4f}" for share in (point.ett, point.low, point.high, point.first_order)]
        variants = point.monte_carlo, point.without_isolation
        variant_shares = [None if variant is None else f"{variant.ett:.4f}" for variant in variants]
        rows.append((*job, mtbf_hours, interval, *shares, *variant_shares))
    return [Table(head, rows, text_columns=0, is_data=True), _POINTS_LEGEND]


def _breakdown_table(result: EttResult) -> Block:
    rows = [
        (describe_job(point), *(f"{share:.2%}" for share in astuple(point.parts)))
        for point in result.points[:MAX_SIZES_SHOWN]
    ]
    table = Table(("job", *EttParts.__struct_fields__), rows, caption="How the job spends its time")
    return [table, _describe_omitted(result)]


def _inputs_table(inputs: Sequence[Input]) -> Block:
    """Return the model's inputs, followed by the sources of those that have one."""
    rows, sources = [], []
    for entry in inputs:
        numbers = map(format_number, (entry.value, entry.low, entry.high))
        # The job that --recovery names may have been simulated, so it is not called measured.
        origin = "ft run" if entry.origin == "measured" else entry.origin
        rows.append((entry.name, *numbers, entry.unit or "", origin))
        if entry.origin not in ("flag", "default"):
            sources.append((entry.name, entry.because))
    head = ("input", "value", "low", "high", "unit", "from")
    caption = "The inputs of the calculation, and their sources"
    return [Table(head, rows, caption=caption, extra_text_columns=("unit", "from")), Notes(sources)]
