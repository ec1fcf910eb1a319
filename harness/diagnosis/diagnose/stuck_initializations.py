"""Turns the troubles in NCCL's logs into findings about global ranks.

The largest communicator is assumed to be the world. A truncated log looks like a stuck rank, so a
conclusion from missing lines is certain only if all logs are present and complete.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.init_analysis.absent_ranks import ProcessIndex
from emucoll.harness.diagnosis.init_analysis.collector import Logs
from emucoll.harness.diagnosis.init_analysis.communicators import (
    Communicator,
    InitProgress,
    Process,
)
from emucoll.harness.diagnosis.init_analysis.unfinished import find_stuck_ranks

_FINDING_KIND_BY_TROUBLE = {
    "failed": Kind.FAILED,
    "rank-twice": Kind.RANK_TWICE,
    "sizes-differ": Kind.SIZES_DIFFER,
    "late": Kind.LATE,
}
_PHASE_BY_STEP = {
    InitProgress.BEGUN: "bootstrap",
    InitProgress.BOOTSTRAPPED: "topology exchange",
    InitProgress.MAPPED: "connecting",
    InitProgress.CONNECTED: "last barrier",
}


class Initializations:
    """The communicators in a job's logs."""

    def __init__(
        self, logs: Logs, truncated: Collection[int], start_times: Mapping[str, str]
    ) -> None:
        """Take the largest communicator as the world, which gives the global ranks. `truncated` has
        the indices of the logs whose last line is cut off, and `start_times` the first time stamp
        by commId.
        """
        self._logs, self._truncated, self._start_times = logs, truncated, start_times
        self._process_index = ProcessIndex(logs.processes)
        self._communicators = [communicator for communicator in logs.matched if communicator.nranks]
        world = max(self._communicators, key=lambda comm: comm.nranks or 0, default=None)
        self.nranks = 0 if world is None else world.nranks or 0
        self.processes = {} if world is None else world.processes_by_rank()
        """The processes by global rank."""
        self._ranks_by_process: dict[Process, list[int]] = {}
        for rank, process in self.processes.items():
            self._ranks_by_process.setdefault(process, []).append(rank)
        self.has_other_jobs = world is not None and any(
            self.nranks in (other.nranks, len(self.processes))
            and self._ranks_by_process.keys().isdisjoint(other.processes_by_rank().values())
            for other in self._communicators
            if other.comm_id not in (None, world.comm_id)
        )
        """Whether some communicator shares no process with the world, and that cannot be due to
        missing logs: it is as large, or all of the world's ranks are known.
        """
        # A process that never began an initialization has a log too, although its rank is unknown.
        seen = len(self.processes) + sum(not process.members for process in logs.processes)
        is_torn = any(file.torn > file.rejoined for file in logs.files)
        self.logs_are_complete = not (truncated or is_torn) and seen >= self.nranks
        """Whether every rank has a log, and no line is lost."""

    def waiting_ranks(self) -> frozenset[int]:
        """Return the global ranks that are in an initialization which no rank has completed."""
        unfinished = (comm for comm in self._communicators if not comm.is_done_anywhere)
        return frozenset().union(*(self._global_ranks(comm, comm.members) for comm in unfinished))

    def groups(self) -> Iterator[tuple[str, frozenset[int]]]:
        """Yield the name and the global ranks of each communicator whose ranks are all known."""
        for comm in self._logs.matched:
            if comm.comm_id and len(comm.members) == comm.nranks:
                yield f"communicator {comm.comm_id}", self._global_ranks(comm, comm.members)

    def findings(self, in_collective: Collection[int]) -> Iterator[Finding]:
        """Yield a finding for each trouble of a communicator. `in_collective` are the global ranks
        whose dumps show an open call, so that they cannot be stuck in an initialization.
        """
        for trouble in self._logs.troubles:
            if trouble.communicator is None:
                continue  # a warning of NCCL that concerns no particular communicator
            communicator = self._logs.matched[trouble.communicator]
            name = communicator.comm_id or trouble.communicator
            ranks = (rank for first, last in trouble.ranks for rank in range(first, last + 1))
            finding = Finding(
                # A hang starts as NEVER_CAME, and is refined below.
                kind=_FINDING_KIND_BY_TROUBLE.get(trouble.kind, Kind.NEVER_CAME),
                ranks=self._global_ranks(communicator, ranks),
                phase=f"initialization of communicator {name} ({communicator.nranks} ranks)",
                evidence=f"NCCL's logs: {trouble.what}",
                # Who was late is certain only if no log and no line is missing.
                certain=trouble.kind != "late" or self.logs_are_complete,
                since=self._start_times.get(communicator.comm_id or ""),
                advice=trouble.next,
            )
            if trouble.kind != "hang":
                yield finding
            elif (hang := self._refine_hang(communicator, finding, in_collective)) is not None:
                yield hang

    def _refine_hang(
        self, communicator: Communicator, finding: Finding, in_collective: Collection[int]
    ) -> Finding | None:
        """Return `finding` with the kind, ranks and certainty that follow from where the
        initialization is stuck. Return None if it only seems stuck: it has completed elsewhere, and
        the other ranks have truncated logs or are already `in_collective`.
        """
        stuck = find_stuck_ranks(communicator, self._process_index)
        assert stuck is not None
        processes, absent = communicator.processes_by_rank(), stuck.absent.processes
        # A rank whose log is cut off may only seem to be stuck.
        truncated = {rank for rank in processes if processes[rank].source in self._truncated}
        pending = [rank for rank in stuck.ranks if rank not in truncated]
        is_done_anywhere = communicator.is_done_anywhere
        ranks = self._global_ranks(communicator, pending)
        if is_done_anywhere and all(rank in in_collective for rank in ranks):
            return None
        finding = finding._replace(phase=f"{_PHASE_BY_STEP[stuck.step]} in the {finding.phase}")
        # First case: the ranks wait in the bootstrap for missing ones. Those are stuck in another
        # initialization, are in the logs but never came, or have left no trace.
        if stuck.step is InitProgress.BEGUN and stuck.missing:
            if absent and all(process.is_stuck for process in absent):
                ranks = self._ranks_of_processes(absent)
                return finding._replace(kind=Kind.OTHER_ORDER, ranks=ranks, certain=False)
            ranks = self._ranks_of_processes(process for process in absent if not process.is_stuck)
            ranks = ranks or self._global_ranks(communicator, stuck.missing)
            if absent and not stuck.unseen:
                return finding._replace(ranks=ranks, certain=self.logs_are_complete)
            return finding._replace(kind=Kind.NO_TRACE, ranks=ranks, certain=False)
        # Second case: no rank is awaited in the bootstrap, so blame the least advanced ones.
        if stuck.step is InitProgress.MAPPED:
            kind = Kind.STUCK_CONNECTING
        else:
            kind = Kind.NEVER_RETURNED if stuck.ahead or is_done_anywhere else Kind.NOBODY_RETURNED
        # While others have gone on, the rank's last lines may only have stayed in a buffer.
        certain = self.logs_are_complete and not is_done_anywhere
        ranks = self._global_ranks(communicator, pending or stuck.ranks)
        return finding._replace(kind=kind, ranks=ranks, certain=certain)

    def _global_ranks(self, communicator: Communicator, ranks: Iterable[int]) -> frozenset[int]:
        """Translate ranks of `communicator` to global ranks, leaving out those that are unknown."""
        if communicator.nranks == self.nranks and not communicator.is_child:
            # It spans the job and is no split, which could reorder the ranks.
            return frozenset(ranks)
        processes = communicator.processes_by_rank()
        return self._ranks_of_processes(processes[rank] for rank in ranks if rank in processes)

    def _ranks_of_processes(self, processes: Iterable[Process]) -> frozenset[int]:
        return frozenset().union(
            *(self._ranks_by_process.get(process, ()) for process in processes)
        )
