"""The chain of spans that ended last: whose time is whose, and no moment twice."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest

from emucoll.harness.results.analysis.critical_path import PathSegment, find_critical_path
from emucoll.harness.results.spans import Recording, ServerSpans
from emucoll.spans import NO_PEER, PEER_ALL, PEER_ROOT, PEER_STORE, SERVED

Row = tuple[int, str, int, float, float]


def make_recording(*rows: Row) -> Recording:
    """Rank, phase, peer, begin, end; in the order of their ends."""
    rows = tuple(sorted(rows, key=lambda row: row[4]))
    names = list(dict.fromkeys(row[1] for row in rows))
    return Recording(
        ["loop", *names],
        np.array([row[0] for row in rows], dtype=np.int32),
        np.array([1 + names.index(row[1]) for row in rows], dtype=np.uint16),
        np.array([row[2] for row in rows], dtype=np.int32),
        np.array([row[3] for row in rows]),
        np.array([row[4] for row in rows]),
    )


def seconds(segments: list[PathSegment]) -> dict[tuple[str, str, str], float]:
    took: dict[tuple[str, str, str], float] = {}
    for segment in segments:
        took[segment[:3]] = took.get(segment[:3], 0.0) + segment.until_s - segment.from_s
    return took


def assert_contiguous(segments: list[PathSegment], total_s: float) -> None:
    """From the start to the end, without a gap."""
    assert segments[0].from_s == 0.0
    assert segments[-1].until_s == total_s
    for before, after in pairwise(segments):
        assert before.until_s == after.from_s


def test_a_late_sender_is_on_the_path() -> None:
    segments = find_critical_path(
        make_recording(
            (1, "work", NO_PEER, 0.0, 5.0), (0, "recv", 1, 1.0, 5.5), (0, "end", -1, 5.5, 6.0)
        ),
        {},
    )
    assert_contiguous(segments, 6.0)
    assert segments == [
        PathSegment("rank 1", "work", "own", 0.0, 5.0),
        PathSegment("rank 0", "recv", "message", 5.0, 5.5),
        PathSegment("rank 0", "end", "own", 5.5, 6.0),
    ]


ROOT = [  # root, what, rank, begin, end: rank 0 comes when it has nothing to do, 1 and 2 queue
    (0, "check-in", 0, 2.0, 3.0),
    (0, "check-in", 1, 3.0, 4.0),
    (0, "answer", 0, 4.0, 5.0),
    (0, "check-in", 2, 5.0, 6.0),
    (0, "answer", 1, 6.0, 7.0),
]


def served_by(root: list[tuple[int, str, int, float, float]], *rows: Row) -> Recording:
    recording = make_recording(*rows)
    names = [*recording.names, *SERVED]
    served = ServerSpans(
        np.array([row[0] for row in root], dtype=np.int32),
        np.array([names.index(row[1]) for row in root], dtype=np.uint16),
        np.array([row[2] for row in root], dtype=np.int32),
        np.array([row[3] for row in root]),
        np.array([row[4] for row in root]),
    )
    return replace(recording, names=names, served=served)


def test_a_busy_root_leads_to_the_rank_that_delayed_it() -> None:
    segments = find_critical_path(
        served_by(
            ROOT,
            (0, "delay", NO_PEER, 0.0, 1.9),
            (0, "send", PEER_ROOT, 1.9, 3.0),
            (1, "send", PEER_ROOT, 0.1, 4.0),
            (2, "send", PEER_ROOT, 0.1, 6.0),
            (1, "recv", 2, 4.0, 7.0),
        ),
        {},
    )
    assert_contiguous(segments, 7.0)
    assert segments == [
        PathSegment("rank 0", "delay", "own", 0.0, 1.9),
        PathSegment("root 0", "recv", "serve", 1.9, 7.0),
    ]


@pytest.mark.parametrize(("came", "begun"), [(8.9, 9.0), (0.1, 6.0)])
def test_a_root_with_nothing_to_do_is_not_to_blame(came: float, begun: float) -> None:
    """It waits for the last to come or, as after a SYN that was lost, for its connection."""
    had, answered = begun + 0.1, begun + 0.2
    late = [*ROOT[:3], (0, "check-in", 2, begun, had), (0, "answer", 1, had, answered)]
    segments = find_critical_path(
        served_by(
            late,
            (2, "delay", NO_PEER, 0.0, came),
            (1, "send", PEER_ROOT, 0.1, 4.0),
            (2, "send", PEER_ROOT, came, had),
            (1, "recv", 2, 4.0, answered),
        ),
        {},
    )
    assert_contiguous(segments, answered)
    on_its_way = [PathSegment("rank 2", "send", "message", came, begun)] if came < 4.0 else []
    assert segments == [
        PathSegment("rank 2", "delay", "own", 0.0, came),
        *on_its_way,
        PathSegment("root 0", "recv", "serve", begun if on_its_way else came, answered),
    ]


@pytest.mark.parametrize("external", [1, 9])
def test_an_external_rank_ends_the_chain(external: int) -> None:
    """It has no spans; it may be the last rank."""
    late = [*ROOT[:1], (0, "check-in", external, 6.0, 6.1), (0, "answer", 0, 6.1, 6.2)]
    segments = find_critical_path(
        served_by(late, (0, "send", PEER_ROOT, 0.1, 3.0), (2, "x", NO_PEER, 0.0, 1.0),
                  (0, "recv", external, 3.0, 6.2)),
        {},
    )  # fmt: skip
    assert_contiguous(segments, 6.2)
    assert segments[0] == PathSegment(f"rank {external}", "external", "own", 0.0, 6.1)


def test_send_time_is_the_end_of_the_span_with_the_receiver() -> None:
    """And went on with others meanwhile."""
    segments = find_critical_path(
        make_recording(
            (1, "work", NO_PEER, 0.0, 5.0),
            (1, "connect", 0, 5.0, 5.2),
            (1, "ring", 3, 5.2, 5.4),
            (0, "accept", 1, 1.0, 5.5),
        ),
        {},
    )
    assert_contiguous(segments, 5.5)
    assert segments[-1] == PathSegment("rank 0", "accept", "message", 5.2, 5.5)


def test_an_early_sender_is_not_on_the_path() -> None:
    segments = find_critical_path(
        make_recording(
            (1, "work", NO_PEER, 0.0, 1.0), (0, "busy", -1, 0.0, 3.0), (0, "recv", 1, 3.0, 4.0)
        ),
        {},
    )
    assert_contiguous(segments, 4.0)
    assert seconds(segments) == {("rank 0", "busy", "own"): 3.0, ("rank 0", "recv", "own"): 1.0}


@pytest.mark.parametrize(("peer", "server"), [(PEER_ROOT, "root"), (PEER_STORE, "store")])
def test_a_server_serves(peer: int, server: str) -> None:
    segments = find_critical_path(
        make_recording((0, "send", peer, 0.5, 2.0), (0, "end", NO_PEER, 2.0, 3.0)), {}
    )
    assert_contiguous(segments, 3.0)
    assert seconds(segments)[server, "send", "serve"] == 1.5


@pytest.mark.parametrize(("peer", "server"), [(PEER_ROOT, "root"), (PEER_STORE, "store")])
def test_a_full_accept_queue_delays_the_first_connection(peer: int, server: str) -> None:
    """What a rank asks a server later has its connection already."""
    segments = find_critical_path(
        make_recording(
            (0, "connect", peer, 0.0, 3.0), (0, "ask", peer, 3.0, 5.0), (0, "end", -1, 5.0, 6.0)
        ),
        {},
        full_queues={server},
    )
    assert_contiguous(segments, 6.0)
    assert seconds(segments)[server, "connect", "syn-retry"] == 3.0
    assert seconds(segments)[server, "ask", "serve"] == 2.0


def test_a_wait_under_a_second_is_no_syn_retry() -> None:
    spans = make_recording((0, "connect", PEER_STORE, 0.0, 0.9), (0, "end", NO_PEER, 0.9, 1.0))
    assert (
        seconds(find_critical_path(spans, {}, full_queues={"store"}))["store", "connect", "serve"]
        == 0.9
    )


def test_a_barrier_waits_for_the_last_to_come() -> None:
    segments = find_critical_path(
        make_recording(
            (0, "barrier", PEER_ALL, 1.0, 9.1),
            (1, "barrier", PEER_ALL, 9.0, 9.2),
            (2, "barrier", PEER_ALL, 2.0, 9.3),
            (1, "slow", NO_PEER, 0.0, 9.0),
        ),
        {},
    )
    assert_contiguous(segments, 9.3)
    assert seconds(segments)["rank 1", "slow", "own"] == 9.0


def test_an_allgather_waits_for_the_last_to_enter() -> None:
    rows: list[Row] = [(rank, "ring", (rank - 1) % 4, 1.0, 3.0) for rank in range(4)]
    rows[2] = (2, "ring", 1, 2.5, 3.2)
    segments = find_critical_path(
        make_recording(*rows, (2, "late", NO_PEER, 0.0, 2.5), (0, "x", -1, 3.0, 4.0)),
        {"ring": "steps"},
    )
    assert_contiguous(segments, 4.0)
    assert seconds(segments)["rank 0", "ring", "steps"] == 0.5
    assert seconds(segments)["rank 2", "late", "own"] == 2.5


@pytest.mark.parametrize(("gathers", "what"), [({"ring": "steps"}, "steps"), ({}, "message")])
def test_the_last_to_enter_also_waits_for_the_steps(gathers: set[str], what: str) -> None:
    segments = find_critical_path(
        make_recording(
            (0, "ring", PEER_ALL, 1.0, 3.0),
            (1, "late", NO_PEER, 0.0, 2.0),
            (1, "ring", PEER_ALL, 2.0, 3.5),
        ),
        gathers,
    )
    assert_contiguous(segments, 3.5)
    assert seconds(segments) == {("rank 1", "late", "own"): 2.0, ("rank 1", "ring", what): 1.5}


def test_the_innermost_span_counts() -> None:
    segments = find_critical_path(
        make_recording(
            (0, "inner", NO_PEER, 0.0, 2.0),
            (0, "outer", NO_PEER, 0.0, 3.0),
            (0, "next", NO_PEER, 3.5, 4.0),
        ),
        {},
    )
    assert_contiguous(segments, 4.0)
    assert seconds(segments)["rank 0", "inner", "own"] == 2.0
    assert seconds(segments)["rank 0", "outer", "own"] == 1.0


def test_ranks_that_wait_for_each_other_end() -> None:
    """As at the two ends of a connection, which both return at the same moment."""
    segments = find_critical_path(make_recording((0, "x", 1, 0.0, 1.0), (1, "x", 0, 0.0, 1.0)), {})
    assert_contiguous(segments, 1.0)


def test_a_rank_that_is_itself_its_peer() -> None:
    assert_contiguous(
        find_critical_path(make_recording((0, "x", 0, 0.0, 1.0)), {"y": "steps"}), 1.0
    )


def test_nothing() -> None:
    assert find_critical_path(make_recording(), {}) == []


def test_random_recordings_give_a_contiguous_path() -> None:
    draws = np.random.default_rng(5)
    for _ in range(50):
        rows: list[Row] = []
        for rank in range(6):
            ends = np.sort(draws.random(8))
            rows += [
                (rank, "abc"[int(p)], int(peer), float(begin), float(end))
                for begin, end, p, peer in zip(
                    ends[:-1], ends[1:], draws.integers(3, size=7), draws.integers(-4, 6, size=7),
                    strict=True,
                )
            ]  # fmt: skip
        segments = find_critical_path(make_recording(*rows), {"c": "steps"})
        assert_contiguous(segments, max(row[4] for row in rows))


def test_a_group_waits_only_for_its_members() -> None:
    """Not for whoever comes last to another group's."""
    spans = make_recording(
        (0, "gather", PEER_ALL, 1.0, 6.0),
        (1, "gather", PEER_ALL, 4.0, 6.0),
        (2, "gather", PEER_ALL, 5.0, 5.9),
        (3, "gather", PEER_ALL, 2.0, 5.9),
    )
    pairs = {0: (0, 1), 1: (0, 1), 2: (2, 3), 3: (2, 3)}
    segments = find_critical_path(spans, {"gather": "steps"}, lambda _, rank: pairs[rank])
    assert segments[-1] == PathSegment("rank 0", "gather", "steps", 4.0, 6.0)
    assert find_critical_path(spans, {"gather": "steps"})[-1] == PathSegment(
        "rank 0", "gather", "steps", 5.0, 6.0
    )


def test_a_barrier_of_a_host_waits_for_its_last() -> None:
    """Nobody says for whom: all of a host do."""
    spans = make_recording(
        (0, "barrier", NO_PEER, 1.0, 8.0),
        (1, "work", NO_PEER, 0.0, 7.5),
        (1, "barrier", NO_PEER, 7.5, 7.9),
        (2, "barrier", NO_PEER, 7.8, 7.9),
    )
    segments = find_critical_path(
        spans, {"barrier": "barrier"}, lambda _, rank: range(2) if rank < 2 else None
    )
    assert segments == [
        PathSegment("rank 1", "work", "own", 0.0, 7.5),
        PathSegment("rank 0", "barrier", "barrier", 7.5, 8.0),
    ]
