"""Estimates agree with plain simulations: their times, their extrapolations and their intervals."""

import random
import re
from functools import partial

import msgspec
import pytest

from emucoll.api import project
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.scaling.estimate.projection import first_parts
from emucoll.harness.scaling.estimate.projection.phases import times_of
from emucoll.harness.scaling.estimate.projection.simulators import simulate
from emucoll.harness.scaling.estimate.projection.uncertainty import (
    quantile_interval,
    sample_clusters,
)
from emucoll.harness.scaling.estimate.question import ask
from emucoll.harness.scaling.estimate.search import estimate
from emucoll.harness.scaling.project.options import parse_project_spec
from emucoll.harness.scaling.project.tasks import make_task
from emucoll.harness.scaling.project.verdict import verdict
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster
from tests.planted.extrapolated import lists_its_blocks

CLUSTER = "h100-roce-16k"
DESIGNS = "tests.planted.extrapolated"
ALTERNATING = f"{DESIGNS}:alternating"


@pytest.fixture(autouse=True)
def without_computation(monkeypatch: pytest.MonkeyPatch) -> None:
    """These designs hardly compute, so a sample that hits one of their lines is only noise."""
    monkeypatch.setattr(first_parts, "ask", partial(ask, measures_computation=False))


def task_of(n: int, cluster: Cluster | None = None, **options: object) -> Task:
    spec = parse_project_spec({"np": n, "cluster": CLUSTER, **options})
    return make_task(spec.names[0], n, spec, cluster or find_cluster(CLUSTER, n))


def extrapolate(task: Task, max_np: int) -> Times:
    return times_of(estimate(msgspec.structs.replace(first_parts.question_of(task), max_np=max_np)))


@pytest.mark.full
def test_an_extrapolation_agrees_with_the_simulation_of_the_same_size() -> None:
    task = task_of(512, allgather=ALTERNATING)
    simulated, extrapolated = simulate(task), extrapolate(task, 128)
    assert extrapolated.total_s == pytest.approx(simulated.total_s, rel=0.02)
    assert extrapolated.allgather_s == pytest.approx(simulated.allgather_s, rel=0.05)
    outer_s = [
        sum(seconds for name, seconds in times.phases.items() if times.within[name] is None)
        for times in (simulated, extrapolated)
    ]
    assert outer_s[1] == pytest.approx(outer_s[0], rel=0.02)


@pytest.mark.full
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.full if seed > 1 else pytest.mark.ci)
        for seed in range(10)
    ],
)
def test_no_extrapolation_is_quicker_than_the_bytes_of_a_rank_or_a_host_allow(seed: int) -> None:
    generator, n = random.Random(seed), 16_384
    name = ("bruck", "star")[seed % 2]
    record_bytes = round(2 ** generator.uniform(3, 13))
    task = task_of(n, allgather=f"{DESIGNS}:{name}", record_bytes=record_bytes)
    times, costs = extrapolate(task, generator.choice([128, 256, 512])), task.setting.costs
    # Each rank has to get all other records, and each host those of all other hosts. In a star,
    # one rank sends them all.
    tables = n - 1 if name == "star" else 1
    least_s = max(tables * (n - 1) * costs.byte_s, (n - 8) * costs.link_byte_s) * record_bytes
    assert times.allgather_s is not None, times.unfinished
    assert times.allgather_s >= least_s
    assert times.total_s >= times.allgather_s


@pytest.mark.parametrize(
    "design",
    [
        pytest.param(
            {"allgather": f"{DESIGNS}:bruck", "record_bytes": 65536}, marks=pytest.mark.ci
        ),
        pytest.param({"allgather": f"{DESIGNS}:star"}, marks=pytest.mark.full),
        pytest.param({"allgather": ALTERNATING}, marks=pytest.mark.full),
        pytest.param({"formation": "examples.tree:Tree"}, marks=pytest.mark.full),
        pytest.param(
            {"formation": "host-leaders", "allgather": f"{DESIGNS}:bruck"}, marks=pytest.mark.full
        ),
    ],
    ids=lambda design: "-".join(str(value).rpartition(":")[2] for value in design.values()),
)
def test_the_interval_of_the_critical_path_agrees_with_a_simulation_of_each_draw(
    design: dict[str, object],
) -> None:
    n, draws = 256, 40
    [plan] = project(np=n, cluster=CLUSTER, draws=draws, advice=False, **design).plans
    assert plan.total_s == pytest.approx(simulate(task_of(n, **design)).total_s, rel=0.05)
    samples = sample_clusters(find_cluster(CLUSTER, n), draws, seed=1)
    drawn = quantile_interval([simulate(task_of(n, each, **design)).total_s for each in samples])
    assert (plan.low_s, plan.high_s) == pytest.approx(drawn, rel=0.1)


@pytest.mark.full
def test_an_allgather_with_too_many_messages_is_marked_as_extrapolated() -> None:
    result = project(
        np=[64, 16_384], allgather=ALTERNATING, cluster=CLUSTER, draws=0, advice=False, budget="10s"
    )
    assert [bool(plan.extrapolated_from) for plan in result.plans] == [False, True]
    assert "allgather-extrapolated" in [warning.code for warning in result.warnings]
    assert "(extrapolated)" in verdict(result)[0].text


def test_allgathers_are_compared_by_their_own_times() -> None:
    """With 10 ms per hop, the late rank's record travels 8 hops on average in a two-way ring of 32
    ranks, and at most 5 by recursive doubling, whose steps also take a round trip to connect.
    """
    cluster = f"{CLUSTER}+between_hosts=10ms+within_host=10ms"
    names = ["ring-bidir-headerless", "recursive-doubling"]
    result = project(np=32, allgather=names, cluster=cluster, start_skew="ranks:9=5s", draws=0)
    ring, doubling = result.plans
    assert ring.total_s == pytest.approx(doubling.total_s, rel=0.05), "the late rank hides both"
    assert ring.allgather_s == pytest.approx(8 * 0.010, rel=0.25)
    assert 5 * 0.010 <= doubling.allgather_s <= 5 * 0.031
    assert "times as fast as" in next(s.text for s in verdict(result) if s.label == "gather")


def test_a_long_list_of_blocks_gets_its_range_suggested() -> None:
    allgather = f"{DESIGNS}:lists_its_blocks"
    result = project(
        np=16_384, allgather=allgather, cluster=CLUSTER, draws=0, advice=False, budget="5s"
    )
    text = " ".join(warning.text for warning in result.warnings)
    line = lists_its_blocks.__code__.co_firstlineno + 4
    assert re.search(rf"\.py:{line}, rank .* sends a list .* `range\([01], \d+, 2\)`", text)
