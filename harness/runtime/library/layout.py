"""Which ranks are processes, and with which job size each initializes."""

from typing import NamedTuple

from emucoll.harness.runtime.library.events import ROOT, rank_name
from emucoll.harness.spec.faults import RankNeverStart
from emucoll.harness.spec.run import Spec

SAMPLE_HOSTS = 3
"""With `--real one`, the hosts whose ranks are processes. Records are extrapolated from the first
two, and the third shows whether that is right.
"""


class Layout(NamedTuple):
    """The real processes of a run.

    With `--real one`, only the measured rank gets the job's size. The other ranks of the sample
    hosts take the job for those hosts alone, so they cost little. They supply real records, and do
    with the measured rank what the ranks of one host do among themselves. If the measured rank is
    on a later host, no smaller job has the ranks of that host, so they all get the job's size.
    """

    started: list[int]
    """The ranks that are processes."""
    measured: list[int]
    """Those that the result describes."""
    sample_ranks: int
    """The job size with which the processes initialize that are not `in_whole_job`."""
    servers: tuple[str, ...]
    """The processes that are not ranks. There are none if the impersonator acts as the root."""

    @property
    def processes(self) -> list[str]:
        """The names of all processes."""
        return [*self.servers, *map(rank_name, self.started)]

    @property
    def beyond_sample(self) -> list[int]:
        """The ranks of the measured rank's host, unless that is one of the sample hosts."""
        return [rank for rank in self.started if rank >= self.sample_ranks]

    @property
    def in_whole_job(self) -> list[int]:
        """The ranks that initialize with the job's size."""
        return self.beyond_sample or self.measured

    @property
    def helpers(self) -> set[str]:
        """The names of the ranks that only supply records for the impersonation."""
        return set(map(rank_name, set(self.started) - set(self.measured)))


def lay_out(spec: Spec) -> Layout:
    """Return the processes of a run."""
    if spec.real == "all":
        absent = {fault.rank for fault in spec.faults(RankNeverStart)}
        started = [rank for rank in range(spec.nranks) if rank not in absent]
        return Layout(started, started, spec.nranks, servers=(ROOT,))
    gpus = spec.host_map.most
    sample_ranks = min(spec.nranks, SAMPLE_HOSTS * gpus)
    # Rank 0 does extra work, such as logging the rings, so its neighbour is more typical.
    [measured] = spec.real_ranks or [min(1, gpus - 1)]
    started = sorted({*range(sample_ranks), *spec.host_map.beside(measured)})
    return Layout(started, [measured], sample_ranks, servers=())
