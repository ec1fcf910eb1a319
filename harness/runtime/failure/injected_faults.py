"""Finds the injected faults that stopped or slowed a run, and describes them, so that an error
names the dead host and not the rank that noticed it first. This module is pure.
"""

from collections.abc import Iterable, Sequence

from emucoll.harness.formatting import join_words
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.spec.faults import Fault, HostDead
from emucoll.harness.spec.run import Spec

REMOVE_FAULTS = "Run the command again without --inject."
"""The remedy for a failure that was injected."""
_MAX_FAULTS_NAMED = 3


def find_blamed_faults(
    spec: Spec, waits: Sequence[tuple[int, int]], now_s: float, include_slowdowns: bool
) -> list[Fault]:
    """Return the injected faults that let nothing pass between a rank and the peer that it waits
    for. `waits` has these pairs. If there are none, return those that slow something down, provided
    that `include_slowdowns`. Only virtual time has hosts and links that can fail.
    """
    if spec.world != "virtual":
        return []
    hosts = spec.host_map
    blocking: list[Fault] = [
        fault
        for fault in spec.inject
        if any(fault.blocks(rank, peer, hosts, now_s) for rank, peer in waits)
    ]
    if blocking or not include_slowdowns:
        return blocking
    return [fault for fault in spec.inject if fault.is_slowdown]


def affected_ranks(spec: Spec, faults: Sequence[Fault]) -> list[int]:
    """Return the ranks that have one of the faults, or are on a host that has one."""
    hosts = spec.host_map
    return [
        rank for rank in range(spec.nranks) if any(fault.affects(rank, hosts) for fault in faults)
    ]


def describe_faults(faults: Sequence[Fault]) -> str:
    """Return the faults in words, such as `hosts 1 and 3 are dead, and rank 5 crashed`."""
    texts = [fault.describe() for fault in faults if not isinstance(fault, HostDead)]
    if dead := [fault.host for fault in faults if isinstance(fault, HostDead)]:
        texts.insert(0, f"{name_numbers('host', dead)} {'is' if len(dead) == 1 else 'are'} dead")
    return ", and ".join(texts)


def injected_cause(faults: Iterable[Fault]) -> str | None:
    """Return the faults as the cause of an error; None without faults."""
    options = [f"--inject {fault}" for fault in faults]
    if len(options) > _MAX_FAULTS_NAMED:
        options[_MAX_FAULTS_NAMED:] = [f"{len(options) - _MAX_FAULTS_NAMED} more"]
    subject = "The fault was" if len(options) == 1 else "The faults were"
    return f"{subject} injected with {join_words(options)}." if options else None


def cluster_faults_cause(spec: Spec) -> str | None:
    """Return the faults of the modelled cluster (hosts, links and crashes) as the cause of an
    error; None if there are none. They can make any rank fail, not only one that they name.
    """
    # These are the faults that exist only in virtual time.
    return injected_cause(fault for fault in spec.inject if "loopback" not in fault.worlds)
