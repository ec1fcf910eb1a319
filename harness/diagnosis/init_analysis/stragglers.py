"""Finds the ranks that others had to wait for while they formed the ring, from their Bootstrap
timings.

Two observations show them. First, in `recv` a rank waits for the root's answer, for which rank + 1
has to check in. So a single long `recv` among short ones identifies the next rank, even if the logs
do not show that rank. Second, all ranks leave the first AllGather together. So a rank whose
bootstrap was shorter than the longest one came later by the difference. Ranks that came at about
the same time form a group, for example because their host was late.

A rank is reported only if a line is evidence for it. A rank that is not in the logs is called
unseen, never failed. Differences that the rounding of the log's numbers can explain do not count.
If `recv` is long for most ranks, the root is slow and no rank is late. This module does not depend
on log lines or on how the result is shown.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, Member
from emucoll.harness.diagnosis.init_analysis.naming import (
    format_hosts,
    format_ranks,
    join_words,
    rank_ranges,
)
from emucoll.harness.diagnosis.init_analysis.schema import LateGroup, LateRank
from emucoll.harness.diagnosis.nccl_logs.records import BOOTSTRAP_RESOLUTION_S, INIT_RESOLUTION_S

MIN_DELAY_S = 0.01
"""The shortest delay in seconds that is reported."""
MIN_DELAY_SHARE = 0.02
"""The lowest delay that is reported, as a share of the slowest rank's Init."""
LONG_WAIT_SHARE = 0.5
"""A wait is long if it takes at least this share of the bootstrap."""
LONG_RECV_FACTOR = 3.0
"""A long `recv` identifies a late rank if it takes at least this many times the median of the
others.
"""
MAX_GAP_SHARE = 0.1
"""Late ranks belong to one group if no gap between their arrivals exceeds this share of the latest
one's delay.
"""
TOGETHER_SHARE = 0.25
"""A group came together, and not one after another, if all its ranks arrived within this share of
the latest one's delay.
"""
PHASES_BEFORE_BOOTSTRAP = ("kernels", "alloc")
"""The phases that NCCL times between the call and the bootstrap."""


class BootstrapTime(NamedTuple):
    """The time that a rank spent in the bootstrap."""

    seconds: float
    rounding_s: float
    """The highest error of `seconds` that rounding may have caused."""


@dataclass(frozen=True, slots=True)
class LateRanks:
    """The late ranks of a communicator."""

    late: list[LateRank]
    """The late ranks, the latest first."""
    groups: list[LateGroup]
    """The same ranks in groups that came at about the same time."""
    notes: list[str]
    """Sentences about waits that no single rank has caused."""


def find_late_ranks(communicator: Communicator) -> LateRanks:
    """Return the ranks that came late to the bootstrap of `communicator`. The result is empty if no
    line shows any.
    """
    nranks = communicator.nranks
    if nranks is None or nranks < 2:
        return LateRanks([], [], [])
    members = communicator.members
    recvs = {
        rank: member.bootstrap.parts["recv"]
        for rank, member in members.items()
        if member.bootstrap is not None and member.bootstrap.whole
    }
    durations = {
        rank: duration
        for rank in members
        if (duration := _bootstrap_time(members[rank])) is not None
    }
    waiting = {rank: recv for rank, recv in recvs.items() if _is_long(recv, durations.get(rank))}
    notes = []
    late: dict[int, LateRank] = {}
    if len(waiting) > 1 and len(waiting) > len(recvs) / 2:
        notes.append(
            f"recv is long at {len(waiting)} of {len(recvs)} ranks: the root, or the way to it, is "
            "slow; no single rank is late by it"
        )
    else:
        late |= _late_by_recv(waiting, recvs, durations, nranks)
    late |= _late_by_duration(members, durations, late)
    if not late and not notes:
        notes += _note_on_ring(communicator, nranks)
    totals = [member.init.total or 0.0 for member in members.values() if member.init is not None]
    least_s = MIN_DELAY_SHARE * max(totals, default=0.0)
    worth = [each for each in late.values() if each.late_s >= least_s]
    order = sorted(worth, key=lambda each: (-each.late_s, each.rank))
    groups = [
        _describe_group(members, durations, group, late) for group in _split_into_groups(order)
    ]
    return LateRanks(order, groups, notes)


