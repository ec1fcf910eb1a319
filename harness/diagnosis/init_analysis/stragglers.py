"""Finds the ranks that others had to wait for while they formed the ring, from their Bootstrap
timings.

Two observations show them. First, in `recv` a rank waits for the root's answer, for which rank + 1
has to check in. So a single long `recv` among short ones identifies the next rank, even if the logs
do not show that rank. Second, all ranks leave the first AllGather together. So a rank whose
bootstrap was shorter than the longest one came later by the difference. Ranks that came at about
the same time form a group, for example because their host was late.

A rank is reported only if a line is evidence for it. A rank that is not in the logs is called
unseen, never failed. Differences that the rounding of the log's numbers can explain do not count.
If `recv` is long for most ranks, the root is slow and no rank is late.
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
    rank_ranges,
)
from emucoll.harness.diagnosis.init_analysis.schema import LateGroup, LateRank
from emucoll.harness.diagnosis.nccl_logs.records import BOOTSTRAP_RESOLUTION_S, INIT_RESOLUTION_S
from emucoll.harness.formatting import as_sentence, join_words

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
    nranks, members = communicator.nranks, communicator.members
    if nranks is None or nranks < 2:
        return LateRanks(late=[], groups=[], notes=[])
    # In `recv` a rank waits until the next rank has checked in at the root.
    recvs = {rank: line.parts["recv"] for rank, line in communicator.bootstrap_timings().items()}
    times = {rank: _bootstrap_time(member) for rank, member in members.items()}
    durations = {rank: time for rank, time in times.items() if time is not None}
    long_recvs = {rank: recv for rank, recv in recvs.items() if _is_long(recv, durations[rank])}
    notes = []
    late: dict[int, LateRank] = {}
    is_long_at_most_ranks = len(long_recvs) > max(1, len(recvs) / 2)
    if is_long_at_most_ranks:
        notes.append(
            f"{len(long_recvs)} of {len(recvs)} ranks waited long in recv. So the root or the "
            "network path to it is slow, and no single rank caused this wait."
        )
    else:
        late |= _late_by_recv(long_recvs, recvs, durations, nranks)
    # All ranks leave the bootstrap together, so a short one also shows a late arrival.
    late |= _late_by_duration(members, durations, known=late)
    if not late and not notes:
        notes += _note_on_ring(communicator)
    # Keep the delays that matter beside the slowest Init, and group them by arrival time.
    totals = [member.init.total or 0.0 for member in members.values() if member.init is not None]
    threshold_s = MIN_DELAY_SHARE * max(totals, default=0.0)
    stragglers = [straggler for straggler in late.values() if straggler.late_s >= threshold_s]
    stragglers.sort(key=lambda straggler: (-straggler.late_s, straggler.rank))
    waves = _split_into_groups(stragglers)
    groups = [_describe_group(members, durations, wave, all_late=late) for wave in waves]
    return LateRanks(stragglers, groups, notes)


def _bootstrap_time(member: Member) -> BootstrapTime | None:
    """Return the duration of a rank's bootstrap, or None if no line has it. It is taken from the
    Bootstrap timings, or from the Init timings, since NCCL 2.22 prints no others. Those of a split
    communicator, or of a torn line, are not used.
    """
    if member.bootstrap is not None and member.bootstrap.total is not None:
        return BootstrapTime(member.bootstrap.total, BOOTSTRAP_RESOLUTION_S)
    init, communicator = member.init, member.communicator
    if init is None or not init.intact or communicator is None or communicator.is_child:
        return None
    return BootstrapTime(init.parts["bootstrap"], INIT_RESOLUTION_S)


def _is_long(wait_s: float, bootstrap: BootstrapTime) -> bool:
    """Return whether a wait is worth reporting, and took a large part of the bootstrap."""
    return wait_s >= max(MIN_DELAY_S, LONG_WAIT_SHARE * bootstrap.seconds)


def _late_by_recv(
    long_recvs: dict[int, float],
    recvs: dict[int, float],
    durations: dict[int, BootstrapTime],
    nranks: int,
) -> dict[int, LateRank]:
    """Return the ranks that made their predecessor in the ring wait: in `recv`, a rank waits until
    rank + 1 has checked in at the root. `recvs` has the seconds of that phase by rank, `long_recvs`
    the long ones, and `durations` those of the whole bootstrap.
    """
    late = {}
    ordered = sorted(recvs.values())
    longest_s = max((duration.seconds for duration in durations.values()), default=0.0)
    for rank, recv in long_recvs.items():
        usual_s = _median_without(ordered, recv)
        if usual_s is not None and recv < LONG_RECV_FACTOR * usual_s:
            continue  # the other ranks waited about as long
        peer = (rank + 1) % nranks
        seen = peer in durations
        duration_s = durations[rank].seconds
        # If the peer had been the cause, its own bootstrap would be shorter by the wait.
        if seen and durations[peer].seconds > duration_s - LONG_WAIT_SHARE * recv:
            continue
        text = (
            f"Rank {rank} waited {recv:.3f} s of its {duration_s:.3f} s bootstrap in recv, for "
            f"rank {peer} to check in at the root."
        )
        if usual_s is None:
            text += " With the timings of only one rank, a slow root would look the same."
        # The waiting rank may have come late itself, so its own delay is added.
        late_s = longest_s - duration_s + recv
        late[peer] = LateRank(rank=peer, seen=seen, late_s=late_s, text=text)
    return late


def _median_without(ordered: Sequence[float], value: float) -> float | None:
    """Return the median of the sorted values without one occurrence of `value`, or None if nothing
    is left. The list is not copied, since this is called for each of many ranks.
    """
    count = len(ordered) - 1
    if not count:
        return None
    removed = bisect_left(ordered, value)
    middle = (count - 1) // 2, count // 2
    # From the removed value on, positions in the shorter list are one further in `ordered`.
    low, high = (ordered[index if index < removed else index + 1] for index in middle)
    return (low + high) / 2


def _late_by_duration(
    members: Mapping[int, Member], durations: dict[int, BootstrapTime], known: dict[int, LateRank]
) -> dict[int, LateRank]:
    """Return the ranks whose bootstrap was much shorter than the longest one: all ranks leave it
    together, so these entered late. The evidence of ranks that are already `known` to be late is
    kept.
    """
    if len(durations) < 2:
        return {}
    longest = max(durations, key=lambda rank: durations[rank])
    longest_duration = durations[longest]
    behind = {}
    for rank, duration in durations.items():
        late_s = longest_duration.seconds - duration.seconds
        least_late_s = late_s - longest_duration.rounding_s - duration.rounding_s
        if _is_long(least_late_s, longest_duration):
            behind[rank] = late_s
    early = durations.keys() - behind.keys()
    # If most ranks seem late, the few others may just have been slow themselves.
    if len(behind) > len(early) and not _have_waited(members, early):
        return {}
    late = {}
    for rank, late_s in behind.items():
        text = (
            f"The bootstrap took {durations[rank].seconds:.3f} s on rank {rank}, but "
            f"{longest_duration.seconds:.3f} s on rank {longest}."
        )
        if rank in known:
            text = f"{known[rank].text} {text}"
        late[rank] = LateRank(rank=rank, seen=True, late_s=late_s, text=text)
    return late


def _have_waited(members: Mapping[int, Member], early: Collection[int]) -> bool:
    """Return whether the few ranks with a longer bootstrap spent it waiting for others. Otherwise
    something else may have slowed them, and no rank was late.
    """
    timings = (members[rank].bootstrap for rank in early)
    lines = [line for line in timings if line is not None and line.intact]
    if not lines:
        return len(early) > 1  # without timers, one slow rank alone is no evidence
    # `recv` and `ring` are the two phases in which a rank waits for others.
    return any(
        max(line.parts["recv"], line.parts["ring"]) >= LONG_WAIT_SHARE * (line.total or 0.0)
        for line in lines
    )


# -- groups


def _split_into_groups(stragglers: Iterable[LateRank]) -> list[list[LateRank]]:
    """Divide `stragglers`, which are sorted with the latest first, into groups that arrived without
    a long gap between them.
    """
    groups: list[list[LateRank]] = []
    for straggler in stragglers:
        group = groups[-1] if groups else []
        # The gap to the previous rank is measured against the group's longest delay.
        if group and group[-1].late_s - straggler.late_s <= MAX_GAP_SHARE * group[0].late_s:
            group.append(straggler)
        else:
            groups.append([straggler])
    return groups


def _describe_group(
    members: Mapping[int, Member],
    durations: Mapping[int, BootstrapTime],
    group: list[LateRank],
    all_late: Collection[int],
) -> LateGroup:
    """Describe a `group` of ranks that arrived at about the same time, sorted with the latest
    first. `all_late` has the late ranks of all groups.
    """
    min_late_s, max_late_s = group[-1].late_s, group[0].late_s
    ranks = sorted(straggler.rank for straggler in group)
    unseen = sorted(straggler.rank for straggler in group if not straggler.seen)
    if len(group) == 1:
        when = f"arrived about {max_late_s:.3f} s late"
    else:
        spread_s = max_late_s - min_late_s
        how = "together" if spread_s <= TOGETHER_SHARE * max_late_s else "one after another"
        is_same_time = spread_s < MIN_DELAY_S
        about = f"{max_late_s:.3f}" if is_same_time else f"{min_late_s:.3f} to {max_late_s:.3f}"
        when = f"arrived {how}, about {about} s late"
    punctual = [rank for rank in members if rank not in all_late]
    cause = _slow_phases_text(members, ranks, punctual, max_late_s)
    since = "" if cause is None else f", because {cause}"
    text = as_sentence(f"{_ranks_text(members, ranks, unseen)} {when}{since}")
    if 0 < len(unseen) < len(ranks):
        text += (
            f" These logs do not show {format_ranks(unseen)}, whose delay is inferred from how "
            "long other ranks waited."
        )
    return LateGroup(
        ranks=rank_ranges(ranks),
        unseen_ranks=rank_ranges(unseen),
        late_s=max_late_s,
        text=text,
        cause=cause,
        evidence=group[0].text if len(group) == 1 else _group_evidence(durations, group),
    )


def _ranks_text(members: Mapping[int, Member], ranks: Sequence[int], unseen: Sequence[int]) -> str:
    """Return late `ranks` as the subject of a sentence, with a note if all are `unseen` in the
    logs. Their hosts are added if the ranks are all that the logs show of these hosts.
    """
    if len(unseen) == len(ranks):
        return f"{format_ranks(ranks)}, which these logs do not show,"
    in_group = set(ranks)
    hosts = sorted({members[rank].host for rank in ranks if rank in members})
    other_hosts = {member.host for rank, member in members.items() if rank not in in_group}
    are_whole_named_hosts = all(hosts) and other_hosts.isdisjoint(hosts)
    if len(ranks) > 1 and are_whole_named_hosts:
        return f"{format_ranks(ranks)} (all of {format_hosts(hosts)})"
    return format_ranks(ranks)


def _group_evidence(durations: Mapping[int, BootstrapTime], group: Iterable[LateRank]) -> str:
    """Return the times that show that several ranks were late."""
    longest = max(durations, key=lambda rank: durations[rank])
    times = [durations[late.rank].seconds for late in group if late.rank in durations]
    if not times:
        # No rank of the group is in the logs, so quote what others show about the first two.
        return " ".join(late.text for late in list(group)[:2])
    low, high = f"{min(times):.3f}", f"{max(times):.3f}"
    return (
        f"The bootstrap took {low if low == high else f'{low} to {high}'} s on the late ranks, "
        f"but {durations[longest].seconds:.3f} s on rank {longest}, which had to wait for them."
    )


def _slow_phases_text(
    members: Mapping[int, Member], late: Collection[int], others: Collection[int], late_s: float
) -> str | None:
    """Return which phases before the bootstrap took the late ranks longer than the others, or None
    if these explain less than half of the delay.
    """
    extra_s = {}
    for name in PHASES_BEFORE_BOOTSTRAP:
        late_times = _phase_times(members, late, name)
        usual_times = _phase_times(members, others, name)
        if late_times and usual_times:
            extra_s[name] = median(late_times) - median(usual_times)
    # Both medians are rounded, so a difference within twice the rounding error means nothing.
    slow = {name: seconds for name, seconds in extra_s.items() if seconds > 2 * INIT_RESOLUTION_S}
    if sum(slow.values()) < LONG_WAIT_SHARE * late_s:
        return None
    pronoun = "its" if len(late) == 1 else "their"
    phases = f"{join_words(list(slow))} phase{'s' if len(slow) > 1 else ''}"
    return f"{pronoun} {phases} took {sum(slow.values()):.2f} s longer"


def _phase_times(members: Mapping[int, Member], ranks: Iterable[int], name: str) -> list[float]:
    """Return the ranks' times in the phase called `name`."""
    inits = [member.init for rank in ranks if (member := members.get(rank)) is not None]
    return [init.parts[name] for init in inits if init is not None and name in init.parts]


# -- where nobody can be named


def _note_on_ring(communicator: Communicator) -> list[str]:
    """Return a sentence if all ranks in the logs waited in the first AllGather, possibly for a rank
    that the logs do not show.
    """
    lines = communicator.bootstrap_timings().values()
    all_ranks_are_seen = len(communicator.members) == communicator.nranks
    if not lines or all_ranks_are_seen:
        return []
    ring_s = median(line.parts["ring"] for line in lines)
    if ring_s < max(MIN_DELAY_S, LONG_WAIT_SHARE * median(line.total or 0.0 for line in lines)):
        return []
    return [
        f"The ranks in these logs waited {ring_s:.3f} s in ring, which is the first AllGather. "
        "None of them waited for its neighbour to check in, so a rank that these logs do not show "
        "may have arrived late."
    ]
