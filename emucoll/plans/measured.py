"""What the plans take from real builds of NCCL, which ran on a stand-in for CUDA, on hosts with
H100s, NVSwitches and a NIC beside each GPU.

Two releases could be measured. Any other has the values of the nearest one below it. The values
come from `emucoll run -np 98304 --library PATH`, which also supplied the costs of the loops in the
H100 cluster files. `tests/interop/test_library_plans.py` checks that plans and builds agree. It is
not known whether NCCLX fills its tables in the same way.
"""

from typing import NamedTuple

from emucoll.hosts import HostMap
from emucoll.plans.steps import HostGather, MeasuredWork


class Measured(NamedTuple):
    """The properties of a release that were measured, and not read from its source."""

    topology_bytes: int
    """The size of a record in the AllGather within a host."""
    table_entry_s: float
    """The CPU time under the timer `connections`, for each channel and rank."""
    channels_by_host_size: tuple[int, ...]
    """The channels on several hosts of 1, 2, 3 … ranks. The last holds for larger hosts, too."""

    def channels(self, hosts: HostMap) -> int:
        """Return the number of channels on these hosts.

        If hosts differ in size, the smallest decides, as in NCCL. Unlike in NCCL, a last host that
        is only partly filled counts as full, so that times grow smoothly with the number of ranks.
        """
        if hosts.count == 1:
            return 32 if hosts.most == 1 else 24
        return self.channels_by_host_size[: hosts.fewest_places][-1]

    def topology_exchange(self) -> HostGather:
        """Return the step in which the ranks of a host exchange the topology that each has
        detected.
        """
        return HostGather("topo.exchange", self.topology_bytes)

    def channel_tables(self) -> MeasuredWork:
        """Return the step of the work under `connections` that grows with the ranks."""
        return MeasuredWork(
            "connections.tables",
            text="fills a table of peers, with one copy to the GPU per entry: n per channel",
            cpu_s=lambda extent: self.table_entry_s * extent.channels * extent.nranks,
        )


# The times are medians of three runs of one real rank among 98,304, with 16 channels, on an AMD
# EPYC: 2.42 s and 3.20 s. A real driver takes longer over each copy than the stand-in.
NCCL_2_22_3 = Measured(
    topology_bytes=2_562_056,
    table_entry_s=1.54e-6,
    channels_by_host_size=(4, 8, 16, 16, 20, 24, 28, 16),
)
NCCL_2_29_7 = Measured(
    topology_bytes=3_610_632,
    table_entry_s=2.04e-6,
    channels_by_host_size=(4, 8, 12, 16, 20, 24, 28, 16),
)
NCCLX_2025 = NCCL_2_22_3._replace(topology_bytes=10_248_200)
"""Its topo.h allows 1,024 nodes in a topology, where NCCL and the NCCLX of 2026 allow 256."""
