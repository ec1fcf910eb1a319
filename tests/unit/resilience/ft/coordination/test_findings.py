"""What sizes tell together."""

import pytest
from msgspec.structs import replace

from emucoll.harness.resilience.ft.coordination.findings import find_breaking_point, fit_all_series
from emucoll.harness.resilience.ft.coordination.members import LARGEST_REPLY_BYTES, view_bytes
from emucoll.harness.resilience.ft.coordination.schema import Point, Round


def point(replicas: int, ranks: int) -> Point:
    """The lighthouse takes replicas², managers ranks; a round 1 s."""
    rounds = [
        Round(
            round_s=1.0,
            lighthouse_cpu_s=replicas**2 * off,
            manager_cpu_s=ranks * off,
            heartbeat_s=0.1,
        )
        for off in (1.0, 1.01, 0.99)
    ]
    view = view_bytes(replicas, ranks, has_handles=True)
    return Point(
        replicas=replicas, ranks=ranks, managers=1, ok=True, view_bytes=view, bytes=0,
        rounds=rounds, heartbeat_s=0.1,
    )  # fmt: skip


def test_growth_is_fitted_along_one_axis_at_a_time() -> None:
    points = [point(replicas, 8) for replicas in (2, 4, 8, 16, 32)] + [point(2, 16)]
    laws = {(law.by, law.of, law.metric): law for law in fit_all_series(points)}
    assert len(laws) == 6
    squared = laws["replicas", "8 ranks", "lighthouse_cpu_s"]
    assert (squared.law, squared.sizes) == ("n²", [2, 4, 8, 16, 32])
    few = laws["ranks", "2 replicas", "manager_cpu_s"]
    assert (few.law, few.exponent) == ("not enough evidence", None)
    assert (squared.last_exponent, few.last_exponent) == pytest.approx((2.0, 1.0))


def test_failed_sizes_are_not_fitted() -> None:
    assert fit_all_series([point(2, 8), replace(point(4, 8), ok=False)]) == []


def test_the_smallest_size_that_breaks_is_the_first() -> None:
    late = replace(point(100, 8), limit="heartbeat", heartbeat_s=7.3)
    large = replace(point(12, 4096), ok=False, limit="view", error="too large")
    found = find_breaking_point([point(2, 8), large, late], has_handles=True)
    assert found is not None
    assert (found.what, found.replicas, found.ranks, found.seen) == ("heartbeat", 100, 8, True)
    assert "after 7.3 s" in found.text


@pytest.mark.ci
def test_the_size_at_which_a_view_is_too_large_is_calculated() -> None:
    assert find_breaking_point([point(12, 64)], has_handles=False) is None
    found = find_breaking_point([point(12, 64)], has_handles=True)
    assert found is not None and not found.seen
    for ranks, too_large in ((0.95 * found.ranks, False), (1.05 * found.ranks, True)):
        view = view_bytes(found.replicas, int(ranks), has_handles=True)
        assert (view > LARGEST_REPLY_BYTES) is too_large
