"""Formats the result of a run as text in the style of nccl-tests: comment lines that begin with
`#`, and its columns and units.

Each line that does not begin with `#` is one AllGather, in the format of all_gather_perf (only out
of place, and with two more columns at the end), so that programs which read nccl-tests' output can
read this. The layout is plain ASCII without colours. Everything shown is in the result.
"""

import textwrap
from collections.abc import Iterable, Sequence
from statistics import median, stdev

from emucoll.harness.formatting import printable
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.results.environment import Environment
from emucoll.harness.results.saving import is_saved
from emucoll.harness.results.schema import AllGather, Document, Phase, RunResult
from emucoll.harness.results.storage import RANKS_FILE, RESULT_FILE
from emucoll.harness.results.work import Work
from emucoll.harness.spec.groups import CALLED_INITS, format_groups
from emucoll.harness.spec.run import Spec, format_injection
from emucoll.harness.spec.skew import format_skew
from emucoll.hosts import host_sizes

_WIDTH = 100
"""The columns of a line."""
_NO_VALUE = "-"
"""Stands in a table for a value that is not known."""


def render(result: RunResult, kept_in: str | None = None) -> str:
    """Return the text of a whole run, for stdout; it ends with a newline. `kept_in` is its folder
    in the history.
    """
    blocks = [
        _header_lines(result),
        _hosts_table(result),
        _formation_lines(result),
        _repeat_lines(result),
        _restarts_table(result),
        _allgathers_table(result),
        _phases_table(result),
        _work_table(result),
        _memory_lines(result),
        _simulation_lines(result),
        _groups_table(result),
        _warning_lines(result),
        failure_lines(result),
        _caveat_lines(result),
        _result_files(result) if kept_in is None else saved_lines(result, kept_in, RESULT_FILE),
    ]
    lines: list[str] = []
    for block in filter(None, blocks):
        lines += [*block, "#"]
    return "\n".join(lines[:-1]) + "\n"


