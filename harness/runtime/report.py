"""Formats the result of a run as text in the style of nccl-tests.

Each line that does not begin with `#` is one AllGather, in the format of all_gather_perf (only out
of place, and with two more columns at the end), so that programs which read nccl-tests' output can
read this. The layout is plain ASCII without colours. Everything shown is in the result.
"""

from collections.abc import Iterator, Sequence
from statistics import median, stdev

from msgspec.structs import asdict

from emucoll.harness.formatting import format_gib, format_or_dash, format_significant, printable
from emucoll.harness.report.common import (
    describe_environment,
    saved_line,
    warning_notes,
    work_counts,
)
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.report.model import Line, Part, Row, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.results.saving import is_saved
from emucoll.harness.results.schema import AllGather, BringUp, Group, Phase, RunResult
from emucoll.harness.results.storage import RANKS_FILE, RESULT_FILE
from emucoll.harness.runtime.library import report as library_report
from emucoll.harness.runtime.program_report import calls_table, describe_program
from emucoll.harness.spec.groups import NEW_GROUP_INITS, format_groups
from emucoll.harness.spec.layouts import describe_release
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import format_skew
from emucoll.hosts import host_sizes

_MAX_EXTERNAL_RANKS_SHOWN = 32


def render_run(result: RunResult, kept_in: str | None = None) -> str:
    """Return the full report of a run for stdout, in the style of nccl-tests. `kept_in` is the
    folder in which the history of runs has saved it, if any.
    """
    caveat = describe_caveat(result)
    is_library = result.spec is not None and result.spec.library is not None
    # Percentiles over one rank say nothing, so its timers have a table of their own.
    has_one_real_rank = result.library is not None and result.library.real_ranks == 1
    return render_text(
        _header(result),
        _hosts_table(result),
        *(library_report.library_parts(result) if is_library else [_formation_line(result)]),
        _repeat_lines(result),
        _restarts_table(result.restarts),
        None if is_library else _nccl_tests_table(result),
        _deliveries_table(result.allgathers) if result.nranks and not is_library else None,
        None if has_one_real_rank else _phases_table(result),
        _work_table(result),
        _program_parts(result),
        [_describe_memory(result), _describe_descriptors(result)],
        _describe_simulation(result),
        _groups_table(result.groups),
        warning_notes(result),
        failure_lines(result),
        None if caveat is None else f"What this cannot tell: {caveat}",
        [
            _result_files_line(result) if kept_in is None else saved_line(result, kept_in),
            library_report.logs_line(result),
        ],
    )


def _program_parts(result: RunResult) -> Part:
    """Return what a user's program has done, by the line of its source."""
    if result.program is None or not result.nranks:
        return None
    return [calls_table(result.program), describe_program(result.program, result.nranks)]


def _header(result: RunResult) -> list[str]:
    """Return the lines about the spec, the machine, the servers and the total time."""
    lines = [] if result.spec is None else _spec_lines(result.spec, result)
    if result.environment is not None:
        lines.append(describe_environment(result.environment))
    # A real server is NCCL's root or PyTorch's store, in place of emucoll's built-in one.
    real = [f"{role}: {server}" for role, server in result.servers.items() if server != "built-in"]
    if real:
        lines.append(f"real servers {', '.join(map(printable, real))}")
    if result.total_s is not None and result.spec is not None and result.library is not None:
        lines.append(library_report.total_line(result.total_s, result.spec))
    elif result.total_s is not None:
        times = f"total {result.total_s:.3f} s from the start barrier to the last rank done"
        if result.mean_total_s is not None:
            times += f"; a rank's own total {result.mean_total_s:.3f} s in the mean"
        # Charged work is not run: a time that is known beforehand is added to every rank's.
        if result.charged_s is not None:
            times += f"; of each, {result.charged_s:.3f} s of local work are charged, not run"
        lines.append(f"{times} ({result.kind})")
    return lines


