"""The report's first section: the verdict, and why a run failed."""

from emucoll.harness.cli.html_report.loader import Material
from emucoll.harness.formatting import format_count, format_seconds
from emucoll.harness.report.failure import render_stacks
from emucoll.harness.report.model import Block, Section, Table, Text
from emucoll.harness.results.phases import EMUCOLL_ONLY_PHASES, largest_phase
from emucoll.harness.results.schema import Document, RunError, RunResult
from emucoll.harness.runtime.failure.accept_queues import QUEUE_WARNING
from emucoll.harness.scaling.profile.schema import ProfileResult

SATURATED_NOTE = (
    "This run was saturated: the harness's own CPU was the limit, so its wall times are not a "
    "cluster's. Counts, bytes and the kernel's part of the CPU carry over, seconds do not."
)
MAX_WAITING_SHOWN = 20
"""The most waiting ranks that are listed after a failure."""


def section(material: Material) -> Section:
    """Return the section with the verdict, which every report has."""
    result = material.result
    blocks = _run_blocks(result) if isinstance(result, RunResult) else _profile_blocks(result)
    return Section("verdict", "Verdict", [*blocks, *failure_blocks(result)])


def _run_blocks(result: RunResult) -> list[Block]:
    """Return the blocks of a run's verdict."""
    blocks: list[Block] = []
    if result.total_s is not None:
        blocks.append(Text(_verdict_text(result), "lead"))
    if result.saturated:
        blocks.append(Text(SATURATED_NOTE, "bad"))
    blocks += [Text(each.text, "bad") for each in result.warnings if each.code == QUEUE_WARNING]
    return blocks


def _verdict_text(result: RunResult) -> str:
    """Return the verdict as a sentence: the time, the largest phase, and whether all data was
    right.
    """
    kind = "" if result.kind is None else f" ({result.kind})"
    text = (
        f"{format_count(result.nranks)} ranks took {format_seconds(result.total_s)} to the "
        f"last one done{kind}"
    )
    largest = largest_phase(result)
    if largest is not None and largest.mean_s is not None:
        text += (
            f"; the largest phase was {largest.name}, {format_seconds(largest.mean_s)} in the mean"
        )
        if any(phase.within == largest.name for phase in result.phases):
            text += " without the phases within it"
        if result.mean_total_s:
            text += f", {largest.mean_s / result.mean_total_s:.0%} of a rank's own total"
        text += _note_own_barrier(result, largest.mean_s)
    if result.wrong is not None:
        text += f"; {format_count(result.wrong)} blocks were wrong"
    return f"{text}. {'All is well.' if result.ok else 'It failed.'}"


def _note_own_barrier(result: RunResult, largest_s: float) -> str:
    """Return a note where ranks spent longer in emucoll's own barrier than in the largest phase."""
    longer = [
        f"{phase.name}, {format_seconds(phase.mean_s)}"
        for phase in result.phases
        if phase.name in EMUCOLL_ONLY_PHASES and (phase.mean_s or 0.0) > largest_s
    ]
    if not longer:
        return ""
    return f" (emucoll's own barrier aside: {longer[0]} until the last rank had formed)"


def _profile_blocks(result: ProfileResult) -> list[Block]:
    """Return the blocks of a profile's verdict."""
    blocks: list[Block] = []
    if result.verdict is not None:
        blocks.append(Text(result.verdict.text, "lead"))
    if result.fastest_growing is not None:
        blocks.append(Text(f"Fastest growing: {result.fastest_growing.text}"))
    if result.total_at_target_s is not None and result.spec is not None:
        played = all(each.code != "target-not-played" for each in result.warnings)
        whole_s = result.whole_at_target_s or result.total_at_target_s
        how = "in virtual time" if played else "carried on from smaller sizes, not played"
        blocks.append(
            Text(
                f"{format_count(result.spec.target)} ranks take {format_seconds(whole_s)} "
                f"({how})" + ("" if result.cluster is None else f" on: {result.cluster}"),
                "plain",
            )
        )
    return blocks


def failure_blocks(result: Document) -> list[Block]:
    """Return blocks that say what failed, why, and what to do next; none where nothing failed."""
    if result.error is None:
        return [] if result.ok else [Text("FAILED", "bad")]
    error = result.error
    rows = [
        (name, str(value))
        for name, value in (
            ("rank", error.rank),
            ("phase", error.phase),
            ("peer", error.peer),
            ("worker", error.worker),
            ("host", error.host),
            ("evidence", error.evidence),
            ("likely cause", error.cause),
            ("next", error.next),
        )
        if value is not None
    ]
    blocks: list[Block] = [Text(f"FAILED: {error.what}", "bad")]
    if rows:
        blocks.append(Table(("", ""), rows, words=2))
    if error.stacks is not None:
        blocks.append(Text(render_stacks(error.stacks), "lines"))
    return [*blocks, *_waiting_ranks_table(error), *_wrong_blocks_table(result)]


def _waiting_ranks_table(error: RunError) -> list[Block]:
    """Return a table of the ranks that waited when the run failed, and for which rank."""
    if not error.waiting:
        return []
    rows = [
        (
            str(each.rank),
            each.phase or "-",
            "not told" if each.for_ is None else str(each.for_),
        )
        for each in error.waiting[:MAX_WAITING_SHOWN]
    ]
    more = len(error.waiting) - len(rows)
    caption = "Who waited for whom" + (f" (and {more} more)" if more > 0 else "")
    return [Table(("rank", "in phase", "for"), rows, words=3, caption=caption)]


def _wrong_blocks_table(result: Document) -> list[Block]:
    """Return a table of the blocks whose data was wrong."""
    if not isinstance(result, RunResult) or not result.wrong_blocks:
        return []
    rows = [
        (str(each.rank), "-" if each.block is None else str(each.block), each.what)
        for each in result.wrong_blocks
    ]
    head = ("rank", "block", "what")
    return [Table(head, rows, words=3, caption="Wrong blocks, the least travelled first")]
