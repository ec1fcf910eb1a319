"""Render the result of `emucoll validate` as text. It shows what the result holds, and only medians
are computed here.
"""

from collections.abc import Sequence
from statistics import median

from emucoll.harness.formatting import printable
from emucoll.harness.runtime.report import align, join_blocks, wrap_comment
from emucoll.harness.scaling.project.published import BASIS_LEGEND, is_miss
from emucoll.harness.scaling.validate.schema import (
    PublishedPhase,
    PublishedRatio,
    PublishedRow,
    RatioPoint,
    ValidatedPoint,
    ValidateResult,
)
from emucoll.harness.scaling.validate.spec import EMULATION, LATENCY_BOUND, Regime

_TITLES: dict[Regime, str] = {
    EMULATION: "regime emulation: ranks share these cores, which are busy all the time",
    LATENCY_BOUND: "regime latency-bound: messages arrive late, and cores wait, as on a cluster",
}
"""The title of each regime's table."""


def render_validate(result: ValidateResult) -> str:
    """Return the text of the result for stdout. It ends with a newline."""
    blocks = [
        _head(result),
        *(_points_table(regime, result.points) for regime in _TITLES),
        _ratios_table(result.ratios),
        _published_table(result.published),
        _published_ratio_lines(result.published_ratios),
        _published_phases_table(result.published_phases),
        [
            line
            for each in result.warnings
            for line in wrap_comment(f"WARNING {each.code}: {each.text}")
        ],
        _saved_to_line(result),
    ]
    return join_blocks(blocks)


def _head(result: ValidateResult) -> list[str]:
    """Return the lines that say what was compared."""
    if result.published:
        title = "# what others published beside what the model says: projected"
        return [title, *wrap_comment(BASIS_LEGEND)]
    lines = ["# the model beside runs that it did not see: measured"]
    if result.calibration is not None:
        return lines + wrap_comment(f"costs: calibration {printable(result.calibration)}")
    return lines + wrap_comment(
        "costs: calibrated with at most 1,024 ranks, in turns with the runs"
    )


def _points_table(regime: Regime, points: Sequence[ValidatedPoint]) -> list[str]:
    """Return the table of one regime, followed by the errors of each quantity."""
    here = [point for point in points if point.regime == regime]
    if not here:
        return []
    rows: list[tuple[str, ...]] = [
        ("formation or AllGather", "n", "of", "predicted", "measured", "error", "spread", "cores"),
        ("", "", "", "(s)", "(s)", "", "", "busy"),
    ]
    for each in here:
        busy = "-" if each.cores_busy is None else f"{each.cores_busy:.0%}"
        rows.append(
            (
                printable(each.formation or each.allgather or ""),
                str(each.n),
                each.phase,
                f"{each.predicted_s:.4g}",
                f"{each.measured_s:.4g}",
                f"{each.error:+.1%}",
                f"{each.spread:.1%}",
                busy,
            )
        )
    names, phases = (max(len(row[column]) for row in rows) for column in (0, 2))
    flush = [(row[0].ljust(names), row[1], row[2].ljust(phases), *row[3:]) for row in rows]
    lines = align(flush, left=0)
    kinds = list(dict.fromkeys(each.phase for each in here))
    summary = []
    for kind in kinds:
        errors = [abs(each.error) for each in here if each.phase == kind]
        text = f"{kind}: median error {median(errors):.1%}, worst {max(errors):.1%}"
        summary += wrap_comment(f"{text}, of {len(errors)} points")
    return [
        *wrap_comment(_TITLES[regime]),
        *lines[:2],
        *(f" {line[1:]}" for line in lines[2:]),
        *summary,
    ]


def _ratios_table(ratios: Sequence[RatioPoint]) -> list[str]:
    """Return the table that compares steps of AllGathers with each other."""
    if not ratios:
        return []
    rows: list[tuple[str, ...]] = [("a step of", "÷ of", "n", "predicted", "measured", "error")]
    for each in ratios:
        numbers = (f"{each.predicted:.4f}", f"{each.measured:.4f}", f"{each.error:+.1%}")
        rows.append((printable(each.allgather), each.base, str(each.n), *numbers))
    names = max(len(row[0]) for row in rows)
    return align([(row[0].ljust(names), *row[1:]) for row in rows])


def _published_table(rows: Sequence[PublishedRow]) -> list[str]:
    """Return the table of published total times beside the model's."""
    if not rows:
        return []
    table: list[tuple[str, ...]] = [
        ("system", "as", "n", "published", "projected", "low", "high", "residual", "", "basis"),
        ("", "", "", "(s)", "(s)", "(5 %)", "(95 %)", "", "", ""),
    ]
    for row in rows:
        word = "fitted" if row.fitted else "inside" if row.inside else "OUTSIDE"
        numbers = (row.published_s, row.projected_s, row.low_s, row.high_s)
        table.append(
            (
                row.system,
                row.plan,
                str(row.n),
                *(f"{each:.4g}" for each in numbers),
                f"{row.residual:+.1%}",
                word,
                row.basis or "-",
            )
        )
    lines = align(table, left=0)
    origins = dict.fromkeys(
        f"{row.system} is {row.basis}: {row.based_on}" for row in rows if row.basis is not None
    )
    return [
        *lines[:2],
        *(f" {line[1:]}" for line in lines[2:]),
        *(line for origin in origins for line in wrap_comment(origin)),
    ]


def _published_ratio_lines(ratios: Sequence[PublishedRatio]) -> list[str]:
    """Return the lines that compare the two published systems with each other."""
    lines = []
    for ratio in ratios:
        verdict = "inside" if ratio.low <= ratio.published <= ratio.high else "OUTSIDE"
        basis = "" if ratio.basis is None else f"; {ratio.basis}: {ratio.based_on}"
        lines += wrap_comment(
            f"{ratio.n} ranks: {ratio.base} takes {ratio.projected:.3g} times as long as "
            f"{ratio.system} (between {ratio.low:.3g} and {ratio.high:.3g}); published: "
            f"{ratio.published:.3g} times, {verdict}{basis}"
        )
    return lines


def _published_phases_table(phases: Sequence[PublishedPhase]) -> list[str]:
    """Return the table of the real timing line beside the model's phases."""
    if not phases:
        return []
    table: list[tuple[str, ...]] = [
        ("phase", "published", "projected", "projected ÷", "", "basis"),
        ("", "(s)", "(s)", "published", "", ""),
    ]
    for row in phases:
        numbers = (f"{row.published_s:.4g}", f"{row.projected_s:.4g}", f"{row.ratio:.2f}")
        table.append((row.phase, *numbers, "MISS" if is_miss(row.ratio) else "ok", row.basis))
    first = phases[0]
    return [
        *wrap_comment(f"a real timing line of {first.n} ranks ({first.source}), as {first.plan}"),
        *align(table),
        *wrap_comment(f"{first.basis}: {first.based_on}"),
    ]


def _saved_to_line(result: ValidateResult) -> list[str]:
    """Return the line that says where the result was saved."""
    if result.spec is None or result.spec.out is None:
        return ["# Result: not kept (--out FILE keeps it)"]
    return [f"# Result: {printable(result.spec.out)}"]
