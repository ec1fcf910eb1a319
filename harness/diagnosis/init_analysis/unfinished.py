"""Finds initializations that began and did not end: how far they came, and which ranks they wait
for.

NCCL's ranks meet three times during an initialization. For example, no rank leaves the bootstrap
before all have begun it, and none knows the topology before all have reported theirs. So the lines
of one rank also show how far the others came at least, even if their own lines are lost.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from emucoll.harness.diagnosis.init_analysis.absent_ranks import AbsentProcesses, ProcessIndex
from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, InitProgress

STUCK_AT_TEXTS = {
    InitProgress.BEGUN: "stuck in the bootstrap",
    InitProgress.BOOTSTRAPPED: "stuck in the topology exchange, after the bootstrap",
    InitProgress.MAPPED: "stuck while connecting, after the bootstrap",
    InitProgress.CONNECTED: "connected, but stuck in the final barrier",
}
"""How a sentence describes where ranks are stuck."""


@dataclass(frozen=True, slots=True)
class StuckRanks:
    """The ranks of a communicator that began its initialization and did not complete it."""

    step: InitProgress
    """The step at which the least advanced ranks are stuck."""
    ranks: Sequence[int]
    """The ranks that are stuck at this step."""
    ahead: Sequence[int]
    """The ranks that are stuck at a later step."""
    absent: AbsentProcesses
    """The processes that are in the logs, but not in this initialization."""
    missing: Sequence[int]
    """The ranks that no process in this initialization has."""
    unseen: Sequence[int]
    """The missing ranks that belong to none of the absent processes."""


def find_stuck_ranks(
    communicator: Communicator, process_index: ProcessIndex | None
) -> StuckRanks | None:
    """Return the stuck ranks of `communicator`, or None if there are none. Without a
    `process_index` of all processes, no process is reported as absent.
    """
    members = communicator.members
    pending = sorted(rank for rank, member in members.items() if member.is_pending)
    if not pending:
        return None
    # Until the topology is known (MAPPED), each step needs all ranks. So up to there one rank's
    # progress proves that of all, even if their lines are lost.
    proven = min(InitProgress.MAPPED, max(member.progress for member in members.values()))
    progress = {rank: max(proven, members[rank].progress) for rank in pending}
    step = min(progress.values())
    absent = process_index.absent_from(communicator) if process_index else AbsentProcesses([])
    missing = sorted(communicator.missing_ranks())
    # With one absent process for each missing rank, all are accounted for.
    all_known = len(absent.processes) == len(missing)
    return StuckRanks(
        step=step,
        ranks=[rank for rank in pending if progress[rank] == step],
        ahead=[rank for rank in pending if progress[rank] > step],
        absent=absent,
        missing=missing,
        unseen=[] if all_known else [rank for rank in missing if rank not in absent.by_rank],
    )
