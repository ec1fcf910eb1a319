"""Finds what a set of ranks has in common: hosts, a rack, a process group, or the same position in
all groups of one kind.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from emucoll.harness.diagnosis.diagnose.flight_recorder import Group
from emucoll.harness.diagnosis.init_analysis.naming import format_hosts

_NUMBERED_HOST = re.compile(r"(?P<rack>.*\d)\D+\d+")
"""Matches a host name with two numbers, such as `rack07-node3`."""


def describe_common_hosts(
    ranks: frozenset[int], host_by_rank: Mapping[int, str], nranks: int
) -> str | None:
    """Return a description if `ranks` are exactly those of some hosts or of a rack, or the same
    local rank on every host; else None. `host_by_rank` may be incomplete.
    """
    host_sizes = Counter(host_by_rank.values())
    hosts = sorted({host_by_rank[rank] for rank in ranks if rank in host_by_rank})
    all_hosts_are_known = ranks <= host_by_rank.keys()
    if all_hosts_are_known and sum(host_sizes[host] for host in hosts) == len(ranks):
        rack = _rack_name(hosts[0])
        rack_hosts = sorted(host for host in host_sizes if _rack_name(host) == rack)
        if rack and len(hosts) > 1 and hosts == rack_hosts:
            return f"rack {rack}: {format_hosts(hosts)}"
        return format_hosts(hosts)
    # Otherwise identify hosts by their numbers, from the most ranks that any host has.
    per_host = max(host_sizes.values(), default=1)
    if per_host == 1:
        return None  # nothing shows how ranks are spread over hosts
    # Ranks whose host is unknown are assumed to fill hosts in order, as the others do.
    numbers = sorted({rank // per_host for rank in ranks})
    fill_whole_hosts = len(numbers) * per_host == len(ranks)
    if fill_whole_hosts:
        if len(numbers) == 1:
            return f"host {hosts[0]}" if len(hosts) == 1 else f"host number {numbers[0]}"
        are_consecutive = numbers[-1] - numbers[0] + 1 == len(numbers)
        if are_consecutive:
            return (
                f"the consecutive hosts {numbers[0]} to {numbers[-1]}, perhaps a rack or a "
                "pipeline stage"
            )
        return f"{len(numbers)} whole hosts"
    local_rank = min(ranks) % per_host
    is_on_every_host = ranks == frozenset(range(local_rank, nranks, per_host))
    return f"local rank {local_rank} of every host" if is_on_every_host else None


def _rack_name(host: str) -> str | None:
    """Return the rack in a host name with two numbers, such as `rack07` in
    `rack07-node3.example.com`, or None if the name has another form.
    """
    match = _NUMBERED_HOST.fullmatch(host.partition(".")[0])
    return None if match is None else match["rack"]


def describe_common_group(ranks: frozenset[int], groups: Iterable[Group]) -> str | None:
    """Return a description if `ranks` are exactly one process group, or have the same position in
    all groups with one description (such as rank 0 of every `tp` group); else None.
    """
    by_description: defaultdict[str, list[list[int]]] = defaultdict(list)
    for group in groups:
        # gloo records no names for its subgroups, so those cannot be reported.
        if group.name and len(group.members) == len(ranks) and ranks.issuperset(group.members):
            return str(group)
        by_description[group.description].append(group.members)
    for description, member_lists in by_description.items():
        for position, ranks_at_position in enumerate(zip(*member_lists, strict=False)):
            if ranks == frozenset(ranks_at_position):
                return f"rank {position} of every group {description}"
    return None
