"""Finds the critical path through the steps of a plan that were computed for all ranks at once.

It has the pieces that ranks record when they go through the steps themselves (see
`emucoll.sim.path`). But since all times are known, it is found backward from the last rank, and no
other rank needs a chain of causes.
"""

from collections.abc import Sequence
from typing import NamedTuple

from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.hosts import HostMap
from emucoll.plans.steps import Barrier, Gather, Lookup, Step
from emucoll.sim.clients import Answers
from emucoll.sim.path import PathOfRank, Piece, What, extended
from emucoll.sim.rounds import Times

_MAX_IDLE_SHARE = 1e-3
"""The share of its time in which a saturated store may be idle. That time is not traced to its
cause, so it has to be too little to show in the three digits that are printed.
"""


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
    path_until_formed: PathOfRank,
    store: int,
) -> Piece | None:
    """Return the chain of causes that leads to the end of `rank`. A collective belongs to the
    participant that comes last, and a lookup to the process `store`, which all ranks ask at once.
    `path_until_formed` returns a rank's chain before the first step.
    """
    backward: list[tuple[int, str, float, What]] = []
    for step, begins_s, ends_s in reversed(steps):
        until_s = float(ends_s[rank])
        what: What = "sleep"  # that is how ranks pass the time of local work
        if isinstance(step, Lookup):
            backward.append((store, step.phase, until_s, "cpu"))
            rank = int(begins_s.argmax())
            continue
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


def path_through_store(
    cluster: SimulatedCluster, answers: Answers, phase: str
) -> PathOfRank | None:
    """Charge the store for the computed requests with which a run begins, and return the path to a
    rank's last answer, which it reads in `phase`.

    The computation does not record which request has waited for which. But a store that has worked
    all the time is what every rank has waited for. Return None for any other store, whose requests
    then have to be simulated event by event.
    """
    store, ends_s = cluster.store_network, answers.times_s[-1]
    assert store is not None
    idle_s = float(ends_s.max()) - answers.server_cpu_s
    if idle_s > _MAX_IDLE_SHARE * answers.server_cpu_s:
        return None
    store.cpu.busy_s = answers.server_cpu_s

    def path_of(rank: int) -> Piece | None:
        end_s = float(ends_s[rank])
        served = extended(None, store.number, "", ((end_s - idle_s, "cpu"),))
        return extended(served, rank, phase, ((end_s, "latency"),))

    return path_of
