"""How much of several AllGathers is done."""

import pytest

from emucoll.collectives import ALLGATHERS
from emucoll.harness.runtime.ranks.allgather_progress import gathered_share

N = 64
RING, PIPELINED = ALLGATHERS["ring"], ALLGATHERS["ring-pipelined"]


def test_in_lockstep_each_message_counts_the_same_whatever_its_size() -> None:
    small, large = (RING.traffic(N, N - 1, size) for size in (120, 2288))
    gathers = [(RING, small), (RING, large)]
    assert gathered_share(small.sent_bytes, gathers) == pytest.approx(0.5, abs=0.02)
    half_of_the_second = small.sent_bytes + large.sent_bytes / 2
    assert gathered_share(half_of_the_second, gathers) == pytest.approx(0.75, abs=0.02)


def test_cut_through_bytes_count() -> None:
    small, large = (PIPELINED.traffic(N, N - 1, size) for size in (100, 300))
    gathers = [(PIPELINED, small), (PIPELINED, large)]
    assert gathered_share(small.sent_bytes, gathers) == pytest.approx(0.25)


def test_the_ends() -> None:
    traffic = RING.traffic(N, N - 1, 28)
    assert gathered_share(0, [(RING, traffic)]) == 0
    assert gathered_share(2 * traffic.sent_bytes, [(RING, traffic)]) == 1
    assert gathered_share(0, []) == 1
    assert gathered_share(0, [(RING, RING.traffic(1, 0, 28))]) == 1
