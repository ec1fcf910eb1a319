"""The table says what the result holds."""

from emucoll.harness.resilience.ft.coordination.report import render_coordination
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


def law(*sizes: int, **fields: object) -> MetricGrowth:
    values = [float(size) for size in sizes]
    return MetricGrowth(
        of="12 replicas", by="ranks", metric="manager_cpu_s", sizes=list(sizes), values=values,
        last_exponent=1.0, **fields,
    )  # fmt: skip


def text(**fields: object) -> str:
    """All lines as one, as if there were no margins."""
    result = CoordinationResult(spec=SPEC, release="torchft 0.2.0", **fields)
    return " ".join(render_coordination(result).replace("#", "").split())


def test_a_size_that_has_no_view() -> None:
    good = Point(
        replicas=12, ranks=256, managers=1, ok=True, round_s=0.5, lighthouse_cpu_s=0.01,
        manager_cpu_s=0.25, heartbeat_s=0.02, view_bytes=2048, bytes=24_576, rounds=[ROUND],
    )  # fmt: skip
    bad = Point(replicas=12, ranks=4096, managers=1, ok=False, view_bytes=2**22, bytes=0)
    breaks = BreakingPoint(what="view", replicas=12, ranks=4096, seen=True, text="too\x1b large")
    shown = text(ok=False, points=[good, bad], breaks=breaks)
    assert "12 256 1 0.5000 0.0200 0.0100 0.2500 2 KiB 12 4096 1 - - - - 4 MiB" in shown
    assert "breaks first: 12 replicas of 4,096 ranks: too\\x1b large" in shown


def test_how_it_grows() -> None:
    told = law(2, 4, 8, 16, 32, law="n", laws=["n", "n log n"], exponent=1.0, low=0.9, high=1.2)
    assert "grows with n ranks as n or n log n, exponent 1.00 [0.9, 1.2]" in text(
        ok=True, laws=[told]
    )
    few = text(ok=True, laws=[law(2, 4, law="not enough evidence")])
    assert "was 2 times as much with 4 ranks as with 2: n to the power of 1 (a law needs 5" in few
    none = text(ok=True, laws=[law(2, 4, 8, 16, 32, law="none fits")])
    assert "with 32 ranks as with 16: n to the power of 1 (no single law fits" in none
