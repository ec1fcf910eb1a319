"""Finds how much of an AllGather's computation its ranks do one after another.

A large AllGather is simulated from its message list, so its computation takes no virtual time. The
longest chain of computations that wait for each other is added to the simulated time instead.
"""

from collections.abc import Sequence
from typing import NamedTuple

from emucoll.collectives.script import Script
from emucoll.harness.scaling.estimate.recording.users_lines import Stack


class Computed(NamedTuple):
    """Some seconds that a rank has computed in the dry run."""

    position: int
    """The number of operations that all ranks had done by then."""
    rank: int
    stack: Stack
    seconds: float
    is_reused: bool = False
    """Whether this is the steady time of a shared result, and not a sample."""


class _Chain(NamedTuple):
    total_s: float
    last: Computed | None
    before: _Chain | None


def longest_chain(script: Script, computations: Sequence[Computed]) -> list[Computed]:
    """Return those of the computations, which are in their order, that form the longest chain."""
    if not computations:
        return []
    of_rank = [_Chain(0.0, None, None)] * script.nranks
    of_message: dict[int, _Chain] = {}
    position = 0

    def pass_messages(until: int) -> None:
        for entry in script.order[position:until]:
            if entry >= 0:
                of_message[entry] = of_rank[script.senders[entry]]
                continue
            sent, receiver = of_message.pop(~entry), script.receivers[~entry]
            if sent.total_s > of_rank[receiver].total_s:
                of_rank[receiver] = sent

    for computed in computations:
        pass_messages(computed.position)
        position, before = computed.position, of_rank[computed.rank]
        of_rank[computed.rank] = _Chain(before.total_s + computed.seconds, computed, before)
    chain, backward = max(of_rank, key=lambda chain: chain.total_s), []
    while chain.last is not None and chain.before is not None:
        backward.append(chain.last)
        chain = chain.before
    return backward[::-1]
