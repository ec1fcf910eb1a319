"""Names several ranks or hosts together: `rank 5`, `ranks 2 to 9`, `host 1 (ranks 8 to 15)`. This
module is pure.
"""

from collections.abc import Collection, Iterable, Sequence

from emucoll.hosts import HostMap, RanksPerHost

_MAX_SEQUENCES_NAMED = 6
"""The largest number of sequences of consecutive ranks or hosts that are named; the rest is
counted.
"""


def name_ranks(ranks: Collection[int], nranks: int, ranks_per_host: RanksPerHost) -> str:
    """Return a text that names these ranks of a run with `nranks` ranks. If they are all the ranks
    of their hosts, the hosts are named as well.
    """
    among = sorted(set(ranks))
    if len(among) == nranks > 1:
        return f"all {nranks} ranks"
    words = name_numbers("rank", among)
    host_map = HostMap(nranks, ranks_per_host)
    hosts = sorted({host_map.host_of(rank) for rank in among})
    theirs = sum(len(host_map.ranks_of(host)) for host in hosts)
    if ranks_per_host != 1 and theirs == len(among) > 1:
        return f"{name_numbers('host', hosts)} ({words})"
    return words


def name_numbers(noun: str, numbers: Iterable[int]) -> str:
    """Return a text that names these numbers: `rank 5`, `ranks 2 to 9`, `ranks 1, 4 and 6 to 8`,
    `ranks 1, 3, 5, 7, 9, 11 and 40 more`.
    """
    numbers = sorted(set(numbers))
    runs = _consecutive_ranges(numbers)
    words = [
        f"{low}" if low == high else f"{low} to {high}" if high > low + 1 else f"{low}, {high}"
        for low, high in runs[:_MAX_SEQUENCES_NAMED]
    ]
    more = sum(high - low + 1 for low, high in runs[_MAX_SEQUENCES_NAMED:])
    if more:
        words.append(f"{more} more")
    plural = "s" if len(numbers) > 1 else ""
    *others, last = ", ".join(words).split(", ")
    return f"{noun}{plural} {', '.join(others)} and {last}" if others else f"{noun}{plural} {last}"


def _consecutive_ranges(numbers: Sequence[int]) -> list[tuple[int, int]]:
    """Return the first and last number of each sequence of consecutive numbers. `numbers` are
    ascending.
    """
    runs: list[tuple[int, int]] = []
    for number in numbers:
        if runs and runs[-1][1] == number - 1:
            runs[-1] = runs[-1][0], number
        else:
            runs.append((number, number))
    return runs
