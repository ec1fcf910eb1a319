"""The tables of a run's report.

Each line that does not begin with `#` is one AllGather, in the format of all_gather_perf (only out
of place, and with two more columns at the end), so that programs which read nccl-tests' output can
read this.
"""

from collections.abc import Iterator, Mapping, Sequence
from statistics import median, stdev

from msgspec.structs import asdict

from emucoll.harness.formatting import (
    as_sentence,
    format_bytes,
    format_count,
    format_duration,
    format_or_dash,
    format_significant,
    join_words,
)
from emucoll.harness.report.common import work_table
from emucoll.harness.report.model import Block, Row, Table, Text
from emucoll.harness.results.phases import EMUCOLL_ONLY_PHASES
from emucoll.harness.results.schema import AllGather, BringUp, Group, Host, Phase, RunResult

_OUTSIDE_NOTES = {
    "admission": " In admission, a rank waits for its turn to start.",
    "loop": " The row named loop shows the CPU time of the workers' event loops.",
}
_MODE_MEANINGS = {
    "lockstep": "the ranks exchange blocks one step at a time",
    "cut-through": "a rank forwards blocks as soon as they arrive",
    "sized": "each block is preceded by its size",
    "bare": "blocks have no header",
}


def nccl_tests_table(result: RunResult) -> Block:
    """Return the AllGathers in the format of all_gather_perf, each followed by its name and steps.

    `size` is the size of one rank's result, and `count` the size of what one rank sends. As in
    nccl-tests, a last line gives the number of wrong values.
    """
    if not result.allgathers or not result.nranks:
        return None
    # The blocks that external ranks received are not counted, so these ranks are left out.
    nranks = result.nranks if result.spec is None else result.spec.ranks_here
    head = ["size\n(B)", "count\n(elements)", "type", "redop", "root", "time\n(us)"]
    head += ["algbw\n(GB/s)", "busbw\n(GB/s)", "#wrong", "allgather", "steps"]
    rows = []
    for gather, name in zip(result.allgathers, _gather_names(result.allgathers), strict=True):
        # A rank ends up with the blocks that it has received, and its own.
        blocks = nranks if gather.transfers is None else gather.transfers // nranks + 1
        # An AllGather has no reduction and no root, which nccl-tests shows as `none` and -1.
        buffer = (blocks * gather.record_bytes, gather.record_bytes, "uint8", "none", -1)
        rows.append((*buffer, *_nccl_tests_measurements(gather), name, _format_steps(gather)))
    verdict = "N/A, nothing was verified"
    if result.wrong is not None:
        verdict = f"{result.wrong} {'FAILED' if result.wrong else 'OK'}"
    table = Table(
        head, rows, text_columns=0, extra_text_columns=("allgather", "steps"), is_data=True
    )
    return [table, f"Out of bounds values : {verdict}"]


def _nccl_tests_measurements(gather: AllGather) -> Row:
    """Return the cells time, algbw, busbw and #wrong, with N/A for what is not known."""
    return (
        "N/A" if gather.seconds is None else _format_microseconds(gather.seconds * 1e6),
        # The two decimals of nccl-tests would show 0.00 GB/s for small records.
        *("N/A" if rate is None else f"{rate:.3g}" for rate in (gather.algbw, gather.busbw)),
        "N/A" if gather.wrong is None else gather.wrong,
    )


def _format_microseconds(microseconds: float) -> str:
    """Return a time with the precision that nccl-tests uses."""
    if microseconds >= 10_000:
        return f"{microseconds:.0f}"
    return f"{microseconds:.1f}" if microseconds >= 100 else f"{microseconds:.2f}"


def _gather_names(gathers: Sequence[AllGather]) -> list[str]:
    """Return the AllGathers' names, with their phases if there are several AllGathers."""
    if len(gathers) == 1:
        return [gathers[0].name]
    return [f"{gather.name} {gather.phase or ''}".rstrip() for gather in gathers]