def _spec_lines(spec: Spec, result: RunResult) -> list[str]:
    """Return the lines that describe what was run: three for every run, and one for each further
    option that is in effect. Most are worded like the flags of `emucoll run`.
    """
    # A start window limits how many ranks bootstrap at once. Without one all start together, unless
    # --start-skew delays some.
    start = "all ranks start together" if spec.start_skew is None else "no start-window"
    if result.start_window is not None:
        start = f"start-window {result.start_window} per worker"
    lines = [
        f"nranks {spec.nranks} workers {format_or_dash(result.workers)} "
        f"ranks-per-host {','.join(map(str, host_sizes(spec.ranks_per_host)))} {start}",
        f"{_describe_algorithms(spec)} {_describe_servers(spec, result)}".rstrip(),
        f"world {'hosts' if spec.launch else spec.world} IPv{spec.ip} seed {spec.seed} "
        f"deadline {spec.deadline_s:g} s",
    ]
    if spec.library is not None:
        lines = library_report.spec_lines(spec)
    # The driver is the loop that ran an AllGather's steps: "compiled", "python" or "both".
    if drivers := {gather.driver for gather in result.allgathers if gather.driver}:
        driver = "compiled and python" if len(drivers) > 1 or "both" in drivers else drivers.pop()
        order = " in ring order" if spec.serve == "in-ring-order" else ""
        lines.append(f"driver {driver}{order}")
    if not spec.nvls:
        lines.append("no-nvls")
    if spec.hop_delay_s:
        local_s = spec.intra_host_delay_s
        within_host = "" if local_s is None else f", {local_s:g} s within a host"
        lines.append(f"hop-delay {spec.hop_delay_s:g} s{within_host}")
    if spec.start_skew is not None:
        lines.append(f"start-skew {format_skew(spec.start_skew)}")
    if spec.groups:
        groups = spec.group_layout or format_groups(spec.groups)
        lines.append(f"groups {printable(groups)} by {spec.group_init}")
        lines += describe_release(spec.group_layout or "")
    if spec.group_init in NEW_GROUP_INITS:  # the ranks call PyTorch's `new_group`
        lines.append(f"group-callers {spec.group_callers} group-barrier {spec.group_barrier}")
    if external := spec.external_ranks[:_MAX_EXTERNAL_RANKS_SHOWN]:
        lines.append(f"external ranks {' '.join(map(str, external))}")
    if spec.inject:
        lines.append(f"injected {' '.join(map(str, spec.inject))}")
    return lines


def _describe_servers(spec: Spec, result: RunResult) -> str:
    """Name the root and store that the run used. If it failed before they were known, name those
    that the spec sets explicitly.
    """
    servers = {"root": spec.root, "store": spec.store}
    used = result.servers or {role for role, server in servers.items() if server != "builtin"}
    return " ".join(f"{role} {printable(servers[role])}" for role in servers if role in used)


def _describe_algorithms(spec: Spec) -> str:
    """Return the plan, or the formation and AllGather, that the spec names."""
    if spec.program is not None:
        return f"program {printable(spec.program)}{' charge-cpu' if spec.charge_cpu else ''}"
    formation = f"formation {printable(spec.formation)}"
    if spec.plan is not None:  # a plan is a whole initialization, and brings its own AllGathers
        channels = "" if spec.channels is None else f" channels {spec.channels}"
        return f"plan {printable(spec.plan)} {formation}{channels}"
    allgather = printable(spec.allgather or "")
    return f"{formation} allgather {allgather} record {spec.record_bytes} bytes"


def _hosts_table(result: RunResult) -> Part:
    """Return what each host of a multi-host run ran, and the uncertainty of its clock."""
    if not result.hosts:
        return None
    rows = []
    for host in result.hosts:
        clock = f"+-{host.clock_uncertainty_s * 1e3:.2g} ms"
        servers = "servers" if host.has_servers else ""
        rows.append((host.name, " ".join(host.addresses), host.ranks, host.workers, clock, servers))
    table = Table(("host", "address", "ranks", "workers", "clock", ""), rows, text_columns=2)
    if result.resolution_s is None:  # the step to which times are rounded, since clocks differ
        return table
    return [table, f"wall times are rounded to {result.resolution_s * 1e3:g} ms"]


def _formation_line(result: RunResult) -> Line | None:
    """Return how long ring formation (bootstrap) took."""
    formation = result.formation
    if formation is None:
        return None
    if formation.seconds is None:
        return Line(f"formation {formation.name}: not all ranks formed")
    text = f"{format_or_dash(result.nranks)} ranks in {formation.seconds:.3f} s"
    if formation.ranks_per_s is not None:
        text += f", {formation.ranks_per_s:.0f} ranks/s"
    if formation.roots is not None and formation.roots > 1:
        text += f", {formation.roots} roots"
    return Line(f"formation {formation.name}: {text}")


def _repeat_lines(result: RunResult) -> list[str]:
    """Return how the times varied, if the run was repeated."""
    if len(result.repeats) < 2:
        return []
    totals = [repeat.total_s for repeat in result.repeats]
    name, times = "formation", [repeat.formation_s or 0.0 for repeat in result.repeats]
    if result.library is not None:
        name, times = (
            "a real rank's CPU",
            [repeat.library_cpu_s or 0.0 for repeat in result.repeats],
        )
    return [
        f"total {median(totals):.4g} s, {_describe_spread(totals)}",
        *([] if result.program else [f"{name} {median(times):.4g} s, {_describe_spread(times)}"]),
        "all else describes the last run",
    ]


