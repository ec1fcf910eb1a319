"""Reconstructs the critical path to a root's answer to one rank, from the log of
`emucoll.sim.check_ins`.

The chain has the same pieces that running ranks and roots would record (see `emucoll.sim.path`). It
is built backward from the answer, so the chains of other ranks are never needed. This module is
pure.
"""

from collections.abc import Iterator
from typing import NamedTuple

from emucoll.sim.check_in_events import CONNECTION, FRAME, HELLO
from emucoll.sim.check_ins import CheckIns, Sent
from emucoll.sim.path import Ends, PathOfRank, Piece, extended

_DELAY, _SEND, _RECEIVE = "bootstrap.delay", "bootstrap.send", "bootstrap.recv"
_NO_PHASE = ""


class _Part(NamedTuple):
    """Successive pieces of one process in one phase."""

    process: int
    phase: str
    ends: Ends


def path_to_answer(
    check_ins: CheckIns, rank: int, path_to_start: PathOfRank | None = None
) -> Piece | None:
    """Return the chain of causes until a rank has read its successor's address. Rank r is process
    r, and the roots follow the ranks. `path_to_start` leads through the framework's start-up.
    """
    parts = list(_before_answer(check_ins, rank))[::-1]
    last = None if path_to_start is None else path_to_start(parts[0].process)
    for process, phase, ends in parts:
        last = extended(last, process, phase, ends)
    return last


def _before_answer(check_ins: CheckIns, rank: int) -> Iterator[_Part]:
    """Yield the parts of `path_to_answer`, the latest first."""
    n, log = len(check_ins.answered_s), check_ins.log
    nvisits = len(check_ins.visitors)
    root, message = n + int(check_ins.roots[rank]), nvisits + rank
    yield _Part(rank, _RECEIVE, ((float(check_ins.answered_s[rank]), "cpu"),))
    if not log.awaited[message]:
        # The rank never waited for its answer, so its own check-in is the cause, not the root.
        last_visit = int((check_ins.visitors == rank).nonzero()[0][-1])
        yield from _before_acknowledgement(check_ins, last_visit)
        return
    yield _Part(root, _NO_PHASE, _on_its_way(check_ins, message))
    while message >= 0:  # go back through the root's work, until it has waited for a rank
        if message >= nvisits:
            yield _Part(root, _NO_PHASE, _connecting(check_ins, message))
        else:
            yield _Part(root, _NO_PHASE, ((float(log.read_s[message]), "cpu"),))
            if log.awaited[message]:
                yield _Part(
                    int(check_ins.visitors[message]), _SEND, _on_its_way(check_ins, message)
                )
                yield from _before_connection(check_ins, message)
                return
        message = int(log.previous[message])


def _before_acknowledgement(check_ins: CheckIns, visit: int) -> Iterator[_Part]:
    """Yield the parts until a rank knows that its check-in has arrived, the latest first."""
    sent = _sent(check_ins, visit)
    acknowledged = sent.frame_arrives + float(check_ins.latency_s[visit])
    ends: Ends = ((sent.frame_written, "cpu"), (acknowledged, "sleep"))
    yield _Part(int(check_ins.visitors[visit]), _SEND, ends)
    yield from _before_connection(check_ins, visit)


def _before_connection(check_ins: CheckIns, visit: int) -> Iterator[_Part]:
    """Yield the parts until a rank has connected to a root, the latest first."""
    rank = int(check_ins.visitors[visit])
    yield _Part(rank, _SEND, _connecting(check_ins, visit))
    if visit != rank:  # it has checked in with its own root before
        yield from _before_acknowledgement(check_ins, rank)
        return
    start_s, listen_s = float(check_ins.ranks.starts_s[rank]), check_ins.listen_s
    woken_s = start_s + float(check_ins.ranks.staggers_s[rank])
    listens_s = min(start_s + listen_s + listen_s, woken_s)
    yield _Part(rank, _DELAY, ((listens_s, "cpu"), (woken_s, "sleep")))
    yield _Part(rank, "start-skew", ((start_s, "sleep"),))  # empty after a framework's start-up


def _connecting(check_ins: CheckIns, message: int) -> Ends:
    """Return the pieces in which the sender of a message gets its connection."""
    sent = _sent(check_ins, message)
    return (sent.asked, "cpu"), (sent.connected, "latency")


def _on_its_way(check_ins: CheckIns, message: int) -> Ends:
    """Return the sender's pieces from connecting until the arrival that the receiver waited for."""
    sent = _sent(check_ins, message)
    ways: dict[int, Ends] = {
        CONNECTION: ((sent.established, "latency"),),
        HELLO: (
            (sent.hello_written, "cpu"),
            (sent.hello_leaves, "bytes"),
            (sent.hello_arrives, "latency"),
        ),
        FRAME: (
            (sent.frame_written, "cpu"),
            (sent.frame_leaves, "bytes"),
            (sent.frame_arrives, "latency"),
        ),
    }
    return ways[int(check_ins.log.awaited[message])]


def _sent(check_ins: CheckIns, message: int) -> Sent:
    return Sent._make(check_ins.log.sent[message].tolist())
