"""Builds the sections of a run's page that need only its result: the verdict, the time by phase,
and the counts. `html_ranks` and `html_servers` build those that need its recording.
"""

from msgspec.structs import asdict

from emucoll.harness.formatting import (
    format_bytes,
    format_count,
    format_or_dash,
    format_seconds,
    pluralize,
)
from emucoll.harness.report import charts
from emucoll.harness.report.answer import as_sentence
from emucoll.harness.report.common import work_table
from emucoll.harness.report.failure import failure_blocks
from emucoll.harness.report.model import Block, Chart, Missing, Row, Section, Table, Text
from emucoll.harness.report.phase_colours import Colours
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
    "This machine's CPU was the limit, so a real cluster would take a different time. "
    "The counts of messages and bytes would be the same."
)
_MAX_NAME_LENGTH = 32
"""The most characters of a phase's name that the chart shows; the table shows the whole name."""
_STATISTIC_SYMBOLS = {
    "p50": ("line-ns-open", 18),  # taller than the bar, so that it shows on a dark one
    "p99": ("diamond-open", 10),
    "max": ("x-thin-open", 10),
}
"""The symbol that marks each statistic on a phase's bar, and its size. Colours are for phases."""


def longest_phases(*runs: RunResult | None) -> list[str]:
    """Return the names of the runs' phases, by the longest time that any rank spent in them."""
    phases = [phase for run in runs if run is not None for phase in run.phases]
    phases.sort(key=lambda phase: -(phase.max_s or phase.mean_s or 0.0))
    return [phase.name for phase in phases]


def verdict_section(result: RunResult) -> Section:
    """Return the first section of a run's HTML report: a summary if the run finished, warnings if
    the harness's CPU was saturated or an accept queue overflowed, and any failure.
    """
    blocks: list[Block] = []
    if result.total_s is not None:
        blocks.append(Text(_verdict_text(result), look="lead"))
        blocks.append(_longest_phase_text(result))
    if result.saturated:
        blocks.append(Text(_SATURATED_NOTE))
    overflows = (warning for warning in result.warnings if warning.code == QUEUE_WARNING)
    blocks += [Text(warning.text, look="bad") for warning in overflows]
    return Section("verdict", "Verdict", blocks + failure_blocks(result))


def shortened_gathers(result: RunResult) -> list[AllGather]:
    """Return the AllGathers of which only the first steps were run (`--steps`)."""
    return [gather for gather in result.allgathers if _is_shortened(gather)]


def _is_shortened(gather: AllGather) -> bool:
    return gather.steps is not None and gather.of_steps not in (None, gather.steps)


def _verdict_text(result: RunResult) -> str:
    """Return the total time, whether it covers all steps, and whether the data was right."""
    kind = "" if result.kind is None else f" ({result.kind})"
    ranks = pluralize(result.nranks or 0, "rank")
    sentences = [f"{ranks} took {format_seconds(result.total_s)}{kind}."]
    if shortened := shortened_gathers(result):
        longest = max(shortened, key=lambda gather: gather.of_steps or 0)
        which = "the AllGather" if len(result.allgathers) == 1 else longest.phase or longest.name
        text = f"Only {longest.steps:,} of the {longest.of_steps:,} steps of {which} ran"
        if len(shortened) > 1:
            text += (
                f", and --steps also shortened {pluralize(len(shortened) - 1, 'other AllGather')}"
            )
        sentences.append(f"{text}. A whole initialization would take longer.")
    verified = (gather for gather in result.allgathers if gather.wrong is not None)
    if result.program is not None:
        sentences.append(as_sentence(summarize_program(result.program)))
    elif result.wrong:
        sentences.append(f"{pluralize(result.wrong, 'block')} arrived with wrong bytes.")
    elif blocks := sum(gather.transfers or 0 for gather in verified):
        sentences.append(f"emucoll verified {pluralize(blocks, 'block')}, and none was wrong.")
    sentences.append("The run succeeded." if result.ok else "The run failed.")
    return " ".join(sentences)


