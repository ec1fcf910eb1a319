"""Finds the critical path through the steps of a plan that were computed for all ranks at once.

It has the pieces that ranks record when they go through the steps themselves (see
`emucoll.sim.path`). But since all times are known, it is found backward from the last rank, and no
other rank needs a chain of causes.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from emucoll.hosts import HostMap
from emucoll.plans.steps import Barrier, Gather, Step
from emucoll.sim.path import Piece, What, extended
from emucoll.sim.rounds import Times


class ComputedStep(NamedTuple):
    """A step, and when each rank has begun and ended it."""

    step: Step
    begins_s: Times
    ends_s: Times


def last_rank(ends_s: Times) -> int:
    """Return the rank that ends last; of several, the highest."""
    return len(ends_s) - 1 - int(ends_s[::-1].argmax())


def path_through_steps(
    steps: Sequence[ComputedStep],
    rank: int,
    host_map: HostMap,
    path_until_formed: Callable[[int], Piece | None],
) -> Piece | None:
    """Return the chain of causes that leads to the end of `rank`. A collective belongs to the
    participant that comes last. `path_until_formed` returns a rank's chain before the first step.
    """
    backward: list[tuple[int, str, float, What]] = []
    for step, begins_s, ends_s in reversed(steps):
        until_s = float(ends_s[rank])
        what: What = "sleep"  # that is how ranks pass the time of local work
        if isinstance(step, Gather):
            rank, what = int(begins_s.argmax()), "steps"
        elif isinstance(step, Barrier):
            members = host_map.beside(rank)
            rank, what = members[int(begins_s[members.start : members.stop].argmax())], "barrier"
        backward.append((rank, step.phase, until_s, what))
    last = path_until_formed(rank)
    for process, phase, until_s, what in reversed(backward):
        last = extended(last, process, phase, ((until_s, what),))
    return last
