"""Interprets a MISMATCH within one communicator: which of its ranks are the odd ones, and why."""

from emucoll.harness.diagnosis.diagnose.findings import Kind
from emucoll.harness.diagnosis.diagnose.ras.answer import Communicator, RankGroup

ABORTED = "aborted the communicator"
_Counts = tuple[int, ...]


def judge_statuses(by_status: dict[str, RankGroup]) -> tuple[Kind, str, tuple[str, ...]]:
    """Return the kind and the cause of a mismatch of statuses, and the statuses of the suspects."""
    total = sum(group.count for group in by_status.values())
    active = sum(by_status[name].count for name in ("INIT", "RUNNING") if name in by_status)
    are_most_active = 2 * active >= total
    if "ABORT" in by_status:
        if are_most_active:
            return Kind.FAILED, ABORTED, ("ABORT",)
        # The watchdog aborts on the ranks that wait, and so not on the one that they wait for.
        return (
            Kind.SILENT,
            "did not abort the communicator, although the other ranks did",
            ("INIT", "RUNNING"),
        )
    if "INIT" in by_status:
        if "NOCOMM" in by_status:
            return (
                Kind.BEHIND,
                "did not have the communicator that the other ranks are initializing",
                ("NOCOMM",),
            )
        return Kind.BEHIND, "had not finished initializing the communicator", ("INIT",)
    if are_most_active:
        return (
            Kind.BEHIND,
            "left a communicator that the other ranks still use",
            ("FINALIZE", "NOCOMM"),
        )
    if active:
        return (
            Kind.BEHIND,
            "did not finalize the communicator, although the other ranks did",
            ("RUNNING",),
        )
    return Kind.BEHIND, "had not finished finalizing the communicator", ("FINALIZE",)


def counts_ahead(comm: Communicator) -> set[_Counts]:
    """Return the counts of the ranks that have launched more collectives than some other rank."""
    fewest = min(map(sum, comm.by_counts), default=0)
    return {counts for counts in comm.by_counts if sum(counts) > fewest}


def diverged_counts(comm: Communicator) -> dict[_Counts, _Counts]:
    """Return the counts that cannot stem from the majority's sequence of calls, each with the
    counts that contradict it. Without a majority, both sides are returned.
    """
    if len(comm.by_counts) < 2:
        return {}
    usual = max(comm.by_counts, key=lambda counts: comm.by_counts[counts].count)
    diverged = {}
    for counts, group in comm.by_counts.items():
        differences = [own - other for own, other in zip(counts, usual, strict=True)]
        if differences and min(differences) < 0 < max(differences):
            diverged[counts] = usual
            if group.count == comm.by_counts[usual].count:
                diverged[usual] = counts
    return diverged


def contrast_counts(comm: Communicator, own: _Counts, others: _Counts) -> str:
    """Return the counts that differ, as in `89 instead of 90 AllReduce calls`."""
    return ", ".join(
        f"{count} instead of {other} {function} calls"
        for function, count, other in zip(comm.functions, own, others, strict=True)
        if count != other
    )


def fewest_counts(comm: Communicator) -> _Counts:
    """Return the counts of the ranks that are furthest behind."""
    return min(comm.by_counts, key=sum)
