"""Finds the critical path through an AllGather whose times were computed from its list of messages.

All times are known, so the path is found backward from the rank that ends last.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from emucoll.collectives.script import Script
from emucoll.sim.path import Piece, What, extended


class ScriptTimes(NamedTuple):
    """When the ranks have done each part of a script."""

    script: Script
    connected_s: npt.NDArray[np.float64]
    """When each rank has its connections."""
    done_s: npt.NDArray[np.float64]
    """When each entry of `Script.order` is done. It is 0 for an empty message, which is not sent.
    """
    arrivals_s: npt.NDArray[np.float64]
    """When the last byte of each message arrives."""
    ends_s: npt.NDArray[np.float64]


class _Backward(NamedTuple):
    rank: int
    position: int
    """The entry of `Script.order`, or -1 before the rank's first."""
    until_s: float
    what: What


def path_through_script(times: ScriptTimes, last: Piece | None, connecting: str) -> Piece | None:
    """Return the chain `last`, which leads to the rank that begins last, extended to the end of the
    AllGather. The phase of a piece is the label of its operation, or `connecting` before these.
    """
    for rank, position, until_s, what in reversed(list(_walk_back(times))):
        phase = connecting if position < 0 else times.script.labels[position]
        last = extended(last, rank, phase, ((until_s, what),))
    return last


def _walk_back(times: ScriptTimes) -> Iterator[_Backward]:
    script, done_s, arrivals_s = times.script, times.done_s, times.arrivals_s
    order = np.asarray(script.order)
    messages = np.maximum(order, ~order)
    senders, receivers = np.asarray(script.senders), np.asarray(script.receivers)
    owners = np.where(order >= 0, senders[messages], receivers[messages])
    sends = np.flatnonzero(order >= 0)  # messages are numbered in the order of these
    by_rank = np.flatnonzero(done_s)
    by_rank = by_rank[np.argsort(owners[by_rank], kind="stable")]
    before = np.full(len(order), -1)
    """The previous operation of the same rank."""
    before[by_rank[1:]] = np.where(np.diff(owners[by_rank]), -1, by_rank[:-1])

    rank = int(times.ends_s.argmax())
    position = int(by_rank[owners[by_rank] == rank].max(initial=-1))
    yield _Backward(rank, position, float(times.ends_s[rank]), "bytes")
    while position >= 0:
        yield _Backward(rank, position, float(done_s[position]), "cpu")
        message, earlier = ~int(order[position]), int(before[position])
        ready_s = done_s[earlier] if earlier >= 0 else times.connected_s[rank]
        if message < 0 or arrivals_s[message] <= ready_s:
            position = earlier
            continue
        rank, position = int(senders[message]), int(sends[message])
        yield _Backward(rank, position, float(arrivals_s[message]), "bytes")
        # The message has waited for the sender's interface, if the one before had not left yet.
        while (earlier := int(before[position])) >= 0 and order[earlier] >= 0:
            if not done_s[position] < arrivals_s[order[earlier]] <= arrivals_s[order[position]]:
                break
            position = earlier
            yield _Backward(rank, position, float(arrivals_s[order[position]]), "bytes")
    yield _Backward(rank, -1, float(times.connected_s[rank]), "cpu")