def _longest_phase_text(result: RunResult) -> Text | None:
    """Return which phase took longest, and how much of a rank's time that is."""
    largest = largest_phase(result)
    if largest is None or largest.mean_s is None:
        return None
    text = f"The longest phase was {largest.name}. "
    text += f"The average rank spent {format_seconds(largest.mean_s)} in it"
    if result.mean_total_s:
        text += f", or {largest.mean_s / result.mean_total_s:.0%} of its time"
    # `largest.mean_s` is the self time, which matters if the phase is the parent of others.
    if any(phase.within == largest.name for phase in result.phases):
        text += ", not counting the phases inside it"
    # emucoll's own barrier is never the largest phase, but is mentioned if it took longer.
    for phase in result.phases:
        if phase.name in EMUCOLL_ONLY_PHASES and (phase.mean_s or 0.0) > largest.mean_s:
            text += f". Ranks also waited {format_seconds(phase.mean_s)} in {phase.name}"
            text += ", which a real job does not have"
    return Text(f"{text}.")


def phases_section(result: RunResult, colours: Colours, command: str) -> Section | Missing:
    """Return an HTML report's section with a chart and a table of the time by phase. If the run has
    no phases, return a note that suggests repeating it with the command line `command`.
    """
    if not result.phases:
        why = "the run ended before its phases could be told"
        return Missing.after_failure("time", why, command)
    timed = [phase for phase in result.phases if phase.mean_s is not None]
    all_names = {phase.name for phase in result.phases}
    blocks: list[Block] = [_phases_chart(timed, all_names, colours), _phases_table(result)]
    note = "The means of the outermost phases add up to the average rank's total time"
    if result.mean_total_s is not None:
        note += f", {format_seconds(result.mean_total_s)}"
    if any(phase.within not in (None, *all_names) for phase in timed):
        note += ". A phase marked (outside) is not part of that total"
    blocks.append(Text(f"{note}.", look="quiet"))
    if barriers := [phase.name for phase in timed if phase.name in EMUCOLL_ONLY_PHASES]:
        note = f"Only emucoll has {barriers[0]}, in which a rank waits until the whole ring has "
        note += "formed. In a real job, the rank would wait in the first AllGather instead."
        blocks.append(Text(note, look="quiet"))
    return Section("time", "Time by phase", blocks)


