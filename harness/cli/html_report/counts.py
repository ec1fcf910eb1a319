"""The report's section about work, memory and descriptors: the numbers that hold on a cluster,
too.
"""

from collections.abc import Mapping

from emucoll.harness.cli.html_report.loader import Material
from emucoll.harness.cli.html_report.schema import Missing
from emucoll.harness.formatting import format_bytes, format_count, format_seconds
from emucoll.harness.report.model import Block, Section, Table
from emucoll.harness.results.schema import AllGather, RunResult
from emucoll.harness.results.work import Work

_ROLES = "ranks", "root", "store", "controller"


def section(material: Material) -> Section | Missing:
    """Return the section with all counts, or why it is missing: there may be no run, or none
    counted.
    """
    result = material.run
    if result is None:
        return Missing(
            what="counts",
            why="there is no run of the profile's largest size",
            next=f"{material.command} keeps one",
        )
    blocks: list[Block] = [
        table
        for table in (
            _run_work_table(result),
            _memory_table(result),
            _allgathers_table(result.allgathers),
            _groups_table(result),
            _restarts_table(result),
        )
        if table.rows
    ]
    if not blocks:
        return Missing(
            what="counts",
            why="the run ended before its work was counted",
            next=f"{material.command}, once what failed is mended",
        )
    return Section("counts", "Work, memory, descriptors", blocks)


def _run_work_table(result: RunResult) -> Table:
    """Return a table of the run's work by role."""
    roles = {role: getattr(result.work, role) for role in _ROLES}
    times = len(result.restarts)
    if times < 2:
        return work_table(roles)
    return work_table(roles, f"Work: of ranks in the last bring-up, of servers in all {times}")


def work_table(roles: Mapping[str, Work | None], caption: str = "Work") -> Table:
    """Return a table of work with a row for each role whose work was counted."""
    rows = [
        (
            role,
            *map(
                format_count,
                (work.messages, work.bytes, work.connections, work.retries, work.requests),
            ),
            format_count(work.syscalls),
            format_seconds(work.cpu_s),
            format_bytes(work.peak_rss_bytes),
        )
        for role, work in roles.items()
        if work is not None
    ]
    head = (
        *("role", "messages", "bytes", "connections", "retries", "requests", "system calls"),
        *("CPU", "peak memory"),
    )
    return Table(head, rows, caption=caption)


def _memory_table(result: RunResult) -> Table:
    """Return a table of memory and descriptors; values that are not known are left out."""
    memory, descriptors = result.memory, result.descriptors
    held = descriptors.held_per_rank
    whose = "rank" if result.kind == "simulated" else "worker"
    values = (
        ("worker memory per rank", memory.rss_bytes_per_rank, format_bytes),
        ("memory of all processes at their peaks", memory.peak_rss_bytes, format_bytes),
        ("the kernel's sockets beside", memory.kernel_socket_bytes, format_bytes),
        ("descriptors that a rank holds", held, lambda value: f"{value:g}"),
        (f"descriptors of a {whose} at its peak", descriptors.peak_per_worker, format_count),
    )
    rows = [(name, show(value)) for name, value, show in values if value is not None]
    return Table(("memory and descriptors", ""), rows)


def _allgathers_table(gathers: list[AllGather]) -> Table:
    """Return a table with a row for each AllGather."""
    rows = [
        (
            each.name,
            each.phase or "-",
            " ".join(filter(None, (each.flow, each.frames))) or "-",
            format_count(each.record_bytes),
            format_seconds(each.seconds),
            format_count(each.steps) + (f" of {each.of_steps:,}" if _is_partial(each) else ""),
            format_count(each.transfers),
            "-" if each.busbw is None else f"{each.busbw:.3g}",
            format_count(each.wrong),
        )
        for each in gathers
    ]
    head = (
        *("AllGather", "phase", "how", "record bytes", "time", "steps", "blocks"),
        *("busbw, GB/s", "wrong"),
    )
    return Table(head, rows, words=3)


def _groups_table(result: RunResult) -> Table:
    """Return a table with a row for each kind of process group."""
    rows = [
        (
            each.kind,
            *map(format_count, (each.count, each.size)),
            format_seconds(each.seconds),
            *map(format_count, (each.connections, each.requests, each.descriptors, each.wrong)),
        )
        for each in result.groups
    ]
    head = (
        "groups",
        "count",
        "ranks of each",
        "time",
        "connections",
        "requests",
        "descriptors",
        "wrong",
    )
    return Table(head, rows)


def _restarts_table(result: RunResult) -> Table:
    """Return a table with a row for each time that the ranks were brought up."""
    rows = [
        (
            str(number),
            *map(format_seconds, (each.formation_s, each.total_s, each.mean_total_s)),
            *map(format_count, (each.connections, each.retries, each.wrong)),
        )
        for number, each in enumerate(result.restarts)
    ]
    head = ("bring-up", "formation", "total", "mean total", "connections", "retries", "wrong")
    caption = "All else on this page is of the last bring-up, but for what servers did"
    return Table(head, rows, caption=caption)


def _is_partial(gather: AllGather) -> bool:
    """Return whether only some of the AllGather's steps were run."""
    return gather.of_steps is not None and gather.steps != gather.of_steps
