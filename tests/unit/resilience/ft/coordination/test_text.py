"""The table says what the result holds."""

from emucoll.harness.report.text import render_full
from emucoll.harness.resilience.ft.coordination.report import build_report
from emucoll.harness.resilience.ft.coordination.schema import (
    BreakingPoint,
    CoordinationResult,
    MetricGrowth,
    Point,
    Round,
)
from emucoll.harness.resilience.ft.coordination.spec import CoordinationSpec

SPEC = CoordinationSpec(torchft="here", replicas=(12,), ranks_per_replica=(256, 4096))
ROUND = Round(round_s=0.5, lighthouse_cpu_s=0.01, manager_cpu_s=0.25, heartbeat_s=0.02)


def growth(*sizes: int, **fields: object) -> MetricGrowth:
    values = [float(size) for size in sizes]
    return MetricGrowth(
        of="12 replicas", by="ranks", metric="manager_cpu_s", sizes=list(sizes), values=values,
        last_exponent=1.0, **fields,
    )  # fmt: skip


def text(**fields: object) -> str:
    """All lines as one, as if there were no margins."""
    result = CoordinationResult(spec=SPEC, release="torchft 0.2.0", **fields)
    return " ".join(render_full(build_report(result)).replace("#", "").split())


def test_a_size_that_has_no_view() -> None:
    good = Point(
        replicas=12, ranks=256, managers=1, ok=True, round_s=0.5, lighthouse_cpu_s=0.01,
        manager_cpu_s=0.25, heartbeat_s=0.02, view_bytes=2048, bytes=24_576, rounds=[ROUND],
    )  # fmt: skip
    bad = Point(replicas=12, ranks=4096, managers=1, ok=False, view_bytes=2**22, bytes=0)
    breaks = BreakingPoint(what="view", replicas=12, ranks=4096, seen=True, text="too\x1b large")
    shown = text(ok=False, points=[good, bad], breaks=breaks)
    assert "12 256 1 0.5000 0.0200 0.0100 0.2500 2 KiB 12 4096 1 - - - - 4 MiB" in shown
    assert "reached its first limit at 12 replicas of 4,096 ranks. too\\x1b large" in shown
    assert "With 12 replicas of 256 ranks, a round took 500 ms (measured)." in shown


def test_how_it_grows() -> None:
    fit = growth(2, 4, 8, 16, 32, law="n", laws=["n", "n log n"], exponent=1.0, low=0.9, high=1.2)
    assert "as n or n log n for n ranks. The exponent is 1.00 (interval 0.9 to 1.2)" in text(
        ok=True, laws=[fit]
    )
    few = text(ok=True, laws=[growth(2, 4, law="not enough evidence")])
    assert "was 2 times as long at 4 ranks as at 2, which is an exponent of 1." in few
    assert "needs 5 sizes" in few
    none = text(ok=True, laws=[growth(2, 4, 8, 16, 32, law="none fits")])
    assert "at 32 ranks as at 16, which is an exponent of 1. No single growth curve fits" in none
