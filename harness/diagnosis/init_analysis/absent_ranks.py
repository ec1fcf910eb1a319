"""Finds processes that are in the logs but never began an initialization for which others wait.

There are two ways to find them. First, the ranks of a group are mostly at regular distances in an
earlier communicator, such as that of the whole job: every eighth rank, or the same ranks. A missing
rank is then the process at the next regular distance. Second, if every process creates its
communicators in the same order, the missing processes are those that have begun fewer than the
waiting ones, provided that there are not too many of them.

A process is reported only if it has begun fewer communicators than the ones that wait, or if it is
stuck in another one. This module does not depend on log lines or sentences.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, Process


@dataclass(frozen=True, slots=True)
class AbsentProcesses:
    """The processes that the ranks of one communicator wait for."""

    processes: list[Process]
    """Processes that are in the logs, but not in this initialization."""
    rank_of: Mapping[int, Process] = field(default_factory=dict)
    """The missing ranks whose process is known, with this process."""


class ProcessIndex:
    """All processes in the logs, by how many communicators they have begun."""

    def __init__(self, processes: Iterable[Process]) -> None:
        self._by_begun: dict[int, list[Process]] = {}
        for process in processes:
            self._by_begun.setdefault(len(_communicators_of(process)), []).append(process)

    def absent_from(self, communicator: Communicator) -> AbsentProcesses:
        """Return the processes in the logs that should be in `communicator` and are not."""
        nranks = communicator.nranks
        if nranks is None or len(communicator.members) == nranks:
            return AbsentProcesses([])
        missing = set(range(nranks)) - communicator.members.keys()
        present = processes_of(communicator)
        place = min(
            (_communicators_of(each).index(communicator) for each in set(present.values())),
            default=0,
        )
        known = _find_missing_by_distance(communicator, present, missing)
        if known and all(
            each.is_stuck or len(_communicators_of(each)) <= place for each in known.values()
        ):
            return AbsentProcesses(list(dict.fromkeys(known.values())), known)
        behind = self._processes_behind(set(present.values()), place, nranks)
        if not 0 < len(behind) <= len(missing):
            return AbsentProcesses([])
        return AbsentProcesses(
            behind, dict(zip(missing, behind, strict=True)) if len(missing) == 1 else {}
        )

    def _processes_behind(self, processes: set[Process], place: int, at_most: int) -> list[Process]:
        """Return the processes that have begun at most `place` communicators, which is how many
        `processes` had begun before the one that they are in. Return none if there are more than
        `at_most`, since that would mean nothing.
        """
        names = {(process.host, process.pid) for process in processes}
        unique = len(names) == len(processes)
        behind = [group for begun, group in self._by_begun.items() if begun <= place]
        if sum(map(len, behind)) > at_most:
            return []
        return [
            process
            for group in behind
            for process in group
            # The same process may also appear in another file, with other lines.
            if not (unique and (process.host, process.pid) in names)
        ]


def _communicators_of(process: Process) -> Sequence[Communicator]:
    """Return the communicators that a process has begun, in order."""
    found = (member.communicator for member in process.members)
    return list(
        dict.fromkeys(
            communicator
            for communicator in found
            if communicator is not None and communicator.members
        )
    )


def processes_of(communicator: Communicator) -> dict[int, Process]:
    """Return the processes of a communicator by rank."""
    members = communicator.members.values()
    return {member.rank: member.process for member in members if member.process is not None}


def _find_missing_by_distance(
    communicator: Communicator, present: dict[int, Process], missing: set[int]
) -> dict[int, Process]:
    """Return the processes of the missing ranks. They are found in the latest earlier communicator
    in which all processes that are `present` stand at equal distances. Return none if there is no
    such communicator.
    """
    if not present:
        return {}
    first, last = min(present), max(present)
    earlier = _communicators_of(present[first])
    for other in reversed(earlier[: earlier.index(communicator)]):
        ranks_in_other = {rank: _rank_in(other, process) for rank, process in present.items()}
        begin, end = ranks_in_other[first], ranks_in_other[last]
        if begin is None or end is None:
            continue
        if first == last:  # a single rank has no distance to others
            step, rest = int(other.nranks == communicator.nranks), 0
        else:
            step, rest = divmod(end - begin, last - first)
        if rest or not step:
            continue
        if any(place != begin + step * (rank - first) for rank, place in ranks_in_other.items()):
            continue
        places = {rank: begin + step * (rank - first) for rank in sorted(missing)}
        members = {rank: other.members.get(place) for rank, place in places.items()}
        found = {rank: m.process for rank, m in members.items() if m is not None and m.process}
        if found:
            return found
    return {}


def _rank_in(communicator: Communicator, process: Process) -> int | None:
    """Return the process's rank in a communicator, or None if it has none or several there."""
    ranks = [member.rank for member in process.members if member.communicator is communicator]
    return ranks[0] if len(ranks) == 1 else None
