"""Formats the results of `emucoll ft run` and `ft fuzz` as text. Each line without a leading `#` is
one row of data, such as a failure.
"""

from msgspec.structs import astuple

from emucoll.harness.formatting import (
    format_number,
    format_or_dash,
    pluralize,
    printable,
)
from emucoll.harness.report.common import saved_line, warning_notes
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.report.model import Line, Part, Row, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.resilience.ft.schema import (
    FtResult,
    FuzzResult,
    GridResult,
    GridRow,
    ReplicaFailure,
    StallParts,
    ViewMembers,
)
from emucoll.harness.resilience.ft.spec import FtSpec, format_fault
from emucoll.harness.spec.units import format_time

_MAX_VIEWS_SHOWN = 12
"""The number of views that are listed. The JSON has all of them."""
LIMITATIONS = {
    "loopback": "replicas here share a few cores, and steps of many ranks take longer than a "
    "cluster's. Timeouts, views and who heals whom carry over, seconds of work do not.",
    "virtual": "time is simulated: what a message costs is as the cluster's model has it, and a "
    "step computes for as long as --step-time says.",
}
"""The limits of each world's results, as printed at the end."""
INCARNATION_LEGEND = "R.N is replica R after its Nth restart; a view may still name a dead process"


def render_ft(result: FtResult) -> str:
    """Return a fault-tolerant job's result as text for stdout."""
    spec = result.spec
    if spec is None:
        return ""
    problems = warning_notes(result), failure_lines(result)
    if result.wall_s is None:  # no step was committed
        return render_text("no step was kept", *problems, saved_line(result, spec.out))
    restores = [
        f"at {restore.at_s:.3f} s nobody had the job's state any more: it went back to the "
        f"checkpoint after {restore.to_step} steps, and did {restore.lost_steps} again"
        for restore in result.restores
    ]
    return render_text(
        _header(result, spec),
        _failures_table(result.failures) if result.failures else "no replica was lost",
        restores,
        _breakdown_table(result),
        _views_table(result.views),
        *problems,
        f"What this cannot tell: {LIMITATIONS[spec.world]}",
        saved_line(result, spec.out),
    )


def describe_size(spec: FtSpec) -> str:
    """Return the size of a job, such as `3 replicas of 2 ranks`."""
    return f"{pluralize(spec.replicas, 'replica')} of {pluralize(spec.ranks_per_replica, 'rank')}"


def _header(result: FtResult, spec: FtSpec) -> list[str]:
    """Return two sentences: which job ran, and how well it trained."""
    states = "equal" if result.states_equal else "DIFFERENT"
    until = "" if result.steps == spec.steps else " until the job ended"
    return [
        f"fault-tolerant job: {describe_size(spec)}, {result.steps} of {spec.steps} steps of "
        f"{format_time(spec.step_time_s)}, policy {printable(spec.policy)}",
        f"{result.wall_s:.3f} s{until}, of which {result.ett or 0:.1%} trained; "
        f"{pluralize(result.epochs or 0, 'epoch')}, states {states}, {result.wrong} wrong sums",
    ]


def _failures_table(failures: list[ReplicaFailure]) -> Table:
    """Return a row for each lost replica, with the job's stall broken down by cause."""
    titles = ("lost", "back", "stall", *StallParts.__struct_fields__)
    rows: list[Row] = []
    for failure in failures:
        times = (failure.at_s, failure.back_s, failure.stall_s, *astuple(failure.parts))
        rows.append((failure.replica, *(format_or_dash(time, ".3f") for time in times)))
    # No column is aligned as text, and the rows are data for scripts, without a leading `#`.
    return Table(
        ("replica", *(f"{title}\n(s)" for title in titles)), rows, text_columns=0, is_data=True
    )


def _breakdown_table(result: FtResult) -> Table:
    """Return the table of productive, degraded and stalled time."""
    assert result.parts is not None and result.wall_s is not None
    seconds_by_label = {
        "steps that were kept": result.parts.productive,
        "capacity that was lost meanwhile": result.parts.degraded,
        "no progress": result.parts.stall,
    }
    rows = [
        (label, f"{seconds:.3f}", f"{100 * seconds / result.wall_s:.1f}%")
        for label, seconds in seconds_by_label.items()
    ]
    return Table(("where the time went", "(s)", ""), rows)


