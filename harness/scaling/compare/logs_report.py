"""Renders a comparison with logs as text: lines that begin with `#`, in the same layout as the
table of `emucoll run`, with one block for each communicator.

This module shows what the result holds.
"""

import textwrap
from collections import Counter
from collections.abc import Sequence
from statistics import median

from emucoll.harness.diagnosis.init_analysis.schema import LogCommunicator, LogPhase
from emucoll.harness.formatting import printable
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.runtime.report import align, wrap_comment
from emucoll.harness.scaling.compare.schema import CompareResult, Row

MAX_COMMUNICATORS = 8
"""The highest number of communicators in the text. The JSON document lists all of them."""
MAX_TROUBLES = 5
"""The highest number of troubles in the text."""
MAX_RANKS = 16
"""The highest number of ranks of two jobs in the text."""
_WIDTH = 100
_NONE = "-"


def render_compare(result: CompareResult) -> str:
    """Return the whole comparison as text for stdout, ending with a newline."""
    blocks = [*_trouble_blocks(result), *(_two_jobs_blocks(result) or [_operand_lines(result)])]
    for communicator in _communicators_to_show(result):
        blocks.append(_head(communicator))
        blocks.append(_phases_table(communicator.phases))
        rows = [row for row in result.rows if row.communicator == communicator.index]
        blocks.append(_comparison_table(rows))
        blocks.append(
            [line for text in communicator.findings for line in wrap_comment(f"- {text}")]
        )
    more = len(result.communicators) - MAX_COMMUNICATORS
    if more > 0:
        blocks.append([f"# and {more} more communicators (--json lists them all)"])
    blocks.append([line for text in result.findings for line in wrap_comment(text)])
    blocks.append(
        [
            line
            for each in result.warnings
            for line in wrap_comment(f"WARNING {each.code}: {each.text}")
        ]
    )
    blocks.append(failure_lines(result))
    lines: list[str] = []
    for block in filter(None, blocks):
        lines += [*block, "#"]
    return "\n".join(lines[:-1]) + "\n"


def _trouble_blocks(result: CompareResult) -> list[list[str]]:
    """Return one block for each trouble with what to do about it, or a single block that says that
    nothing is wrong.
    """
    if not result.troubles:
        return [[]] if result.summary is None else [wrap_comment(result.summary)]
    blocks = [
        [*wrap_comment(each.what), *_indented(f"next: {each.next}")]
        for each in result.troubles[:MAX_TROUBLES]
    ]
    if (more := len(result.troubles) - MAX_TROUBLES) > 0:
        blocks.append([f"# and {more} more troubles (--json lists them all)"])
    return blocks


def _two_jobs_blocks(result: CompareResult) -> list[list[str]]:
    """Return the phases of two jobs, and the ranks whose change is least like the others'. A late
    rank is among them: it takes no longer, while all others do.
    """
    if not result.ranks:
        return []

    def cells(*values: float | None) -> list[str]:
        return [_NONE if value is None else f"{value:.4g}" for value in values]

    phases = [["phase", "base (s)", "candidate (s)", "ratio", "verdict"]]
    for row in result.rows:
        phases.append(
            [row.metric, *cells(row.base, row.candidate, row.ratio), row.verdict or _NONE]
        )
    changes = {each: (each.candidate_s or 0.0) - (each.base_s or 0.0) for each in result.ranks}
    usual_s, notes = median(changes.values()), Counter(each.note for each in result.ranks)
    shown = sorted(changes, key=lambda each: (notes[each.note], -abs(changes[each] - usual_s)))
    ranks = [["rank", "base (s)", "candidate (s)", "differs most in"]]
    for each in shown[:MAX_RANKS]:
        ranks.append(
            [
                str(each.rank),
                *cells(each.base_s, each.candidate_s),
                each.note or each.phase or _NONE,
            ]
        )
    base, candidate = result.operands[0].names
    title = f"two jobs, base {base} and candidate {candidate}: a rank's mean time to initialize"
    title += " (for a hang in a later collective, see emucoll diagnose)"
    order = "ranks, those first whose change is least like the others' (--json has all)"
    return [wrap_comment(title) + align(phases), wrap_comment(order) + align(ranks)]


def _indented(text: str) -> list[str]:
    """Return the lines of a text that is indented below a trouble."""
    return textwrap.wrap(
        printable(text),
        _WIDTH,
        initial_indent="#   ",
        subsequent_indent="#     ",
        break_long_words=False,
        break_on_hyphens=False,
    )


def _communicators_to_show(result: CompareResult) -> list[LogCommunicator]:
    """Return the communicators to show: first those with troubles, then those that are compared
    with the run, then others.
    """
    troubled = {each.communicator for each in result.troubles}
    compared = {row.communicator for row in result.rows}

    def place(each: LogCommunicator) -> tuple[bool, bool]:
        return each.index not in troubled, each.index not in compared

    return sorted(result.communicators, key=place)[:MAX_COMMUNICATORS]


