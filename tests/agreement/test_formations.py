"""A formation that is played in numbers takes each rank what it takes event by event, to the last
digit.
"""

import random
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest

from emucoll import api
from emucoll.formation.nccl import NcclRoot
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.tasks import make_setting
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import make_run_spec
from emucoll.harness.spec.profiles.clusters import Setting, find_cluster, sequential_hosts
from emucoll.harness.spec.profiles.jitter import Jitter
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import UniformSkew
from emucoll.plans import PLANS
from emucoll.sim.cost import Costs
from emucoll.trace import IDLE
from tests.kernels import kernels_compiled

CLUSTER = "h100-roce-98k"
PLAYED = ["ncclx", "nccl-2.22.3", "nccl-2.30.7", "nccl-2.23.4+multiroot", "pytorch", "pytorch-2.16"]
ONE_PER_SERVER = ["ncclx", "nccl-2.30.7"]


class OwnStoreRing(TcpStoreRing):
    """A user's formation."""


class OwnRoot(NcclRoot):
    """A user's formation."""


OWN_ROOT = replace(PLANS["nccl-2.30.7"], formation=OwnRoot())
OWN_STORE = replace(PLANS["ncclx"], formation=OwnStoreRing())


def case_of(plan: str, n: int, **options: Any) -> tuple[Spec, Setting]:
    cluster = find_cluster(CLUSTER, n)
    spec = make_run_spec(plan, n, ProjectSpec(plan=(plan,), n=(n,), cluster=CLUSTER), cluster)
    return msgspec.structs.replace(spec, **options), make_setting(cluster, sequential_hosts(n, 8))


def observe(spec: Spec, setting: Setting) -> tuple[list[object], bool]:
    """Return all times of a run, and whether it did without the formation's own code."""
    run = VirtualRun(resolve(spec), setting)
    outcome = run.run()
    phases = [each for each in zip(run.trace.names, run.trace.wall, strict=True) if each[0] != IDLE]
    servers = [*run.roots] or [run.store]
    is_played = not any(server and server.connections for server in servers)
    assert bool(run.ranks) != is_played  # ranks are created only to run
    return [*phases, run.totals, outcome.formation_s, type(outcome.failure)], is_played


def compare(spec: Spec, setting: Setting) -> bool:
    """Assert that the times are those of full play, and return whether the shortcut was taken."""
    by_events, is_played = observe(spec, replace(setting, times_only=False))
    assert not is_played
    with kernels_compiled(True):
        in_numbers, is_played = observe(spec, setting)
    assert in_numbers == by_events
    if is_played:
        with kernels_compiled(False):
            assert observe(spec, setting) == (by_events, True)
    return is_played


def draw_costs(draws: random.Random, coincide: bool) -> Costs:
    """With `coincide`, costs are small multiples of a power of two: many events share a time."""

    def seconds() -> float:
        return draws.randint(1, 4) / 2**16 if coincide else 10 ** draws.uniform(-6.5, -3)

    return Costs(
        latency_s=seconds(),
        intra_host_latency_s=draws.choice([None, 0.0, seconds()]),
        intra_rack_latency_s=draws.choice([None, seconds()]),
        hosts_per_rack=draws.randint(1, 4),
        handshake_latency_s=draws.choice([None, None, 0.0, seconds()]),
        send_s=seconds(),
        recv_s=seconds(),
        store_read_s=draws.choice([None, seconds()]),
        byte_s=draws.choice([0.0, seconds() / 16, seconds() / 1024]),
        contention_s=draws.choice([0.0, seconds()]),
        connect_s=draws.choice([0.0, seconds(), seconds()]),
        accept_s=seconds(),
        listen_s=draws.choice([0.0, seconds(), seconds()]),
        somaxconn=draws.choice([40, 65_535]),
    )


