"""How the times of messages and servers are extrapolated."""

import math

import pytest

from emucoll.harness.scaling.estimate.breakdown import break_down
from emucoll.harness.scaling.estimate.recording.calls import EXCHANGE, FORM, Kind, Site
from emucoll.harness.scaling.estimate.recording.causes import Cause, CauseTime, Part
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.trial import Trial

TARGET, SIZES = 98_304, (1536, 3072, 6144)


def at_line(number: int, operation: str, **seconds: float) -> CauseTime:
    cause = Cause(Site(Line("mine.py", number, "main"), operation), "traffic")
    kinds: dict[str, Kind] = {"store": "store-cpu", "latency": "latency", "bytes": "bytes"}
    return CauseTime(cause, [Part((), kinds[kind], s) for kind, s in seconds.items()])


def run_of(n: int, *causes: CauseTime, **fields: object) -> Trial:
    reached_s = sum(time.seconds for time in causes)
    return Trial(n=n, ending="finished", causes=list(causes), reached_s=reached_s, **fields)


def test_lines_that_trade_their_shares_of_a_queue_do_not_change_its_total() -> None:
    """The store works 17 µs for each rank. A sample of the code shifts some of that to line 60."""
    shifted_s = {1536: 0.00004, 3072: 0.0012, 6144: 0.0055}
    runs = [
        run_of(n, at_line(44, "get", store=17e-6 * n - s), at_line(60, "set", store=s))
        for n, s in shifted_s.items()
    ]
    total = break_down(runs, TARGET).total
    assert total.is_supported and total.value == pytest.approx(17e-6 * TARGET, rel=0.01)


def test_the_total_of_a_queue_does_not_hide_a_small_line_that_grows_faster() -> None:
    runs = [
        run_of(n, at_line(1, "get", store=1e-4 * n), at_line(2, "get", store=1e-10 * n * n))
        for n in SIZES
    ]
    times = {
        each.cause.site.line.number: each.time.value for each in break_down(runs, TARGET).impacts
    }
    assert times == pytest.approx({1: 1e-4 * TARGET, 2: 1e-10 * TARGET**2}, rel=0.05)


def test_the_bytes_of_an_allgather_count_although_latency_hides_them_in_small_jobs() -> None:
    def alone(n: int) -> CauseTime:
        return at_line(5, EXCHANGE, latency=1e-3 * math.log2(n), bytes=1e-6 * n)

    runs = [
        run_of(n, at_line(5, EXCHANGE, latency=1e-3 * math.log2(n)), allgather_alone=[alone(n)])
        for n in (96, 192, 384, 768, 1536)
    ]
    [impact] = break_down(runs, TARGET).impacts
    assert impact.time.value == pytest.approx(alone(TARGET).seconds, rel=0.05)
    assert impact.seen.kind == "bytes"


def test_a_store_that_will_be_bound_by_its_bytes_is_not_extrapolated_by_its_cpu() -> None:
    """Each rank gets 8 bytes for every rank, which the store sends at 3 GB/s."""
    runs = [run_of(n, at_line(7, "get", store=46e-6 * n), sending_s=8 * n * n / 3e9) for n in SIZES]
    [impact] = break_down(runs, TARGET).impacts
    assert impact.time.value == pytest.approx(8 * TARGET**2 / 3e9)
    assert impact.seen.kind == "store-bytes"


def test_a_formation_that_has_run_alone_is_not_extrapolated() -> None:
    runs = [run_of(n, at_line(1, FORM, store=1e-5 * n)) for n in SIZES]
    alone = Trial(n=TARGET, ending="finished", kind="formation", reached_s=35.0)
    assert break_down([*runs, alone], TARGET).total.value == pytest.approx(35.0)
