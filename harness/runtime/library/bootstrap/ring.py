"""Verifies the ring that the ranks have formed, without knowing the library's protocol.

A rank's neighbour is the first rank that it connects to. Small runs, in which every gathered byte
is verified, show which shape these connections have when the library works. A larger job must have
the same shape. That is the only evidence if the ranks stop before their AllGathers.
"""

from collections.abc import Iterable
from typing import Literal, TypeAlias

import numpy as np

from emucoll.harness.runtime.library.bootstrap.execute import Execution
from emucoll.harness.runtime.library.bootstrap.protocol import Ended

Shape: TypeAlias = Literal["forwards", "backwards", "any order"]
"""The order of the ranks in one closed ring through all of them."""
_STEPS: dict[Shape, int] = {"forwards": 1, "backwards": -1}
_NO_RANK = -1


def find_shape(small_runs: Iterable[Execution]) -> Shape | None:
    """Return the strictest shape that all these finished runs have, or None if it is no ring."""
    runs = list(small_runs)
    shapes: tuple[Shape, ...] = ("forwards", "backwards", "any order")
    for shape in shapes:
        if all(find_wrong_neighbour(run, shape) is None for run in runs):
            return shape
    return None


def find_wrong_neighbour(execution: Execution, shape: Shape) -> Ended | None:
    """Return the first rank that spoils the ring, as the outcome of the run. If the run has not
    finished, only the connections that were made are judged.
    """
    if shape == "any order":
        return _find_rank_outside(execution) if execution.has_finished else None
    neighbours, nranks = execution.ranks["neighbour"], execution.job.nranks
    expected = (np.arange(nranks) + _STEPS[shape]) % nranks
    is_wrong = neighbours != expected
    if not execution.has_finished:
        is_wrong &= neighbours != _NO_RANK
    if nranks == 1 or not is_wrong.any():
        return None
    rank = int(is_wrong.argmax())
    what = f"rank {rank} connected to {_name(neighbours[rank])} instead of rank {expected[rank]}"
    return Ended(outcome="wrong-ring", process=rank, sender=int(neighbours[rank]), what=what)


def _find_rank_outside(execution: Execution) -> Ended | None:
    """Follow the connections from rank 0, which must lead back to it through all ranks."""
    neighbours = execution.ranks["neighbour"].tolist()
    visited, rank = {0}, 0
    while neighbours[rank] != _NO_RANK and neighbours[rank] not in visited:
        rank = neighbours[rank]
        visited.add(rank)
    if len(visited) == len(neighbours) and (neighbours[rank] == 0 or len(neighbours) == 1):
        return None
    what = (
        f"rank {rank} connected to {_name(neighbours[rank])}, which ends the ring of rank 0 after "
        f"{len(visited):,} of {len(neighbours):,} ranks"
    )
    return Ended(outcome="wrong-ring", process=rank, sender=neighbours[rank], what=what)


def _name(rank: int) -> str:
    return "no rank" if rank == _NO_RANK else f"rank {rank}"
