"""Checks the ring in virtual time, where each end of a connection knows the other one."""

from collections.abc import Callable

from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.failure.wrong_ring import OTHER_SIDE, explain_wrong_ring, neighbour_of
from emucoll.harness.runtime.ranks.ring_ends import opening_line, unwrap
from emucoll.rank import Job, Rank, Ring
from emucoll.sim.channel import VirtualChannel


class VirtualRingCheck:
    """Checks each rank of a simulation as soon as it has formed, before a wrong connection can
    make others hang.
    """

    def __init__(self, nranks: int) -> None:
        self._nranks = nranks
        self._first_ends: dict[tuple[str, int], VirtualChannel] = {}
        """The connections of which one rank has formed, by communicator and sending rank."""

    def find_mistake(
        self, rank: Rank, job: Job, ring: Ring, name_of: Callable[[int], str]
    ) -> RunError | None:
        """Return what is wrong with the ring of a rank in `job`, which may be a process group.
        `name_of` returns the name of a server from its number, which follows the ranks'.
        """
        if job.nranks == 1:
            return None
        members = rank.members or range(job.nranks)
        for side in OTHER_SIDE:
            channel = unwrap(getattr(ring, side), VirtualChannel)
            if channel is None:
                continue
            own, neighbour = members[rank.rank], neighbour_of(rank.rank, side, job.nranks)
            if channel not in channel.network.open:
                line = opening_line(channel)
                return explain_wrong_ring(own, side, members[neighbour], None, line)
            link = job.comm, rank.rank if side == "next" else neighbour
            first_end = self._first_ends.pop(link, None)
            if first_end is None:
                self._first_ends[link] = channel
            process = channel.peer.network.number
            if process != members[neighbour] or first_end not in (None, channel.peer):
                found = process if process < self._nranks else f"the {name_of(process)}"
                line = opening_line(channel) or opening_line(channel.peer)
                return explain_wrong_ring(own, side, members[neighbour], found, line)
        return None
