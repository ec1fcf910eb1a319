"""Render the results of `emucoll ft` as text.

Lines that begin with `#` are for people. Each other line is one row of data, such as a failure. The
text shows what the result holds, and nothing is computed here.
"""

from emucoll.harness.formatting import format_number, pluralize, printable, short_seconds
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.resilience.ft.schema import (
    FtResult,
    FuzzResult,
    GridResult,
    ReplicaFailure,
    ViewMembers,
)
from emucoll.harness.resilience.ft.spec import FtSpec, format_fault
from emucoll.harness.results.schema import Document
from emucoll.harness.results.storage import RESULT_FILE
from emucoll.harness.runtime.report import align, join_blocks, saved_lines, wrap_comment
from emucoll.harness.runtime.short_report import UNKNOWN, render_short
from emucoll.harness.spec.units import format_time

MAX_VIEWS_SHOWN = 12
"""The number of views that are listed. The result holds all of them."""
LIMITATIONS = {
    "loopback": "replicas here share a few cores, and steps of many ranks take longer than a "
    "cluster's. Timeouts, views and who heals whom carry over, seconds of work do not.",
    "virtual": "time is simulated: what a message costs is as the cluster's model has it, and a "
    "step computes for as long as --step-time says.",
}
"""The limits of each world's results, as printed at the end."""
INCARNATION_LEGEND = "R.N is replica R after its Nth restart; a view may still name a dead process"
_STALL_PARTS = "detect", "view", "reconfigure", "heal", "repeat", "restart"
"""The parts of a stall, in the order of the columns."""


def render_ft(result: FtResult) -> str:
    """Return the text of a job's result for stdout. It ends with a newline."""
    spec = result.spec
    if spec is None:
        return ""
    if result.wall_s is None:
        return join_blocks(
            [
                ["# no step was kept"],
                _warnings(result),
                failure_lines(result),
                saved_lines(result, spec.out, RESULT_FILE),
            ]
        )
    return join_blocks(
        [
            _head(result, spec),
            _failures_table(result.failures),
            _restore_lines(result),
            _breakdown_table(result),
            _views_table(result),
            _warnings(result),
            failure_lines(result),
            wrap_comment(f"What this cannot tell: {LIMITATIONS[spec.world]}"),
            saved_lines(result, spec.out, RESULT_FILE),
        ]
    )


def render_short_ft(result: FtResult) -> str:
    """Return the short answer about a job, for a terminal."""
    spec = result.spec
    assert spec is not None, "a job that has begun has a spec"
    time, longest = "no step was kept", "no stall: no replica was lost"
    if result.wall_s is not None:
        time = (
            f"{short_seconds(result.wall_s)} ({result.kind}), {result.ett or 0:.1%} of it trained"
        )
    if result.failures:
        worst = max(result.failures, key=lambda each: each.stall_s)
        part = max(_STALL_PARTS, key=lambda name: getattr(worst.parts, name))
        longest = f"a stall of {short_seconds(worst.stall_s)} for replica {worst.replica}"
        longest += f", most of it: {part}" if worst.stall_s else ""
    elif result.wall_s is None:
        longest = UNKNOWN
    failures = pluralize(len(result.failures), "failure")
    return render_short(
        result,
        worked=f"{result.steps} steps through {failures}; states equal, no wrong sum",
        ran=f"{pluralize(spec.replicas, 'replica')} of "
        f"{pluralize(spec.ranks_per_replica, 'rank')}, policy {spec.policy}",
        time=time,
        longest=longest,
    )


def _head(result: FtResult, spec: FtSpec) -> list[str]:
    """Return the lines that say what ran, and how well it trained."""
    assert result.wall_s is not None
    lines = wrap_comment(
        f"fault-tolerant job: {pluralize(spec.replicas, 'replica')} of "
        f"{pluralize(spec.ranks_per_replica, 'rank')}, "
        f"{result.steps} of {spec.steps} steps of {format_time(spec.step_time_s)}, policy "
        f"{printable(spec.policy)}"
    )
    share = f"{100 * (result.ett or 0):.1f}%"
    states = "equal" if result.states_equal else "DIFFERENT"
    until = "" if result.steps == spec.steps else " until the job ended"
    lines += wrap_comment(
        f"{result.wall_s:.3f} s{until}, of which {share} trained; "
        f"{pluralize(result.epochs or 0, 'epoch')}, states {states}, {result.wrong} wrong sums"
    )
    return lines


def _failures_table(failures: list[ReplicaFailure]) -> list[str]:
    """Return the table of lost replicas, with the stall of each by cause."""
    if not failures:
        return ["# no replica was lost"]
    rows = [
        ("replica", "lost", "back", "stall", *_STALL_PARTS),
        ("", *["(s)"] * (3 + len(_STALL_PARTS))),
    ]
    for each in failures:
        times = [
            each.at_s,
            each.back_s,
            each.stall_s,
            *(getattr(each.parts, p) for p in _STALL_PARTS),
        ]
        rows.append((str(each.replica), *("-" if s is None else f"{s:.3f}" for s in times)))
    lines = align(rows, left=0)
    # Rows of data do not begin with `#`.
    return lines[:2] + [f" {line[1:]}" for line in lines[2:]]


def _restore_lines(result: FtResult) -> list[str]:
    """Return the lines about returns to a checkpoint."""
    return [
        line
        for each in result.restores
        for line in wrap_comment(
            f"at {each.at_s:.3f} s nobody had the job's state any more: it went back to the "
            f"checkpoint after {each.to_step} steps, and did {each.lost_steps} again"
        )
    ]