def _bootstrap_time(member: Member) -> BootstrapTime | None:
    """Return the duration of a rank's bootstrap, or None if no line has it. It is taken from the
    Bootstrap timings, or from the Init timings, since NCCL 2.22 prints no others.
    """
    if member.bootstrap is not None and member.bootstrap.total is not None:
        return BootstrapTime(member.bootstrap.total, BOOTSTRAP_RESOLUTION_S)
    if (
        member.init is None
        or not member.init.whole
        or member.communicator is None
        or member.communicator.is_child
    ):
        return None
    seconds = member.init.parts.get("bootstrap")
    return None if seconds is None else BootstrapTime(seconds, INIT_RESOLUTION_S)


def _is_long(wait_s: float, duration: BootstrapTime | None) -> bool:
    """Return whether a wait took a large part of the bootstrap, whose `duration` is None if it is
    not known.
    """
    return duration is not None and wait_s >= max(MIN_DELAY_S, LONG_WAIT_SHARE * duration.seconds)


def _late_by_recv(
    waiting: dict[int, float],
    recvs: dict[int, float],
    durations: dict[int, BootstrapTime],
    nranks: int,
) -> dict[int, LateRank]:
    """Return the late ranks that a long `recv` of the rank before them shows."""
    late = {}
    ordered = sorted(recvs.values())
    longest_s = max((duration.seconds for duration in durations.values()), default=0.0)
    for rank, recv in waiting.items():
        usual_s = _median_without(ordered, recv)
        if usual_s is not None and recv < LONG_RECV_FACTOR * usual_s:
            continue
        peer = (rank + 1) % nranks
        seen = peer in durations
        duration_s = durations[rank].seconds
        # If the peer had been the cause, its own bootstrap would be shorter by the wait.
        if seen and durations[peer].seconds > duration_s - LONG_WAIT_SHARE * recv:
            continue
        text = f"rank {rank} waited {recv:.3f} s of {duration_s:.3f} s in recv, for its check-in"
        if usual_s is None:
            text += "; a slow root would look the same in the line of one rank"
        # The waiting rank may have come late itself, so its own delay is added.
        late_s = longest_s - duration_s + recv
        late[peer] = LateRank(rank=peer, seen=seen, late_s=late_s, text=text)
    return late