def deliveries_table(gathers: Sequence[AllGather]) -> Block:
    """Return a table of how the blocks of each AllGather were delivered, followed by notes."""
    head = ("AllGather", "steps", "blocks", "blocks/s", "reads", "writes", "blocks/read", "mode")
    rows, notes = [], []
    for gather, name in zip(gathers, _gather_names(gathers), strict=True):
        mode = " ".join(filter(None, (gather.flow, gather.frames))) or None
        blocks = gather.transfers, format_significant(gather.transfers_per_s)
        calls = gather.reads, gather.writes, format_significant(gather.blocks_per_read)
        rows.append((name, _format_steps(gather) or None, *blocks, *calls, mode))
        if gather.note is not None:
            notes.append(f"{gather.name}: {as_sentence(gather.note)}")
    modes = {word for gather in gathers for word in (gather.flow, gather.frames)}
    legend = " ".join(
        f"In the mode {mode}, {meaning}."
        for mode, meaning in _MODE_MEANINGS.items()
        if mode in modes
    )
    return [
        Table(head, rows),
        Text(legend, look="quiet") if legend else None,
        *dict.fromkeys(notes),  # each note only once
    ]


def is_partial(gather: AllGather) -> bool:
    """Return whether only the first steps of the AllGather were run."""
    steps_run, all_steps = gather.steps, gather.of_steps
    return steps_run is not None and all_steps is not None and steps_run != all_steps


def _format_steps(gather: AllGather) -> str:
    """Return the number of steps that were run, and of how many if not all were."""
    if gather.steps is None:
        return ""
    return f"{gather.steps} of {gather.of_steps}" if is_partial(gather) else str(gather.steps)


def phases_table(result: RunResult) -> Block:
    """Return the phases' times, with nested phases indented, and notes on how to read them."""
    # With three decimals, a short run's phases would all be 0.000.
    decimals = 3 if result.mean_total_s is None or result.mean_total_s >= 1 else 6

    def row(name: str, phase: Phase) -> Row:
        times = (phase.mean_s, phase.p50_s, phase.p99_s, phase.max_s, phase.cpu_s)
        return (name, *(_format_time(time, decimals) for time in times), phase.kind)

    rows = [row("  " * depth + phase.name, phase) for depth, phase in _walk_phases(result.phases)]
    rows.append(("mean total", _format_time(result.mean_total_s, decimals), "", "", "", "", ""))
    # `within` names a phase's parent, and is None at the top level. A parent that is not itself a
    # phase marks time outside a rank's total, such as the wait for its start.
    parents = {None, *(phase.name for phase in result.phases)}
    outside = [phase for phase in result.phases if phase.within not in parents]
    rows += [row(f"(outside) {phase.name}", phase) for phase in outside]
    note = "The mean total is the sum of the phases that are not indented."
    if outside:
        note += " It does not include the phases that are marked (outside)."
    note += "".join(_OUTSIDE_NOTES.get(phase.name, "") for phase in outside)
    for phase in result.phases:
        if phase.name in EMUCOLL_ONLY_PHASES:
            note += (
                f" Only emucoll has {phase.name}, in which a rank waits until the whole ring has "
                "formed. In a real job, the rank would wait in the first AllGather instead."
            )
    head = ("phase", "mean\n(s)", "p50\n(s)", "p99\n(s)", "max\n(s)", "CPU of all\n(s)", "kind")
    return [Table(head, rows, extra_text_columns=("kind",)), Text(note, look="quiet")]


def _walk_phases(
    phases: Sequence[Phase], parent: str | None = None, depth: int = 0
) -> Iterator[tuple[int, Phase]]:
    """Yield the phases within `parent` depth first, each with its depth."""
    for phase in phases:
        if phase.within == parent:
            yield depth, phase
            if phase.name != parent and depth < len(phases):  # guards against cyclic nesting
                yield from _walk_phases(phases, phase.name, depth + 1)


def repeats_table(times_by_name: Mapping[str, Sequence[float]]) -> Table:
    """Return how the times of `--repeat` varied. There are no rows for a single run."""
    rows = []
    for name, times in times_by_name.items():
        if len(times) > 1:
            figures = median(times), min(times), max(times), stdev(times), times[-1]
            rows.append((name, *map(format_duration, figures)))
    return Table(("time", "median", "min", "max", "stdev", "last run"), rows, caption="Repeats")


