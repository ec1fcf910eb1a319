"""The report about a fault-tolerant job: whether it survived, what each failure cost, and where the
time went.
"""

from collections.abc import Callable

from emucoll.harness.cli.html_report import environment
from emucoll.harness.cli.html_report import ft_replicas as replicas
from emucoll.harness.cli.html_report.counts import work_table
from emucoll.harness.cli.html_report.loader import JobMaterial
from emucoll.harness.cli.html_report.schema import Missing
from emucoll.harness.cli.html_report.verdict import failure_blocks
from emucoll.harness.formatting import format_count, format_seconds
from emucoll.harness.report.model import Block, Section, Table, Text
from emucoll.harness.resilience.ft.report import INCARNATION_LEGEND, LIMITATIONS, member_names
from emucoll.harness.resilience.ft.schema import FtResult, ViewMembers

_MAX_VIEWS = 100
"""The most views that are listed."""
_MAX_UNFOLDED_VIEWS = 24
"""The most views that are listed without a click."""


def _verdict_section(material: JobMaterial) -> Section:
    """Return the section with the verdict."""
    result = material.result
    blocks: list[Block] = []
    if result.wall_s is not None:
        blocks.append(Text(_verdict_text(result), "lead"))
    blocks += failure_blocks(result)
    if len(result.broken) > 1:
        rows = [(each,) for each in result.broken[:_MAX_VIEWS]]
        blocks.append(Table(("what must hold in every job, and did not",), rows))
    return Section("verdict", "Verdict", blocks)


def _verdict_text(result: FtResult) -> str:
    """Return the verdict in words: whether the job survived, how much of the time trained, and how
    long a failure stopped it.
    """
    assert result.spec is not None and result.wall_s is not None
    losses = len(result.failures)
    is_through = result.steps == result.spec.steps
    if result.ok:
        text = f"The job survived {_describe_losses(losses)}" if losses else "No replica was lost"
    elif is_through:
        text = "The job did all its steps, but is not to be trusted"
    else:
        text = "The job did not come to its end"
    steps = f"{format_count(result.steps)} of {format_count(result.spec.steps)} steps"
    text += f": {steps} in {format_seconds(result.wall_s)}, of which {result.ett or 0:.1%} trained."
    if losses and is_through:
        stalls_s = [each.stall_s for each in result.failures]
        text += f" A failure stopped it for {format_seconds(sum(stalls_s) / losses)}"
        text += "." if losses == 1 else f" in the mean, {format_seconds(max(stalls_s))} at most."
    return text


def _describe_losses(losses: int) -> str:
    """Return "the loss of a replica", or how many were lost."""
    return "the loss of a replica" if losses == 1 else f"{losses:,} losses of replicas"


def _time_section(material: JobMaterial) -> Section | Missing:
    """Return the section about where the job's time went, or why it is missing."""
    result = material.result
    if not result.wall_s:
        return _missing(material, "time", "the job ended before a step was kept")
    blocks: list[Block] = [replicas.legend(result), replicas.whole_job_chart(result)]
    if result.failures:
        blocks += [
            replicas.failures_chart(result.failures),
            replicas.failures_table(result.failures),
        ]
    return Section("time", "Where the time went", blocks)


def _replicas_section(material: JobMaterial) -> Section | Missing:
    """Return the section about what each replica did when, or why it is missing."""
    timeline = material.result.timeline
    if timeline is None:
        return _missing(material, "replicas", "the job ended before its replicas did anything")
    blocks = replicas.timeline_blocks(material.result, timeline)
    return Section("replicas", "Replicas over time", blocks)


def _views_section(material: JobMaterial) -> Section | Missing:
    """Return the section with a table of the views, or why it is missing."""
    views = material.result.views
    if not views:
        return _missing(material, "views", "the coordinator issued no view")
    before: list[str] = []
    rows = []
    for view in views[:_MAX_VIEWS]:
        rows.append(_row(view, before))
        before = member_names(view)
    head = "members", "came", "left", "epoch", "from"
    is_folded, caption = len(views) > _MAX_UNFOLDED_VIEWS, ""
    if is_folded:
        caption = f"{len(views):,} views"
    if len(rows) < len(views):
        caption += f", of which the first {len(rows)} are here and all in result.json"
    blocks: list[Block] = [Table(head, rows, 3, caption, is_folded)]
    if any(any(view.incarnations) for view in views[:_MAX_VIEWS]):
        blocks.append(Text(f"{INCARNATION_LEGEND}.", "quiet"))
    return Section("views", "Views: who trained together", blocks)


def _row(view: ViewMembers, before: list[str]) -> tuple[str, ...]:
    """Return a view's row of the table. `before` are the members of the view before it."""
    now = member_names(view)
    came = [name for name in now if name not in before]
    left = [name for name in before if name not in now]
    return (
        *(replicas.format_members(names) or "-" for names in (now, came, left)),
        format_count(view.epoch),
        format_seconds(view.at_s),
    )


def _counts_section(material: JobMaterial) -> Section | Missing:
    """Return the section with the job's counts, or why it is missing."""
    result = material.result
    work = work_table({"ranks": result.work.ranks, "coordinator": result.work.coordinator})
    if not work.rows:
        return _missing(material, "counts", "the job ended before its work was counted")
    counts = (
        ("steps that were kept", result.steps),
        ("epochs", result.epochs),
        ("replicas lost", len(result.failures)),
        ("wrong sums", result.wrong),
    )
    rows = [(name, format_count(value)) for name, value in counts]
    return Section("counts", "Counts", [Table(("", ""), rows), work])


def _job_environment_section(material: JobMaterial) -> Section:
    """Return the section about the input and the machine."""
    result = material.result
    caveat = LIMITATIONS["loopback"] if result.kind == "measured" else None
    return environment.environment_section(result, caveat)


def _missing(material: JobMaterial, what: str, why: str) -> Missing:
    """Return a note that the section `what` is missing, and why."""
    return Missing(what=what, why=why, next=f"{material.command}, once what failed is mended")


SECTIONS: tuple[Callable[[JobMaterial], Section | Missing], ...] = (
    _verdict_section,
    _time_section,
    _replicas_section,
    _views_section,
    _counts_section,
    _job_environment_section,
)
"""The functions that make the sections, in the page's order."""
