"""A schedule with peers has the same result whether it is computed or its ranks run it."""

import random
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from emucoll import api
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.simulation import strategy
from emucoll.harness.runtime.simulation.run import run_on_cluster
from emucoll.harness.spec.profiles.clusters import Setting, find_cluster, sequential_hosts
from emucoll.harness.spec.profiles.jitter import Jitter
from emucoll.harness.spec.resolved import resolve
from emucoll.sim import messages
from emucoll.sim.cost import Costs

CLUSTER = "h100-roce-98k"
VIRTUAL = {"world": "virtual", "cluster": CLUSTER}
KEPT = "tests.planted.allgathers:TwiceOverKeptConnections"


def setting_of(n: int, jitter_s: float = 0.0, **costs: Any) -> Setting:
    setting = find_cluster(CLUSTER, n).setting(sequential_hosts(n, 8))
    changed_costs = replace(setting.costs, **costs)
    return replace(setting, costs=changed_costs, jitter=Jitter(jitter_s), vectorize_above=0)


def simulate(setting: Setting, allgather: str = "bruck", **options: Any) -> RunResult:
    spec = api.spec(np=len(setting.hosts), allgather=allgather, **VIRTUAL, **options)
    result = run_on_cluster(resolve(spec), setting)
    assert result.ok, result.error
    return result


def assert_equal_to_events(setting: Setting, **options: Any) -> None:
    computed = simulate(setting, **options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(strategy, "is_worth_computing", lambda *_: False)
        by_events = simulate(setting, **options)
    assert (computed.allgathers[-1].wrong, by_events.allgathers[-1].wrong) == (None, 0)
    for figure in ("total_s", "phases", "work", "descriptors"):
        expected = msgspec.to_builtins(getattr(by_events, figure))
        assert msgspec.to_builtins(getattr(computed, figure)) == expected


@pytest.mark.parametrize(
    ("setting", "options"),
    [
        pytest.param(setting_of(37), {}, id="small"),
        pytest.param(setting_of(21), {"steps": 2, "start_skew": "uniform:1ms"}, id="few-steps"),
        pytest.param(setting_of(19), {"inject": "rank=8:slow=40"}, id="early-connections"),
        pytest.param(setting_of(13, jitter_s=1e-4), {"record_bytes": 70_000}, id="jitter"),
        pytest.param(setting_of(11, window_bytes=100_000), {"record_bytes": 90_001}, id="window"),
        pytest.param(setting_of(11), {"allgather": KEPT, "record_bytes": 70_000}, id="kept"),
        pytest.param(setting_of(9), {"record_bytes": 0}, id="empty"),
        pytest.param(
            setting_of(21, link_byte_s=1e-9, intra_host_byte_s=1e-10),
            {"record_bytes": 3000},
            id="shared-link",
        ),
    ],
)
def test_computed_times_equal_those_of_events(
    monkeypatch: pytest.MonkeyPatch, setting: Setting, options: dict[str, Any]
) -> None:
    monkeypatch.setattr(messages, "_EVENTS_PER_CALL", 100)  # so that the loop is resumed, too
    assert_equal_to_events(setting, **options)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(60))
def test_computed_times_equal_those_of_events_at_any_costs(seed: int) -> None:
    """Costs are few multiples of a power of two, or zero, so that many events coincide."""
    rng = random.Random(seed)
    names = ("send_s", "recv_s", "connect_s", "accept_s", "latency_s", "intra_host_latency_s")
    costs = Costs(
        **{name: rng.choice((0, 1, 1, 2, 5)) * 2.0**-17 for name in names},
        handshake_latency_s=rng.choice((None, 2.0**-17)),
        intra_rack_latency_s=rng.choice((None, 2.0**-16)),
        hosts_per_rack=2,
        byte_s=rng.choice((0.0, 2.0**-32)),
        window_bytes=rng.choice((50_000, 1 << 17, 4 << 20)),
        intra_host_byte_s=rng.choice((None, 2.0**-34)),
        link_byte_s=rng.choice((0.0, 2.0**-33, 2.0**-30)),
    )
    setting = replace(setting_of(rng.randrange(2, 40)), costs=costs)
    allgather, record_bytes = rng.choice(("bruck", KEPT)), rng.choice((28, 30_000))
    assert_equal_to_events(setting, allgather=allgather, record_bytes=record_bytes)


@pytest.mark.parametrize(
    ("setting", "options"),
    [
        pytest.param(setting_of(9), {"inject": "rank=2:corrupt=last"}, id="fault"),
        pytest.param(setting_of(9, somaxconn=3), {}, id="short-accept-queue"),
        pytest.param(setting_of(9), {"inject": "rank=5:slow=50", "steps": 1}, id="slow-few-steps"),
        pytest.param(
            setting_of(9), {"inject": "rank=5:slow=50", "record_bytes": 0}, id="slow-empty"
        ),
    ],
)
def test_what_needs_connections_is_left_to_events(
    setting: Setting, options: dict[str, Any]
) -> None:
    spec = api.spec(np=9, allgather="bruck", **VIRTUAL, **options)
    assert not strategy.is_vectorized(spec, setting, resolve(spec).plan.gathers[-1])
