"""Writes of any size share their host's link."""

import pytest

from emucoll.collectives import Comm
from emucoll.harness.spec.profiles.clusters import find_cluster
from tests.one_fork import run_options


async def doubling_by_block(comm: Comm) -> None:
    distance = 1
    while distance < comm.nranks:
        peer, first = comm.rank ^ distance, comm.rank - comm.rank % distance
        for block in range(first, first + distance):
            await comm.send(peer, block)
        for _ in range(distance):
            await comm.recv(peer)
        distance *= 2


def allgather_s(allgather: str, record_bytes: int) -> float:
    options = {"world": "virtual", "cluster": "ethernet-64", "record_bytes": record_bytes}
    result = run_options(np=32, allgather=allgather, **options)
    assert result.formation is not None and result.formation.seconds and result.total_s
    lookups_s = (phase.max_s or 0.0 for phase in result.phases if phase.name.endswith("addresses"))
    return result.total_s - result.formation.seconds - sum(lookups_s)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("record_bytes", [3000, 4095])
def test_small_writes_are_no_faster_than_the_link(record_bytes: int) -> None:
    """Each of a host's 8 ranks sends 24 blocks to other hosts, over 10 Gbit/s."""
    link_s = 8 * 24 * record_bytes / 1.25e9
    assert allgather_s(f"{__name__}:doubling_by_block", record_bytes) > link_s


@pytest.mark.full
@pytest.mark.parametrize("allgather", [f"{__name__}:doubling_by_block", "ring-bidir-headerless"])
def test_one_more_byte_changes_little(allgather: str) -> None:
    below_s, above_s = allgather_s(allgather, 4095), allgather_s(allgather, 4096)
    assert below_s <= above_s <= 1.001 * below_s


@pytest.mark.parametrize("cluster", ["h100-roce-16k", "h100-roce-98k"])
def test_the_link_of_an_h100_host_may_have_100_to_400_gbit_per_second(cluster: str) -> None:
    link = find_cluster(cluster, 1).profile.values["network.link_bandwidth"]
    assert (8 * link.low, 8 * link.high) == (100e9, 400e9)
