"""What the plans take from real builds of NCCL, which ran on a stand-in for CUDA.

Two releases could be measured. Any other has the values of the nearest one below it. The commands
and their results are in `docs/plans.md`.
"""

from typing import NamedTuple

from emucoll.hosts import HostMap
from emucoll.plans.steps import HostGather, MeasuredWork


class Measured(NamedTuple):
    """The steps of a release that its source does not quantify."""

    topology_exchange: HostGather
    channel_tables: MeasuredWork


def _measured(topology_bytes: int, entry_s: float) -> Measured:
    """`entry_s` is the CPU under the timer `connections` for each channel and rank."""
    return Measured(
        HostGather("topo.exchange", topology_bytes),
        MeasuredWork(
            "connections.tables",
            text="fills a table of peers for each channel, a copy to the GPU an entry: n a channel",
            cpu_s=lambda extent: entry_s * extent.channels * extent.nranks,
        ),
    )


# Medians of three runs of one real rank among 98,304, with 16 channels, on an AMD EPYC: 2.42 s and
# 3.20 s. A real driver takes longer over each copy than the stand-in.
NCCL_2_22_3 = _measured(topology_bytes=2_562_056, entry_s=1.54e-6)
NCCL_2_29_7 = _measured(topology_bytes=3_610_632, entry_s=2.04e-6)

_CHANNELS_BY_RANKS_PER_HOST = {1: 4, 2: 8, 3: 16, 4: 16, 5: 20, 6: 24, 7: 28}
_CHANNELS_OF_FULL_HOSTS = 16


def nccl_channels(hosts: HostMap) -> int:
    """Return the number of channels that NCCL takes on hosts with H100s, NVSwitches and a NIC
    beside each GPU. Of unequal hosts the smallest decides, as in NCCL. Unlike there, a last host
    that the ranks only happen not to fill does not count, so that times grow smoothly with n.
    """
    if hosts.count == 1:
        return 32 if hosts.most == 1 else 24
    return _CHANNELS_BY_RANKS_PER_HOST.get(hosts.fewest_places, _CHANNELS_OF_FULL_HOSTS)