def _breakdown_table(result: FtResult) -> list[str]:
    """Return the table of productive, degraded and stalled time."""
    assert result.parts is not None and result.wall_s is not None
    rows = [("where the time went", "(s)", "")]
    texts = {
        "productive": "steps that were kept",
        "degraded": "capacity that was lost meanwhile",
        "stall": "no progress",
    }
    for name, text in texts.items():
        seconds = getattr(result.parts, name)
        rows.append((text, f"{seconds:.3f}", f"{100 * seconds / result.wall_s:.1f}%"))
    return align(rows)


def _views_table(result: FtResult) -> list[str]:
    """Return the table of the first MAX_VIEWS_SHOWN views."""
    rows = [("epoch", "from (s)", "members")]
    for view in result.views[:MAX_VIEWS_SHOWN]:
        members = " ".join(member_names(view))
        rows.append((str(view.epoch), format_number(round(view.at_s, 3)), members))
    width = max(len(row[2]) for row in rows)
    lines = align([(*row[:2], row[2].ljust(width)) for row in rows], left=0)
    left = len(result.views) - MAX_VIEWS_SHOWN
    if left > 0:
        lines.append(f"# and {left} more")
    if any(any(view.incarnations) for view in result.views[:MAX_VIEWS_SHOWN]):
        lines.append(f"# {INCARNATION_LEGEND}")
    return lines


def member_names(view: ViewMembers) -> list[str]:
    """Return the names of a view's members: `2`, or `2.1` for replica 2 after its first restart."""
    incarnations = view.incarnations or [0] * len(view.replicas)
    return [
        f"{replica}.{incarnation}" if incarnation else str(replica)
        for replica, incarnation in zip(view.replicas, incarnations, strict=False)
    ]


def _warnings(result: Document) -> list[str]:
    """Return the lines of all warnings."""
    texts = (f"WARNING {each.code}: {each.text}" for each in result.warnings)
    return [line for text in texts for line in wrap_comment(text)]


def render_fuzz(result: FuzzResult) -> str:
    """Return the text of a fuzzing result for stdout. It ends with a newline."""
    spec = result.spec
    assert spec is not None and result.seconds is not None
    head = wrap_comment(
        f"{pluralize(result.schedules or 0, 'job')} of {spec.replicas} replicas × "
        f"{spec.ranks_per_replica} ranks, {spec.steps} steps, with random faults, policy "
        f"{printable(spec.policy)}: simulated in {result.seconds:.0f} s"
    )
    head += wrap_comment(
        "nothing was broken" if result.ok else f"BROKEN in {result.violated}; one of each kind:"
    )
    found = [
        line
        for each in result.violations
        for line in (*wrap_comment(f"seed {each.seed}: {each.what}"), f" {each.command}")
    ]
    return join_blocks([head, found])


def render_grid(result: GridResult) -> str:
    """Return the text of a comparison for stdout, with one line for each choice. It ends with a
    newline.
    """
    spec = result.spec
    assert spec is not None and result.job_length_s is not None
    faults = " ".join(f"--inject {format_fault(fault)}" for fault in spec.inject)
    head = wrap_comment(
        f"{len(result.rows)} choices for a job of {pluralize(spec.ranks_per_replica, 'rank')} per "
        f"replica, policy {printable(spec.policy)}, simulated on {printable(spec.cluster)}: "
        f"{faults}"
    )
    head += wrap_comment(
        f"ett and GPU-hours: {result.failures_per_1000_node_days:g} failures per 1,000 node-days, "
        f"{result.job_length_s / 86_400:g} days of work; calculated from the simulated failures"
    )
    timeouts = ["join", "heartbeat", "collective"]
    if len({row.quorum_timeout_s for row in result.rows}) > 1:
        timeouts.append("quorum")
    rows: list[tuple[str, ...]] = [
        (*("replicas", "spares", *timeouts, "stall"),
         *("largest part", "thrown out", "states", "ett", "GPU-hours")),
        ("", "", *["(s)"] * len(timeouts), "(s)", "", "", "", "", ""),
    ]  # fmt: skip
    for row in result.rows:
        states = "-" if row.states_equal is None else "equal" if row.states_equal else "DIFFERENT"
        rows.append(
            (
                str(row.replicas),
                str(row.spares),
                *(format_number(getattr(row, f"{name}_timeout_s")) for name in timeouts),
                "-" if row.stall_s is None else f"{row.stall_s:.3f}",
                row.largest or "-",
                str(row.thrown_out),
                states,
                "-" if row.ett is None else f"{row.ett:.4f}",
                "-" if row.gpu_hours is None else f"{row.gpu_hours:,.0f}",
            )
        )
    lines = align(rows, left=0)
    table = lines[:2] + [f" {line[1:]}" for line in lines[2:]]
    errors = [
        line
        for index, row in enumerate(result.rows, 1)
        if row.error is not None
        for line in wrap_comment(f"row {index}: {row.error}")
    ]
    best = ["# no choice can be recommended"]
    if result.best is not None:
        best = [f"# best: row {result.best + 1}, the fewest GPU-hours"]
    musts = [
        line
        for must in result.musts
        for line in wrap_comment(
            f"{must.timeout} must exceed {format_time(must.exceed_s)}: {must.because}"
        )
    ]
    saved = [] if spec.out is None else saved_lines(result, spec.out, RESULT_FILE)
    return join_blocks([head, table, errors, _warnings(result), [*best, *musts], saved])