def _phases_chart(phases: list[Phase], all_names: set[str], colours: Colours) -> Chart:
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
            marker=charts.flat_fill([colours.get(phase.name, charts.OTHER) for phase in phases]),
            showlegend=False,  # its entry would have the colour of the first phase
            hovertemplate="%{y}: mean %{x:.4g} s<extra></extra>",
        )
    ]
    for name, (symbol, size) in _STATISTIC_SYMBOLS.items():
        x = [getattr(phase, f"{name}_s") for phase in phases]
        outline = {"color": charts.TEXT, "width": 1.5}
        marker = {"symbol": symbol, "size": size, "color": charts.TEXT, "line": outline}
        hover = f"%{{y}}: {name} %{{x:.4g}} s<extra></extra>"
        traces.append(
            charts.scatter("markers", name=name, x=x, y=rows, marker=marker, hovertemplate=hover)
        )
    figure = charts.figure(
        traces,
        "seconds per rank (the bar is the mean)",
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
    head = ("phase", "part of", "kind", "mean", "p50", "p99", "max", "CPU time of all ranks")
    return Table(head, rows, text_columns=3)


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
    caption = "Totals of all ranks. A retry is a call that came too early or lost a race."
    table = Table((*head, "sent", "received", "mean wait"), rows, text_columns=3, caption=caption)
    cpu = f"The program's own code used {format_seconds(program.cpu_s)} of CPU time (measured)."
    return Section(
        "program", "Calls by source line", [table.unless_empty(), Text(cpu, look="quiet")]
    )


def counts_section(result: RunResult | None, command: str) -> Section | Missing:
    """Return the tables of work, memory and descriptors: the numbers that hold on a cluster, too.

    Without data, return a note that suggests the command line `command`. `result` is None if
    `emucoll profile` has kept no run.
    """
    if result is None:
        return Missing("counts", why=NO_LARGEST_RUN, next=f"{command} keeps one")
    caption = "Work"
    if len(result.restarts) > 1:  # with --restarts, this lists every bring-up of all ranks
        caption += f" of the ranks in the last start, and of servers in all {len(result.restarts)}"
    tables = (
        work_table(asdict(result.work), caption),
        _memory_table(result),
        _allgathers_table(result.allgathers),
        _groups_table(result.groups),
        _restarts_table(result.restarts),
    )
    if not any(table.rows for table in tables):
        return Missing.after_failure("counts", "the run ended before its work was counted", command)
    return Section("counts", "Work and memory", [table for table in tables if table.rows])


def _memory_table(result: RunResult) -> Table:
    """Return a table of memory and descriptors; values that are not known are left out."""
    memory, descriptors = result.memory, result.descriptors
    # A simulation has no worker processes, so its peak is that of a single rank.
    holder = "rank" if result.kind == "simulated" else "worker"
    entries = (
        ("worker memory per rank", memory.rss_bytes_per_rank, format_bytes),
        ("sum of the peak memory of all processes", memory.peak_rss_bytes, format_bytes),
        ("kernel memory for sockets", memory.kernel_socket_bytes, format_bytes),
        ("open descriptors per rank", descriptors.held_per_rank, lambda value: f"{value:g}"),
        (f"peak descriptors per {holder}", descriptors.peak_per_worker, format_count),
    )
    rows = [(name, formatter(value)) for name, value, formatter in entries if value is not None]
    return Table(("resource", "amount"), rows, caption="Memory and file descriptors")


def _allgathers_table(gathers: list[AllGather]) -> Table:
    """Return a row for each AllGather, with its time, its traffic and its wrong blocks."""
    rows = []
    for gather in gathers:
        steps = format_count(gather.steps)
        if _is_shortened(gather):
            steps += f" of {gather.of_steps:,}"
        setup = gather.name, gather.phase, describe_flow(gather), format_count(gather.record_bytes)
        traffic = steps, format_count(gather.transfers), format_or_dash(gather.busbw, ".3g")
        rows.append((*setup, format_seconds(gather.seconds), *traffic, format_count(gather.wrong)))
    head = ("AllGather", "phase", "mode", "record bytes", "time", "steps", "blocks", "busbw, GB/s")
    return Table((*head, "wrong blocks"), rows, text_columns=3, caption="AllGathers")


def _groups_table(groups: list[Group]) -> Table:
    """Return a row for each kind of process group."""
    counters = ("connections", "requests", "descriptors", "wrong")
    rows = []
    for group in groups:
        shape = format_count(group.count), format_count(group.size)
        counts = (format_count(getattr(group, counter)) for counter in counters)
        rows.append((group.kind, *shape, format_seconds(group.seconds), *counts))
    head = ("kind", "groups", "ranks per group", "time", *counters)
    return Table(head, rows, caption="Process groups")


def _restarts_table(bring_ups: list[BringUp]) -> Table:
    """Return a row for each time that the ranks were brought up."""
    rows: list[Row] = []
    for number, bring_up in enumerate(bring_ups):
        times = (bring_up.formation_s, bring_up.total_s, bring_up.mean_total_s)
        counts = (bring_up.connections, bring_up.retries, bring_up.wrong)
        rows.append((number, *map(format_seconds, times), *map(format_count, counts)))
    head = ("start", "formation", "total", "mean total", "connections", "retries", "wrong")
    caption = "Restarts. Except for the servers' work, the rest of this page shows the last start."
    return Table(head, rows, caption=caption)
