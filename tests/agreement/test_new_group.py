"""Process groups as PyTorch makes them: sockets, virtual time and projection beside each other."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from emucoll.errors import PreflightRefused, UsageError
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.simulation.run import run, run_on_cluster
from emucoll.harness.runtime.simulation.tasks import Task, make_setting
from emucoll.harness.runtime.tcp.layout import lay_out_and_validate, resource_demand
from emucoll.harness.scaling.estimate.projection.simulators import simulate
from emucoll.harness.scaling.gallery.scenarios import three_pairings
from emucoll.harness.spec.options.grids import expand_options
from emucoll.harness.spec.profiles.clusters import find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.machine import read_machine
from tests.agreement.commands import emucoll_run

CLUSTER = "h100-roce-16k"
VIRTUAL = {"world": "virtual", "cluster": CLUSTER}
PUBLISHED_RATIO = 2.87 / 0.04
WAYS = [
    {"plan": "pytorch-2.16", "groups": "megatron:tp=2,ep=2,pp=2", "ranks_per_host": "7,8,8"},
    {"plan": "pytorch-2.15", "group_barrier": "on"},
    {
        "plan": "pytorch-2.13",
        "group_barrier": "on",
        "group_callers": "members",
        "used_groups": "dp",
    },
    {"plan": "pytorch-2.14", "group_init": "split_group", "groups": "torchtitan:tp=4,pp=2"},
    {"plan": "ncclx-2026", "group_init": "new_group"},
    {"plan": "pytorch-2.13", "groups": "megatron-0.19:tp=2,ep=4", "used_groups": "tp"},
    *(
        pytest.param({"np": 12, "groups": "megatron-0.19:pp=2"} | way, marks=pytest.mark.full)
        for way in (
            {"plan": "pytorch-2.13", "group_barrier": "on"},
            {"plan": "nccl-2.27.7", "group_init": "new"},
            {"plan": "nccl-2.27.7", "group_init": "split"},
            {"plan": "ncclx-2026", "group_init": "ncclx"},
            {"plan": "pytorch-2.15", "groups": "torchtitan-0.4:tp=2"},
        )
    ),
    pytest.param({"plan": "nccl-2.22.3", "group_init": "first_use"}, marks=pytest.mark.full),
    *(
        pytest.param({"plan": "nccl-2.27.7", "group_init": init}, marks=pytest.mark.full)
        for init in ("new", "split", "ncclx")
    ),
    pytest.param(
        {"plan": "pytorch-2.15", "np": 260, "groups": "tp=2,dp=*"}, marks=pytest.mark.full
    ),
]


def over_sockets(options: dict) -> RunResult:
    flags = (f"--{key.replace('_', '-')}={value}" for key, value in options.items() if key != "np")
    result = emucoll_run("-np", options["np"], *flags)
    assert (result.ok, result.wrong) == (True, 0), result.error
    return result


def counts(kinds: list) -> list[tuple[str, int, int, int]]:
    return [(each.kind, each.connections, each.requests, each.descriptors) for each in kinds]


def groups_s(result: RunResult) -> float:
    return next(phase.mean_s for phase in result.phases if phase.name == "groups")


@pytest.mark.full
@pytest.mark.parametrize("way", WAYS, ids=lambda way: " ".join(map(str, way.values())))
def test_three_worlds_agree(way: dict) -> None:
    options = {"np": 24, "groups": "tp=4,dp=*"} | way
    (spec,) = expand_options(options | VIRTUAL)
    virtual, hosts = run(spec), sequential_hosts(spec.nranks, spec.ranks_per_host)
    projected = simulate(Task(spec, make_setting(find_cluster(CLUSTER, 1), hosts)))
    assert (
        counts(over_sockets(options).groups) == counts(virtual.groups) == counts(projected.groups)
    )
    assert projected.phases["groups"] == pytest.approx(groups_s(virtual), rel=0.15)


def test_counts_by_formula() -> None:
    """A member asks WAIT, WAIT, MULTI_GET, and one sets the id. All ranks ask ADD, ADD, WAIT for
    every group, and one sets a key. Four ranks of a host pass their barrier in two rounds.
    """
    options = {"np": 8, "plan": "pytorch-2.15", "groups": "tp=4,cp=1,dp=2", "group_barrier": "on"}
    result = run(*expand_options(options | VIRTUAL))
    barrier = 3 * 8 + 1
    assert counts(result.groups)[:2] == [
        ("tp", 8 * 4, 2 * (13 + barrier), 8 * 5),
        ("cp", 0, 8 * barrier, 0),
    ]
    assert [each.code for each in result.warnings] == ["group-of-one"]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("n", "sizes"),
    [
        (32, "tp=2"),
        pytest.param(128, "tp=1", marks=pytest.mark.full),
        pytest.param(512, "tp=8,pp=2", marks=pytest.mark.full),
    ],
)
def test_aggregated_gloo_requests_take_as_long_as_single_ones(n: int, sizes: str) -> None:
    options = {"np": n, "plan": "pytorch-2.13", "groups": f"megatron-0.19:{sizes}"}
    (spec,) = expand_options(options | VIRTUAL | {"used_groups": "none"})
    virtual = run(spec)
    projected = simulate(Task(spec, make_setting(find_cluster(CLUSTER, 1), sequential_hosts(n, 8))))
    assert counts(virtual.groups) == counts(projected.groups)
    means_s = {phase.name: phase.mean_s for phase in virtual.phases}
    for name in ("groups", "groups.dp-cp-gloo", "groups.dp-gloo", "groups.edp-gloo"):
        assert projected.phases[name] == pytest.approx(means_s[name], rel=0.05)


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("cluster", "error"), [(f"{CLUSTER}+store_read=none", 0.05), (CLUSTER, 0.15)]
)
def test_gloo_groups_between_store_barriers(cluster: str, error: float) -> None:
    """With the store's measured cost, the shortcut is only as exact as the manual promises."""
    options = {"np": 12, "plan": "pytorch-2.15", "groups": "megatron-0.19:pp=2"}
    (spec,) = expand_options(options | VIRTUAL | {"group_barrier": "on", "cluster": cluster})
    virtual, hosts = run(spec), sequential_hosts(12, 8)
    projected = simulate(Task(spec, make_setting(find_cluster(cluster, 1), hosts)))
    assert counts(virtual.groups) == counts(projected.groups)
    mean_s = next(phase.mean_s for phase in virtual.phases if phase.name == "groups.dp-gloo")
    assert projected.phases["groups.dp-gloo"] == pytest.approx(mean_s, rel=error)


