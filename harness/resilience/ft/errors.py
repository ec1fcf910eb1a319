"""Explain why a fault-tolerant job failed, and warn of what makes its figures mislead. Pure."""

from collections import Counter
from collections.abc import Sequence

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import join_words
from emucoll.harness.resilience.ft.invariants import describe_divergence
from emucoll.harness.resilience.ft.schema import Divergence, Evictions, ReplicaFailure
from emucoll.harness.resilience.ft.spec import (
    FtSpec,
    all_replicas,
    heal_s,
    min_view_size,
    quorum_timeout_s,
)
from emucoll.harness.resilience.ft.tracker import History
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.spec.units import format_time

_MAX_REPLICAS_NAMED = 8
_SLOW_HEALING_REMEDY = "Raise --collective-timeout or --heal-bandwidth."
_QUORUM_REMEDY = (
    "Raise --quorum-timeout above the longest wait for a quorum. A replica may have to wait for "
    "the others to finish a step, for a dead replica's --heartbeat-timeout, for a late replica's "
    "--join-timeout, or until --min-replicas replicas are present."
)


def describe_deadline(spec: FtSpec) -> str:
    """Return why a job that has reached its deadline fails."""
    return f"the job did not finish within {spec.deadline_s:g} s (--deadline)"


def explain_failure(spec: FtSpec, history: History, failure: str) -> RunError:
    """Return the error of a job that did not complete, with the cause where the history has one."""
    if _healing_failed(spec, history):
        return RunError(
            code=ErrorCode.JOB_FAILED,
            what=failure,
            cause=_describe_slow_healing(spec),
            next=_SLOW_HEALING_REMEDY,
        )
    if history.quorum_timeouts:
        return RunError(
            code=ErrorCode.JOB_FAILED,
            what=failure,
            cause=_describe_no_view(spec, history),
            next=_QUORUM_REMEDY,
        )
    cause, remedy = _explain_lasting_kills(spec, history)
    return RunError(code=ErrorCode.JOB_FAILED, what=failure, cause=cause, next=remedy)


def _explain_lasting_kills(spec: FtSpec, history: History) -> tuple[str | None, str | None]:
    """Return the cause and the remedy if injected kills have left too few replicas for good."""
    lost = {event.replica for event in history.disturbances if event.is_loss}
    lasting = (fault for fault in spec.inject if fault.what == "kill" and fault.back_s is None)
    killed = sorted(lost & {fault.replica for fault in lasting})
    survivors = len(all_replicas(spec)) - len(killed)
    if not history.has_lost_too_many or survivors >= min_view_size(spec):
        return None, None
    cause = f"--inject killed {_format_replicas(killed)}. A kill without back= is permanent."
    remedy = "To let a killed replica restart, add back=TIME to its fault."
    if survivors:
        remedy += f" To train with the remaining replicas, use --min-replicas {survivors}."
    elif not spec.checkpoint_every:
        remedy += " To survive the loss of all replicas at once, also use --checkpoint-every."
    return cause, remedy


def explain_divergence(divergence: Divergence) -> RunError:
    """Explain how replicas came to train together from different states, and how to prevent it."""
    summary = f"{describe_divergence(divergence)}. A real job would report no error"
    # `disjoint_epoch` is a view that shares no member with the one before it. With such a view the
    # job has split in two; without, one replica has committed a step on its own.
    if divergence.disjoint_epoch is None:
        return RunError(
            code=ErrorCode.STATES_DIVERGED,
            what=summary,
            cause="A replica committed a step that the others had to repeat without it. All "
            "replicas then had the same step count, so none of them copied another one's state.",
            next="Use --policy strict, with which a replica that missed the last quorum has to "
            "copy the state from a member of that quorum.",
        )
    return RunError(
        code=ErrorCode.STATES_DIVERGED,
        what=summary,
        evidence=f"Quorum {divergence.disjoint_epoch} shares no member with the previous one.",
        cause="Replicas that were merely late were left out, and continued to train by themselves.",
        next="Make --join-timeout longer than a step, set --min-replicas to more than half of the "
        "replicas, or use --policy strict.",
    )


def warning_before_start(spec: FtSpec) -> str | None:
    """Return a warning if a lost replica is to return, and sending it the model's state (healing)
    takes longer than the others wait in their collective. Otherwise return None.
    """
    has_returns = any(fault.back_s is not None for fault in spec.inject)
    if has_returns and heal_s(spec) > spec.collective_timeout_s:
        return f"{_describe_slow_healing(spec)} {_SLOW_HEALING_REMEDY}"
    return None


def collect_warnings(
    spec: FtSpec, history: History, failures: Sequence[ReplicaFailure], evictions: Evictions | None
) -> list[RunWarning]:
    """Return the warnings about a job. The cause of a failed job is in its error instead."""
    is_complete = history.failure is None and not history.interrupted
    texts = {"fault-missed": _describe_missed_faults(spec, history)}
    # An eviction is a healthy replica that a view left out. It lasts if that goes on to the end.
    if evictions is not None and evictions.lasting_from_step is not None:
        texts["replicas-dropped"] = _describe_lasting_evictions(spec, evictions)
    if is_complete:
        returning = {fault.replica for fault in spec.inject if fault.back_s is not None}
        texts["not-recovered"] = describe_unrecovered(
            [failure for failure in failures if failure.replica in returning]
        )
        if history.quorum_timeouts:
            texts["quorum-timeout"] = f"{_describe_no_view(spec, history)} {_QUORUM_REMEDY}"
        if _healing_failed(spec, history):
            texts["slow-healing"] = f"{_describe_slow_healing(spec)} {_SLOW_HEALING_REMEDY}"
    # An empty text means that there is nothing to warn of.
    return [RunWarning(code=code, text=text) for code, text in texts.items() if text]


