"""Builds the sections of a run's page that need only its result: the verdict, the time by phase,
and the counts. `html_ranks` and `html_servers` build those that need its recording.
"""

from msgspec.structs import asdict

from emucoll.harness.formatting import format_bytes, format_count, format_or_dash, format_seconds
from emucoll.harness.report import charts
from emucoll.harness.report.common import work_table
from emucoll.harness.report.failure import failure_blocks
from emucoll.harness.report.model import Block, Chart, Missing, Row, Section, Table, Text
from emucoll.harness.results.phases import EMUCOLL_ONLY_PHASES, largest_phase
from emucoll.harness.results.program import ProgramResult
from emucoll.harness.results.program_lines import name_line
from emucoll.harness.results.schema import AllGather, BringUp, Group, Phase, RunResult
from emucoll.harness.runtime.failure.accept_queues import QUEUE_WARNING
from emucoll.harness.runtime.program_report import summarize_program
from emucoll.harness.runtime.report import describe_flow

NO_LARGEST_RUN = "there is no run of the profile's largest size"
"""The reason why a profile's page lacks the sections about a single run."""
_SATURATED_NOTE = (
    "This run was saturated: the harness's own CPU was the limit, so its wall times are not a "
    "cluster's. Counts, bytes and the kernel's part of the CPU carry over, seconds do not."
)
_MAX_NAME_LENGTH = 32
"""The most characters of a phase's name that the chart shows; the table shows the whole name."""
_STATISTIC_MARKERS = {
    "p50": ("line-ns-open", charts.TEXT),
    "p99": ("diamond", charts.PALETTE[1]),
    "max": ("x-thin-open", charts.PALETTE[6]),
}
"""The symbol and colour that mark each statistic on a phase's bar."""


def verdict_section(result: RunResult) -> Section:
    """Return the first section of a run's HTML report: a summary if the run finished, warnings if
    the harness's CPU was saturated or an accept queue overflowed, and any failure.
    """
    blocks: list[Block] = [
        None if result.total_s is None else Text(_verdict_text(result), look="lead"),
        Text(_SATURATED_NOTE, look="bad") if result.saturated else None,
        *(
            Text(warning.text, look="bad")
            for warning in result.warnings
            if warning.code == QUEUE_WARNING
        ),
    ]
    return Section("verdict", "Verdict", blocks + failure_blocks(result))


def _verdict_text(result: RunResult) -> str:
    """Return a sentence about the total time, the longest phase, and the number of wrong blocks."""
    kind = "" if result.kind is None else f" ({result.kind})"
    text = f"{format_count(result.nranks)} ranks took {format_seconds(result.total_s)}"
    text += f" to the last one done{kind}"
    largest = largest_phase(result)
    if largest is not None and largest.mean_s is not None:
        mean = format_seconds(largest.mean_s)
        text += f"; the largest phase was {largest.name}, {mean} in the mean"
        # `largest.mean_s` is the self time, which matters if the phase is the parent of others.
        if any(phase.within == largest.name for phase in result.phases):
            text += " without the phases within it"
        if result.mean_total_s:
            text += f", {largest.mean_s / result.mean_total_s:.0%} of a rank's own total"
        # emucoll's own barrier is never the largest phase, but is mentioned if it took longer.
        text += _note_longer_barrier(result.phases, largest.mean_s)
    if result.program is not None:
        text += f"; {summarize_program(result.program)}"
    elif result.wrong is not None:  # None if the AllGathers' blocks were not verified
        text += f"; {format_count(result.wrong)} blocks were wrong"
    return f"{text}. {'All is well.' if result.ok else 'It failed.'}"


def _note_longer_barrier(phases: list[Phase], largest_s: float) -> str:
    """Return a note if the barrier that only emucoll has took longer than `largest_s`, else ""."""
    for phase in phases:
        if phase.name in EMUCOLL_ONLY_PHASES and (phase.mean_s or 0.0) > largest_s:
            barrier = f"{phase.name}, {format_seconds(phase.mean_s)}"
            return f" (emucoll's own barrier aside: {barrier} until the last rank had formed)"
    return ""


