"""A barrier that is run once for all hosts alike takes what every host's own would, and steps that
are played for all ranks at once what they take one by one.
"""

import random
from dataclasses import dataclass, replace

import msgspec
import numpy as np
import pytest

from emucoll.collectives import RING
from emucoll.collectives.rings import Ring
from emucoll.collectives.schedule import Exchange
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.result.assemble import OUTSIDE
from emucoll.harness.runtime.simulation import plan as played
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.tasks import make_setting
from emucoll.harness.runtime.simulation.vectorized_barriers import VectorizedBarriers
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import make_run_spec
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.skew import UniformSkew
from emucoll.p2p import opening_frames
from emucoll.plans import PLANS
from emucoll.plans.steps import Gather
from emucoll.sim.barrier import barrier_ends_s
from emucoll.sim.loop import VirtualLoop
from emucoll.sim.network import VirtualWorld
from tests.agreement.test_formations import case_of, draw_costs

CLUSTER = "h100-roce-98k"


@dataclass(frozen=True)
class Unfinished(Ring):
    """As somebody may have written it."""

    def exchanges(self, n: int, step: int) -> tuple[Exchange, ...]:
        raise NotImplementedError(f"exchanges of {n} ranks")


UNFINISHED = replace(
    PLANS["ncclx"],
    steps=tuple(
        replace(step, schedule=Unfinished(**vars(RING))) if isinstance(step, Gather) else step
        for step in PLANS["ncclx"].steps
    ),
)


@pytest.fixture
def cluster() -> Cluster:
    return find_cluster(CLUSTER, 512)


def run(plan: str, n: int, cluster: Cluster, name: str, hosts: np.ndarray) -> RunResult:
    spec = make_run_spec(plan, n, ProjectSpec(plan=(plan,), n=(n,), cluster=name), cluster)
    setting = replace(make_setting(cluster, hosts), times_only=False)  # work is compared, too
    result = run_on_cluster(resolve(spec), setting)
    assert result.ok
    return result


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("plan", ["nccl-2.22.3", "nccl-2.23.4+multiroot", "nccl-2.30.7", "ncclx"])
@pytest.mark.parametrize(("n", "order"), [(2, "host"), (15, "host"), (164, "host"), (96, "random")])
def test_each_phase_takes_as_long(
    monkeypatch: pytest.MonkeyPatch, cluster: Cluster, plan: str, n: int, order: str
) -> None:
    hosts = sequential_hosts(n, cluster.gpus_per_host)
    if order == "random":
        np.random.default_rng(1).shuffle(hosts)
    cases: list[VectorizedBarriers] = []

    class Kept(VectorizedBarriers):
        def __init__(self, *args: object) -> None:
            super().__init__(*args)  # type: ignore[arg-type]
            cases.append(self)

    monkeypatch.setattr(played, "VectorizedBarriers", Kept)
    at_once = run(plan, n, cluster, CLUSTER, hosts)
    assert len(cases) == 1
    if order == "host" and n > 100:
        assert 1 <= len(cases[0]._known) < n / 8  # 20 full hosts and one of four

    def seconds(result: RunResult) -> dict[str, list[float | None]]:
        phases = [phase for phase in result.phases if phase.within != OUTSIDE]
        assert any(phase.name.endswith("barrier") for phase in phases)
        return {p.name: [p.mean_s, p.max_s] for p in phases}

    for what in "run", "_barrier":  # Initialization's own is left
        monkeypatch.delattr(played.VectorizedInitialization, what)
        one_by_one = run(plan, n, cluster, CLUSTER, hosts)
        assert one_by_one.simulation.events > at_once.simulation.events
        assert list(seconds(one_by_one)) == list(seconds(at_once))
        for name, values in seconds(one_by_one).items():
            assert seconds(at_once)[name] == pytest.approx(values, rel=1e-9, abs=1e-12), name
        assert at_once.total_s == pytest.approx(one_by_one.total_s, rel=1e-9)
        assert work_of(at_once) == work_of(one_by_one)


