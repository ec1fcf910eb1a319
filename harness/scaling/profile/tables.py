"""The tables of a profile's findings and figures."""

from collections.abc import Callable, Sequence

from emucoll.harness.formatting import format_or_dash, format_quantity
from emucoll.harness.report.model import Table
from emucoll.harness.scaling.profile.schema import UNITS, Finding, GrowthFigure, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.wording import MAX_LAWS

_GROWTH_HEADINGS = ("growth", "exponent")


def profile_tables(result: ProfileResult, spec: ProfileSpec) -> list[Table | None]:
    """Return the findings about a plan or a program, and then the figures behind them."""

    def growth_table(
        caption: str,
        head: Sequence[str],
        subject: Callable[[GrowthFigure], Sequence[str | None]],
        figures: Sequence[GrowthFigure],
    ) -> Table:
        sizes = min(spec.n), max(spec.n)
        rows = [
            (
                *subject(figure),
                *(format_quantity(figure.at(n), figure.unit) for n in sizes),
                *(format_growth(figure), format_exponent(figure)),
                *(
                    format_quantity(figure.at_target, figure.unit),
                    _format_range(figure),
                    _kind_at_target(figure),
                ),
            )
            for figure in figures
        ]
        at_target = f"at {spec.target:,}", "range", "kind"
        numbers = (*(f"at {n:,}" for n in sizes), *_GROWTH_HEADINGS, *at_target)
        return Table((*head, *numbers), rows, len(head), caption, _GROWTH_HEADINGS, is_folded=True)

    return [
        _findings_table(result.findings, spec.target).unless_empty(),
        growth_table(
            "Each line's time on the critical path, and its counts for all ranks together",
            ("line", "call", "resource"),
            lambda figure: (figure.location, figure.phase.rpartition(".")[2], figure.resource),
            [figure for figure in result.figures if figure.location],
        ),
        growth_table(
            "Everything that was simulated or measured, by phase",
            ("who", "phase", "resource"),
            lambda figure: (figure.entity, figure.phase, figure.resource),
            [figure for figure in result.figures if not figure.function and not figure.location],
        ),
        growth_table(
            "CPU time of functions, without the functions that they call",
            ("who", "function"),
            lambda figure: (figure.entity, figure.function),
            largest_first([figure for figure in result.figures if figure.function]),
        ),
    ]


def format_growth(fit: Finding | GrowthFigure) -> str:
    """Return the complexities that fit equally well, such as `n or n log n`."""
    if len(fit.laws) > MAX_LAWS:
        return "cannot tell"
    return " or ".join(fit.laws) or fit.law  # without `laws`, `law` has the only answer


def format_exponent(fit: Finding | GrowthFigure) -> str:
    """Return the fitted exponent with its range, such as `1.02 [0.98, 1.05]`."""
    text = format_or_dash(fit.exponent, "z.2f")  # z turns -0.00 into 0.00
    if None not in (fit.exponent, fit.low, fit.high):
        text += f" [{fit.low:z.2f}, {fit.high:z.2f}]"
    return text


def _kind_at_target(fit: Finding | GrowthFigure) -> str:
    """Return the `kind`, unless that would pass off a fit as measured or simulated."""
    is_from_smaller_jobs = fit.kind == "simulated" and fit.simulated_at_target is False
    return "projected" if is_from_smaller_jobs or fit.at_target_low is not None else fit.kind


def _format_range(figure: GrowthFigure) -> str | None:
    low, high = figure.at_target_low, figure.at_target_high
    if low == high:
        return None if low is None else "exact"
    return f"{format_quantity(low, figure.unit)} to {format_quantity(high, figure.unit)}"


def _findings_table(findings: Sequence[Finding], target: int) -> Table:
    """Return a row of data for each finding: how it grows, and its size at the target."""
    rows = []
    for finding in findings:
        subject = finding.entity, finding.phase, finding.resource
        growth = format_growth(finding), format_exponent(finding)
        amount = format_or_dash(finding.at_target, ".4g")
        if finding.at_target is not None:
            amount = f"{amount} {UNITS.get(finding.resource, '')}".rstrip()
        # Programs that read these rows expect a range only for a phase that was measured.
        is_measured_phase = finding.kind == "measured" and finding.caller is None
        if is_measured_phase and finding.at_target_low is not None:
            amount += f" [{finding.at_target_low:.3g}, {finding.at_target_high:.3g}]"
        # There is a share for each complexity if several fit equally well, and else a single one.
        shares = " or ".join(f"{share:.1%}" for share in finding.shares_by_law.values())
        shares = shares or format_or_dash(finding.share_at_target, ".1%")
        kind = _kind_at_target(finding)
        rows.append((*subject, *growth, amount, _restate_amount(finding), shares, kind))
    numbers = (f"at {target:,}", "equivalent to", "share", "kind")
    caption = f"The findings at {target:,} ranks, starting with the worst."
    units = {UNITS.get(finding.resource) for finding in findings if _restate_amount(finding)}
    if "s" in units:
        caption += " `h of all` is that time in hours for all ranks, since all wait for the start."
    if units - {"s"}:
        caption += " `a rank` marks an amount per rank."
    head = ("who", "phase", "resource", *_GROWTH_HEADINGS, *numbers)
    return Table(head, rows, text_columns=5, caption=caption, is_data=True)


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


def largest_first(figures: Sequence[GrowthFigure]) -> list[GrowthFigure]:
    """Sort figures by their value at the target or, without one, at the largest size."""
    return sorted(figures, key=lambda figure: -(figure.at_target or figure.values[-1]))
