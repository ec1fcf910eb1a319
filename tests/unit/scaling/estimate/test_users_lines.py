"""Findings about phases and measured CPU name the user's line or rank that causes them."""

import pytest

from emucoll.harness.results.program import ProgramResult
from emucoll.harness.scaling.profile.costs import Quantity
from emucoll.harness.scaling.profile.emulated.culprits import Culprits
from emucoll.harness.scaling.profile.emulated.profiler import simulated_evidence
from emucoll.harness.scaling.profile.measure import OWN_CPU, Metric, own_cpu_series
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from tests.unit.scaling.profile.small_profiles import source_at

CLUSTER = find_cluster("h100-roce-98k", 1024)
FORMATIONS = "tests.planted.bottlenecks"


def locate(entity: str, phase: str, resource: str, activity: str | None, **what: str) -> str | None:
    spec = ProfileSpec(n=(8, 16), target=16, **what)
    evidence = simulated_evidence(spec, CLUSTER)
    amount = Quantity.fit({8: [1.0]}, None, 16, entity=entity, phase=phase, resource=resource)
    culprits = Culprits(spec, CLUSTER, evidence.breakdowns, evidence.locations)
    return culprits.locate(amount, activity)


@pytest.mark.parametrize(
    ("name", "finding", "code"),
    [
        ("HotKey", ("store", "serve", "cpu", "cpu"), "store.get(key, HOT_BYTES)"),
        ("StoreBarrier", ("store", "serve", "cpu", "cpu"), "store.add(key, 0)"),
        ("FullMesh", ("rank", "all", "connections", None), "connect_bootstrap("),
        ("ResultPerRank", ("rank", "all", "memory", None), "KEPT_BYTES * job.nranks"),
        ("FixedStagger", ("rank", "bootstrap.delay", "wait", "sleep"), "sleep(STAGGER_S"),
    ],
)
def test_the_planted_line_of_a_formation_is_found(
    name: str, finding: tuple[str, str, str, str | None], code: str
) -> None:
    assert code in source_at(locate(*finding, formation=f"{FORMATIONS}:{name}"))


def test_a_built_in_plan_has_no_line_of_the_user() -> None:
    assert locate("rank", "all", "memory", None, plan="nccl-2.22.3") is None


def test_a_formation_is_not_blamed_for_the_requests_that_it_inherits() -> None:
    assert locate("store", "serve", "cpu", "cpu", formation=f"{FORMATIONS}:FixedStagger") is None


@pytest.mark.parametrize(
    ("most_s", "metric"),
    [((1.0, 4.0, 16.0), Metric("rank 3", "program", "cpu")), ((9.0, 9.0, 9.0), OWN_CPU)],
    ids=["grows", "warms-up"],
)
def test_one_rank_is_named_only_if_its_cpu_grows(most_s: tuple[float, ...], metric: Metric) -> None:
    runs = {
        n: [
            ProgramResult(
                name="", kind="store", cpu_s=0, median_cpu_s=0.1, max_cpu_s=cpu_s, busiest_rank=3
            )
        ]
        for n, cpu_s in zip((8, 16, 32), most_s, strict=True)
    }
    assert list(own_cpu_series(runs)) == [metric]


def test_a_pause_in_one_run_is_not_blamed_on_a_rank() -> None:
    """All ranks do the same work, but the machine was busy during the largest run."""
    runs = {48: (0.0008, 0.0013, 0), 64: (0.0013, 0.0026, 12), 96: (0.003, 0.0245, 79)}
    programs = {
        n: [
            ProgramResult(
                name="",
                kind="store",
                cpu_s=0,
                median_cpu_s=usual_s,
                max_cpu_s=most_s,
                busiest_rank=rank,
            )
        ]
        for n, (usual_s, most_s, rank) in runs.items()
    }
    assert [metric.entity for metric in own_cpu_series(programs)] == ["rank"]
