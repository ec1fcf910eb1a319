"""Renders a profile as text, the verdict first. Lines about anything but a finding begin with `#`,
as in a run's table.

It shows what the result holds, and calculates nothing.
"""

from collections.abc import Sequence

from emucoll.harness.formatting import format_quantity, printable, short_seconds
from emucoll.harness.results.analysis.growth import TERMS
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.results.storage import REPORT_FILE, RESULT_FILE
from emucoll.harness.runtime.report import align, join_blocks, saved_lines, wrap_comment
from emucoll.harness.runtime.short_report import UNKNOWN, render_short
from emucoll.harness.scaling.profile.schema import (
    UNITS,
    Finding,
    GrowthFigure,
    PathSegment,
    ProfileResult,
)

_NONE = "-"
_MAX_FUNCTIONS = 12
"""The most functions that are shown; the JSON has all."""
CAVEAT = (
    "GPU work, topology search and connections to peers are in no plan. A law carries what was "
    "measured here far beyond the sizes that were run; seconds of virtual time are played at the "
    "target itself, with the cluster's values."
)


def render_profile(result: ProfileResult) -> str:
    """Return the whole text for stdout. It ends with a newline."""
    ends = (0, 0) if result.spec is None else (min(result.spec.n), max(result.spec.n))
    blocks = [
        _verdict_lines(result),
        _header_lines(result),
        _findings_table(result.findings),
        critical_path_lines(result.critical_path, "at the target"),
        _figures_table([each for each in result.figures if each.function is None], ends),
        _functions_table([each for each in result.figures if each.function is not None], ends),
        [
            line
            for each in result.warnings
            for line in wrap_comment(f"WARNING {each.code}: {each.text}")
        ],
        wrap_comment(f"What this cannot tell: {CAVEAT}"),
        saved_lines(
            result, None if result.spec is None else result.spec.out, RESULT_FILE, REPORT_FILE
        ),
    ]
    return join_blocks(blocks)


def render_short_profile(result: ProfileResult) -> str:
    """Return the short answer about a profile, for a terminal."""
    spec, verdict = result.spec, result.verdict
    assert spec is not None, "a profile that has begun has a spec"
    time = UNKNOWN
    if result.total_at_target_s is not None:
        whole_s = result.whole_at_target_s or result.total_at_target_s
        is_simulated = _is_simulated(result) and whole_s == result.total_at_target_s
        kind = "simulated" if is_simulated else "projected"
        time = f"{short_seconds(whole_s)} for {spec.target:,} ranks on {spec.cluster} ({kind})"
    fastest = result.fastest_growing
    return render_short(
        result,
        worked=""
        if verdict is None
        else f"the bottleneck: {verdict.entity}, {verdict.phase}, {verdict.resource}",
        ran=f"{min(spec.n):,} to {max(spec.n):,} ranks, {spec.label}, {len(spec.n)} sizes × "
        f"{spec.repeat}",
        time=time,
        longest=UNKNOWN if verdict is None else verdict.text,
        caveats=[] if fastest is None else [RunWarning(code="grows-faster", text=fastest.text)],
    )


def _verdict_lines(result: ProfileResult) -> list[str]:
    """Return the lines of the verdict, or why there is none."""
    if result.verdict is None:
        why = "" if result.error is None else f": {printable(result.error.what)}"
        return wrap_comment(f"no verdict{why}")
    lines = wrap_comment(f"VERDICT {printable(result.verdict.text)}")
    if result.fastest_growing is not None:
        lines += wrap_comment(f"FASTEST GROWING {printable(result.fastest_growing.text)}")
    return lines


def _header_lines(result: ProfileResult) -> list[str]:
    """Return the lines that say what was run and how long the target takes."""
    spec = result.spec
    if spec is None:
        return []
    sizes, did = ", ".join(map(str, spec.n)), "run" if result.error is None else "asked for"
    is_whole = result.total_at_target_s is not None
    lines = wrap_comment(
        f"{printable(spec.label)}: {sizes} ranks {did} here, "
        f"{spec.repeat} times each; {spec.target} in virtual time on {printable(spec.cluster)}"
        f"{'' if is_whole else ', which it did not come to'}"
    )
    if result.total_at_target_s is None:
        return lines
    how = "simulated" if _is_simulated(result) else "carried on: see the warning target-not-played"
    whole_s = result.whole_at_target_s or result.total_at_target_s
    took = f"{whole_s:.4g} s"
    if whole_s > result.total_at_target_s:
        more_s = whole_s - result.total_at_target_s
        took += f", of which {result.total_at_target_s:.4g} s"
        how += f"), and {more_s:.4g} s of CPU that was measured to be more (measured"
    lines += wrap_comment(
        f"{spec.target} ranks take {took} ({how}); shares are of this; below are seconds of "
        "the critical path, whereas emucoll project has means over the ranks"
    )
    return lines


def _is_simulated(result: ProfileResult) -> bool:
    """Return whether the target was simulated instead of extrapolated."""
    return all(each.code != "target-not-played" for each in result.warnings)


def format_laws(each: Finding | GrowthFigure) -> str:
    """Return the laws that fit equally well; "cannot tell" where all of them do."""
    return "cannot tell" if len(each.laws) == len(TERMS) else " or ".join(each.laws) or each.law


