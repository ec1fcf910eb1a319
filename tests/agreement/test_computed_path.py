"""The critical path through computed phases is the one that ranks record when they run them."""

from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from emucoll.harness.scaling.profile.simulate import TimeBreakdown, simulate_breakdown
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import Cluster, Setting, find_cluster
from tests.cases import covering_pairs
from tests.kernels import kernels_compiled

SLOW_STORE = "h100-roce-98k+cpu.store_read=10ms"
NEGLIGIBLE_S = 1e-12
"""Ranks find their sleep as a difference of times, which leaves pieces of a rounding error."""


def assert_same_path(n: int, runs_no_rank: bool, **algorithm: Any) -> None:
    spec = ProfileSpec(n=(n,), target=n, **algorithm)
    cluster = find_cluster(spec.cluster, n)
    computed = simulate_breakdown(spec, n, cluster)
    recorded = simulate_breakdown(spec, n, cluster, locations={})  # only running ranks have these
    assert computed.events < (n if runs_no_rank else recorded.events)
    assert (computed.total_s, computed.served_s) == (recorded.total_s, recorded.served_s)
    assert computed.stragglers == recorded.stragglers
    assert seconds_by_part(computed) == pytest.approx(seconds_by_part(recorded), abs=NEGLIGIBLE_S)
    assert segments(computed) == segments(recorded)


def seconds_by_part(breakdown: TimeBreakdown) -> dict[object, float]:
    return {part: seconds for part, seconds in breakdown.parts.items() if seconds > NEGLIGIBLE_S}


def segments(breakdown: TimeBreakdown) -> list[tuple[str, str, float]]:
    """Return the path without the numbers of ranks, of which several may end at the same time."""
    return [(part.who.split()[0], part.phase, part.until_s) for part in breakdown.path]


@pytest.mark.parametrize(
    ("n", "runs_no_rank", "algorithm"),
    [
        (131, True, {"plan": "nccl-2.22.3"}),
        (21, True, {"formation": "nccl-multiroot", "roots": 3, "allgather": "bruck"}),
        (21, False, {"plan": "ncclx-2025"}),
    ],
    ids=str,
)
def test_the_path_is_that_of_running_ranks(
    n: int, runs_no_rank: bool, algorithm: dict[str, Any]
) -> None:
    for is_compiled in (False, True):
        with kernels_compiled(is_compiled):
            assert_same_path(n, runs_no_rank, **algorithm)


@pytest.mark.full
@pytest.mark.parametrize(
    ("n", "cluster", "plan"),
    covering_pairs(
        product(
            [16, 61, 300, 700],
            ["h100-roce-98k", "ethernet-64+hosts=99"],
            ["nccl-2.22.3", "nccl-2.30.7", "nccl-2.30.7+multiroot"],
        )
    ),
)
def test_the_path_is_that_of_running_ranks_at_more_sizes(plan: str, cluster: str, n: int) -> None:
    assert_same_path(n, True, plan=plan, cluster=cluster)


@pytest.mark.ci
@pytest.mark.parametrize("plan", ["ncclx", "pytorch"])
def test_the_path_through_a_saturated_store_is_that_of_running_ranks(plan: str) -> None:
    n = 136  # PyTorch's requests are computed only if there are several roots
    spec = ProfileSpec(n=(n,), target=n, plan=plan, cluster=SLOW_STORE)
    cluster = find_cluster(spec.cluster, n)
    computed = simulate_breakdown(spec, n, cluster)
    recorded = simulate_breakdown(spec, n, cluster, locations={})
    assert computed.events < n
    assert computed.total_s == recorded.total_s
    assert computed.served_s == pytest.approx(recorded.served_s)
    for part in {*computed.parts, *recorded.parts}:
        difference_s = computed.parts.get(part, 0.0) - recorded.parts.get(part, 0.0)
        assert abs(difference_s) < 1e-3 * recorded.total_s, part


def test_a_full_accept_queue_is_left_to_running_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    original = Cluster.setting

    def with_short_queue(*arguments: Any) -> Setting:
        setting = original(*arguments)
        return replace(setting, costs=replace(setting.costs, somaxconn=4))

    monkeypatch.setattr(Cluster, "setting", with_short_queue)
    spec = ProfileSpec(n=(16,), target=16, formation="nccl-root")
    breakdown = simulate_breakdown(spec, 16, find_cluster(spec.cluster, 16))
    assert max(breakdown.parts, key=breakdown.parts.__getitem__).activity == "syn-retry"
