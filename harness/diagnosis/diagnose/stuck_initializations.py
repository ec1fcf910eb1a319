"""Turns what `emucoll compare` finds in NCCL's logs into findings about ranks of the whole job.

The largest communicator is taken for that of all ranks. A log that is cut looks like a rank that
is stuck, so what follows from missing lines is certain only if all logs are there and whole.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.init_analysis.absent_ranks import ProcessIndex, processes_of
from emucoll.harness.diagnosis.init_analysis.collector import Logs
from emucoll.harness.diagnosis.init_analysis.communicators import (
    Communicator,
    InitProgress,
    Process,
)
from emucoll.harness.diagnosis.init_analysis.schema import Trouble
from emucoll.harness.diagnosis.init_analysis.unfinished import find_stuck_ranks

_KINDS = {
    "failed": Kind.FAILED,
    "rank-twice": Kind.RANK_TWICE,
    "sizes-differ": Kind.SIZES_DIFFER,
    "late": Kind.LATE,
}
_PHASES = {
    InitProgress.BEGUN: "bootstrap",
    InitProgress.BOOTSTRAPPED: "topology exchange",
    InitProgress.MAPPED: "connecting",
    InitProgress.CONNECTED: "last barrier",
}


class Initializations:
    """The communicators in a job's logs."""

    def __init__(self, logs: Logs, cut: Collection[int], began: Mapping[str, str]) -> None:
        """`cut` has the sources that end within a line, `began` the first time stamp by commId."""
        self._logs, self._cut, self._began = logs, cut, began
        self._index = ProcessIndex(logs.processes)
        sized = (each for each in logs.joined if each.nranks)
        self._world = max(sized, key=lambda each: each.nranks or 0, default=None)
        self.nranks = 0 if self._world is None else self._world.nranks or 0
        self.processes = {} if self._world is None else processes_of(self._world)
        """By the job's rank."""
        self._ranks_of: dict[Process, list[int]] = {}
        for rank, process in self.processes.items():
            self._ranks_of.setdefault(process, []).append(rank)
        self.has_other_jobs = any(
            self.nranks in (each.nranks, len(self.processes))
            for each in logs.joined
            if each.nranks
            and each.comm_id
            and self._world is not None
            and each.comm_id != self._world.comm_id
            and not any(process in self._ranks_of for process in processes_of(each).values())
        )
        """Whether some communicator shares no process with the largest."""
        seen = len(self.processes) + sum(not each.members for each in logs.processes)
        is_torn = any(file.torn > file.rejoined for file in logs.files)
        self.is_whole = not (cut or is_torn) and seen >= self.nranks

    def waiting(self) -> frozenset[int]:
        """Return the job's ranks that are in an initialization which has ended nowhere."""
        unfinished = (
            each
            for each in self._logs.joined
            if each.nranks and not any(m.done for m in each.members.values())
        )
        return frozenset().union(*(self._job_ranks(each, each.members) for each in unfinished))

    def groups(self) -> Iterator[tuple[str, frozenset[int]]]:
        """Yield the name and the job's ranks of each communicator."""
        for each in self._logs.joined:
            if each.comm_id and len(each.members) == each.nranks:
                yield f"communicator {each.comm_id}", self._job_ranks(each, each.members)

    def findings(self, training: Collection[int]) -> Iterator[Finding]:
        """Yield what the logs hold against ranks. Those in `training` are in a collective."""
        for trouble in self._logs.troubles:
            if trouble.communicator is None:
                continue
            communicator = self._logs.joined[trouble.communicator]
            ranks = (rank for first, last in trouble.ranks for rank in range(first, last + 1))
            found = Finding(
                _KINDS.get(trouble.kind, Kind.NEVER_CAME),
                self._job_ranks(communicator, ranks),
                f"initialization of {_name(communicator, trouble)}",
                f"NCCL's logs: {trouble.what}",
                trouble.kind != "late" or self.is_whole,
                self._began.get(communicator.comm_id or ""),
                trouble.next,
            )
            if trouble.kind != "hang":
                yield found
            elif (hang := self._hang(communicator, found, training)) is not None:
                yield hang

    def _hang(
        self, communicator: Communicator, found: Finding, training: Collection[int]
    ) -> Finding | None:
        """Complete the finding about a hang; None if logs that are cut explain it."""
        stuck = find_stuck_ranks(communicator, self._index)
        assert stuck is not None
        members, absent = processes_of(communicator), stuck.absent.processes
        pending = [r for r in stuck.ranks if r not in members or members[r].source not in self._cut]
        is_done_anywhere = any(member.done for member in communicator.members.values())
        ranks = self._job_ranks(communicator, pending)
        if is_done_anywhere and not any(rank not in training for rank in ranks):
            return None
        found = found._replace(
            phase=f"{_PHASES[stuck.at]} in the {found.phase}", certain=self.is_whole
        )
        if stuck.at is InitProgress.BEGUN and stuck.missing:
            if absent and all(process.is_stuck for process in absent):
                return found._replace(
                    kind=Kind.OTHER_ORDER, ranks=self._of_processes(absent), certain=False
                )
            ranks = self._of_processes(each for each in absent if not each.is_stuck)
            ranks = ranks or self._job_ranks(communicator, stuck.missing)
            if absent and not stuck.unseen:
                return found._replace(ranks=ranks)
            return found._replace(kind=Kind.NO_TRACE, ranks=ranks, certain=False)
        if stuck.at is InitProgress.MAPPED:
            kind = Kind.STUCK_CONNECTING
        else:
            kind = Kind.NEVER_RETURNED if stuck.ahead or is_done_anywhere else Kind.NOBODY_RETURNED
        # While others have gone on, the rank's last lines may only have stayed in a buffer.
        certain = self.is_whole and not is_done_anywhere
        ranks = self._job_ranks(communicator, pending or stuck.ranks)
        return found._replace(kind=kind, ranks=ranks, certain=certain)

    def _job_ranks(self, communicator: Communicator, ranks: Iterable[int]) -> frozenset[int]:
        """Return those of a communicator's ranks whose number in the job is known, by that."""
        if communicator.nranks == self.nranks and not communicator.is_child:
            return frozenset(ranks)
        processes = processes_of(communicator)
        return self._of_processes(processes[rank] for rank in ranks if rank in processes)

    def _of_processes(self, processes: Iterable[Process]) -> frozenset[int]:
        return frozenset(rank for each in processes for rank in self._ranks_of.get(each, ()))


def _name(communicator: Communicator, trouble: Trouble) -> str:
    return (
        f"communicator {communicator.comm_id or trouble.communicator} ({communicator.nranks} ranks)"
    )
