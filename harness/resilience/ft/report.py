"""Builds the reports of `emucoll ft run` and `ft fuzz`. Their data rows are a job's failures, the
choices of a comparison, and the commands that reproduce what the fuzzer found.
"""

from collections.abc import Sequence

from msgspec.structs import asdict, astuple

from emucoll.harness.formatting import (
    as_sentence,
    format_duration,
    format_number,
    format_or_dash,
    pluralize,
)
from emucoll.harness.report.common import describe_saving, work_table
from emucoll.harness.report.model import Block, Line, Missing, Notes, Report, Row, Section, Table
from emucoll.harness.resilience.ft.schema import (
    FtResult,
    FuzzResult,
    GridResult,
    GridRow,
    ReplicaFailure,
    StallParts,
    ViewMembers,
)
from emucoll.harness.resilience.ft.spec import FtSpec, describe_size, format_fault
from emucoll.harness.resilience.ft.verdict import (
    STALL_CAUSES,
    fuzz_verdict,
    grid_verdict,
    job_verdict,
)
from emucoll.harness.results.saving import is_saved
from emucoll.harness.spec.units import format_time

TIME_LABELS = {
    "productive": "training in committed steps",
    "degraded": "capacity lost while a replica was out",
    "stall": "stalled without progress",
}
"""The label of each of the `JobParts`."""
_MAX_ROWS = 100
"""The most views or violated invariants that a table lists. The JSON has all of them."""
_MAX_UNFOLDED_ROWS = 24
_LIMITS = {
    "loopback": "The replicas share this machine's few cores, so a step of many ranks takes longer "
    "than on a cluster. The timeouts, the quorums and the healing would be the same on a cluster, "
    "but the times would not.",
    "virtual": "Time is simulated. The cost of each message comes from the model of the cluster, "
    "and each step computes for exactly --step-time.",
}
_INCARNATION_NOTE = (
    "A name such as 4.1 means replica 4 after its first restart. A view can still list a process "
    "that has died."
)


def build_report(result: FtResult, command: str = "emucoll ft run …") -> Report:
    """Return the report of one job, without charts. `command` is how to run the job again."""
    optional_sections = (
        ("time", _time_section(result), "The job ended before it committed a step."),
        ("views", _views_section(result.views), "The coordinator issued no quorum."),
        ("counts", _counts_section(result), "The job ended before its work was counted."),
    )
    sections = [
        section or Missing.after_failure(name, why_missing, command)
        for name, section, why_missing in optional_sections
    ]
    if (spec := result.spec) is None:  # the command line was not understood
        return Report(result=result, title="Fault-tolerant job", verdict=(), sections=sections)
    return Report(
        result=result,
        title=f"Fault-tolerant job: {describe_size(spec.replicas, spec.ranks_per_replica)}",
        verdict=job_verdict(result, spec),
        setup=_describe_steps(spec),
        sections=sections,
        limits=_LIMITS[spec.world],
        saved=describe_saving(result, spec.out),
    )


def _describe_steps(spec: FtSpec) -> str:
    steps = f"{pluralize(spec.steps, 'step')} of {format_time(spec.step_time_s)}"
    if not spec.inject:
        return f"The job has {steps}."
    return (
        f"The job has {steps}, with --inject {' --inject '.join(map(format_fault, spec.inject))}."
    )


def _time_section(result: FtResult) -> Section | None:
    if not result.wall_s:
        return None
    assert result.parts is not None
    rows = [
        (TIME_LABELS[part], f"{seconds:.3f}", f"{seconds / result.wall_s:.1%}")
        for part, seconds in asdict(result.parts).items()
    ]
    restores = [
        f"At {restore.at_s:.3f} s, no replica had the job's state any more. The job went back to "
        f"the checkpoint after step {restore.to_step}, and repeated "
        f"{pluralize(restore.lost_steps, 'step')}."
        for restore in result.restores
    ]
    blocks = [
        Table(("part", "time (s)", "share"), rows),
        _failures_table(result.failures),
        restores,
    ]
    return Section("time", "Where the time went", blocks)


def _failures_table(failures: Sequence[ReplicaFailure]) -> Block:
    if not failures:
        return "No replica was lost."
    titles = ("lost at", "back at", "stall", *StallParts.__struct_fields__)
    rows: list[Row] = []
    for failure in failures:
        times = (failure.at_s, failure.back_s, failure.stall_s, *astuple(failure.parts))
        rows.append((failure.replica, *(format_or_dash(time, ".3f") for time in times)))
    table = Table(
        ("replica", *(f"{title}\n(s)" for title in titles)),
        rows,
        text_columns=0,
        caption="Each failure, with the job's stall broken down by cause",
        is_data=True,
        is_folded=len(rows) > _MAX_UNFOLDED_ROWS,
    )
    return [table, Notes(list(STALL_CAUSES.items()))]


