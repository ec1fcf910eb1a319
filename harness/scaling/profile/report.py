"""Formats a profile as text, the verdict first. Each line without a leading `#` is one finding."""

from collections.abc import Sequence

from emucoll.harness.formatting import format_or_dash, format_quantity, printable
from emucoll.harness.report.common import saved_line, warning_notes
from emucoll.harness.report.model import Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.results.analysis.growth import TERMS
from emucoll.harness.results.storage import REPORT_FILE
from emucoll.harness.scaling.profile.schema import (
    SOCKETS_ONLY,
    UNITS,
    Finding,
    GrowthFigure,
    PathSegment,
    ProfileResult,
)

_MAX_FUNCTIONS = 12
"""The most functions that are shown. The JSON has all of them."""
_GROWTH_HEADINGS = ("law", "exponent")
CAVEAT = (
    "GPU work, topology search and connections to peers are in no plan. A law carries what was "
    "measured here far beyond the sizes that were run; seconds of virtual time are simulated at "
    "the target itself, with the cluster's values."
)
_PROGRAM_CAVEAT = (
    "Growth that does not show at the sizes that were run or simulated is in no law. The time of "
    "the store and the network is divided among the lines by their counts."
)


def describe_limits(result: ProfileResult) -> str:
    """Return what the profile cannot tell."""
    return CAVEAT if result.spec is None or result.spec.program is None else _PROGRAM_CAVEAT


def is_sockets_only(result: ProfileResult) -> bool:
    """Return whether the profile rests on the runs over sockets alone."""
    return any(warning.code == SOCKETS_ONLY for warning in result.warnings)


def render_profile(result: ProfileResult) -> str:
    """Return the whole profile as text for stdout."""
    spec = result.spec
    extreme_sizes = (0, 0) if spec is None else (min(spec.n), max(spec.n))
    return render_text(
        _verdict_sentences(result),
        _header_sentences(result),
        _findings_table(result.findings),
        critical_path_table(result.critical_path, "at the target"),
        _lines_table(result.figures, extreme_sizes),
        _phases_table(result.figures, extreme_sizes),
        _functions_table(result.figures, extreme_sizes),
        warning_notes(result),
        f"What this cannot tell: {describe_limits(result)}",
        saved_line(result, None if spec is None else spec.out, report=REPORT_FILE),
    )


def _verdict_sentences(result: ProfileResult) -> list[str]:
    """Return the verdict and the fastest growing finding, or why there is no verdict."""
    if result.verdict is None:
        reason = "" if result.error is None else f": {printable(result.error.what)}"
        return [f"no verdict{reason}"]
    findings = {"VERDICT": result.verdict, "FASTEST GROWING": result.fastest_growing}
    return [f"{label} {printable(finding.text)}" for label, finding in findings.items() if finding]


def _header_sentences(result: ProfileResult) -> list[str]:
    """Return which sizes were run, and how long initialization takes at the target size."""
    spec, total_s = result.spec, result.total_at_target_s
    if spec is None:
        return []
    verb = "run" if result.error is None else "asked for"
    runs = (
        f"{printable(spec.label)}: {', '.join(map(str, spec.n))} ranks {verb} here, "
        f"{'once' if spec.repeat == 1 else f'{spec.repeat} times'} each"
    )
    if is_sockets_only(result):
        return [f"{runs}; virtual time is not possible, so the answer is from sockets alone"]
    runs += f"; {spec.target} in virtual time on {printable(spec.cluster)}"
    if total_s is None:  # the profile ended before the simulation
        return [f"{runs}, which it did not come to"]
    method = "simulated"
    if not is_target_simulated(result):
        method = "extrapolated: see the warning target-not-played"
    # `whole_s` is the simulated total plus any measured CPU that the simulation lacks.
    whole_s = result.whole_at_target_s or total_s
    time = f"{whole_s:.4g} s ({method})"
    if whole_s > total_s:
        added = f"{whole_s - total_s:.4g} s of CPU that was measured to be more (measured)"
        time = f"{whole_s:.4g} s, of which {total_s:.4g} s ({method}), and {added}"
    return [
        runs,
        f"{spec.target} ranks take {time}; shares are of this; below are seconds of the critical "
        "path, whereas emucoll project has means over the ranks",
    ]


def is_target_simulated(result: ProfileResult) -> bool:
    """Return whether the target size was simulated, and not extrapolated from smaller ones."""
    return all(warning.code != "target-not-played" for warning in result.warnings)


def format_growth(fit: Finding | GrowthFigure) -> str:
    """Return the complexities that fit equally well, such as `n or n log n`."""
    if len(fit.laws) == len(TERMS):  # every complexity that was tried fits
        return "cannot tell"
    return " or ".join(fit.laws) or fit.law  # without `laws`, `law` has the only answer


def format_exponent(fit: Finding | GrowthFigure) -> str:
    """Return the fitted exponent with its range, such as `1.02 [0.98, 1.05]`."""
    text = format_or_dash(fit.exponent, "z.2f")  # z turns -0.00 into 0.00
    if None not in (fit.exponent, fit.low, fit.high):
        text += f" [{fit.low:z.2f}, {fit.high:z.2f}]"
    return text


