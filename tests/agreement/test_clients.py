"""What ranks ask a store in front, played in numbers, takes each of them what it takes event by
event.
"""

from dataclasses import replace

import numpy as np
import pytest

from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.tasks import make_setting
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import make_run_spec
from emucoll.harness.spec.profiles.clusters import Setting, find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.plans import PLANS
from emucoll.plans.pytorch import PyTorchStart
from emucoll.trace import IDLE

PLAN = "pytorch"
STORE_FOR_BOTH = replace(PLANS["ncclx"], front=PyTorchStart())
"""Nobody has a unique id to store: its ranks fail."""


def run_of(plan: str, n: int, cluster: str, **costs: float | None) -> VirtualRun:
    found = find_cluster(cluster, n)
    spec = make_run_spec(plan, n, ProjectSpec(plan=(plan,), n=(n,), cluster=cluster), found)
    setting: Setting = make_setting(found, sequential_hosts(n, found.gpus_per_host))
    return VirtualRun(resolve(spec), replace(setting, costs=replace(setting.costs, **costs)))


def seconds(n: int, cluster: str, **costs: float | None) -> tuple[dict[str, np.ndarray], int]:
    """Of each rank in each phase; and how many events it took."""
    run = run_of(PLAN, n, cluster, **costs)
    assert run.run().failure is None
    phases = zip(run.trace.names, run.trace.wall, strict=True)
    found_s = {name: np.array(wall) for name, wall in phases if name != IDLE}
    return {**found_s, "total": np.array(run.totals)}, run.loop.events


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("n", "cluster", "costs"),
    [
        pytest.param(129, "h100-roce-98k", {}, marks=pytest.mark.full),
        (700, "h100-roce-98k", {}),
        pytest.param(
            700, "h100-roce-98k", {"latency_s": 3e-3, "byte_s": 1e-7}, marks=pytest.mark.full
        ),
        (700, "h100-roce-98k", {"handshake_latency_s": 1e-4, "accept_s": 1e-3}),
        (700, "h100-roce-98k", {"somaxconn": 128}),
        (700, "h100-roce-98k", {"store_read_s": None}),
        (300, "h100-roce-98k", {"accept_s": 0.0}),
    ],
)
def test_each_phase_takes_each_rank_as_long(
    monkeypatch: pytest.MonkeyPatch, n: int, cluster: str, costs: dict[str, float | None]
) -> None:
    in_numbers, few = seconds(n, cluster, **costs)
    monkeypatch.setattr(PyTorchStart, "requests", lambda *_: None)
    by_events, many = seconds(n, cluster, **costs)
    assert list(in_numbers) == list(by_events)
    for name, each in by_events.items():
        np.testing.assert_allclose(in_numbers[name], each, rtol=1e-9, atol=1e-12, err_msg=name)
    assert (few < many - 15 * n) == (costs.get("accept_s") != 0.0), "what costs nothing has events"


def test_a_store_that_forms_the_ring_too_is_not_played_in_numbers() -> None:
    run = run_of(f"{__name__}:STORE_FOR_BOTH", 129, "h100-roce-98k")
    assert run.run().failure is not None