def _healing_failed(spec: FtSpec, history: History) -> bool:
    """Return whether a step has failed because the others' collective timed out while a replica was
    healing, that is, receiving the model's state.
    """
    # The others wait at most for the healing replica's step and the transfer of the state.
    if not heal_s(spec) or heal_s(spec) + spec.step_time_s <= spec.collective_timeout_s:
        return False
    failed = [report.attempt for report in history.attempts if not report.attempt.committed]
    almost_timeout_s = 0.99 * spec.collective_timeout_s  # so long a reduction has timed out
    timed_out_epochs = {attempt.epoch for attempt in failed if attempt.reduce_s >= almost_timeout_s}
    if heal_s(spec) > spec.collective_timeout_s:
        # Healing can never succeed, so either sign is enough: the job may have ended before the
        # healing replica reported its attempt.
        return bool(timed_out_epochs) or any(attempt.heals for attempt in failed)
    # Healing could have been in time, so it is to blame only for a timeout in the same view.
    return any(attempt.heals and attempt.epoch in timed_out_epochs for attempt in failed)


def _describe_slow_healing(spec: FtSpec) -> str:
    """Explain why healing, the transfer of the state to a returning replica, made steps time out:
    it exceeds the collective timeout alone, or together with the replica's step.
    """
    takes = f"Healing takes {heal_s(spec):g} s (--state-size divided by --heal-bandwidth)"
    timeout = f"--collective-timeout ({spec.collective_timeout_s:g} s)"
    if heal_s(spec) > spec.collective_timeout_s:
        return (
            f"{takes}, which is longer than {timeout}. The other replicas therefore abandon every "
            "step in which a replica heals."
        )
    return f"{takes}. With the preceding step, that exceeds {timeout}, so steps were abandoned."


def _describe_no_view(spec: FtSpec, history: History) -> str:
    """Name the replicas that ended because they had waited too long for a view."""
    replicas = _format_replicas([loss.replica for loss in history.quorum_timeouts])
    return (
        f"No quorum reached {replicas} within --quorum-timeout ({quorum_timeout_s(spec):g} s). "
        "Such a replica exits, because torchft's manager raises an exception."
    )


def _describe_missed_faults(spec: FtSpec, history: History) -> str:
    """Return the warning about injected faults that never happened; empty if all did."""
    # Each fault that takes effect is recorded as one loss of its replica.
    lost = Counter(event.replica for event in history.disturbances if event.is_loss)
    injected = Counter(fault.replica for fault in spec.inject)
    missed = [replica for replica, count in injected.items() if lost[replica] < count]
    if not missed:
        return ""
    return (
        f"Not all faults that --inject gives for {_format_replicas(missed)} happened, because the "
        "job had ended or the replica was already down. Use more --steps, or other times."
    )


def _describe_lasting_evictions(spec: FtSpec, evictions: Evictions) -> str:
    """Return the warning that views kept leaving out healthy replicas until the job ended, with the
    usual cause if it applies: a join timeout no longer than a step.
    """
    text = (
        f"The job drops {evictions.lasting_replicas} of {len(all_replicas(spec))} replicas in "
        f"every step from step {evictions.lasting_from_step} on, although they are healthy, and it "
        "does not recover. A longer job would lose more time than these results show."
    )
    if spec.join_timeout_s <= spec.step_time_s:
        text += (
            f" Make --join-timeout ({format_time(spec.join_timeout_s)}) longer than a step "
            f"({format_time(spec.step_time_s)}), so that the replicas wait for each other."
        )
    return text


def describe_unrecovered(failures: Sequence[ReplicaFailure]) -> str:
    """Return the warning about those of these lost replicas that had not contributed again when the
    job ended; empty if there are none.
    """
    # `out_s` is the time until the replica's gradients counted again, and None if they never did.
    unrecovered = [failure.replica for failure in failures if failure.out_s is None]
    if not unrecovered:
        return ""
    return (
        f"The job ended before {_format_replicas(unrecovered)} resumed training, so only part of "
        "the failure's cost is counted. Give --inject a back= time, and use enough --steps."
    )


def _format_replicas(replicas: Sequence[int]) -> str:
    """Return `replica 1` or `replicas 1 and 2`, with a count in place of very many numbers."""
    numbers = sorted(set(replicas))
    named = list(map(str, numbers[:_MAX_REPLICAS_NAMED]))
    if omitted := len(numbers[_MAX_REPLICAS_NAMED:]):
        named.append(f"{omitted} more")
    return f"{'replicas' if len(numbers) > 1 else 'replica'} {join_words(named)}"