def _describe_spread(seconds: Sequence[float]) -> str:
    """Return the words that follow the median of several times: their range and deviation."""
    low, high = min(seconds), max(seconds)
    return f"median of {len(seconds)}: {low:.3g} to {high:.3g} s, stdev {stdev(seconds):.2g} s"


def _restarts_table(bring_ups: Sequence[BringUp]) -> Part:
    """Return a row for each time that the ranks were brought up, if they were restarted."""
    head = ("bring-up", "formation\n(s)", "total\n(s)", "mean total\n(s)", "conns", "retries")
    rows = []
    for number, bring_up in enumerate(bring_ups):
        times = map(_format_time, (bring_up.formation_s, bring_up.total_s, bring_up.mean_total_s))
        rows.append((number, *times, bring_up.connections, bring_up.retries, bring_up.wrong))
    note = "the rest describes the last bring-up; the servers' work and #wrong cover all of them"
    return [Table((*head, "#wrong"), rows), note] if rows else None


def _nccl_tests_table(result: RunResult) -> Part:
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


def _deliveries_table(gathers: Sequence[AllGather]) -> Part:
    """Return a table of how the blocks of each AllGather were delivered, followed by notes."""
    head = ("allgather", "steps", "blocks", "blocks/s", "reads", "writes", "blocks/read", "flow")
    rows, notes = [], []
    for gather, name in zip(gathers, _gather_names(gathers), strict=True):
        steps = _format_steps(gather)
        blocks = gather.transfers, format_significant(gather.transfers_per_s)
        calls = gather.reads, gather.writes, format_significant(gather.blocks_per_read)
        rows.append((name, steps or None, *blocks, *calls, describe_flow(gather)))
        if is_partial(gather):
            text = f"only the first {steps} steps ran; nothing is extrapolated"
            notes.append(f"NOTE {gather.name}: {text}")
        if gather.note is not None:
            notes.append(f"NOTE {gather.name}: {gather.note}")
    return [Table(head, rows).unless_empty(), *dict.fromkeys(notes)]  # each note only once


def describe_flow(gather: AllGather) -> str | None:
    """Return how an AllGather's blocks travelled (`lockstep` or `cut-through`) and how they were
    framed (`sized` or `bare`), such as `lockstep sized`; None if neither is known.
    """
    return " ".join(filter(None, (gather.flow, gather.frames))) or None


def is_partial(gather: AllGather) -> bool:
    """Return whether only the first steps of the AllGather were run."""
    steps_run, all_steps = gather.steps, gather.of_steps
    return steps_run is not None and all_steps is not None and steps_run != all_steps


def _format_steps(gather: AllGather) -> str:
    """Return the number of steps that were run, and of how many if not all were."""
    if gather.steps is None:
        return ""
    return f"{gather.steps} of {gather.of_steps}" if is_partial(gather) else str(gather.steps)


def _phases_table(result: RunResult) -> Table | None:
    """Return the phases' times, with nested phases indented, and the sum of their means."""
    if not result.phases:
        return None
    # With three decimals, a short run's phases would all be 0.000.
    decimals = 3 if result.mean_total_s is None or result.mean_total_s >= 1 else 6

    def row(prefix: str, phase: Phase) -> Row:
        """Return a phase's row of the table, with `prefix` before its name."""
        times = (phase.mean_s, phase.p50_s, phase.p99_s, phase.max_s, phase.cpu_s)
        return (prefix + phase.name, *(_format_time(time, decimals) for time in times), phase.kind)

    rows = [row("  " * depth, phase) for depth, phase in _walk_phases(result.phases)]
    total = _format_time(result.mean_total_s, decimals)
    rows.append(("mean total", total, "", "", "", "", "the sum of those not indented"))
    # `within` names a phase's parent, and is None at the top level. A parent that is not itself a
    # phase marks time outside a rank's total, such as the wait for its start.
    parents = {None, *(phase.name for phase in result.phases)}
    rows += [row("outside it: ", phase) for phase in result.phases if phase.within not in parents]
    head = ("phase", "mean\n(s)", "p50\n(s)", "p99\n(s)", "max\n(s)", "cpu\n(s, all)", "kind")
    return Table(head, rows, extra_text_columns=("kind",))


def _walk_phases(
    phases: Sequence[Phase], parent: str | None = None, depth: int = 0
) -> Iterator[tuple[int, Phase]]:
    """Yield the phases within `parent` depth first, each with its depth."""
    for phase in phases:
        if phase.within == parent:
            yield depth, phase
            if phase.name != parent and depth < len(phases):  # guards against cyclic nesting
                yield from _walk_phases(phases, phase.name, depth + 1)


