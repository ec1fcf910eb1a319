"""Chooses the ranks of a run that are worth a look, and labels them."""

import re
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from emucoll.hosts import HostMap, RanksPerHost

MAX_LEADERS_SHOWN = 4
"""The number of hosts, counted from the first, whose leaders are shown."""


def extreme_ranks(ranks: Sequence[int], totals: npt.NDArray[np.float64]) -> dict[str, int]:
    """Return the slowest, the median and the fastest of `ranks`, by these names. `totals` are their
    seconds. The result is empty if there are no ranks.
    """
    if not len(ranks):
        return {}
    by_total = np.argsort(totals, kind="stable")
    positions = {"slowest": -1, "median": (len(ranks) - 1) // 2, "fastest": 0}
    return {label: ranks[by_total[position]] for label, position in positions.items()}


def label_notable_ranks(
    ranks: Sequence[int],
    totals: npt.NDArray[np.float64],
    ranks_per_host: RanksPerHost,
    requested: Sequence[int] | None,
) -> dict[int, str]:
    """Return labels such as `rank 57 (slowest)` for the ranks to show, in ascending order.

    These are the `requested` ranks or, if that is None, the slowest, the median, the fastest, and
    the leaders (first ranks) of the first hosts. `ranks` are all ranks, ascending, and `totals`
    their seconds.
    """
    hosts = HostMap(max(ranks, default=0) + 1, ranks_per_host)
    notes: dict[int, list[str]] = {}
    for note, rank in extreme_ranks(ranks, totals).items():
        notes.setdefault(rank, []).append(note)
    if requested is None:
        leaders = (hosts.ranks_of(host).start for host in range(MAX_LEADERS_SHOWN))
        requested = [*notes, *set(leaders).intersection(ranks)]  # `notes` has the extreme ranks
    labels = {}
    for rank in sorted(set(requested)):
        rank_notes = notes.get(rank, [])
        host = hosts.host_of(rank)
        # With one rank per host every rank is a leader, which is not worth a note.
        if rank == hosts.ranks_of(host).start and ranks_per_host != 1:
            rank_notes = [*rank_notes, f"leader of host {host}"]
        labels[rank] = f"rank {rank} ({', '.join(rank_notes)})" if rank_notes else f"rank {rank}"
    return labels


def natural_sort_key(name: str) -> list[tuple[bool, int | str]]:
    """Return a sort key that compares numbers in a name by value: `worker 2` before `worker 10`."""
    parts = re.split(r"(\d+)", name)
    return [(part.isdigit(), int(part) if part.isdigit() else part) for part in parts]
