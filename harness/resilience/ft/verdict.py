"""Answers in a few sentences what failures cost a job, which of several choices is best, and
whether random faults broke a job.
"""

from decimal import ROUND_CEILING, Context

from msgspec.structs import asdict

from emucoll.harness.formatting import as_sentence, format_duration, join_words, pluralize
from emucoll.harness.report.model import Statement, Table, labelled
from emucoll.harness.resilience.ft.schema import FtResult, FuzzResult, GridResult, ReplicaFailure
from emucoll.harness.resilience.ft.spec import FtSpec, describe_size
from emucoll.harness.spec.units import format_time

STALL_CAUSES = {
    "detect": "waiting for the lost replica to answer or to count as dead",
    "view": "waiting for the coordinator to choose the next members",
    "reconfigure": "connecting the new members",
    "heal": "copying the state to a replica that was behind",
    "repeat": "working on steps that had to be repeated",
    "restart": "waiting for replicas to restart",
}
"""How each of the `StallParts` is spent."""


def job_verdict(result: FtResult, spec: FtSpec) -> list[Statement]:
    """Return whether the job survived, how long it took, and what its failures cost."""
    where = f"in virtual time on {spec.cluster}" if spec.world == "virtual" else "over real sockets"
    size = describe_size(spec.replicas, spec.ranks_per_replica)
    ran = Statement("ran", f"The job ran {size} with the policy {spec.policy}, {where}.")
    outcome = _describe_outcome(result, spec)
    if result.wall_s is None:
        return [outcome, ran]
    time = (
        f"The job took {format_duration(result.wall_s)} ({result.kind}). Its effective training "
        f"time was {result.ett or 0:.1%}."
    )
    statements = [outcome, ran, Statement("time", time)]
    # A failure that ends the job at once has no stall, but it was not harmless.
    if any(result.ok or failure.stall_s for failure in result.failures):
        statements.append(Statement("stall", _describe_stall(result.failures)))
    return statements


def _describe_outcome(result: FtResult, spec: FtSpec) -> Statement:
    if result.wall_s is None:
        return Statement("steps", "The job completed no step.")
    states = "stayed equal" if result.states_equal else "diverged"
    sums = "every sum of gradients was correct"
    if result.wrong:
        sums = f"the ranks computed {pluralize(result.wrong, 'wrong sum')} of gradients"
    conjunction = "and" if bool(result.states_equal) == (not result.wrong) else "but"
    checks = f"The replicas' states {states}, {conjunction} {sums}."
    steps = pluralize(spec.steps, "step")
    if result.error is None:
        failures = "without a failure"
        if result.failures:
            failures = f"despite {pluralize(len(result.failures), 'failure')}"
        return Statement("OK", f"The job completed {steps} {failures}. {checks}")
    if result.steps == spec.steps:
        text = f"The job completed {steps}, but its result cannot be trusted."
    else:
        text = f"The job ended after {result.steps or 0:,} of {steps}."
    return Statement("steps", f"{text} {checks}")


def _describe_stall(failures: list[ReplicaFailure]) -> str:
    worst = max(failures, key=lambda failure: failure.stall_s)
    if not worst.stall_s:
        return "No failure stalled the job."
    cause, seconds = max(asdict(worst.parts).items(), key=lambda item: item[1])
    text = (
        f"The loss of replica {worst.replica} stalled the job for {format_duration(worst.stall_s)}."
        f" The job spent {seconds / worst.stall_s:.0%} of that {STALL_CAUSES[cause]}."
    )
    if len(failures) == 1:
        return text
    mean = format_duration(sum(failure.stall_s for failure in failures) / len(failures))
    return f"{text} This was the longest of {len(failures):,} stalls, whose mean was {mean}."


def grid_verdict(result: GridResult, spec: FtSpec, table: Table) -> list[Statement]:
    """Return the best choice with `table`, and how short each timeout may be."""
    assert result.job_length_s is not None
    assumptions = (
        f"The stalls are simulated on {spec.cluster}. The effective training time (ett) and the "
        f"GPU-hours are projected for {result.job_length_s / 86_400:g} days of work, with "
        f"{result.failures_per_1000_node_days:g} failures per 1,000 node-days."
    )
    errors = [
        f"Row {number}: {row.error}" for number, row in enumerate(result.rows, 1) if row.error
    ]
    bounds = [
        f"{bound.timeout} must exceed {_format_bound(bound.exceed_s)}. {bound.because}"
        for bound in result.musts
    ]
    return [
        _describe_best(result)._replace(table=table),
        *labelled("errors", errors),
        *labelled("timeouts", bounds),
        Statement("assumes", assumptions),
    ]


def _format_bound(seconds: float) -> str:
    """Return a lower bound with three digits. It is rounded up, so that it remains safe."""
    # The text with six digits drops the error of a float, which would turn 0.2 into 0.201.
    rounded = Context(prec=3, rounding=ROUND_CEILING).create_decimal(f"{seconds:.6g}")
    return format_time(float(rounded))


def _describe_best(result: GridResult) -> Statement:
    if result.best is None:
        assert result.error is not None
        return Statement("FAILED", as_sentence(result.error.what), is_failure=True)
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


def fuzz_verdict(result: FuzzResult) -> Statement:
    """Return whether random faults made a check fail."""
    if result.error is None:
        jobs = pluralize(result.schedules or 0, "job")
        return Statement("OK", f"All checks passed in {jobs} with random faults.")
    text = f"{as_sentence(result.error.what)} Each command above reproduces one kind of failure."
    return Statement("FAILED", text, is_failure=True)