def phases_section(result: RunResult, command: str) -> Section | Missing:
    """Return an HTML report's section with a chart and a table of the time by phase. If the run has
    no phases, return a note that suggests repeating it with the command line `command`.
    """
    if not result.phases:
        why = "the run ended before its phases could be told"
        return Missing.after_failure("time", why, command)
    timed = [phase for phase in result.phases if phase.mean_s is not None]
    all_names = {phase.name for phase in result.phases}
    blocks: list[Block] = [_phases_chart(timed, all_names), _phases_table(result)]
    if barriers := [phase.name for phase in timed if phase.name in EMUCOLL_ONLY_PHASES]:
        note = f"{barriers[0]} is emucoll's own: there a rank waits until all have formed. "
        note += "In a real job it would wait in the first AllGather instead."
        blocks.append(Text(note, look="quiet"))
    return Section("time", "Time by phase", blocks)


def _phases_chart(phases: list[Phase], all_names: set[str]) -> Chart:
    """Return a chart with a bar for each phase's mean, and marks for its median, p99 and maximum.
    `all_names` names all phases of the run, including those that have no time and so no bar.
    """

    def label(name: str, parent: str | None) -> str:
        """Return a phase's label. A nested phase is indented, by trailing spaces since labels are
        flush right. A `parent` that is not a phase means that the time is outside a rank's total.
        """
        name = charts.escape_label(name)
        if parent is None:
            return name
        return f"{name}  " if parent in all_names else f"(outside) {name}"

    # Only the ticks are shortened, because plotly would merge rows with equal names.
    rows = [label(phase.name, phase.within) for phase in phases]
    ticks = [label(_shorten(phase.name), phase.within) for phase in phases]
    traces = [
        charts.horizontal_bars(
            name="mean",
            x=[phase.mean_s for phase in phases],
            y=rows,
            marker={"color": "var(--accent)"},
            hovertemplate="%{y}: mean %{x:.4g} s<extra></extra>",
        )
    ]
    for name, (symbol, colour) in _STATISTIC_MARKERS.items():
        x = [getattr(phase, f"{name}_s") for phase in phases]
        outline = {"color": colour, "width": 2}
        marker = {"symbol": symbol, "size": 11, "color": colour, "line": outline}
        hover = f"%{{y}}: {name} %{{x:.4g}} s<extra></extra>"
        traces.append(
            charts.scatter("markers", name=name, x=x, y=rows, marker=marker, hovertemplate=hover)
        )
    figure = charts.figure(
        traces,
        "seconds of one rank",
        yaxis=charts.ROWS_FROM_TOP | {"tickvals": rows, "ticktext": ticks},
        legend=charts.LEGEND_ABOVE,
        margin={"t": 40},
        bargap=0.35,
    )
    return Chart("phases", figure, charts.bar_chart_height_px(len(phases)))


def _shorten(name: str) -> str:
    """Cut a long name in the middle, to leave room for the bars."""
    half = _MAX_NAME_LENGTH // 2
    return name if len(name) <= _MAX_NAME_LENGTH else f"{name[:half]}…{name[-half:]}"


def _phases_table(result: RunResult) -> Table:
    """Return a table of the phases with all their statistics."""
    rows = []
    for phase in result.phases:
        times = (phase.mean_s, phase.p50_s, phase.p99_s, phase.max_s, phase.cpu_s)
        rows.append((phase.name, phase.within, phase.kind, *map(format_seconds, times)))
    caption = "The means of phases within nothing add up to a rank's own total"
    if result.mean_total_s is not None:
        caption += f", {format_seconds(result.mean_total_s)} in the mean"
    head = ("phase", "within", "kind", "mean", "p50", "p99", "max", "CPU, all ranks")
    return Table(head, rows, text_columns=3, caption=caption)


def program_section(program: ProgramResult) -> Section:
    """Return a table of everything that a user's program has called, by the line of its source."""
    rows = []
    for call in program.calls:
        counts = (call.calls, call.retries, call.requests, call.connections)
        rows.append(
            (
                name_line(call.location, call.function),
                call.code,
                call.operation,
                *map(format_count, counts),
                *map(format_bytes, (call.sent_bytes, call.received_bytes)),
                format_seconds(call.wait_s / call.calls),
            )
        )
    head = ("line", "code", "operation", "calls", "retries", "requests", "connections")
    caption = "Summed over all ranks. Retries are calls that came too early or lost a race"
    table = Table((*head, "sent", "received", "mean wait"), rows, text_columns=3, caption=caption)
    cpu = f"The program's own code took {format_seconds(program.cpu_s)} of CPU in all (measured)."
    return Section("program", "Calls by line", [table.unless_empty(), Text(cpu, look="quiet")])