def _median_without(ordered: Sequence[float], value: float) -> float | None:
    """Return the median of the sorted values without one occurrence of `value`, or None if nothing
    is left. This takes constant time, since it is needed for each of many ranks.
    """
    left = len(ordered) - 1
    if not left:
        return None
    gone = bisect_left(ordered, value)
    low, high = (ordered[at + (at >= gone)] for at in ((left - 1) // 2, left // 2))
    return (low + high) / 2


def _late_by_duration(
    members: Mapping[int, Member], durations: dict[int, BootstrapTime], known: dict[int, LateRank]
) -> dict[int, LateRank]:
    """Return the late ranks that a shorter bootstrap than that of others shows. Ranks in `known`
    keep their evidence.
    """
    if len(durations) < 2:
        return {}
    longest = max(durations, key=lambda rank: durations[rank])
    longest_duration = durations[longest]
    behind = {}
    for rank, duration in durations.items():
        late_s = longest_duration.seconds - duration.seconds
        if _is_long(late_s - longest_duration.rounding_s - duration.rounding_s, longest_duration):
            behind[rank] = late_s
    if len(behind) > len(durations) / 2 and not _have_waited(
        members, durations.keys() - behind.keys()
    ):
        return {}
    late = {}
    for rank, late_s in behind.items():
        text = (
            f"its bootstrap took {durations[rank].seconds:.3f} s, that of rank {longest} "
            f"{longest_duration.seconds:.3f} s"
        )
        if rank in known:
            text = f"{known[rank].text}; {text}"
        late[rank] = LateRank(rank=rank, seen=True, late_s=late_s, text=text)
    return late


def _have_waited(members: Mapping[int, Member], early: Collection[int]) -> bool:
    """Return whether the few ranks with a longer bootstrap spent it waiting for others. Otherwise
    something else may have slowed them, and no rank was late.
    """
    lines = [line for rank in early if (line := members[rank].bootstrap) is not None and line.whole]
    if not lines:
        return len(early) > 1
    return any(
        max(line.parts["recv"], line.parts["ring"]) >= LONG_WAIT_SHARE * (line.total or 0.0)
        for line in lines
    )


# -- groups


def _split_into_groups(late: Iterable[LateRank]) -> list[list[LateRank]]:
    """Return `late`, which is sorted by delay, divided into groups where the gap to the next rank
    is long.
    """
    groups: list[list[LateRank]] = []
    for each in late:
        if groups and groups[-1][-1].late_s - each.late_s <= MAX_GAP_SHARE * groups[-1][0].late_s:
            groups[-1].append(each)
        else:
            groups.append([each])
    return groups


def _describe_group(
    members: Mapping[int, Member],
    durations: Mapping[int, BootstrapTime],
    group: list[LateRank],
    late: Collection[int],
) -> LateGroup:
    """Return the description of one group of late ranks."""
    first, last = group[-1].late_s, group[0].late_s
    ranks = sorted(each.rank for each in group)
    unseen = sorted(each.rank for each in group if not each.seen)
    if len(group) == 1:
        when = f"came late by about {last:.3f} s"
    else:
        how = "together" if last - first <= TOGETHER_SHARE * last else "one after another"
        about = f"{last:.3f}" if last - first < MIN_DELAY_S else f"{first:.3f} to {last:.3f}"
        when = f"came late {how}, by about {about} s"
    cause = _cause(members, ranks, [rank for rank in members if rank not in late], last)
    since = "" if cause is None else f", since {cause}"
    return LateGroup(
        ranks=rank_ranges(ranks),
        unseen_ranks=rank_ranges(unseen),
        late_s=last,
        text=f"{_ranks_text(members, ranks, unseen)} {when}{since}",
        cause=cause,
        evidence=group[0].text if len(group) == 1 else _evidence(durations, group),
    )


def _ranks_text(members: Mapping[int, Member], ranks: Sequence[int], unseen: Sequence[int]) -> str:
    """Return the ranks as text. Their hosts are added if the group consists of whole hosts and the
    logs show others, too.
    """
    if len(unseen) == len(ranks):
        return f"{format_ranks(ranks)}, which these logs do not show,"
    inside = set(ranks)
    hosts = sorted({members[rank].host for rank in ranks if rank in members})
    others = {member.host for rank, member in members.items() if rank not in inside}
    notes = []
    if len(ranks) > 1 and all(hosts) and others.isdisjoint(hosts):
        notes.append(f"all of {format_hosts(hosts)}")
    if unseen:
        notes.append(f"these logs do not show {format_ranks(unseen)}")
    return format_ranks(ranks) + (f" ({'; '.join(notes)})" if notes else "")


def _evidence(durations: Mapping[int, BootstrapTime], group: Iterable[LateRank]) -> str:
    """Return the times that show that several ranks were late."""
    longest = max(durations, key=lambda rank: durations[rank])
    times = [durations[each.rank].seconds for each in group if each.rank in durations]
    if not times:
        return "; ".join(each.text for each in list(group)[:2])
    low, high = f"{min(times):.3f}", f"{max(times):.3f}"
    return (
        f"their bootstrap took {low if low == high else f'{low} to {high}'} s, that of rank "
        f"{longest} {durations[longest].seconds:.3f} s"
    )


def _cause(
    members: Mapping[int, Member], late: Collection[int], others: Collection[int], late_s: float
) -> str | None:
    """Return which phases before the bootstrap took the late ranks longer than the others, or None
    if these explain less than half of the delay.
    """
    longer = {}
    for name in PHASES_BEFORE_BOOTSTRAP:
        theirs, usual = _phase_times(members, late, name), _phase_times(members, others, name)
        if theirs and usual:
            longer[name] = median(theirs) - median(usual)
    named = {name: more for name, more in longer.items() if more > 2 * INIT_RESOLUTION_S}
    if sum(named.values()) < LONG_WAIT_SHARE * late_s:
        return None
    whose = "its" if len(late) == 1 else "their"
    phases = f"{join_words(list(named))} phase{'s' if len(named) > 1 else ''}"
    return f"{whose} {phases} took {sum(named.values()):.2f} s longer"


def _phase_times(members: Mapping[int, Member], ranks: Iterable[int], name: str) -> list[float]:
    """Return the ranks' times in the phase called `name`."""
    inits = [member.init for rank in ranks if (member := members.get(rank)) is not None]
    return [init.parts[name] for init in inits if init is not None and name in init.parts]


# -- where nobody can be named


def _note_on_ring(communicator: Communicator, nranks: int) -> list[str]:
    """Return a sentence if all ranks in the logs waited in the first AllGather, possibly for a rank
    that the logs do not show.
    """
    lines = [
        member.bootstrap
        for member in communicator.members.values()
        if member.bootstrap is not None and member.bootstrap.whole
    ]
    if not lines or len(communicator.members) == nranks:
        return []
    ring = median(line.parts["ring"] for line in lines)
    if ring < max(MIN_DELAY_S, LONG_WAIT_SHARE * median(line.total or 0.0 for line in lines)):
        return []
    return [
        f"the ranks that are seen waited {ring:.3f} s in ring, the first AllGather, and none of "
        "them for its neighbour's check-in: a rank that these logs do not show may have come late"
    ]