def _findings_table(findings: Sequence[Finding]) -> list[str]:
    """Return the table of findings. Its rows do not begin with `#`."""
    rows: list[tuple[str, ...]] = [
        ("entity", "phase", "of", "law", "exponent", "at target", "that is", "share", "kind")
    ]
    for each in findings:
        unit = UNITS.get(each.resource, "")
        shares: list[float | None] = [*each.shares_by_law.values()] or [each.share_at_target]
        share = " or ".join(_NONE if one is None else f"{one:.1%}" for one in shares)
        rows.append(
            (
                each.entity,
                printable(each.phase),
                each.resource,
                format_laws(each),
                _format_exponent(each),
                f"{each.at_target:.4g} {unit}".rstrip() + _format_range(each),
                _in_other_unit(each),
                share,
                each.kind,
            )
        )
    lines = align(_pad_left_columns(rows, (0, 1, 2, 3, 4)))
    return lines[:1] + [f" {line[1:]}" for line in lines[1:]]


def _in_other_unit(each: Finding) -> str:
    """Return the amount in another unit: the hours of all ranks, which wait meanwhile, or the
    amount per rank.
    """
    one, total = each.per_rank_at_target, each.in_total_at_target
    if one is None or total is None:
        return _NONE
    unit = UNITS.get(each.resource, "")
    if unit != "s":
        return f"{format_quantity(one, unit)} a rank"
    hours = total / 3600
    return f"{hours:,.0f} h of all" if hours >= 100 else f"{hours:.3g} h of all"


def _format_range(each: Finding) -> str:
    """Return the range of an extrapolated amount; "" where there is none."""
    if each.at_target_low is None or each.at_target_high is None:
        return ""
    return f" [{each.at_target_low:.3g}, {each.at_target_high:.3g}]"


def _format_exponent(each: Finding | GrowthFigure) -> str:
    """Format the exponent with its range."""
    if each.exponent is None:
        return _NONE
    value, low, high = (
        f"{number:.2f}".replace("-0.00", "0.00") for number in (each.exponent, each.low, each.high)
    )
    return f"{value} [{low}, {high}]"


def critical_path_lines(links: Sequence[PathSegment], where: str) -> list[str]:
    """Return the critical path as a table."""
    if not links:
        return []
    rows: list[tuple[str, ...]] = [("who", "phase", "what", "from", "until")]
    for each in links:
        times = (f"{each.from_s:.4g}", f"{each.until_s:.4g}")
        rows.append((each.who, printable(each.phase), each.what, *times))
    title = f"critical path {where}: whom everybody waited for, in seconds"
    return [f"# {title}", *align(_pad_left_columns(rows, (0, 1, 2)))]


def _size_headers(ends: tuple[int, int]) -> tuple[str, ...]:
    """Return the heads of the columns for the smallest and the largest size."""
    return tuple(f"at {n}" for n in ends)


def _amounts_at_ends(each: GrowthFigure, ends: tuple[int, int]) -> tuple[str, ...]:
    """Return the amounts at the smallest and the largest size that were run here."""
    values = map(each.at, ends)
    return tuple(_NONE if value is None else format_quantity(value, each.unit) for value in values)


def _figures_table(figures: Sequence[GrowthFigure], ends: tuple[int, int]) -> list[str]:
    """Return the table of all figures but those of functions."""
    rows: list[tuple[str, ...]] = [
        ("entity", "phase", "of", *_size_headers(ends), "law", "exponent", "at target", "kind")
    ]
    for each in figures:
        at_target = _NONE if each.at_target is None else format_quantity(each.at_target, each.unit)
        rows.append(
            (
                each.entity,
                printable(each.phase),
                each.resource,
                *_amounts_at_ends(each, ends),
                format_laws(each),
                _format_exponent(each),
                at_target,
                each.kind,
            )
        )
    return align(_pad_left_columns(rows, (0, 1, 2, 5, 6)))


def _functions_table(figures: Sequence[GrowthFigure], ends: tuple[int, int]) -> list[str]:
    """Return the table of functions' own CPU, the most at the target first."""
    if not figures:
        return []
    rows: list[tuple[str, ...]] = [
        ("role", "function", *_size_headers(ends), "law", "exponent", "at target")
    ]
    for each in sorted(figures, key=lambda each: -(each.at_target or each.values[-1]))[
        :_MAX_FUNCTIONS
    ]:
        at_target = _NONE if each.at_target is None else f"{each.at_target:.3g} s"
        function = printable(each.function or "")
        its = (*_amounts_at_ends(each, ends), format_laws(each), _format_exponent(each), at_target)
        rows.append((each.entity, function, *its))
    return ["# own CPU of functions, by samples", *align(_pad_left_columns(rows, (0, 1, 4, 5)))]


def _pad_left_columns(
    rows: Sequence[tuple[str, ...]], left: Sequence[int]
) -> list[tuple[str, ...]]:
    """Return the rows with the cells of the columns in `left` padded, so that they are flush
    left.
    """
    widths = {column: max(len(row[column]) for row in rows) for column in left}
    return [
        tuple(cell.ljust(widths[i]) if i in widths else cell for i, cell in enumerate(row))
        for row in rows
    ]