def _operand_lines(result: CompareResult) -> list[str]:
    """Return the lines that say what is compared, and which NCCL versions wrote the logs."""
    lines = []
    for operand in result.operands:
        what = "run" if operand.kind == "run" else "NCCL logs"
        names = ", ".join(map(printable, operand.names[:4]))
        if len(operand.names) > 4:
            names += f" and {len(operand.names) - 4} more"
        lines += wrap_comment(f"{operand.role} {what} {names}: {operand.text}")
    if result.versions:
        versions = (
            f"{name} ({count} process{'es' if count > 1 else ''})"
            for name, count in result.versions.items()
        )
        lines += wrap_comment(f"versions {', '.join(versions)}")
    return lines


def _head(communicator: LogCommunicator) -> list[str]:
    """Return the line that introduces a communicator: its name, its parent and its ranks."""
    parts = [f"communicator {communicator.index}:"]
    parts += filter(None, (communicator.function, communicator.comm_id))
    if communicator.is_split:
        parent = "an unseen one" if communicator.parent is None else str(communicator.parent)
        parts.append(f"child of {parent}")
        if communicator.child_count is not None:
            parts.append(f"count {communicator.child_count}")
        if communicator.color is not None:
            parts.append(f"color {communicator.color}")
    if communicator.generation:
        parts.append(f"generation {communicator.generation}")
    if communicator.nranks is None:
        parts.append(f"of unknown size, {communicator.seen} seen")
    else:
        parts.append(
            f"nranks {communicator.nranks}, {communicator.seen} seen, {communicator.unseen} unseen"
        )
    notes = []
    if communicator.incomplete:
        notes.append(f", {communicator.incomplete} incomplete")
    if communicator.nodes is not None:
        notes.append(f", {communicator.nodes} node{'s' if communicator.nodes > 1 else ''}")
    if communicator.slowest_rank is not None:
        notes.append(f", slowest rank {communicator.slowest_rank}")
    return wrap_comment(" ".join(parts) + "".join(notes))


def _phases_table(phases: Sequence[LogPhase]) -> list[str]:
    """Return the table of a communicator's phases."""
    if not phases:
        return ["# no timings"]
    rows: list[tuple[str, ...]] = [
        ("phase", "ranks", "mean", "p50", "p99", "max", "of rank", "share", "by rank"),
        ("", "", "(s)", "(s)", "(s)", "(s)", "", "", ""),
    ]
    for phase in phases:
        indent = "" if phase.within is None else "  "
        times = (phase.mean_s, phase.p50_s, phase.p99_s, phase.max_s)
        rows.append(
            (
                indent + printable(phase.name),
                str(phase.ranks),
                *(_seconds(time, phase.within is not None) for time in times),
                _NONE if phase.max_rank is None else str(phase.max_rank),
                _percent(phase.share),
                _format_share_range(phase.share_min, phase.share_max),
            )
        )
    return align(rows)


def _comparison_table(rows: Sequence[Row]) -> list[str]:
    """Return the table that has the run's phases beside those of the communicator."""
    if not rows:
        return []
    lines: list[tuple[str, ...]] = [
        ("beside the run", "emulated", "share", "real", "share", "ratio", "verdict", "note"),
        ("", "(s)", "", "(s)", "", "", "", ""),
    ]
    for row in rows:
        fine = row.metric.startswith("bootstrap")
        lines.append(
            (
                ("  " if "." in row.metric else "") + printable(row.metric),
                _seconds(row.base, fine),
                _percent(row.base_share),
                _seconds(row.candidate, fine),
                _percent(row.candidate_share),
                _NONE if row.ratio is None else f"{row.ratio:.3g}",
                row.verdict or _NONE,
                row.note or "" if row.base is not None else "",
            )
        )
    # The last column holds text, so it is aligned to the left like its heading.
    width = max(len(line[-1]) for line in lines)
    table = align([(*line[:-1], line[-1].ljust(width)) for line in lines])
    if any(row.base is None for row in rows):
        table.append("# emulated -: the run has no such phase")
    return table


def _seconds(value: float | None, fine: bool) -> str:
    """Return a time with as many decimals as the log has. `fine` is True for the six decimals of
    Bootstrap timings.
    """
    if value is None:
        return _NONE
    return f"{value:.6f}" if fine else f"{value:.3f}"


def _percent(share: float | None) -> str:
    return _NONE if share is None else f"{share:.1%}"


def _format_share_range(low: float | None, high: float | None) -> str:
    """Return the shares from `low` to `high` as text."""
    if low is None or high is None:
        return _NONE
    return _percent(low) if low == high else f"{low:.1%}-{high:.1%}"