def _views_section(views: Sequence[ViewMembers]) -> Section | None:
    if not views:
        return None
    shown, rows = views[:_MAX_ROWS], []
    previous = member_names(views[0])
    for view in shown:
        members = member_names(view)
        joined = [name for name in members if name not in previous]
        left = [name for name in previous if name not in members]
        cells = (" ".join(names) or None for names in (members, joined, left))
        rows.append((view.epoch, format_number(round(view.at_s, 3)), *cells))
        previous = members
    is_folded = len(views) > _MAX_UNFOLDED_ROWS
    caption = f"There were {len(views):,} views." if is_folded else ""
    if len(shown) < len(views):
        caption += f" The first {len(shown)} are listed here, and the JSON has all of them."
    lists = ("members", "joined", "left")
    table = Table(("epoch", "from (s)", *lists), rows, 0, caption, lists, is_folded=is_folded)
    has_restarts = any(any(view.incarnations) for view in shown)
    title = "Views (quorums): which replicas trained together"
    return Section("views", title, [[table, _INCARNATION_NOTE if has_restarts else None]])


def member_names(view: ViewMembers) -> list[str]:
    """Return the names of a view's members: `2`, or `2.1` for replica 2 after its first restart."""
    # Results of emucoll 0.2.0 have no incarnations.
    incarnations = view.incarnations or [0] * len(view.replicas)
    return [
        f"{replica}.{incarnation}" if incarnation else str(replica)
        for replica, incarnation in zip(view.replicas, incarnations, strict=False)
    ]


def _counts_section(result: FtResult) -> Section | None:
    work = work_table(asdict(result.work))
    if not work.rows:
        return None
    counts = {
        "committed steps": result.steps,
        "epochs": result.epochs,
        "replicas lost": len(result.failures),
        "wrong sums": result.wrong,
    }
    blocks = [Table(("event", "count"), list(counts.items())), work]
    if len(result.broken) > 1:  # a single one is in the verdict
        rows = [(as_sentence(text),) for text in result.broken[:_MAX_ROWS]]
        blocks.append(Table(("failed checks",), rows))
    return Section("counts", "Counts", blocks)


def build_grid_report(result: GridResult) -> Report:
    """Return the report of a comparison of replica counts, spares and timeouts."""
    spec = result.spec
    assert spec is not None
    table = _choices_table(result.rows)
    legend = (
        "The columns join, heartbeat and collective are timeouts. The stall is the mean for one "
        "failure. The column `left out` counts how often a healthy replica was left out of a "
        "quorum."
    )
    ranks = pluralize(spec.ranks_per_replica, "rank")
    is_on_disk = spec.out is not None and is_saved(result)
    return Report(
        result=result,
        title=f"Fault-tolerant job: {len(result.rows):,} configurations compared",
        verdict=grid_verdict(result, spec, _numbered_choices(table)),
        setup=f"{_describe_steps(spec)} It has {ranks} per replica and the policy {spec.policy}.",
        sections=[Section("choices", "Replicas, timeouts and their cost", [[table, legend]])],
        # `emucoll report` has no page for a comparison.
        saved=f"The result is saved in {spec.out}." if is_on_disk else None,
        explains_error=True,
    )


def _choices_table(choices: Sequence[GridRow]) -> Table:
    """Return a row for each choice. The quorum timeout has a column only if it varies."""
    timeouts = ["join", "heartbeat", "collective"]
    if len({choice.quorum_timeout_s for choice in choices}) > 1:
        timeouts.append("quorum")
    head = ["replicas", "spares", *(f"{timeout}\n(s)" for timeout in timeouts), "stall\n(s)"]
    head += ["main\ncause", "left\nout", "states", "ett", "GPU-hours"]
    rows = []
    for choice in choices:
        seconds = (format_number(getattr(choice, f"{timeout}_timeout_s")) for timeout in timeouts)
        stall = format_or_dash(choice.stall_s, ".3f"), choice.largest, choice.thrown_out
        states = {True: "equal", False: "DIFFERENT", None: None}[choice.states_equal]
        cost = format_or_dash(choice.ett, ".4f"), format_or_dash(choice.gpu_hours, ",.0f")
        rows.append((choice.replicas, choice.spares, *seconds, *stall, states, *cost))
    return Table(head, rows, text_columns=0, is_data=True)


def _numbered_choices(table: Table) -> Table:
    """Shorten the table of choices for a terminal: number its rows, and drop the options that all
    of them share.
    """
    first_result = table.head.index("stall\n(s)")
    shown = [
        column
        for column in range(len(table.head))
        if column >= first_result or len({row[column] for row in table.rows}) > 1
    ]
    rows = [
        (number, *(row[column] for column in shown)) for number, row in enumerate(table.rows, 1)
    ]
    return Table(("row", *(table.head[column] for column in shown)), rows, text_columns=0)


def build_fuzz_report(result: FuzzResult) -> Report:
    """Return the report of jobs with random faults."""
    spec = result.spec
    assert spec is not None and result.seconds is not None
    examples: list[Block] = [
        [
            f"Seed {violation.seed}: {as_sentence(violation.what)}",
            # The command gets no leading `#`, so that it can be copied into a shell.
            Line("", prefix=" ", command=violation.command),
        ]
        for violation in result.violations
    ]
    size = describe_size(spec.replicas, spec.ranks_per_replica)
    return Report(
        result=result,
        title=f"Fault-tolerant jobs with random faults: {size}",
        verdict=[fuzz_verdict(result)],
        setup=f"Each job has {pluralize(spec.steps, 'step')} and the policy {spec.policy}. "
        f"Simulating them took {format_duration(result.seconds)}.",
        sections=[Section("violations", "One example of each kind of failure", examples)],
        explains_error=True,
    )