def test_preflight_counts_the_descriptors_of_gloo() -> None:
    """Each of 1,024 ranks is in three gloo groups of 128, with a socket for each member."""
    machine = replace(read_machine(), nofile_hard=2048)
    options = {"np": 1024, "plan": "pytorch-2.13", "used_groups": "none", "workers": 8}
    with_gloo, without = (
        resolve(*expand_options(options | {"groups": f"megatron-0.19:tp=8,gloo={gloo}"}))
        for gloo in (1, 0)
    )
    needs = [resource_demand(run, machine).formed_descriptors for run in (with_gloo, without)]
    assert needs[0] - needs[1] == 3 * 128
    lay_out_and_validate(without, machine)
    with pytest.raises(PreflightRefused, match="descriptors"):
        lay_out_and_validate(with_gloo, machine)


def test_a_run_with_too_many_gloo_requests_is_refused() -> None:
    options = {"np": 16_384, "plan": "pytorch-2.13", "groups": "megatron-0.19:tp=8"}
    with pytest.raises(UsageError, match=r"gloo groups of up to 2,048 ranks.*gloo=0"):
        run(*expand_options(options | VIRTUAL))


def test_played_allgathers_of_groups_take_as_long_and_say_that_nothing_was_verified() -> None:
    (spec,) = expand_options({"np": 24, "plan": "pytorch-2.15", "groups": "tp=2,dp=*"} | VIRTUAL)
    setting = find_cluster(CLUSTER, 24).setting(sequential_hosts(24, 8))
    played = run_on_cluster(resolve(spec), replace(setting, vectorize_above=0))
    assert groups_s(played) == pytest.approx(groups_s(run(spec)), rel=0.02)
    assert [each.wrong for each in played.groups] == [None, None]


@pytest.mark.ci
@pytest.mark.parametrize("n", [4, pytest.param(128, marks=pytest.mark.full)])
def test_both_barriers_of_the_published_benchmark(n: int, tmp_path: Path) -> None:
    file = tmp_path / "pairs.json"
    file.write_text(json.dumps({kind.name: kind.groups for kind in three_pairings(n)}))
    options = {
        "np": n,
        "plan": "pytorch-2.13",
        "groups": file,
        "group_barrier": "on",
        "used_groups": "none",
    }
    seconds = {}
    for callers, count in (("all", n), ("members", 2)):
        virtual = run(*expand_options(options | VIRTUAL | {"group_callers": callers}))
        real = over_sockets(options | {"group_callers": callers})
        assert [each.requests for each in real.groups] == [n // 2 * (3 * count + 1)] * 3
        assert real.work.store.requests == virtual.work.store.requests
        seconds[callers] = groups_s(virtual)
    published = {4: 0.12 / 0.05, 128: PUBLISHED_RATIO}[n]
    assert published / 1.5 <= seconds["all"] / seconds["members"] <= published * 1.5