def counts_section(result: RunResult | None, command: str) -> Section | Missing:
    """Return the tables of work, memory and descriptors: the numbers that hold on a cluster, too.

    Without data, return a note that suggests the command line `command`. `result` is None if
    `emucoll profile` has kept no run.
    """
    if result is None:
        return Missing("counts", why=NO_LARGEST_RUN, next=f"{command} keeps one")
    caption = "Work"
    if len(result.restarts) > 1:  # with --restarts, this lists every bring-up of all ranks
        caption += f": of ranks in the last bring-up, of servers in all {len(result.restarts)}"
    tables = (
        work_table(asdict(result.work), caption),
        _memory_table(result),
        _allgathers_table(result.allgathers),
        _groups_table(result.groups),
        _restarts_table(result.restarts),
    )
    if not any(table.rows for table in tables):
        return Missing.after_failure("counts", "the run ended before its work was counted", command)
    return Section("counts", "Work, memory, descriptors", [table for table in tables if table.rows])


def _memory_table(result: RunResult) -> Table:
    """Return a table of memory and descriptors; values that are not known are left out."""
    memory, descriptors = result.memory, result.descriptors
    # A simulation has no worker processes, so its peak is that of a single rank.
    holder = "rank" if result.kind == "simulated" else "worker"
    entries = (
        ("worker memory per rank", memory.rss_bytes_per_rank, format_bytes),
        ("memory of all processes at their peaks", memory.peak_rss_bytes, format_bytes),
        ("the kernel's sockets beside", memory.kernel_socket_bytes, format_bytes),
        ("descriptors that a rank holds", descriptors.held_per_rank, lambda value: f"{value:g}"),
        (f"descriptors of a {holder} at its peak", descriptors.peak_per_worker, format_count),
    )
    rows = [(name, formatter(value)) for name, value, formatter in entries if value is not None]
    return Table(("memory and descriptors", ""), rows)


def _allgathers_table(gathers: list[AllGather]) -> Table:
    """Return a row for each AllGather, with its time, its traffic and its wrong blocks."""
    rows = []
    for gather in gathers:
        steps = format_count(gather.steps)
        if gather.of_steps not in (None, gather.steps):  # only the first steps were run (--steps)
            steps += f" of {gather.of_steps:,}"
        setup = gather.name, gather.phase, describe_flow(gather), format_count(gather.record_bytes)
        traffic = steps, format_count(gather.transfers), format_or_dash(gather.busbw, ".3g")
        rows.append((*setup, format_seconds(gather.seconds), *traffic, format_count(gather.wrong)))
    head = ("AllGather", "phase", "how", "record bytes", "time", "steps", "blocks", "busbw, GB/s")
    return Table((*head, "wrong"), rows, text_columns=3)


def _groups_table(groups: list[Group]) -> Table:
    """Return a row for each kind of process group."""
    counters = ("connections", "requests", "descriptors", "wrong")
    rows = []
    for group in groups:
        shape = format_count(group.count), format_count(group.size)
        counts = (format_count(getattr(group, counter)) for counter in counters)
        rows.append((group.kind, *shape, format_seconds(group.seconds), *counts))
    return Table(("groups", "count", "ranks of each", "time", *counters), rows)


def _restarts_table(bring_ups: list[BringUp]) -> Table:
    """Return a row for each time that the ranks were brought up."""
    rows: list[Row] = []
    for number, bring_up in enumerate(bring_ups):
        times = (bring_up.formation_s, bring_up.total_s, bring_up.mean_total_s)
        counts = (bring_up.connections, bring_up.retries, bring_up.wrong)
        rows.append((number, *map(format_seconds, times), *map(format_count, counts)))
    head = ("bring-up", "formation", "total", "mean total", "connections", "retries", "wrong")
    caption = "All else on this page is of the last bring-up, but for what servers did"
    return Table(head, rows, caption=caption)
