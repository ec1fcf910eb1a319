"""A projection holds what it says: its parts add up, its interval is what draws at the full size
give, it repeats by its seed.
"""

import shlex
from unittest.mock import patch

import numpy as np
import pytest
from msgspec.structs import replace

from emucoll import api
from emucoll.collectives.rings import Ring
from emucoll.harness.runtime.simulation.tasks import Task, make_setting
from emucoll.harness.scaling.estimate.projection import designs
from emucoll.harness.scaling.estimate.projection.simulators import Simulators, simulate
from emucoll.harness.scaling.estimate.projection.uncertainty import (
    exclusive_times,
    phase_factors,
    sample_clusters,
    total_time_per_sample,
)
from emucoll.harness.scaling.project.command_lines import ett_command
from emucoll.harness.scaling.project.projection import project, project_init_s
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import make_run_spec
from emucoll.harness.spec.profiles.clusters import find_cluster, sequential_hosts
from emucoll.harness.spec.skew import LateRanks

CLUSTER = "h100-roce-98k"


def ignore_progress(_: int) -> None:
    pass


@pytest.mark.full
@pytest.mark.parametrize("plan", ["nccl-2.22.3", "ncclx"])
def test_the_interval_from_a_small_job_matches_that_of_a_large_one(plan: str) -> None:
    few, many = 256, 1024
    spec = ProjectSpec(plan=(plan,), n=(many,), cluster=CLUSTER)
    cluster = find_cluster(CLUSTER, many)
    clusters = [cluster, *sample_clusters(cluster, 4, 1)]

    def times_at(n: int) -> list:
        hosts = sequential_hosts(n, 8)
        tasks = [
            Task(make_run_spec(plan, n, spec, cluster), make_setting(c, hosts)) for c in clusters
        ]
        return Simulators(1).simulate_all(tasks, ignore_progress)

    small, large = times_at(few), times_at(many)
    carried = total_time_per_sample(large[0], phase_factors(small[0], small[1:]))
    direct = [times.total_s for times in large[1:]]
    np.testing.assert_allclose(carried, direct, rtol=0.04)
    assert np.ptp(direct) > 0.2 * large[0].total_s or plan == "nccl-2.22.3"


@pytest.mark.ci
def test_several_processes_project_the_same_as_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "emucoll.harness.scaling.estimate.projection.simulators.MAX_RANKS_IN_PROCESS", 0
    )
    spec = ProjectSpec(plan=("ncclx",), n=(16,), cluster=CLUSTER)
    cluster = find_cluster(CLUSTER, 16)
    tasks = [
        Task(
            make_run_spec("ncclx", n, spec, cluster), make_setting(cluster, sequential_hosts(n, 8))
        )
        for n in (8, 12, 16)
    ]
    with Simulators(2) as simulators:
        in_parallel = simulators.simulate_all(tasks, ignore_progress)
    assert in_parallel == Simulators(1).simulate_all(tasks, ignore_progress)


def test_parts_add_up_to_the_mean_of_the_totals() -> None:
    spec = ProjectSpec(plan=("ncclx",), n=(64,), cluster=CLUSTER)
    cluster = find_cluster(CLUSTER, 64)
    times = simulate(
        Task(
            make_run_spec("ncclx", 64, spec, cluster),
            make_setting(cluster, sequential_hosts(64, 8)),
        )
    )
    outermost = sum(s for name, s in times.phases.items() if times.within[name] is None)
    assert sum(exclusive_times(times).values()) == pytest.approx(outermost)
    assert outermost == pytest.approx(times.total_s, rel=0.05)


