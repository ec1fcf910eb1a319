"""Rules for jobs that a user or the scheduler has ended."""

from collections.abc import Iterator

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.diagnose.rules.wording import (
    describe_writers,
    finding_from,
    ranks_of,
)

_PROBLEMS = (
    *(EventKind.FAILED, EventKind.KILLED, EventKind.MISMATCH, EventKind.STALLED),
    *(EventKind.TIMED_OUT, EventKind.LOST_PEER, EventKind.EXITED),
)


def first_stop(evidence: Evidence) -> Event | None:
    """Return when the scheduler or a user began to end the whole job."""
    stops = (stop for stop in evidence.of_kind(EventKind.STOPPED) if stop.recognized)
    return min(stops, key=_position_in_table, default=None)


def is_cleanup(stop: Event, evidence: Evidence) -> bool:
    """Return whether srun itself has cancelled the step because a task had failed, as it does with
    --kill-on-bad-exit. Slurm reports that in the same words as a user's scancel.
    """
    if not _may_end_only_step(stop, evidence):
        return False
    if (notice := evidence.step_termination) is None:
        return _any_stop_says("DUE TO TASK FAILURE", evidence)
    # srun also ends the step if its first task has failed of a signal from outside.
    lines = (other.line for other in evidence.of_kind(EventKind.STOPPED) if other.line)
    return all(line.file != notice.file or (line.line or 0) > (notice.line or 0) for line in lines)


def describe_stop_after_failure(stop: Event, evidence: Evidence) -> str:
    """Return how a job was ended in which something else had gone wrong before."""
    if is_cleanup(stop, evidence):
        return "srun ended the remaining tasks, because one had failed"
    if _may_end_only_step(stop, evidence) and _any_stop_says("*** STEP ", evidence):
        return "Slurm cancelled the step, which a failed task or a user can cause"
    return stop.what


def _may_end_only_step(stop: Event, evidence: Evidence) -> bool:
    has_no_reason = stop.has_signature("cancelled") and not stop.is_from_terminal
    return has_no_reason and not _any_stop_says("*** JOB ", evidence)


def _any_stop_says(words: str, evidence: Evidence) -> bool:
    return any(
        stop.line and words in stop.line.text for stop in evidence.of_kind(EventKind.STOPPED)
    )


def find_interruption(evidence: Evidence) -> Iterator[Finding]:
    """Report Ctrl-C or a closed terminal that precedes every error. Ranks that shut down at
    different moments raise all kinds of errors, and time out.
    """
    stops = evidence.of_kind(EventKind.STOPPED)
    stops = [stop for stop in stops if stop.recognized and stop.is_from_terminal]
    # A signal to a single rank makes that rank the culprit, which other rules find.
    if not stops or (len(ranks_of(stops)) == 1 and all(stop.rank is not None for stop in stops)):
        return
    problems = evidence.of_kind(*_PROBLEMS)
    # Shutting down fills no GPU, and an interrupted torchrun reports no root cause.
    has_other_cause = any(
        event.is_first_of_host or (event.kind is EventKind.FAILED and event.recognized)
        for event in problems
    )
    if all(map(stops[0].precedes, problems)) and not has_other_cause:
        yield _about_whole_job(first_stop(evidence) or stops[0])


def find_stop(evidence: Evidence) -> Iterator[Finding]:
    """Report that the scheduler or a user ended the job, if no rank had failed or timed out."""
    stop, lost = first_stop(evidence), evidence.of_kind(EventKind.LOST_PEER)
    exits = [event for event in evidence.of_kind(EventKind.STOPPED) if event.exit_code]
    if stop is not None:
        finding = _about_whole_job(stop)
        # Slurm also cancels a step because one of its tasks has failed.
        may_be_cleanup = finding.signature == "cancelled" and not stop.is_from_terminal
        follows_loss = may_be_cleanup and any(event.precedes(stop) for event in lost)
        if not (follows_loss or is_cleanup(stop, evidence)):
            yield finding
    # A launcher that has seen a process fail signals the others itself.
    elif exits and not any(event.exit_code for event in evidence.of_kind(*_PROBLEMS)):
        yield describe_signal(exits, evidence)


def describe_signal(exits: list[Event], evidence: Evidence) -> Finding:
    """Return a finding about processes that a signal from outside has ended. It names a rank only
    if the signal is known to have spared the others.
    """
    first, writers = exits[0], describe_writers(exits)
    # Only torchrun lists every process that has ended. Other launchers name just the first.
    if first.is_first_of_host and len(ranks_of(exits)) < max(2, evidence.ended_processes):
        text = f"The launcher reports that a signal from outside ended {writers}"
        return finding_from(Kind.DIED, exits, text)
    cause = f"the job was {first.what} from outside"
    if ranks_of(exits):
        return _about_whole_job(first)._replace(
            cause=cause, evidence=f"{cause}. Its launcher reports this for {writers}"
        )
    return _about_whole_job(first)._replace(cause=cause, evidence=cause)


def _about_whole_job(stop: Event) -> Finding:
    finding = finding_from(Kind.STOPPED, [stop], stop.what)
    return finding._replace(ranks=frozenset(), subject=None, hosts=())


def _position_in_table(stop: Event) -> int:
    """The table has specific reasons, such as the time limit, before a mere cancellation."""
    return stop.recognized.position if stop.recognized else 0