def _findings_table(findings: Sequence[Finding]) -> Table:
    """Return a row of data for each finding: how it grows, and its size at the target."""
    rows = []
    for finding in findings:
        subject = finding.entity, finding.phase, finding.resource
        growth = format_growth(finding), format_exponent(finding)
        amount = f"{finding.at_target:.4g} {UNITS.get(finding.resource, '')}".rstrip()
        if finding.at_target_low is not None and finding.at_target_high is not None:
            amount += f" [{finding.at_target_low:.3g}, {finding.at_target_high:.3g}]"
        # There is a share for each complexity if several fit equally well, and else a single one.
        shares = " or ".join(f"{share:.1%}" for share in finding.shares_by_law.values())
        shares = shares or format_or_dash(finding.share_at_target, ".1%")
        rows.append((*subject, *growth, amount, _restate_amount(finding), shares, finding.kind))
    head = ("entity", "phase", "of", *_GROWTH_HEADINGS, "at target", "that is", "share", "kind")
    return Table(head, rows, text_columns=5, is_data=True)


def _restate_amount(finding: Finding) -> str | None:
    """Return a time at the target as hours summed over all ranks, and other amounts per rank."""
    if finding.per_rank_at_target is None or finding.in_total_at_target is None:
        return None
    unit = UNITS.get(finding.resource, "")
    if unit != "s":
        return f"{format_quantity(finding.per_rank_at_target, unit)} a rank"
    hours = finding.in_total_at_target / 3600
    # Three significant digits would print large numbers with an exponent.
    return f"{hours:,.0f} h of all" if hours >= 100 else f"{hours:.3g} h of all"


def critical_path_table(path: Sequence[PathSegment], where: str) -> Table | None:
    """Return a row for each segment. `where` completes the caption, as in "at the target"."""
    rows = [
        (step.who, step.phase, step.what, f"{step.from_s:.4g}", f"{step.until_s:.4g}")
        for step in path
    ]
    head = ("who", "phase", "what", "from", "until")
    caption = f"critical path {where}: whom everybody waited for, in seconds"
    return Table(head, rows, text_columns=3, caption=caption).unless_empty()


def _growth_cells(figure: GrowthFigure, sizes: Sequence[int]) -> tuple[str, ...]:
    """Return a figure's values at these numbers of ranks, its complexity and its exponent."""
    values = (format_quantity(figure.at(n), figure.unit) for n in sizes)
    return (*values, format_growth(figure), format_exponent(figure))


def _phases_table(figures: Sequence[GrowthFigure], sizes: Sequence[int]) -> Table:
    """Return how each phase's use of each resource grows. Figures of functions are left out."""
    rows = []
    for figure in figures:
        if figure.function is None and figure.location is None:
            subject = figure.entity, figure.phase, figure.resource
            at_target = format_quantity(figure.at_target, figure.unit)
            rows.append((*subject, *_growth_cells(figure, sizes), at_target, figure.kind))
    size_headings = (f"at {n}" for n in sizes)
    head = ("entity", "phase", "of", *size_headings, *_GROWTH_HEADINGS, "at target", "kind")
    return Table(head, rows, text_columns=3, extra_text_columns=_GROWTH_HEADINGS)


def _lines_table(figures: Sequence[GrowthFigure], sizes: Sequence[int]) -> Table | None:
    """Return how the counts of a program's lines grow."""
    rows = []
    for figure in figures:
        if figure.location is not None:
            subject = figure.location, figure.phase.rpartition(".")[2], figure.resource
            at_target = format_quantity(figure.at_target, figure.unit)
            rows.append((*subject, *_growth_cells(figure, sizes), at_target, figure.kind))
    size_headings = (f"at {n}" for n in sizes)
    head = ("line", "call", "of", *size_headings, *_GROWTH_HEADINGS, "at target", "kind")
    caption = "counts of all ranks by line"
    return Table(
        head, rows, text_columns=3, caption=caption, extra_text_columns=_GROWTH_HEADINGS
    ).unless_empty()


def _functions_table(figures: Sequence[GrowthFigure], sizes: Sequence[int]) -> Table | None:
    """Return the functions with the most self CPU time at the target."""
    functions = largest_first([figure for figure in figures if figure.function is not None])
    rows = []
    for figure in functions[:_MAX_FUNCTIONS]:
        at_target = format_quantity(figure.at_target, "s")
        rows.append((figure.entity, figure.function, *_growth_cells(figure, sizes), at_target))
    head = ("role", "function", *(f"at {n}" for n in sizes), *_GROWTH_HEADINGS, "at target")
    caption = "own CPU of functions, by samples"
    return Table(
        head, rows, text_columns=2, caption=caption, extra_text_columns=_GROWTH_HEADINGS
    ).unless_empty()


def largest_first(figures: Sequence[GrowthFigure]) -> list[GrowthFigure]:
    """Sort figures by their value at the target or, without one, at the largest size."""
    return sorted(figures, key=lambda figure: -(figure.at_target or figure.values[-1]))
