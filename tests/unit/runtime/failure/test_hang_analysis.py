"""The rules that explain a hang, and whom each blames."""

from array import array

import pytest

from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.failure.hang_analysis import Hang, explain_by_waits
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.state_machine import DeadlineMissed, Stage
from emucoll.harness.spec.faults import (
    RankNeverStart,
    RankSlow,
)
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import LateRanks
from emucoll.spans import NO_PEER, PEER_ALL

RECEIVES, ACCEPTS, WAITS = "bootstrap.recv", "bootstrap.accept", "bootstrap.barrier"
NEVER, LATE = "never-started", "start-skew"


def explained(
    spec: Spec,
    waits: list[tuple[str, int]],
    held_up: m.RootStall | None = None,
    pids: dict[str, int] | None = None,
    share: float | None = None,
) -> RunError:
    """Rank r of worker 0 is in that phase and waits for that peer, when the deadline passes; with a
    `share`, so much of the AllGather is done.
    """
    names = sorted({phase for phase, _ in waits})
    dump = m.WaitingRanks(
        first=0,
        names=names,
        phases=array("H", (names.index(phase) for phase, _ in waits)).tobytes(),
        peers=array("q", (peer for _, peer in waits)).tobytes(),
    )
    stage, progress = Stage.FORMING, {}
    if share is not None:
        stage = Stage.GATHERING
        progress["worker 0"] = m.Progress(
            phases={}, checked_in=0, formed=len(waits), gathered=0, share=share
        )
    outcome = Outcome(
        stage=stage,
        failure=DeadlineMissed(stage),
        progress=progress,
        waiting={"worker 0": dump},
        held_up=held_up,
        pids=pids or {"worker 0": 1},
    )
    return explain_by_waits(Hang(spec, outcome))


CYCLE = [(WAITS, PEER_ALL), (RECEIVES, 2), (ACCEPTS, 1), (WAITS, PEER_ALL)]
"""The root has not read what rank 1 said."""


def held_up(
    silent_s: float, wasted_s: float, waiting: int, peer: str = "127.0.0.1:9"
) -> m.RootStall:
    return m.RootStall(
        peer=peer, silent_s=silent_s, wasted_s=wasted_s, waiting=waiting, checked_in=3
    )


def test_a_root_that_reads_a_silent_peer_is_held_up_and_no_rank_is_to_blame() -> None:
    spec = Spec(nranks=4, formation="nccl-root", deadline_s=18.0)
    error = explained(spec, CYCLE, held_up(6.5, 10.0, 9))
    assert error.what.endswith("because a silent client blocked the root")
    assert (error.rank, error.peer) == (None, "root")
    assert "127.0.0.1:9 has sent nothing for 6.5 s" in (error.evidence or "")
    assert "9 connections queued behind it" in (error.evidence or "")
    assert len(error.waiting) == 4
    stopped = explained(spec, CYCLE, held_up(6.5, 0.0, 1, "worker 1 at 127.9.8.7:6"))
    assert stopped.cause == "That worker is stopped, or gets no CPU time."


def test_a_root_that_is_not_held_up_leaves_the_blame_with_ranks() -> None:
    spec = Spec(nranks=4, formation="nccl-root", deadline_s=18.0)
    for harmless in (held_up(0.01, 0.0, 9), held_up(5.0, 0.0, 0), held_up(0.0, 1.0, 0)):
        assert explained(spec, CYCLE, harmless).what.endswith("rank 1 held up the other ranks")
    absent = [(WAITS, PEER_ALL), (RECEIVES, 2), (NEVER, NO_PEER), (ACCEPTS, 2)]
    assert explained(spec, absent, held_up(6.5, 9.0, 9)).rank == 2


def test_a_rank_that_has_formed_does_not_hold_up_who_still_accepts_it() -> None:
    waits = [(WAITS, PEER_ALL)] * 8
    waits[5] = (ACCEPTS, 4)
    error = explained(Spec(nranks=8), waits)
    assert error.what.endswith("rank 5 held up the other ranks")
    assert "Rank 5 is in phase bootstrap.accept, waiting for rank 4" in (error.evidence or "")


def test_nobody_holds_up_a_ring_that_only_needs_more_time() -> None:
    """There each rank waits for the one before it, all the time."""
    waits = [("bootstrap.ring", (rank - 1) % 8) for rank in range(8)]
    error = explained(Spec(nranks=8, deadline_s=5.0), waits, share=0.14)
    assert (
        error.what
        == "the deadline of 5 s passed while the AllGather was running, with 14% of it done"
    )
    assert (error.rank, error.cause) == (None, "The run needs more time.")
    slow = Spec(nranks=8, inject=(RankSlow(rank=3, factor=9.0),))
    assert explained(slow, waits, share=0.14).cause != "The run needs more time."
    assert explained(Spec(nranks=8), waits, share=0.0).rank == 0  # nothing moved at all


def test_all_that_are_missing_are_named() -> None:
    waits = [(WAITS, PEER_ALL)] * 24
    waits[1], waits[10] = (RECEIVES, 2), (ACCEPTS, 9)
    waits[2:10] = [(NEVER, NO_PEER)] * 8
    faults = tuple(RankNeverStart(rank=rank) for rank in range(2, 10))
    error = explained(Spec(nranks=24, inject=faults), waits)
    assert error.what.endswith("because ranks 2 to 9 never started")
    assert (error.rank, error.ranks) == (2, list(range(2, 10)))
    assert "Ranks 1 and 10 are waiting for them" in (error.evidence or "")
    assert error.cause == (
        "The faults were injected with --inject rank=2:never-start, --inject rank=3:never-start, "
        "--inject rank=4:never-start and 5 more."
    )


def test_a_host_whose_ranks_are_all_late_is_named_beside_others_that_never_came() -> None:
    waits = [(WAITS, PEER_ALL)] * 24
    waits[8:16], waits[20] = [(LATE, NO_PEER)] * 8, (NEVER, NO_PEER)
    skew = LateRanks(late_s=dict.fromkeys(range(8, 16), 900.0))
    spec = Spec(nranks=24, start_skew=skew, inject=(RankNeverStart(rank=20),))
    error = explained(spec, waits)
    assert "host 1 (ranks 8 to 15) had not started yet, and rank 20 never started" in error.what
    assert error.cause == (
        "The fault was injected with --inject rank=20:never-start. --start-skew delays the start "
        "of some ranks."
    )


def test_a_worker_that_does_not_answer_is_named_with_its_ranks() -> None:
    spec = Spec(nranks=16)
    error = explained(spec, [(WAITS, PEER_ALL)] * 8, pids={"worker 0": 1, "worker 1": 2})
    assert error.what.endswith("worker 1, which runs host 1 (ranks 8 to 15), did not answer")
    assert (error.rank, error.worker) == (8, 1)


@pytest.mark.full
def test_a_cycle_of_100_000_ranks_is_explained_in_linear_time() -> None:
    """Following the cycle once took quadratic time: minutes, after the deadline had passed."""
    n = 100_000
    error = explained(Spec(nranks=n), [("bootstrap.ring", (rank - 1) % n) for rank in range(n)])
    assert f"{n:,} ranks wait for each other in a cycle: 0 → 99999 → " in (error.evidence or "")
