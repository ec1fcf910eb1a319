"""What the keys of a calibrated cluster do to runs in virtual time and to projections."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from emucoll import api
from emucoll.errors import UsageError
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.tasks import make_setting
from emucoll.harness.scaling.project.projection import project, project_init_s
from emucoll.harness.scaling.project.schema import ProjectResult
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.layouts import parse_grouping
from emucoll.harness.spec.profiles.clusters import find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.skew import LateRanks, UniformSkew
from tests.calibration import simulate

BASE = "h100-roce-16k"
COSTS = f"{BASE}+first_init.kernels=2s+first_init.alloc=0.5s+first_init.graphs=1s"


def projected(cluster: str, **options: Any) -> ProjectResult:
    spec = ProjectSpec(**{"n": (16,), "cluster": cluster, "draws": 0} | options)
    return project(spec, detailed=False)


def test_the_phases_add_their_time_and_are_no_longer_left_out() -> None:
    plain, result = (projected(name, plan=("nccl-2.27.7",)) for name in (BASE, COSTS))
    assert result.plans[0].total_s == pytest.approx(plain.plans[0].total_s + 3.5)
    assert (plain.left_out, result.left_out) == (["kernels", "alloc", "graphs"], [])
    carried = {phase.name: phase.measured_s for phase in result.carried}
    assert (plain.carried, carried) == ([], {"kernels": 2, "alloc": 0.5, "graphs": 1})
    assert (
        project_init_s(ProjectSpec(plan=("nccl-2.27.7",), n=(16,), cluster=COSTS))
        == result.plans[0].total_s
    )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("keys", "init", "each_s"),
    [
        ("", "new_group", 1.5),
        ("+later_init.alloc=0s+later_init.graphs=0.2s+split_init.graphs=0.1s", "first_use", 0.2),
        ("+later_init.alloc=0s+later_init.graphs=0.2s+split_init.graphs=0.1s", "split_group", 0.1),
    ],
)
def test_process_groups_pay_as_later_communicators(keys: str, init: str, each_s: float) -> None:
    plan, groups, clusters = "pytorch-2.15", "tp=4,dp=4", (BASE, COSTS + keys)
    runs = [simulate(name, plan, 16, groups=groups, group_init=init) for name in clusters]
    plain, result = (
        projected(name, plan=(plan,), groups=parse_grouping(groups), group_init=init)
        for name in clusters
    )
    added_s = pytest.approx(3.5 + 2 * each_s, abs=1e-3)
    assert (runs[1].total_s or 0) - (runs[0].total_s or 0) == added_s
    assert result.plans[0].total_s - plain.plans[0].total_s == added_s
    assert ("groups-as-first" in {warning.code for warning in result.warnings}) == (not keys)


def test_options_override_the_clusters_skew_and_channels() -> None:
    cluster = f"{BASE}+start.skew=ranks:20=2s+nccl.channels=8"
    options = {"np": 16, "plan": "nccl-2.27.7", "world": "virtual", "cluster": cluster}
    default, given = api.spec(**options), api.spec(**options, channels=2, start_skew="uniform:1s")
    assert (default.start_skew, default.channels) == (LateRanks(late_s={4: 2.0}), 8)
    assert (given.start_skew, given.channels) == (UniformSkew(high_s=1.0), 2)


def test_the_release_chooses_the_plan_and_another_is_warned_of() -> None:
    cluster = f"{BASE}+nccl.version=2.29.7"
    results = [projected(cluster, plan=plan) for plan in ((), ("pytorch-2.13",), ("pytorch-2.14",))]
    assert results[0].plans[0].name == "nccl-2.29.7"
    warned = ["other-release" in {warning.code for warning in one.warnings} for one in results]
    assert warned == [False, False, True]


def test_ranges_widen_the_interval(tmp_path: Path) -> None:
    (file := tmp_path / "mine.toml").write_text(
        f'extends = "{BASE}"\nstart.skew = "uniform:1s"\n'
        'start.skew_factor = { value = 1, low = 0.5, high = 2, source = "logs" }\n'
        'first_init.graphs = { value = "2s", low = "1s", high = "4s", source = "logs" }\n'
    )
    (plan,) = projected(str(file), plan=("nccl-2.27.7",), draws=10).plans
    phases = {phase.name: phase for phase in plan.phases}
    for phase in (phases["graphs"], phases["start-skew"]):
        assert phase.low_s is not None and phase.high_s is not None
        assert 0.5 < phase.low_s / phase.seconds < 0.7 < 1.5 < phase.high_s / phase.seconds < 2


def test_senseless_values_are_reported_together() -> None:
    with pytest.raises(UsageError, match=r"(?s)start\.skew: .*nccl\.version .*nccl\.channels "):
        find_cluster(f"{BASE}+start.skew=late+nccl.version=new+nccl.channels=65", 1)


@pytest.mark.sampled
@pytest.mark.parametrize("plan", ["nccl-2.22.3", "pytorch-2.15", "ncclx-2025"])
def test_a_skewed_start_is_computed_without_ranks_and_equals_events(
    plan: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    n, name = 136, f"{BASE}+start.skew=normal:5ms:5ms"
    spec = api.spec(np=n, plan=plan, world="virtual", cluster=name)
    setting = make_setting(find_cluster(name, n), sequential_hosts(n, 8))
    computed = VirtualRun(resolve(spec), setting)
    by_events = VirtualRun(resolve(spec), replace(setting, times_only=False))
    assert computed.run().failure is by_events.run().failure is None
    assert computed.loop.events < n < by_events.loop.events
    assert list(computed.totals) == pytest.approx(list(by_events.totals), rel=1e-9)
    for phase in ("start-skew", "bootstrap", "allgathers"):
        ours, theirs = (run.trace.wall[run.trace.phase(phase)] for run in (computed, by_events))
        assert list(ours) == pytest.approx(list(theirs), rel=1e-9)