@pytest.mark.parametrize("plan", ["nccl-2.22.3", "ncclx", "pytorch"])
def test_each_rank_has_the_same_spans(
    monkeypatch: pytest.MonkeyPatch, cluster: Cluster, plan: str
) -> None:
    n = 43
    spec = make_run_spec(plan, n, ProjectSpec(plan=(plan,), n=(n,), cluster=CLUSTER), cluster)
    spec = msgspec.structs.replace(
        spec, out="recorded, not kept", start_skew=UniformSkew(high_s=0.01)
    )

    def spans() -> tuple[list[tuple[object, ...]], np.ndarray]:
        run = VirtualRun(
            resolve(spec), make_setting(cluster, sequential_hosts(n, cluster.gpus_per_host))
        )
        run.run()
        assert run.trace.spans is not None
        packed = run.trace.spans.packed()
        ranks, phases, peers = (
            np.frombuffer(packed[name], code)
            for name, code in (("slots", "i"), ("phases", "H"), ("peers", "i"))
        )
        order = np.argsort(ranks, kind="stable")
        names = [run.trace.names[phase] for phase in phases[order]]
        times = np.array([np.frombuffer(packed[name])[order] for name in ("begins", "ends")])
        return list(zip(ranks[order], names, peers[order], strict=True)), times

    told, times = spans()
    monkeypatch.delattr(played.VectorizedInitialization, "run")
    expected, their_times = spans()
    assert told == expected
    np.testing.assert_allclose(times, their_times, rtol=1e-9, atol=1e-12)


def work_of(result: RunResult) -> tuple[object, ...]:
    """What was sent and asked for, to the last message; CPU seconds add up in another order."""
    work = result.work.ranks
    assert work is not None
    return (
        *(getattr(work, name) for name in ("messages", "bytes", "connections", "retries")),
        pytest.approx(work.cpu_s, rel=1e-9),
        result.descriptors,
    )


def test_where_ranks_are_makes_another_case(cluster: Cluster) -> None:
    """Ranks of one host, by number, that lie elsewhere."""
    n = 16
    together = run("ncclx", n, cluster, CLUSTER, sequential_hosts(n, 8))
    apart = run("ncclx", n, cluster, CLUSTER, np.arange(n))

    def barrier_s(result: RunResult) -> float:
        return next(p.mean_s or 0.0 for p in result.phases if p.name.endswith("barrier"))

    assert barrier_s(apart) > 1.5 * barrier_s(together)


def test_a_schedule_that_raises_fails_a_rank(cluster: Cluster) -> None:
    """Though steps are played when no rank runs."""
    plan = f"{__name__}:UNFINISHED"
    spec = make_run_spec(plan, 16, ProjectSpec(plan=(plan,), n=(16,), cluster=CLUSTER), cluster)
    result = run_on_cluster(
        resolve(spec), make_setting(cluster, sequential_hosts(16, cluster.gpus_per_host))
    )
    assert result.error is not None
    assert "exchanges of 16 ranks" in f"{result.error.what} {result.error.evidence}"


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(40))
def test_the_computed_barrier_equals_that_of_running_ranks(seed: int) -> None:
    draws = random.Random(seed)
    costs, count = draw_costs(draws, coincide=seed % 4 == 0), draws.randint(1, 12)
    costs = replace(costs, **dict.fromkeys(draws.sample(("recv_s", "accept_s"), seed % 3), 0.0))
    hosts, tagged_apart = [draws.randint(0, 3) for _ in range(count)], seed % 2 == 0
    # Late ranks find the connections of later rounds ahead in their queues.
    starts_s = [round(draws.choice([0.0, draws.uniform(0, 0.01)]), 9) for _ in range(count)]
    starts_s[draws.randrange(count)] = 0.0
    spec, _ = case_of("ncclx", count)
    job = resolve(spec).job(magic=1, comm="c", store=None, roots=(), check_in=None)
    loop = VirtualLoop()
    networks = [VirtualWorld(loop, costs).network(host) for host in hosts]
    barriers = VectorizedBarriers(loop, costs, job, tagged_apart)
    by_running = barriers.compute(networks, starts_s, starts_s)
    loop.close()
    computed = barrier_ends_s(starts_s, hosts, costs, opening_frames(tagged_apart))
    # Only where costs are multiples of one unit may two connections come at the same moment.
    assert computed == by_running or (computed is None and seed % 4 == 0)