def align(rows: Sequence[Sequence[str]], left: int = 1, indent: str = "# ") -> list[str]:
    """Return the rows as lines, with each column as wide as its widest cell. The first `left`
    columns are aligned left, the others right. Control characters in cells are escaped.
    """
    rows = [tuple(map(printable, row)) for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = [
            cell.ljust(width) if column < left else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append((indent + "  ".join(cells)).rstrip())
    return lines


def _header_lines(result: RunResult) -> list[str]:
    """Return the lines about the spec, the machine, the servers and the total time."""
    lines = [] if result.spec is None else _spec_lines(result.spec, result)
    if result.environment is not None:
        lines.append(describe_environment(result.environment))
    real = [f"{role}: {what}" for role, what in result.servers.items() if what != "built-in"]
    if real:
        lines.append(f"real servers {', '.join(map(printable, real))}")
    if result.total_s is not None:
        times = f"total {result.total_s:.3f} s from the start barrier to the last rank done"
        if result.mean_total_s is not None:
            times += f"; a rank's own total {result.mean_total_s:.3f} s in the mean"
        if result.charged_s is not None:
            times += f"; of each, {result.charged_s:.3f} s of local work are charged, not run"
        lines.append(f"{times} ({result.kind})")
    return [each for line in lines for each in wrap_comment(line)]


def _spec_lines(spec: Spec, result: RunResult) -> list[str]:
    """Return the lines that describe what was run, and with which options."""
    window = result.start_window
    lines = [
        f"nranks {spec.nranks} workers {_count(result.workers)} "
        f"ranks-per-host {','.join(map(str, host_sizes(spec.ranks_per_host)))} "
        + _describe_start_window(spec, window),
        f"{_describe_algorithms(spec)} {_describe_servers(spec, result)}".rstrip(),
        f"world {'hosts' if spec.launch else spec.world} IPv{spec.ip} seed {spec.seed} "
        f"deadline {spec.deadline_s:g} s",
    ]
    if drivers := {each.driver for each in result.allgathers if each.driver}:
        driver = "compiled and python" if len(drivers) > 1 or "both" in drivers else drivers.pop()
        lines.append(f"driver {driver}" + " in ring order" * (spec.serve == "in-ring-order"))
    if not spec.nvls:
        lines.append("no-nvls")
    if spec.hop_delay_s:
        within = spec.intra_host_delay_s
        near = "" if within is None else f", {within:g} s within a host"
        lines.append(f"hop-delay {spec.hop_delay_s:g} s{near}")
    if spec.start_skew is not None:
        lines.append(f"start-skew {format_skew(spec.start_skew)}")
    if spec.groups:
        groups = spec.group_layout or format_groups(spec.groups)
        lines.append(f"groups {printable(groups)} by {spec.group_init}")
    if spec.group_init in CALLED_INITS:
        lines.append(f"group-callers {spec.group_callers} group-barrier {spec.group_barrier}")
    if spec.external_ranks:
        lines.append(f"external ranks {' '.join(map(str, spec.external_ranks[:32]))}")
    if spec.inject:
        lines.append(f"injected {' '.join(map(format_injection, spec.inject))}")
    return lines


def _describe_start_window(spec: Spec, window: int | None) -> str:
    """Return how many ranks were let in at once, as text."""
    if window is not None:
        return f"start-window {window} per worker"
    return "all ranks start together" if spec.start_skew is None else "no start-window"


def _describe_servers(spec: Spec, result: RunResult) -> str:
    """Return the root and store that the run had; if it failed before they were known, those that
    the spec asks for.
    """
    values = {name: getattr(spec, name) for name in ("root", "store")}
    has = result.servers or {name for name, value in values.items() if value != "builtin"}
    return " ".join(f"{name} {printable(values[name])}" for name in values if name in has)


def _describe_algorithms(spec: Spec) -> str:
    """Return the plan, or the formation and AllGather, that the spec names."""
    formation = f"formation {printable(spec.formation)}"
    if spec.plan is not None:
        channels = "" if spec.channels is None else f" channels {spec.channels}"
        return f"plan {printable(spec.plan)} {formation}{channels}"
    allgather = printable(spec.allgather or "")
    return f"{formation} allgather {allgather} record {spec.record_bytes} bytes"


def describe_environment(environment: Environment) -> str:
    """Return the software and machine of a run on one line."""
    parts = [
        f"emucoll {environment.version}",
        f"Python {environment.python}",
        environment.loop,
        environment.kernel,
        f"{environment.cores} cores",
    ]
    if environment.cpu_model is not None:
        parts.append(environment.cpu_model)
    if environment.memory_bytes is not None:
        parts.append(f"{_gib(environment.memory_bytes)} of memory")
    if environment.nofile is not None:
        parts.append(f"{environment.nofile} descriptors")
    if environment.load_average is not None:
        parts.append(f"load {environment.load_average:g} before")
    return ", ".join(parts)


def _hosts_table(result: RunResult) -> list[str]:
    """Return what each host ran, and how well its clock is known."""
    if not result.hosts:
        return []
    rows: list[tuple[str, ...]] = [("host", "address", "ranks", "workers", "clock", "")]
    for host in result.hosts:
        counts, clock = (
            map(str, (host.ranks, host.workers)),
            f"+-{host.clock_uncertainty_s * 1e3:.2g} ms",
        )
        rows.append(
            (host.name, " ".join(host.addresses), *counts, clock, "servers" * host.has_servers)
        )
    lines = align(rows, left=2)
    if result.resolution_s is not None:
        lines.append(f"# wall times are rounded to {result.resolution_s * 1e3:g} ms")
    return lines


def _formation_lines(result: RunResult) -> list[str]:
    formation = result.formation
    if formation is None:
        return []
    name = printable(formation.name)
    if formation.seconds is None:
        return [f"# formation {name}: not all ranks formed"]
    line = f"# formation {name}: {_count(result.nranks)} ranks in {formation.seconds:.3f} s"
    if formation.ranks_per_s is not None:
        line += f", {formation.ranks_per_s:.0f} ranks/s"
    if formation.roots is not None and formation.roots > 1:
        line += f", {formation.roots} roots"
    return [line]


def _repeat_lines(result: RunResult) -> list[str]:
    """Return how the times varied, if the run was repeated."""
    if len(result.repeats) < 2:
        return []
    totals = [each.total_s for each in result.repeats]
    formations = [each.formation_s or 0.0 for each in result.repeats]
    return [
        f"# total {median(totals):.4g} s, {describe_spread(totals)}",
        f"# formation {median(formations):.4g} s, {describe_spread(formations)}",
        "# all else describes the last run",
    ]


def describe_spread(seconds: Sequence[float]) -> str:
    """Return the words that follow the median of several times: their range and deviation."""
    low, high = min(seconds), max(seconds)
    return f"median of {len(seconds)}: {low:.3g} to {high:.3g} s, stdev {stdev(seconds):.2g} s"


def _restarts_table(result: RunResult) -> list[str]:
    """Return a table of all bring-ups, if there were several."""
    if not result.restarts:
        return []
    rows: list[tuple[str, ...]] = [
        ("bring-up", "formation", "total", "mean total", "conns", "retries", "#wrong"),
        ("", "(s)", "(s)", "(s)", "", "", ""),
    ]
    for number, each in enumerate(result.restarts):
        times = map(_seconds, (each.formation_s, each.total_s, each.mean_total_s))
        counts = map(_count, (each.connections, each.retries, each.wrong))
        rows.append((str(number), *times, *counts))
    last = "the rest describes the last bring-up; the servers' work and #wrong cover all of them"
    return [*align(rows), f"# {last}"]


def _allgathers_table(result: RunResult) -> list[str]:
    """Return the AllGathers in the format of all_gather_perf, with a table of their deliveries."""
    if not result.allgathers or not result.nranks:
        return []
    head = [
        ("size", "count", "type", "redop", "root", "time", "algbw", "busbw", "#wrong"),
        ("(B)", "(elements)", "", "", "", "(us)", "(GB/s)", "(GB/s)", ""),
    ]
    ranks = result.nranks if result.spec is None else result.spec.ranks_here
    rows = [*head, *(_nccl_tests_row(gather, ranks) for gather in result.allgathers)]
    # Data lines carry no comment sign, and say at their end which AllGather and how much of it.
    names = ["allgather", "", *_gather_names(result.allgathers)]
    steps = ["steps", "", *map(_format_steps, result.allgathers)]
    width = max(map(len, names))
    lines = [
        f"{'# ' if number < len(head) else '  '}{line}  {name:{width}}  {step}".rstrip()
        for number, (line, name, step) in enumerate(
            zip(align(rows, left=0, indent=""), names, steps, strict=True)
        )
    ]
    verdict = "N/A, nothing was verified"
    if result.wrong is not None:
        verdict = f"{result.wrong} {'FAILED' if result.wrong else 'OK'}"
    lines.append(f"# Out of bounds values : {verdict}")
    return [*lines, "#", *_deliveries_table(result.allgathers)]


def _gather_names(gathers: Sequence[AllGather]) -> list[str]:
    """Return the AllGathers' names, with their phases if there are several AllGathers."""
    if len(gathers) == 1:
        return [printable(gathers[0].name)]
    return [printable(f"{gather.name} {gather.phase or ''}".rstrip()) for gather in gathers]


def _nccl_tests_row(gather: AllGather, nranks: int) -> tuple[str, ...]:
    """Return one AllGather as a row of all_gather_perf: `format_bytes` is the size of one rank's
    result, `count` the size of what one rank sends.
    """
    blocks = nranks if gather.transfers is None else gather.transfers // nranks + 1
    return (
        str(blocks * gather.record_bytes),
        str(gather.record_bytes),
        "uint8",
        "none",
        "-1",
        _microseconds(gather.seconds),
        _format_significant(gather.algbw),
        _format_significant(gather.busbw),
        "N/A" if gather.wrong is None else str(gather.wrong),
    )


def _deliveries_table(gathers: Sequence[AllGather]) -> list[str]:
    """Return a table of how the blocks of each AllGather were delivered, and notes about what it
    does not show.
    """
    head = ("allgather", "steps", "blocks", "blocks/s", "reads", "writes", "blocks/read", "flow")
    rows: list[tuple[str, ...]] = [head]
    notes = []
    for gather, name in zip(gathers, _gather_names(gathers), strict=True):
        rows.append(
            (
                name,
                _format_steps(gather) or _NO_VALUE,
                _count(gather.transfers),
                _rate(gather.transfers_per_s),
                _count(gather.reads),
                _count(gather.writes),
                _rate(gather.blocks_per_read),
                _join_words(gather.flow, gather.frames),
            )
        )
        if _is_partial(gather):
            text = f"only the first {_format_steps(gather)} steps ran; nothing is extrapolated"
            notes.append(f"NOTE {gather.name}: {text}")
        if gather.note is not None:
            notes.append(f"NOTE {gather.name}: {gather.note}")
    return align(rows) + [line for note in dict.fromkeys(notes) for line in wrap_comment(note)]


def _is_partial(gather: AllGather) -> bool:
    """Return whether only the first steps of the AllGather were run."""
    known = gather.steps is not None and gather.of_steps is not None
    return known and gather.steps != gather.of_steps


def _format_steps(gather: AllGather) -> str:
    """Return the number of steps that were run, and of how many if not all were."""
    if gather.steps is None:
        return ""
    return f"{gather.steps} of {gather.of_steps}" if _is_partial(gather) else str(gather.steps)


def _phases_table(result: RunResult) -> list[str]:
    """Return a table of the phases, indented by what they are within, with the sum of their
    means.
    """
    if not result.phases:
        return []
    rows: list[tuple[str, ...]] = [
        ("phase", "mean", "p50", "p99", "max", "cpu", "kind"),
        ("", "(s)", "(s)", "(s)", "(s)", "(s, all)", ""),
    ]
    # A short run's phases would all be 0.000.
    decimals = 3 if result.mean_total_s is None or result.mean_total_s >= 1 else 6
    names = {phase.name for phase in result.phases}
    outside = [p for p in result.phases if p.within is not None and p.within not in names]
    rows += [
        _phase_row("  " * depth, phase, decimals)
        for depth, phase in _phases_with_depth(result.phases)
    ]
    total = _seconds(result.mean_total_s, decimals)
    rows.append(("mean total", total, "", "", "", "", "the sum of those not indented"))
    # Admission, say, is outside a rank's own total: it takes no part in the sum.
    rows += [_phase_row("outside it: ", phase, decimals) for phase in outside]
    # The last column is text: flush left, as its heading.
    width = max(len(row[-1]) for row in rows)
    return align([(*row[:-1], row[-1].ljust(width)) for row in rows])


def _phase_row(prefix: str, phase: Phase, decimals: int) -> tuple[str, ...]:
    numbers = (phase.mean_s, phase.p50_s, phase.p99_s, phase.max_s, phase.cpu_s)
    cells = (_seconds(number, decimals) for number in numbers)
    return (prefix + printable(phase.name), *cells, phase.kind)


def _phases_with_depth(phases: Sequence[Phase]) -> list[tuple[int, Phase]]:
    """Return the phases with their depth, each phase after the one that contains it, otherwise in
    the given order.
    """
    ordered: list[tuple[int, Phase]] = []

    def descend(within: str | None, depth: int) -> None:
        for phase in phases:
            if phase.within == within:
                ordered.append((depth, phase))
                if phase.name != within and depth < len(phases):
                    descend(phase.name, depth + 1)

    descend(None, 0)
    return ordered


def _work_table(result: RunResult) -> list[str]:
    roles = {
        "ranks": result.work.ranks,
        "root": result.work.root,
        "store": result.work.store,
        "controller": result.work.controller,
    }
    rows: list[tuple[str, ...]] = [
        (
            "work",
            "messages",
            "bytes",
            "conns",
            "retries",
            "requests",
            "syscalls",
            "cpu",
            "peak rss",
        ),
        ("", "", "", "", "", "", "", "(s)", "(MiB)"),
    ]
    rows += [_work_row(role, work) for role, work in roles.items() if work is not None]
    return align(rows) + _hot_key_lines(result) if len(rows) > 2 else []


def _hot_key_lines(result: RunResult) -> list[str]:
    """Return a line about the keys that were requested at least once for every two ranks. One
    reader per key is normal, and not mentioned.
    """
    asked = [
        f"{each.key!r} {each.requests} times"
        for each in result.hot_keys
        if each.requests >= (result.nranks or 0) / 2 > 1
    ]
    return wrap_comment(f"the store was asked for {', '.join(asked)}") if asked else []


def _work_row(role: str, work: Work) -> tuple[str, ...]:
    counts = (work.messages, work.bytes, work.connections, work.retries, work.requests)
    peak = _NO_VALUE if work.peak_rss_bytes is None else f"{work.peak_rss_bytes / 2**20:.1f}"
    return (role, *map(_count, counts), _count(work.syscalls), _seconds(work.cpu_s), peak)


def _memory_lines(result: RunResult) -> list[str]:
    memory, descriptors = result.memory, result.descriptors
    parts = []
    if memory.rss_bytes_per_rank is not None:
        parts.append(f"{memory.rss_bytes_per_rank / 2**10:.2f} KiB of worker per rank")
    if memory.peak_rss_bytes is not None:
        parts.append(f"{_gib(memory.peak_rss_bytes)} in all processes at their peaks")
    if memory.kernel_socket_bytes is not None:
        parts.append(f"{_gib(memory.kernel_socket_bytes)} in the kernel's sockets beside")
    lines = wrap_comment(f"memory {', '.join(parts)}") if parts else []
    parts = []
    if descriptors.held_per_rank is not None:
        parts.append(f"{descriptors.held_per_rank:g} held per rank")
    if descriptors.peak_per_worker is not None:
        whose = "in a worker at its peak"
        if result.spec is not None and result.spec.world == "virtual":
            whose = "in a rank at its peak"
        parts.append(f"{descriptors.peak_per_worker} {whose}")
    return lines + ([f"# descriptors {', '.join(parts)}"] if parts else [])


def _simulation_lines(result: RunResult) -> list[str]:
    took = result.simulation
    if took is None:
        return []
    return wrap_comment(
        f"simulated in {took.seconds:.1f} s of this machine's time, {took.events} events, "
        f"{_gib(took.peak_rss_bytes)} of its memory; trace {result.trace_hash}"
    )


def _groups_table(result: RunResult) -> list[str]:
    if not result.groups:
        return []
    rows: list[tuple[str, ...]] = [
        ("group", "count", "size", "time", "conns", "requests", "#wrong", "descriptors"),
        ("", "", "(ranks)", "(s)", "", "", "", ""),
    ]
    for group in result.groups:
        shape = (printable(group.kind), str(group.count), str(group.size), _seconds(group.seconds))
        rows.append(
            (
                *shape,
                *map(_count, (group.connections, group.requests, group.wrong, group.descriptors)),
            )
        )
    return align(rows)


def _warning_lines(result: RunResult) -> list[str]:
    lines = []
    for warning in result.warnings:
        lines += wrap_comment(f"WARNING {warning.code}: {warning.text}")
    return lines


def _caveat_lines(result: RunResult) -> list[str]:
    """Return the lines about what the run's times do not show."""
    told = caveat_text(result)
    return [] if told is None else wrap_comment(f"What this cannot tell: {told}")


def caveat_text(result: RunResult) -> str | None:
    """Return a text about what the run's times say of a real cluster, and what they do not; None if
    no time was measured.
    """
    if result.total_s is None or result.kind != "measured":
        return None
    cores = "these" if result.environment is None else str(result.environment.cores)
    text = (
        f"wall time on {cores} cores is the sum of all ranks' work, not a cluster's time. Counts, "
        "bytes and the kernel's part of the CPU carry over to a cluster, seconds do not."
    )
    if result.saturated:
        text += " This run was saturated: the harness's own CPU was the limit."
    return text


def _result_files(result: RunResult) -> list[str]:
    """Return a line that names the files of the result."""
    if result.spec is None:
        return []
    if result.spec.out is None:
        return ["# Result: not kept (--out DIR keeps it and every rank's times)"]
    if not is_saved(result):
        return ["# Result: not kept"]
    out = printable(result.spec.out).rstrip("/")
    if not result.phases:
        return [f"# Result: {out}/{RESULT_FILE}"]
    return [f"# Result: {out}/{RESULT_FILE}, every rank's times: {out}/{RANKS_FILE}"]


def wrap_comment(text: str) -> list[str]:
    """Return `text` as comment lines, with all lines after the first indented."""
    lines = textwrap.wrap(
        printable(" ".join(text.split())),
        _WIDTH - 4,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [f"# {line}" if number == 0 else f"#   {line}" for number, line in enumerate(lines)]


def _join_words(*words: str | None) -> str:
    """Join the words that are known with spaces."""
    return " ".join(word for word in words if word is not None) or _NO_VALUE


def _count(value: int | None) -> str:
    return _NO_VALUE if value is None else str(value)


def _rate(value: float | None) -> str:
    """Return a rate with three significant digits, or as a whole number from 100 on."""
    if value is None:
        return _NO_VALUE
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def _seconds(value: float | None, decimals: int = 3) -> str:
    return _NO_VALUE if value is None else f"{value:.{decimals}f}"


def _format_significant(value: float | None) -> str:
    """Return three significant digits: the two decimals of nccl-tests would show 0.00 for small
    records.
    """
    return "N/A" if value is None else f"{value:.3g}"


def _microseconds(seconds: float | None) -> str:
    """Return the time in microseconds, with the precision that nccl-tests uses."""
    if seconds is None:
        return "N/A"
    value = seconds * 1e6
    if value >= 10_000:
        return f"{value:.0f}"
    return f"{value:.1f}" if value >= 100 else f"{value:.2f}"


def _gib(size_bytes: int) -> str:
    return f"{size_bytes / 2**30:.2f} GiB"


def join_blocks(blocks: Iterable[Sequence[str]]) -> str:
    """Join blocks of lines into one text, with an empty comment line between two blocks. Empty
    blocks are left out.
    """
    lines: list[str] = []
    for block in filter(None, blocks):
        lines += [*block, "#"]
    return "\n".join(lines[:-1]) + "\n"


def saved_lines(
    document: Document, out: str | None, result: str, report: str | None = None
) -> list[str]:
    """Return a line that says where a result and its report were saved, or that they were not."""
    if out is None:
        return ["# Result: not kept (--out DIR keeps it)"]
    if not is_saved(document):
        return [f"# Result: not kept whole in {printable(out)}"]
    folder = printable(out).rstrip("/")
    beside = "" if report is None else f", report: {folder}/{report}"
    return [f"# Result: {folder}/{result}{beside}"]


def saved_picture_lines(
    document: Document, out: str | None, result: str, picture: str
) -> list[str]:
    """Return a line that says where a result and its picture were saved, or that they were not."""
    if out is None:
        return ["# Result: not kept (--out DIR keeps it, with a picture over n)"]
    if not is_saved(document):
        return [f"# Result: not kept whole in {printable(out)}"]
    folder = printable(out).rstrip("/")
    return [f"# Result: {folder}/{result}, picture: {folder}/{picture}"]