@pytest.mark.sampled
@pytest.mark.parametrize("plan", PLAYED)
@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(3, 60))]
)
def test_times_are_equal_for_drawn_costs_and_sizes(plan: str, seed: int) -> None:
    draws = random.Random(f"{plan} {seed}")
    n = draws.choice([draws.randint(2, 20), draws.randint(21, 300), draws.randint(129, 300)])
    has_several_roots = plan.startswith("pytorch") or plan.endswith("+multiroot")
    spec, setting = case_of(
        plan,
        n,
        steps=1,
        roots=min(n, draws.randint(2, 5)) if has_several_roots else None,
        uid_stagger_threshold=draws.choice([4, 256]),
        uid_stagger_rate=draws.choice([7000.0, 2.0**15]),
    )
    hosts = setting.hosts
    if draws.random() < 0.5:
        hosts = np.random.default_rng(seed).permutation(hosts)
    coincide = draws.random() < 0.5
    costs = draw_costs(draws, coincide)
    is_played = compare(spec, replace(setting, hosts=hosts, costs=costs))
    may_tie_at_full_root = coincide and costs.somaxconn < n and plan != "ncclx"
    assert is_played or may_tie_at_full_root


@pytest.mark.parametrize("plan", ONE_PER_SERVER)
def test_dropped_syns_are_played_in_numbers(plan: str) -> None:
    spec, setting = case_of(plan, 24, steps=1)
    assert compare(spec, replace(setting, costs=replace(setting.costs, somaxconn=4)))


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("plan", PLAYED)
def test_whole_plans_are_equal_on_a_bundled_cluster(plan: str) -> None:
    assert compare(*case_of(plan, 130))


@pytest.mark.parametrize("plan", ONE_PER_SERVER)
@pytest.mark.parametrize(
    "costs",
    [
        {"accept_s": 0.0},
        {"store_read_s": 0.0},
        {"window_bytes": 64},
        {"somaxconn": 4, "syn_retries_s": (1.0,)},
    ],
    ids=str,
)
def test_costs_beyond_the_numbers_are_played_in_full(plan: str, costs: dict[str, Any]) -> None:
    spec, setting = case_of(plan, 16, steps=1)
    assert not compare(spec, replace(setting, costs=replace(setting.costs, **costs)))


@pytest.mark.parametrize("plan", ONE_PER_SERVER)
@pytest.mark.parametrize("limit", ["handshake_s", "deadline_s"])
def test_what_may_time_out_is_played_in_full(plan: str, limit: str) -> None:
    assert not compare(*case_of(plan, 16, **{limit: 8e-4}))


@pytest.mark.parametrize("plan", ONE_PER_SERVER)
def test_jitter_and_shared_cpus_are_played_in_full(plan: str) -> None:
    spec, setting = case_of(plan, 8, steps=1)
    assert not compare(spec, replace(setting, jitter=Jitter(mean_s=1e-5)))
    assert not compare(spec, replace(setting, sharing=(range(4),)))


@pytest.mark.parametrize("plan", ONE_PER_SERVER)
@pytest.mark.parametrize("high_s", [1e-4, 0.01, 3.0])
def test_the_shortcut_has_the_same_times_with_a_start_skew(plan: str, high_s: float) -> None:
    assert compare(*case_of(plan, 8, start_skew=UniformSkew(high_s=high_s)))


@pytest.mark.parametrize("plan", ONE_PER_SERVER)
def test_spans_are_played_in_full(plan: str) -> None:
    assert not compare(*case_of(plan, 8, out="recorded, not kept"))


@pytest.mark.parametrize("plan", ONE_PER_SERVER)
def test_a_parent_of_process_groups_is_played_in_full(plan: str) -> None:
    grouped = api.spec(np=8, plan=plan, groups="tp=2,dp=4", group_init="split")
    assert not compare(*case_of(plan, 8, groups=grouped.groups, group_init="split"))


@pytest.mark.parametrize("plan", ["OWN_ROOT", "OWN_STORE"])
def test_a_subclass_is_played_in_full(plan: str) -> None:
    assert not compare(*case_of(f"{__name__}:{plan}", 8))
