"""Finds the injected faults of a modelled cluster that stopped or slowed a run, and describes them,
so that an error names the dead host and not the rank that noticed it first. This module is pure.
"""

from collections.abc import Iterable

from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.spec.network_faults import STORE, HostFault, LinkFault, severs
from emucoll.harness.spec.run import Injection, RankFault, Spec
from emucoll.spans import NO_PEER, PEER_ALL, PEER_STORE


def find_blamed_faults(
    spec: Spec, waits: Iterable[tuple[int, int]], now_s: float, only_stops: bool
) -> list[Injection]:
    """Return the injected faults that keep ranks from their peers. `waits` has pairs of a rank and
    the peer that it waits for.

    Faults that let nothing pass come first; only if there are none, and `only_stops` is False,
    those that slow something down are returned. The list is empty for runs over loopback, where
    neither hosts nor links can fail.
    """
    if spec.world != "virtual":
        return []
    pairs = set(waits)
    stops = [
        fault
        for fault in spec.inject
        if any(_blocks_traffic(fault, spec, rank, peer, now_s) for rank, peer in pairs)
    ]
    if stops or only_stops:
        return stops
    return [fault for fault in spec.inject if _is_slowdown(fault)]


def _blocks_traffic(fault: Injection, spec: Spec, rank: int, peer: int, now_s: float) -> bool:
    """Return whether the fault lets nothing more pass between the two."""
    if isinstance(fault, RankFault):
        has_crashed = fault.what == "crash" and (fault.at_s or 0.0) <= now_s
        return has_crashed and fault.rank in (rank, peer)
    if not isinstance(fault, HostFault | LinkFault):
        return False
    if isinstance(fault, LinkFault) and peer in (NO_PEER, PEER_ALL):
        return False
    other = STORE if peer == PEER_STORE else spec.host_map.host_of(peer) if peer >= 0 else None
    return severs(fault, spec.host_map.host_of(rank), other, now_s)


def _is_slowdown(fault: Injection) -> bool:
    """Return whether the fault makes a link, host or rank slower."""
    if isinstance(fault, LinkFault):
        return bool(fault.delay_s or fault.loss)
    return isinstance(fault, HostFault | RankFault) and fault.what == "slow"


def affects_rank(fault: Injection, rank: int, spec: Spec) -> bool:
    """Return whether the fault is that of this rank or its host."""
    if isinstance(fault, HostFault):
        return fault.host == spec.host_map.host_of(rank)
    return isinstance(fault, RankFault) and fault.rank == rank


def describe_faults(faults: list[Injection]) -> str:
    """Return the faults as text: `hosts 1 and 3 are dead`,
    `the link between host 0 and host 1 is cut`; empty without faults.
    """
    dead = [each.host for each in faults if isinstance(each, HostFault) and each.what == "dead"]
    texts = []
    if dead:
        texts.append(f"{name_numbers('host', dead)} {'is' if len(dead) == 1 else 'are'} dead")
    for fault in faults:
        match fault:
            case RankFault(what="crash"):
                texts.append(f"rank {fault.rank} crashed")
            case RankFault(what="slow"):
                texts.append(f"rank {fault.rank} is {fault.factor:,.10g} times as slow as others")
            case HostFault(what="slow"):
                texts.append(f"host {fault.host} is {fault.factor:,.10g} times as slow as others")
            case LinkFault():
                texts.append(f"{_describe_link(fault)} {_describe_defect(fault)}")
    return ", and ".join(texts)


def _describe_link(fault: LinkFault) -> str:
    """Return the hosts that a link fault lies between, as text."""
    if fault.hosts == fault.others:
        return f"the network between {_describe_hosts(fault.hosts)}"
    return f"the link between {_describe_hosts(fault.hosts)} and {_describe_hosts(fault.others)}"


def _describe_hosts(hosts: tuple[int, int]) -> str:
    """Return a range of hosts, or the store, as text."""
    first, last = hosts
    return "the store" if first == STORE else name_numbers("host", range(first, last + 1))


def _describe_defect(fault: LinkFault) -> str:
    """Return what is wrong with the link: `is cut`, `loses 5% of all messages`."""
    if fault.delay_s:
        return f"is {fault.delay_s:g} s late"
    return f"loses {fault.loss:.0%} of all messages" if fault.loss else "is cut"
