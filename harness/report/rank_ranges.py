"""Names several ranks or hosts together: `rank 5`, `ranks 2 to 9`, `host 1 (ranks 8 to 15)`. This
module is pure.
"""

from collections.abc import Collection, Iterable, Sequence

from emucoll.hosts import HostMap, RanksPerHost

_MAX_RANGES_NAMED = 6
"""The most ranges of consecutive ranks or hosts that are named. The rest is counted."""


def name_ranks(ranks: Collection[int], nranks: int, ranks_per_host: RanksPerHost) -> str:
    """Name these ranks of a run with `nranks` ranks: `rank 5`, `all 64 ranks` or, if they fill
    whole hosts, `host 1 (ranks 8 to 15)`.
    """
    ranks = set(ranks)
    if len(ranks) == nranks > 1:
        return f"all {nranks} ranks"
    text = name_numbers("rank", ranks)
    host_map = HostMap(nranks, ranks_per_host)
    hosts = {host_map.host_of(rank) for rank in ranks}
    fills_hosts = len(ranks) == sum(len(host_map.ranks_of(host)) for host in hosts)
    # Where a host has only one rank, naming the host would say the same thing twice.
    if ranks_per_host != 1 and fills_hosts and len(ranks) > 1:
        return f"{name_numbers('host', hosts)} ({text})"
    return text


def name_numbers(noun: str, numbers: Iterable[int]) -> str:
    """Return a text that names these numbers: `rank 5`, `ranks 2 to 9`, `ranks 1, 4 and 6 to 8`,
    `ranks 1, 3, 5, 7, 9, 11 and 40 more`.
    """
    numbers = sorted(set(numbers))
    ranges = _consecutive_ranges(numbers)
    items: list[str] = []
    for stretch in ranges[:_MAX_RANGES_NAMED]:
        # One or two consecutive numbers are listed singly.
        items += [f"{stretch[0]} to {stretch[-1]}"] if len(stretch) > 2 else map(str, stretch)
    if unnamed := sum(map(len, ranges[_MAX_RANGES_NAMED:])):
        items.append(f"{unnamed} more")
    plural = "s" if len(numbers) > 1 else ""
    *others, last = items or [""]
    return f"{noun}{plural} {', '.join(others)} and {last}" if others else f"{noun}{plural} {last}"


def _consecutive_ranges(numbers: Sequence[int]) -> list[range]:
    """Split ascending numbers into ranges of consecutive ones."""
    ranges: list[range] = []
    for number in numbers:
        if ranges and ranges[-1].stop == number:
            ranges[-1] = range(ranges[-1].start, number + 1)
        else:
            ranges.append(range(number, number + 1))
    return ranges
