"""What the controller concludes from the addresses of a ring's ends."""

import pytest

from emucoll.harness.runtime.failure.wrong_ring import as_exception, find_wrong_end
from emucoll.harness.runtime.rpc.messages import RingEnd, RingReport
from emucoll.wire.address import ADDRESS_BYTES

DIALED = RingEnd(0, "next", "10.0.0.1:40", "10.0.0.2:7", "mine.py:3")


def report_of(*ends: RingEnd) -> list[RingReport]:
    return [RingReport(addresses=bytes(3 * ADDRESS_BYTES), unmatched_ends=list(ends))]


def test_a_neighbour_that_reports_nothing_is_no_mistake() -> None:
    assert find_wrong_end(report_of(DIALED), 3) is None


@pytest.mark.parametrize(("seen", "is_right"), [("192.168.0.9:51", True), ("10.0.0.1:41", False)])
def test_only_a_nat_may_change_the_address(seen: str, is_right: bool) -> None:
    accepted = RingEnd(1, "prev", "10.0.0.2:7", seen, None)
    assert (find_wrong_end(report_of(DIALED, accepted), 3) is None) is is_right


def test_the_error_survives_the_way_from_another_process() -> None:
    accepted = RingEnd(2, "prev", "10.0.0.2:7", "10.0.0.1:40", None)
    error = find_wrong_end(report_of(accepted, DIALED), 3)
    assert error is not None
    exception = as_exception(error, 3)
    copy = type(exception)(*exception.args)
    assert (copy.error_code, copy.rank, copy.peer, copy.line) == ("wrong-ring", 0, 2, "mine.py:3")