def _work_table(result: RunResult) -> Part:
    """Return a table of the counted work by role (ranks, root, store, controller), and a line about
    the store's most requested keys.
    """
    counters = ("messages", "bytes", "conns", "retries", "requests", "syscalls")
    rows = []
    for role, work in asdict(result.work).items():
        if work is not None:
            peak_mib = None if work.peak_rss_bytes is None else f"{work.peak_rss_bytes / 2**20:.1f}"
            rows.append((role, *work_counts(work), _format_time(work.cpu_s), peak_mib))
    table = Table(("work", *counters, "cpu\n(s)", "peak rss\n(MiB)"), rows)
    return [table, _describe_hot_keys(result)] if rows else None


def _describe_hot_keys(result: RunResult) -> str | None:
    """Name the store's keys that got at least half as many requests as there are ranks."""
    threshold = (result.nranks or 0) / 2
    hot_keys = [hot_key for hot_key in result.hot_keys if hot_key.requests >= threshold]
    # With up to two ranks a single request would reach the threshold, and that is normal for a key.
    if not hot_keys or threshold <= 1:
        return None
    requests = (f"{hot_key.key!r} {hot_key.requests} times" for hot_key in hot_keys)
    return f"the store was asked for {', '.join(requests)}"


def _describe_memory(result: RunResult) -> str | None:
    """Return a line about the memory that the run used; None if nothing of it was measured."""
    memory, parts = result.memory, []
    if result.library is not None:  # its own lines have the memory
        return None
    if memory.rss_bytes_per_rank is not None:
        parts.append(f"{memory.rss_bytes_per_rank / 2**10:.2f} KiB of worker per rank")
    if memory.peak_rss_bytes is not None:
        parts.append(f"{format_gib(memory.peak_rss_bytes)} in all processes at their peaks")
    if memory.kernel_socket_bytes is not None:
        parts.append(f"{format_gib(memory.kernel_socket_bytes)} in the kernel's sockets beside")
    return f"memory {', '.join(parts)}" if parts else None


def _describe_descriptors(result: RunResult) -> str | None:
    """Return a line about the run's open file descriptors; None if they were not counted."""
    descriptors, parts = result.descriptors, []
    if descriptors.held_per_rank is not None:
        parts.append(f"{round(descriptors.held_per_rank, 2):g} held per rank")
    if descriptors.peak_per_worker is not None:
        # A simulation has no worker processes, so its peak is that of a single rank.
        holder = "rank" if result.spec is not None and result.spec.world == "virtual" else "worker"
        parts.append(f"{descriptors.peak_per_worker} in a {holder} at its peak")
    return f"descriptors {', '.join(parts)}" if parts else None


def _describe_simulation(result: RunResult) -> str | None:
    """Return what a run in virtual time has cost this machine."""
    if (cost := result.simulation) is None:
        return None
    return (
        f"simulated in {cost.seconds:.1f} s of this machine's time, {cost.events} events, "
        f"{format_gib(cost.peak_rss_bytes)} of its memory; trace {result.trace_hash}"
    )


def _groups_table(groups: Sequence[Group]) -> Table | None:
    """Return a row for each kind of process group."""
    counters = ("conns", "requests", "#wrong", "descriptors")
    rows = []
    for group in groups:
        counts = group.connections, group.requests, group.wrong, group.descriptors
        rows.append((group.kind, group.count, group.size, _format_time(group.seconds), *counts))
    return Table(("group", "count", "size\n(ranks)", "time\n(s)", *counters), rows).unless_empty()


def describe_caveat(result: RunResult) -> str | None:
    """Explain which numbers of a measured run apply to a real cluster; None for other runs."""
    if result.total_s is None or result.kind != "measured":
        return None
    if result.library is not None:
        return library_report.describe_caveat(result.library)
    cores = "these" if result.environment is None else str(result.environment.cores)
    text = (
        f"wall time on {cores} cores is the sum of all ranks' work, not a cluster's time. Counts, "
        "bytes and the kernel's part of the CPU carry over to a cluster, seconds do not."
    )
    if result.saturated:
        text += " This run was saturated: the harness's own CPU was the limit."
    return text


def _result_files_line(result: RunResult) -> Line | None:
    """Return a line that names the files which --out has saved, or says that none were."""
    if result.spec is None:
        return None
    if result.spec.out is None:
        return Line("Result: not kept (--out DIR keeps it and every rank's times)")
    if not is_saved(result):
        return Line("Result: not kept")
    out = result.spec.out.rstrip("/")
    rank_times = f", every rank's times: {out}/{RANKS_FILE}" if result.phases else ""
    return Line(f"Result: {out}/{RESULT_FILE}{rank_times}")


def _format_time(seconds: float | None, decimals: int = 3) -> str:
    return format_or_dash(seconds, f".{decimals}f")
