"""A host's link and the bandwidth within a host give the times that arithmetic gives, in every way
of simulating. A formation knows its hosts in both worlds.
"""

import math
from dataclasses import replace

import numpy as np
import pytest

from emucoll import api
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.spec.profiles.clusters import find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.rank import Job, Rank, Ring
from tests.agreement.commands import emucoll_run
from tests.agreement.test_rounds import CLUSTER, US, by_events, by_rounds

FAR, NEAR = (f"tests.planted.allgathers:largest_{where}" for where in ("far", "near"))
SLOW = "h100-roce-98k+bandwidth=100kB+loopback_bandwidth=200kB+link_bandwidth=150kB"
"""The bytes take so long that CPUs and latencies do not count. For a block of 6,000 bytes, a rank
needs 60 ms to another host and 30 ms within its own, and a link needs 40 ms.
"""
BLOCK_BYTES = 6000
SMALL_WRITES_S = 0.007
"""A bound on the time of the lookups and hellos on that cluster."""
BOTH_WAYS = pytest.mark.parametrize("is_computed", [False, True], ids=["events", "computed"])


def allgather_s(cluster: str, n: int, is_computed: bool, **options: object) -> float:
    spec = api.spec(np=n, world="virtual", cluster=cluster, **options)
    setting = find_cluster(cluster, n).setting(sequential_hosts(n, spec.ranks_per_host))
    setting = replace(setting, vectorize_above=-1 if is_computed else math.inf)
    result = run_on_cluster(resolve(spec), setting)
    assert result.ok, result.error
    assert result.allgathers[-1].seconds is not None
    return result.allgathers[-1].seconds


@BOTH_WAYS
@pytest.mark.parametrize(
    ("allgather", "n", "ranks_per_host", "expected_s"),
    [
        # Both ranks of a host send one block within it, and then two to the other host.
        ("recursive-doubling", 4, 2, 0.03 + 2 * 2 * 0.04),
        # With one rank on a host, the rank is slower than the link.
        ("recursive-doubling", 4, 1, 3 * 0.06),
        ("recursive-doubling", 4, 4, 3 * 0.03),
        # One rank of each host sends 7 blocks to the next host.
        ("ring", 8, 4, 7 * 0.06),
        # Each rank sends its block to another host, and then two within its own.
        ("tests.planted.allgathers:farthest_first", 4, 2, 2 * 0.04 + 2 * 0.03),
    ],
)
def test_times_on_paper(
    allgather: str, n: int, ranks_per_host: int, expected_s: float, is_computed: bool
) -> None:
    options = {"allgather": allgather, "ranks_per_host": ranks_per_host}
    seconds = allgather_s(SLOW, n, is_computed, record_bytes=BLOCK_BYTES, **options)
    assert seconds == pytest.approx(expected_s, abs=SMALL_WRITES_S)


@pytest.mark.full
@BOTH_WAYS
def test_large_messages_within_a_host_win(is_computed: bool) -> None:
    """The default cluster has 3 GB/s for a rank and 12.5 GB/s for a host, so the link is the limit
    if more than four ranks use it. That is so at distances of 8 or more.
    """
    block_bytes = 1 << 20 if is_computed else 1 << 18
    alone_s, shared_s = block_bytes / 3e9, 8 * block_bytes / 12.5e9
    far_s, near_s, empty_s = (
        allgather_s("h100-roce-98k", 64, is_computed, allgather=name, record_bytes=size)
        for name, size in ((FAR, block_bytes), (NEAR, block_bytes), (FAR, 1))
    )
    # `empty_s` is the time of connections and latencies, some of which overlap with the bytes.
    assert far_s == pytest.approx(7 * alone_s + 56 * shared_s + empty_s, rel=0.05)
    assert near_s == pytest.approx(7 * shared_s + 56 * alone_s + empty_s, rel=0.05)


@BOTH_WAYS
@pytest.mark.parametrize(("record_bytes", "expected_s"), [(4095, 4095 / 2e5), (4096, 4096 / 2e5)])
def test_writes_within_a_host_have_its_bandwidth(
    record_bytes: int, expected_s: float, is_computed: bool
) -> None:
    options = {"allgather": "recursive-doubling", "record_bytes": record_bytes}
    seconds = allgather_s(SLOW, 2, is_computed, **options)
    assert seconds == pytest.approx(expected_s, abs=SMALL_WRITES_S)


@pytest.mark.ci
@pytest.mark.parametrize("late_rank", [0, 1])
def test_a_late_rank_does_not_hold_the_link_for_an_early_one(late_rank: int) -> None:
    """The order of the message list is the same whichever rank is late."""
    options = {"allgather": FAR, "ranks_per_host": 4, "inject": f"rank={late_rank}:slow=3000"}
    events_s, computed_s = (
        allgather_s(SLOW, 16, is_computed, record_bytes=BLOCK_BYTES, **options)
        for is_computed in (False, True)
    )
    assert computed_s == pytest.approx(events_s, rel=0.01)


@pytest.mark.parametrize(
    ("allgather", "link_byte_s", "slow", "tolerance"),
    [
        ("ring", 0.0, None, 1e-9),
        ("ring", 0.0, {7: 3.0}, 1e-9),
        ("ring-bidir", 0.0001 * US, None, 1e-9),
        # Where the link is the limit, rounds have no queue for it.
        ("ring", 0.005 * US, None, 0.05),
        ("ring-bidir", 0.005 * US, None, 0.05),
        ("ring-bidir-pipelined", 0.005 * US, None, 0.05),
    ],
)
def test_rounds_of_bulk_writes_take_as_long_as_events(
    allgather: str, link_byte_s: float, slow: dict[int, float] | None, tolerance: float
) -> None:
    costs = replace(CLUSTER, intra_host_byte_s=0.0002 * US, link_byte_s=link_byte_s)
    n, record_bytes = 29, 50_000
    events_s = by_events(allgather, n, record_bytes, np.zeros(n), costs, slow)[0]
    rounds_s = by_rounds(allgather, n, record_bytes, np.zeros(n), costs, slow=slow)[0]
    assert rounds_s.max() == pytest.approx(events_s.max(), rel=tolerance)


class KnowsItsHosts(TcpStoreRing):
    """Fails unless it has 7 ranks on hosts of 3, 1 and 3."""

    async def form(self, rank: Rank, job: Job) -> Ring:
        assert job.hosts == (range(3), range(3, 4), range(4, 7))
        assert job.leaders == (0, 3, 4)
        assert job.host(rank.rank) == (0, 0, 0, 1, 2, 2, 2)[rank.rank]
        assert job.host_ranks(rank.rank) == job.hosts[job.host(rank.rank)]
        return await super().form(rank, job)


@pytest.mark.full
@pytest.mark.parametrize("world", ["loopback", "virtual"])
def test_a_formation_knows_its_hosts(world: str) -> None:
    formation = "tests.agreement.test_hosts:KnowsItsHosts"
    options = "--ranks-per-host", "3,1,5", "--world", world, "--formation", formation
    result = emucoll_run("-np", 7, *options)
    assert result.ok, result.error