def work_tables(result: RunResult) -> list[Block]:
    """Return the tables of what ranks, servers, groups and hosts have used."""
    return [
        [work_table(asdict(result.work)), _describe_hot_keys(result)],
        _memory_table(result),
        _groups_table(result.groups),
        _restarts_table(result.restarts),
        _hosts_table(result.hosts, result.resolution_s),
    ]


def _describe_hot_keys(result: RunResult) -> str | None:
    """Name the store's keys that got at least half as many requests as there are ranks."""
    threshold = (result.nranks or 0) / 2
    hot_keys = [hot_key for hot_key in result.hot_keys if hot_key.requests >= threshold]
    # With up to two ranks a single request would reach the threshold, and that is normal for a key.
    if not hot_keys or threshold <= 1:
        return None
    requests = [f"{hot_key.key!r} {hot_key.requests:,} times" for hot_key in hot_keys]
    return f"The store was asked for {join_words(requests)}."


def _memory_table(result: RunResult) -> Table:
    """Return a table of memory and descriptors; values that are not known are left out."""
    memory, descriptors = result.memory, result.descriptors
    # A simulation has no worker processes, so its peak is that of a single rank.
    holder = "rank" if result.kind == "simulated" else "worker"
    memory_per_rank = "memory per rank" if result.workers is None else "worker memory per rank"
    entries = (
        (memory_per_rank, memory.rss_bytes_per_rank, format_bytes),
        ("sum of the peak memory of all processes", memory.peak_rss_bytes, format_bytes),
        ("kernel memory for sockets", memory.kernel_socket_bytes, format_bytes),
        (
            "open descriptors per rank",
            descriptors.held_per_rank,
            lambda value: f"{round(value, 2):g}",
        ),
        (f"peak descriptors per {holder}", descriptors.peak_per_worker, format_count),
    )
    rows = [(name, formatter(value)) for name, value, formatter in entries if value is not None]
    return Table(("resource", "amount"), rows)


def _groups_table(groups: Sequence[Group]) -> Table:
    rows = []
    for group in groups:
        counts = group.connections, group.requests, group.wrong, group.descriptors
        rows.append((group.kind, group.count, group.size, _format_time(group.seconds), *counts))
    head = ("kind", "groups", "size", "time\n(s)", "connections", "requests")
    return Table((*head, "wrong blocks", "descriptors"), rows, caption="Process groups")


def _restarts_table(starts: Sequence[BringUp]) -> Table:
    rows = []
    for number, start in enumerate(starts):
        times = map(_format_time, (start.formation_s, start.total_s, start.mean_total_s))
        rows.append((number, *times, start.connections, start.retries, start.wrong))
    head = ("start", "formation\n(s)", "total\n(s)", "mean total\n(s)", "connections", "retries")
    caption = (
        "Restarts. The other tables describe the last start, except that the servers' work and the "
        "wrong blocks are counted over all starts."
    )
    return Table((*head, "wrong blocks"), rows, caption=caption)


def _hosts_table(hosts: Sequence[Host], resolution_s: float | None) -> Table:
    """Return what each host ran, and the uncertainty of its clock."""
    rows = []
    for host in hosts:
        name = f"{host.name} (servers)" if host.has_servers else host.name
        clock = f"{host.clock_uncertainty_s * 1e3:.2g} ms"
        rows.append((name, " ".join(host.addresses), host.ranks, host.workers, clock))
    caption = "Hosts"
    if resolution_s is not None:
        caption += f". Their clocks differ, so wall times are rounded to {resolution_s * 1e3:g} ms."
    head = ("host", "address", "ranks", "workers", "clock error")
    return Table(head, rows, text_columns=2, caption=caption)


def _format_time(seconds: float | None, decimals: int = 3) -> str:
    return format_or_dash(seconds, f".{decimals}f")
