"""Finds what ranks have in common: hosts, a rack, a process group, or a place in all groups of a
kind. This module is pure.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from emucoll.harness.diagnosis.diagnose.flight_recorder import Group
from emucoll.harness.diagnosis.init_analysis.naming import format_hosts

_NUMBERED_HOST = re.compile(r"(.*\d)\D+\d+")
"""A name with two numbers, as `rack07-node3`. All up to the first is taken for the rack's."""


def by_hosts(ranks: frozenset[int], host_of: Mapping[int, str], nranks: int) -> str | None:
    """Return the hosts or the rack whose ranks are exactly these, or their place on every host."""
    sizes = Counter(host_of.values())
    per_host, first = max(sizes.values(), default=1), min(ranks)
    hosts = sorted({host_of[rank] for rank in ranks if rank in host_of})
    if ranks <= host_of.keys() and sum(sizes[host] for host in hosts) == len(ranks):
        rack = _rack_of(hosts[0])
        if (
            rack
            and len(hosts) > 1
            and hosts == sorted(each for each in sizes if _rack_of(each) == rack)
        ):
            return f"rack {rack}: {format_hosts(hosts)}"
        return format_hosts(hosts)
    if per_host == 1:
        return None
    # Ranks that no file places are taken to fill their hosts as the others do.
    numbers = sorted({rank // per_host for rank in ranks})
    if len(numbers) * per_host == len(ranks):
        if len(numbers) == 1:
            return f"host {hosts[0]}" if len(hosts) == 1 else f"host number {numbers[0]}"
        if numbers[-1] - numbers[0] < len(numbers):
            return f"hosts number {numbers[0]} to {numbers[-1]}, in a row as in a rack or a stage"
        return f"{len(numbers)} whole hosts"
    local = first % per_host
    is_on_every_host = ranks == frozenset(range(local, nranks, per_host))
    return f"local rank {local} of every host" if is_on_every_host else None


def _rack_of(host: str) -> str | None:
    match = _NUMBERED_HOST.fullmatch(host.partition(".")[0])
    return None if match is None else match[1]


def by_groups(ranks: frozenset[int], groups: Iterable[Group]) -> str | None:
    """Return the process group of exactly these ranks, or their place in all groups of a kind."""
    kinds: defaultdict[str, list[list[int]]] = defaultdict(list)
    for group in groups:
        if group.name and len(group.members) == len(ranks) and ranks.issuperset(group.members):
            return str(group)
        kinds[group.description].append(group.members)
    for description, lists in kinds.items():
        for place, column in enumerate(zip(*lists, strict=False)):
            if ranks == frozenset(column):
                return f"rank {place} of every group {description}"
    return None
