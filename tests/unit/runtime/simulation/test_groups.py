"""Ranks that bring up process groups in virtual time do so where they are: on their own hosts, CPUs
and networks. Times are held against arithmetic.
"""

from dataclasses import replace
from statistics import median

import pytest

from emucoll.collectives import RING
from emucoll.collectives.rings import Ring
from emucoll.collectives.schedule import Exchange
from emucoll.errors import HarnessError
from emucoll.harness.runtime.simulation.communicators import Communicators
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.spec.groups import Grid, GroupInit, parse_groups
from emucoll.harness.spec.profiles.clusters import Setting, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.sim.cost import Costs

BETWEEN_HOSTS_S, WITHIN_HOST_S = 8e-3, 1e-3
US = 1e-6


def times_of(
    groups: str, init: GroupInit, ranks_per_host: int, costs: Costs
) -> dict[str, list[float]]:
    """By phase the seconds of each rank, where the groups of all kinds have been brought up."""
    kinds = parse_groups(groups)
    first = kinds[0]
    assert isinstance(first, Grid)
    spec = Spec(
        nranks=first.size * first.count,
        allgather="ring",
        steps=1,
        ranks_per_host=ranks_per_host,
        groups=kinds,
        group_init=init,
        world="virtual",
        cluster="none: the setting is given",
    )
    setting = Setting(
        hosts=sequential_hosts(spec.nranks, ranks_per_host), costs=costs, iteration_s=0.0
    )
    run = VirtualRun(resolve(spec), setting)
    assert run.run().failure is None
    return {name: list(wall) for name, wall in zip(run.trace.names, run.trace.wall, strict=True)}


@pytest.mark.parametrize("init", ["new", "split", "ncclx"])
def test_members_are_on_their_own_hosts(init: GroupInit) -> None:
    """Where only latencies take time, a connection takes a round trip, and a check-in that its root
    acknowledges takes another. The root is beside its group's first rank.
    """
    costs = Costs(latency_s=BETWEEN_HOSTS_S, intra_host_latency_s=WITHIN_HOST_S)
    times = times_of("tp=4,pp=3,dp=2", init, ranks_per_host=4, costs=costs)

    def latency_s(rank: int, other: int) -> float:
        return WITHIN_HOST_S if rank // 4 == other // 4 else BETWEEN_HOSTS_S

    for kind in parse_groups("tp=4,pp=3,dp=2"):
        assert isinstance(kind, Grid)
        for rank in range(24):
            _, position, members = kind.membership(rank)
            before, after = members[position - 1], members[(position + 1) % len(members)]
            connect_s = times[f"groups.{kind.name}.connect"][rank]
            assert connect_s == pytest.approx(2 * latency_s(rank, after))
            if init == "new":
                check_in_s = times[f"groups.{kind.name}.send"][rank]
                assert check_in_s == pytest.approx(4 * latency_s(rank, members[0]))
            elif init == "split":
                tell_s = times[f"groups.{kind.name}.send"][rank]
                assert tell_s == pytest.approx(2 * latency_s(rank, before))


def test_a_group_is_as_fast_beside_many_others() -> None:
    """Independent groups share nothing that takes time."""
    costs = Costs(
        latency_s=50 * US, send_s=5 * US, recv_s=5 * US, connect_s=15 * US, accept_s=13 * US,
        byte_s=1e-9,
    )  # fmt: skip
    beside_1, beside_15 = (
        median(times_of(f"tp=4,dp={count}", "new", 8, costs)["groups.tp"]) for count in (2, 16)
    )
    assert beside_15 == pytest.approx(beside_1, rel=0.02)


class EvenRing(Ring):
    """A user's ring that works for all ranks of a job, but not for each of its groups."""

    def exchanges(self, n: int, step: int) -> tuple[Exchange, ...]:
        if n % 2:
            raise ValueError("the number of ranks must be even")
        return super().exchanges(n, step)


def test_a_group_whose_allgather_fails_after_its_formation_gets_no_time() -> None:
    triples, pairs = kinds = parse_groups("tp=3,dp=2")
    spec = Spec(
        nranks=6,
        allgather="ring",
        groups=kinds,
        group_init="new",
        world="virtual",
        cluster="none: the setting is given",
    )
    setting = Setting(hosts=sequential_hosts(6, 8), costs=Costs(send_s=US), iteration_s=0.0)
    resolved = resolve(spec)
    [first] = resolved.plan.gathers  # when a rank has finished this one, all have formed the ring
    second = replace(first, phase="second", schedule=EvenRing(**vars(RING)))
    plan = replace(resolved.plan, steps=(first, second))
    communicators = Communicators(replace(resolved, plan=plan), setting)
    [(_, _, pair)], [(_, _, triple)] = map(communicators.for_kind, (pairs, triples))
    assert pair is not None and triple is not None
    assert min(pair.steps_s([0.0] * 2)) > 0
    with pytest.raises(HarnessError, match=r"group of 3 ranks failed.*must be even"):
        triple.steps_s([0.0] * 3)