@pytest.mark.full
def test_a_seed_repeats_and_low_is_below_high(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(designs, "GROWTH_SIZES", (48, 80, 96))
    spec = ProjectSpec(plan=("ncclx", "nccl-2.22.3"), n=(64, 128), cluster=CLUSTER, draws=9)
    first, again = project(spec), project(spec)
    assert first.plans == again.plans
    assert first.speed_ups == again.speed_ups
    for plan in first.plans:
        assert plan.low_s is not None and plan.high_s is not None
        assert plan.low_s < plan.total_s < plan.high_s
        assert plan.held_out_error is not None
    totals = {(plan.name, plan.n): plan.total_s for plan in first.plans}
    assert [each.n for each in first.speed_ups] == [64, 128]
    for each in first.speed_ups:
        assert each.ratio == totals[each.base, each.n] / totals[each.plan, each.n] >= 1
        assert each.low is not None and each.high is not None
        assert each.low < each.high
    laws = {phase.name: phase.law for phase in first.plans[1].phases}
    assert laws["allgathers.peer_info"] == "n"
    assert laws["rest.same_process"] == "n²"


@pytest.mark.full
def test_a_size_has_its_interval_whatever_else_is_asked_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """From 257 ranks on they stagger: what that draws is none of 64 ranks'."""
    monkeypatch.setattr(designs, "GROWTH_SIZES", ())
    alone, beside = (
        project(
            ProjectSpec(plan=("nccl-2.30.7",), n=n, cluster=CLUSTER, draws=3, advice=False)
        ).plans[0]
        for n in ((64,), (64, 300))
    )
    assert (alone.low_s, alone.high_s) == (beside.low_s, beside.high_s)


@pytest.mark.ci
def test_shuffled_ranks_are_slower_than_ranks_by_host() -> None:
    by_order = {}
    for order in ("host", "random"):
        spec = ProjectSpec(
            plan=("nccl-2.27.7",),
            n=(256,),
            cluster=CLUSTER,
            rank_order=order,
            draws=0,
            advice=False,
        )
        (plan,) = project(spec).plans
        by_order[order] = next(p.seconds for p in plan.phases if p.name == "allgathers.peer_info")
    inside, outside = 15e-6 + 10e-6, 50e-6 + 10e-6
    expected = outside / ((7 * inside + outside) / 8)
    assert by_order["random"] / by_order["host"] == pytest.approx(expected, rel=0.05)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("skew", ["uniform:2s", "normal:1s:200ms", "ranks:3=1s,63=2s"])
def test_a_start_skew_takes_as_long_as_in_a_run(skew: str) -> None:
    """It replaces the cluster's skew. The smaller sizes for the growth have no rank 63."""
    cluster = f"{CLUSTER}+start.skew=uniform:60s"
    job = {"np": 64, "plan": "nccl-2.27.7", "cluster": cluster, "start_skew": skew}
    result = api.project(**job, draws=0, advice=False)
    simulated = api.run(api.spec(**job, world="virtual"))
    assert result.plans[0].total_s == pytest.approx(simulated.total_s, rel=1e-3)
    assert 1 < result.plans[0].total_s < 3
    assert result.carried == []


def test_the_command_of_ett_has_the_same_start_skew() -> None:
    job = ProjectSpec(
        plan=("nccl-2.27.7",),
        n=(16,),
        cluster=f"{CLUSTER}+start.skew=uniform:60s+start.skew_factor=3",
        start_skew=LateRanks(late_s={3: 1.0, 9: 2.0}),
    )
    words = shlex.split(ett_command(job) or "")
    assert "--start-skew" not in words, "ett has no such option"
    as_in_ett = replace(job, cluster=words[words.index("--cluster") + 1], start_skew=None)
    assert project_init_s(as_in_ett) == project_init_s(job)


def test_a_schedule_is_asked_once_for_all_its_allgathers_and_lanes() -> None:
    plan, n, name = "ncclx-2025", 16, "h100-roce-98k"
    spec, cluster = ProjectSpec(plan=(plan,), n=(n,), cluster=name), find_cluster(name, n)
    task = Task(
        make_run_spec(plan, n, spec, cluster), make_setting(cluster, sequential_hosts(n, 8))
    )
    with patch.object(Ring, "exchanges", autospec=True, side_effect=Ring.exchanges) as exchanges:
        simulate(task)
    assert exchanges.call_count == 1  # all its rounds go both ways
