"""Answers in a few sentences what failures cost a job, which of several choices is best, and
whether random faults broke a job.
"""

from msgspec.structs import asdict

from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.answer import (
    Statement,
    as_sentence,
    join_words,
    labelled,
    more_statement,
    render_answer,
    render_statements,
    warning_statements,
)
from emucoll.harness.report.model import Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.resilience.ft.report import choices_table, describe_size
from emucoll.harness.resilience.ft.schema import (
    FtResult,
    FuzzResult,
    GridResult,
    GridRow,
    ReplicaFailure,
    TimeoutBound,
)
from emucoll.harness.spec.units import format_time

_STALL_PARTS = {
    "detect": "waiting for that replica to answer or to count as dead",
    "view": "waiting for the coordinator to choose the next members",
    "reconfigure": "connecting the new members",
    "heal": "copying the state to a replica that was behind",
    "repeat": "on steps that had to be repeated",
    "restart": "waiting for replicas to restart",
}
"""How each of the `StallParts` is spent."""
_IF_TOO_SHORT = {
    "--join-timeout": "a healthy replica that is late can be left out",
    "--heartbeat-timeout": "a live replica can count as dead",
    "--collective-timeout": "a healthy collective can fail. It must also exceed "
    "--heartbeat-timeout",
    "--quorum-timeout": "a replica can exit while it waits for the coordinator",
}
_PLAIN_WARNINGS = {
    "not-recovered": "The job ended before a lost replica was training again, so only a part of "
    "the failure's cost is counted. Give --inject a back= time, and use enough --steps.",
}


def render_short_ft(result: FtResult) -> str:
    """Return the answer about one job, for a terminal."""
    spec = result.spec
    assert spec is not None, "a job that has begun has a spec"
    statements = [] if result.error else [Statement("OK", _describe_success(result))]
    where = f"in virtual time on {spec.cluster}" if spec.world == "virtual" else "over real sockets"
    ran = f"The job ran {describe_size(spec)} with the policy {spec.policy}, {where}."
    statements.append(Statement("ran", ran))
    time = "The job completed no step."
    if result.wall_s is not None:
        time = (
            f"The job took {format_duration(result.wall_s)} ({result.kind}). Its effective "
            f"training time was {result.ett or 0:.1%}."
        )
    statements.append(Statement("time", time))
    if result.failures:
        statements.append(Statement("stall", _describe_stall(result.failures)))
    statements += warning_statements(result.warnings, _PLAIN_WARNINGS)
    return render_answer(result, [*statements, more_statement(result, spec.out)])


def _describe_success(result: FtResult) -> str:
    failures = "without a failure"
    if result.failures:
        failures = f"despite {pluralize(len(result.failures), 'failure')}"
    # A job is ok only if its states were equal and its sums right.
    return (
        f"The job completed {pluralize(result.steps or 0, 'step')} {failures}. The replicas' "
        "states stayed equal, and every sum of gradients was correct."
    )


def _describe_stall(failures: list[ReplicaFailure]) -> str:
    worst = max(failures, key=lambda failure: failure.stall_s)
    if not worst.stall_s:
        return "No failure stalled the job."
    part, seconds = max(asdict(worst.parts).items(), key=lambda item: item[1])
    longest = "" if len(failures) == 1 else ", which was the longest stall"
    return (
        f"The loss of replica {worst.replica} stalled the job for {format_duration(worst.stall_s)}"
        f"{longest}. The job spent {seconds / worst.stall_s:.0%} of that {_STALL_PARTS[part]}."
    )


def render_short_grid(result: GridResult) -> str:
    """Return the table of choices, and then the answer, for a terminal."""
    spec = result.spec
    assert spec is not None and result.job_length_s is not None
    assumptions = (
        f"The stalls are simulated on {spec.cluster}. The effective training time (ett) and the "
        f"GPU-hours are projected for {result.job_length_s / 86_400:g} days of work, with "
        f"{result.failures_per_1000_node_days:g} failures per 1,000 node-days."
    )
    errors = [
        as_sentence(f"row {number}: {row.error}")
        for number, row in enumerate(result.rows, 1)
        if row.error
    ]
    statements = [
        _describe_best(result),
        *labelled("errors", errors),
        *labelled("timeouts", map(_describe_bound, result.musts)),
        Statement("assumes", assumptions),
        *warning_statements(result.warnings),
    ]
    if spec.out is not None:
        statements.append(more_statement(result, spec.out))
    return render_text(_numbered_choices(result.rows)) + "\n" + render_statements(statements)


def _numbered_choices(choices: list[GridRow]) -> Table:
    """Return the table of choices with row numbers, and without the options that all share."""
    table = choices_table(choices)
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


def _describe_best(result: GridResult) -> Statement:
    if result.best is None:
        return Statement("FAILED", "None of these choices can be recommended.", is_failure=True)
    best = result.rows[result.best]
    # Only the options in which the rows differ tell them apart.
    settings = [
        f"--{name.removesuffix('_s').replace('_', '-')} "
        + (format_time(value) if name.endswith("_s") else str(value))
        for name, value in asdict(best).items()
        if name in ("replicas", "spares") or name.endswith("_timeout_s")
        if value is not None and len({getattr(row, name) for row in result.rows}) > 1
    ]
    choice = f", with {join_words(settings)}" if settings else ""
    text = f"The best choice is row {result.best + 1}{choice}. It needs the fewest GPU-hours."
    too_short = [
        bound.timeout
        for bound in result.musts
        if (value := getattr(best, f"{bound.timeout[2:].replace('-', '_')}_s")) is not None
        and value <= bound.exceed_s
    ]
    if too_short:
        text += f" Even so, raise {join_words(too_short)} above the bound that is given below."
    return Statement("verdict", text)


def _describe_bound(bound: TimeoutBound) -> str:
    text = f"{bound.timeout} must exceed {format_time(bound.exceed_s)}"
    if "unknown amount" in bound.because:
        return f"{text}. No job finished with that value, so a safe one is not known."
    return f"{text}, or {_IF_TOO_SHORT[bound.timeout]}."


def render_short_fuzz(result: FuzzResult) -> str:
    """Return the answer about jobs with random faults, for a terminal."""
    spec = result.spec
    assert spec is not None and result.seconds is not None
    jobs = pluralize(result.schedules or 0, "job")
    verdict = Statement("OK", f"All checks passed in {jobs} with random faults.")
    if not result.ok:
        text = (
            f"A check failed in {result.violated:,} of {jobs} with random faults. Here is one "
            "example of each kind of failure, with the command that repeats it."
        )
        verdict = Statement("FAILED", text, is_failure=True)
    statements = [verdict]
    for violation in result.violations:
        statements += [
            Statement("example", as_sentence(f"with seed {violation.seed}, {violation.what}")),
            Statement("", violation.command, is_command=True),
        ]
    ran = (
        f"Each job ran {pluralize(spec.steps, 'step')} on {describe_size(spec)} with the policy "
        f"{spec.policy}. Simulating them took {format_duration(result.seconds)}."
    )
    return render_statements([*statements, Statement("ran", ran)])
