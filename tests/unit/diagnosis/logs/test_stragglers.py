"""Who came late, from invented times: together, one after another, for which cause, or nobody."""

import pytest

from tests.unit.diagnosis.logs.logs import (
    bootstrap,
    complete,
    has_finding,
    init,
    only_communicator,
    problems,
    start,
)


def job(arrivals: list[float], kernels: list[float] | None = None) -> str:
    """A log of ranks that came to the bootstrap at `arrivals`, four on a host. All leave it at the
    same time; a rank waits in recv for the next one, and then in ring for the last.
    """
    nranks, end = len(arrivals), max(arrivals) + 0.004
    text = ""
    for rank, came in enumerate(arrivals):
        p = f"host{rank // 4}:{50 + rank}:{90 + rank} [{rank % 4}]"
        recv = max(0.0005, arrivals[(rank + 1) % nranks] - came)
        ring = end - came - recv - 0.001
        text += start(p, rank, nranks, "0xf1")
        text += bootstrap(
            p, f"{end - came:.6f}", f"0.000100 0.000100 {recv:.6f} {ring:.6f} 0.000000"
        )
        text += complete(p, rank, nranks, "0xf1")
        load = 0.5 if kernels is None else kernels[rank]
        parts = f"{load:.2f} 0.00 {end - came:.2f} 0.00 0.10 0.00 0.00 0.00"
        text += init(p, rank, nranks, f"{load + end - came + 0.1:.2f}", parts)
    return text


def test_most_ranks_came_late_together() -> None:
    """Two hosts of three: many are late as one is."""
    text = job([0.0] * 4 + [7.0, 7.01, 7.02, 7.0, 7.01, 7.0, 7.0, 7.01])
    communicator = only_communicator(text)
    (group,) = communicator.late_groups
    assert group.ranks == [[4, 11]]
    assert sorted(straggler.rank for straggler in communicator.late) == list(range(4, 12))
    assert group.text == (
        "Ranks 4 to 11 (all of hosts host1 and host2) arrived together, about 7.000 to 7.020 s "
        "late."
    )
    (found,) = problems(text)
    assert (found.kind, found.what) == ("late", group.text)


def test_ranks_that_came_at_different_times_are_different_groups() -> None:
    communicator = only_communicator(job([0.0, 0.0, 0.0, 0.0, 0.0, 3.0, 8.0, 8.0]))
    assert [group.ranks for group in communicator.late_groups] == [[[6, 7]]]
    late = only_communicator(job([0.0, 0.0, 0.0, 0.0, 0.0, 6.0, 8.0, 8.0])).late_groups
    assert [group.ranks for group in late] == [[[6, 7]], [[5, 5]]]


def test_ranks_that_came_one_after_another_did_not_come_together() -> None:
    communicator = only_communicator(job([0.1 * rank for rank in range(40)]))
    assert any("arrived one after another" in group.text for group in communicator.late_groups)


def test_one_rank_that_took_long_by_itself_makes_nobody_late() -> None:
    """Its time is in none of the waits for others."""
    text = ""
    for rank, total in enumerate(("6.200000", "0.004000", "0.004000", "0.004000")):
        p = f"n:{rank + 1}:{rank + 1} [0]"
        text += start(p, rank, 4, "0xf1")
        text += bootstrap(p, total, "0.000100 0.000100 0.000500 0.002000 0.000000")
    assert only_communicator(text).late == []


def test_the_phase_that_made_ranks_late_is_named() -> None:
    text = job([0.0, 1.5, 0.0, 0.0, 0.0, 0.0], [0.4, 1.9, 0.4, 0.4, 0.41, 0.4])
    communicator = only_communicator(text)
    assert has_finding(
        communicator, "Rank 1 arrived about 1.5", "because its kernels phase took 1.50 s"
    )
    (found,) = problems(text)
    assert "a cold file system" in found.next


@pytest.mark.parametrize(
    ("short", "late"),
    [("0.02", []), ("0.01", []), ("0.00", [5])],
)
def test_what_rounding_explains_makes_nobody_late(short: str, late: list[int]) -> None:
    """Init lines have two decimals: 0.02 and 0.01 may be 0.0151 and 0.0149."""
    text = ""
    for rank in range(6):
        p = f"n:{rank + 1}:{rank + 1} [0]"
        span = short if rank == 5 else ("0.03" if late else "0.02")
        text += complete(p, rank, 6, "0xf1")
        total = f"{0.07 + float(span):.2f}"
        text += init(p, rank, 6, total, f"0.01 0.01 {span} 0.01 0.02 0.00 0.02 0.00")
    assert [straggler.rank for straggler in only_communicator(text).late] == late