def _views_table(views: list[ViewMembers]) -> Part:
    """Return a table of the first membership views, and count the rest."""
    shown, omitted = views[:_MAX_VIEWS_SHOWN], views[_MAX_VIEWS_SHOWN:]
    rows = [
        (view.epoch, format_number(round(view.at_s, 3)), " ".join(member_names(view)))
        for view in shown
    ]
    return [
        # Only the members are aligned as text; the other columns are numbers.
        Table(
            ("epoch", "from (s)", "members"), rows, text_columns=0, extra_text_columns=("members",)
        ),
        f"and {len(omitted)} more" if omitted else None,
        # Explain names such as `2.1` if a restarted replica appears: its incarnation is above 0.
        INCARNATION_LEGEND if any(any(view.incarnations) for view in shown) else None,
    ]


def member_names(view: ViewMembers) -> list[str]:
    """Return the names of a view's members: `2`, or `2.1` for replica 2 after its first restart."""
    # Results of emucoll 0.2.0 have no incarnations.
    incarnations = view.incarnations or [0] * len(view.replicas)
    return [
        f"{replica}.{incarnation}" if incarnation else str(replica)
        for replica, incarnation in zip(view.replicas, incarnations, strict=False)
    ]


def render_fuzz(result: FuzzResult) -> str:
    """Return a fuzzing result as text, with the command that reproduces each violation."""
    spec = result.spec
    assert spec is not None and result.seconds is not None
    header = (
        f"{pluralize(result.schedules or 0, 'job')} of {spec.replicas} replicas × "
        f"{spec.ranks_per_replica} ranks, {spec.steps} steps, with random faults, policy "
        f"{printable(spec.policy)}: simulated in {result.seconds:.0f} s",
        "nothing was broken" if result.ok else f"BROKEN in {result.violated}; one of each kind:",
    )
    # The command gets no leading `#`, so that it can be copied into a shell.
    violations = [
        (
            f"seed {violation.seed}: {violation.what}",
            Line("", prefix=" ", command=violation.command),
        )
        for violation in result.violations
    ]
    return render_text(header, violations)


def render_grid(result: GridResult) -> str:
    """Return a comparison of replica counts, spares and timeouts as text, a row for each choice."""
    spec = result.spec
    assert spec is not None and result.job_length_s is not None
    faults = " ".join(f"--inject {format_fault(fault)}" for fault in spec.inject)
    header = (
        f"{len(result.rows)} choices for a job of {pluralize(spec.ranks_per_replica, 'rank')} per "
        f"replica, policy {printable(spec.policy)}, simulated on {printable(spec.cluster)}: "
        f"{faults}",
        f"ett and GPU-hours: {result.failures_per_1000_node_days:g} failures per 1,000 node-days, "
        f"{result.job_length_s / 86_400:g} days of work; calculated from the simulated failures",
    )
    numbered_rows = enumerate(result.rows, 1)
    errors = [f"row {number}: {row.error}" for number, row in numbered_rows if row.error]
    advice = ["no choice can be recommended"]
    if result.best is not None:
        advice = [f"best: row {result.best + 1}, the fewest GPU-hours"]
    for bound in result.musts:  # the lower bounds of the timeouts
        advice.append(f"{bound.timeout} must exceed {format_time(bound.exceed_s)}: {bound.because}")
    saved = None if spec.out is None else saved_line(result, spec.out)
    table = choices_table(result.rows)
    return render_text(header, table, errors, warning_notes(result), advice, saved)


def choices_table(choices: list[GridRow]) -> Table:
    """Return a row for each choice. The quorum timeout has a column only if it varies."""
    timeouts = ["join", "heartbeat", "collective"]
    if len({choice.quorum_timeout_s for choice in choices}) > 1:
        timeouts.append("quorum")
    head = ["replicas", "spares", *(f"{timeout}\n(s)" for timeout in timeouts), "stall\n(s)"]
    head += ["largest part", "thrown out", "states", "ett", "GPU-hours"]
    rows = []
    for choice in choices:
        seconds = (format_number(getattr(choice, f"{timeout}_timeout_s")) for timeout in timeouts)
        # The mean stall, its largest cause, and how often healthy replicas were left out of a view.
        stall = format_or_dash(choice.stall_s, ".3f"), choice.largest, choice.thrown_out
        states = {True: "equal", False: "DIFFERENT", None: None}[choice.states_equal]
        cost = format_or_dash(choice.ett, ".4f"), format_or_dash(choice.gpu_hours, ",.0f")
        rows.append((choice.replicas, choice.spares, *seconds, *stall, states, *cost))
    # No column is aligned as text, and the rows are data for scripts, without a leading `#`.
    return Table(head, rows, text_columns=0, is_data=True)
