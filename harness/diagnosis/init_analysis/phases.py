"""Describes the initialization of a communicator: statistics for each phase, and sentences about
what stands out.

Phases have NCCL's own names. `bootstrap.unexplained` is the part of bootstrap that none of its
timers covers: for each rank, the total less the sum of the parts. It is never negative, and it is
not distributed over the parts.

Only complete lines are used. Ranks without one are counted, but are not part of the statistics.
Shares are relative to the mean total, so that the shares of one level add up to the part that is
explained. This module does not depend on log lines, files or the emulated run.
"""

from collections.abc import Iterable, Sequence

import numpy as np

from emucoll.harness.diagnosis.init_analysis.absent_ranks import ProcessIndex
from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, InitProgress, Member
from emucoll.harness.diagnosis.init_analysis.naming import format_ranges, format_ranks, rank_ranges
from emucoll.harness.diagnosis.init_analysis.schema import LateGroup, LogCommunicator, LogPhase
from emucoll.harness.diagnosis.init_analysis.stragglers import find_late_ranks
from emucoll.harness.diagnosis.init_analysis.unfinished import (
    STUCK_AT_TEXTS,
    StuckRanks,
    find_stuck_ranks,
)
from emucoll.harness.diagnosis.nccl_logs.records import BOOTSTRAP_PARTS
from emucoll.harness.results.phases import NCCL_INIT_PHASES

TOTAL = "total"
"""The name of the phase for the whole initialization."""
BOOTSTRAP_TOTAL = "bootstrap.total"
"""The name of the phase for the whole bootstrap, by NCCL's more precise Bootstrap timings."""
UNEXPLAINED = "bootstrap.unexplained"
"""The name of the phase for the part of bootstrap that no timer covers."""
_MIN_SHARE_TO_MENTION = 0.25
"""The smallest share of the time at which a phase gets a sentence of its own."""
_MAX_RANGES = 1000
"""The highest number of ranges of ranks in the result."""
_MAX_LATE_SENTENCES = 8
"""The highest number of groups of late ranks that get a sentence of their own."""


def describe(
    communicators: Sequence[Communicator],
    process_index: ProcessIndex | None = None,
    folded: bool = False,
) -> list[LogCommunicator]:
    """Return a description of each communicator in the given order; its index is its position.

    `process_index` has the processes in the logs, some of which may be missing in a communicator.
    `folded` says that lines were left out of the logs because they resemble others; missing lines
    then show nothing.
    """
    index = {id(each): number for number, each in enumerate(communicators)}
    return [_describe(each, index, process_index, folded) for each in communicators]


def _describe(
    communicator: Communicator,
    index: dict[int, int],
    process_index: ProcessIndex | None,
    folded: bool,
) -> LogCommunicator:
    """Return the description of one communicator. `index` has the position of each communicator by
    its `id`.
    """
    members = communicator.members
    nranks = communicator.nranks
    phases = phases_of(members)
    late_ranks = find_late_ranks(communicator)
    unseen = [] if nranks is None else _missing_rank_ranges(sorted(members), nranks)
    stuck = None if folded else find_stuck_ranks(communicator, process_index)
    pending = [] if stuck is None else sorted((*stuck.ranks, *stuck.ahead))
    totals = {rank: m.init.total for rank, m in members.items() if m.init and m.init.total}
    hosts = {member.host for member in members.values()} - {""}
    nodes = next(iter(communicator.nodes)) if len(communicator.nodes) == 1 else None
    functions = sorted({member.function for member in members.values() if member.function})
    findings = [
        *_largest_phases_text(phases),
        *_unexplained_text(phases),
        *_late_texts(late_ranks.groups),
        *late_ranks.notes,
        *_unseen_text(communicator, unseen, stuck, folded),
        *_incomplete_text(stuck, communicator),
        *_host_texts(communicator, nodes, hosts),
        *_device_text(members.values()),
        *_assignment_texts(communicator, phases),
    ]
    return LogCommunicator(
        index=index[id(communicator)],
        comm_id=communicator.comm_id,
        function=functions[0] if functions else None,
        nranks=nranks,
        parent=None if communicator.parent is None else index.get(id(communicator.parent)),
        is_split=communicator.is_child,
        color=communicator.color,
        child_count=communicator.child_count,
        generation=communicator.generation,
        named=communicator.named,
        seen=len(members),
        unseen=None if nranks is None else nranks - len(members),
        unseen_ranks=unseen[:_MAX_RANGES],
        incomplete=len(pending),
        incomplete_ranks=rank_ranges(pending)[:_MAX_RANGES],
        nodes=nodes,
        host_names=len(hosts),
        phases=phases,
        slowest_rank=max(totals, key=lambda rank: totals[rank]) if totals and nranks else None,
        late=late_ranks.late[:_MAX_RANGES],
        late_groups=late_ranks.groups,
        findings=findings,
    )


# -- statistics


def phases_of(members: dict[int, Member]) -> list[LogPhase]:
    """Return the statistics of NCCL's timers over the ranks with complete lines."""
    inits = {rank: m.init for rank, m in members.items() if m.init is not None}
    totals = {rank: init.total for rank, init in inits.items() if init.total is not None}
    names = dict.fromkeys(
        (*NCCL_INIT_PHASES, *(name for init in inits.values() for name in init.parts))
    )
    names.pop("rest", None)
    phases = []
    for name in (*names, "rest"):
        times = {rank: i.parts[name] for rank, i in inits.items() if i.whole and name in i.parts}
        phases += _phase_statistics(name, None, times, totals, _has_known_ranks(members))
        if name == "bootstrap":
            phases += _bootstrap_phases(members)
    return phases + _phase_statistics(TOTAL, None, totals, {}, _has_known_ranks(members))


def _bootstrap_phases(members: dict[int, Member]) -> list[LogPhase]:
    """Return the statistics of the timers within bootstrap."""
    lines = {
        rank: member.bootstrap
        for rank, member in members.items()
        if member.bootstrap is not None and member.bootstrap.whole
    }
    totals = {rank: line.total for rank, line in lines.items() if line.total is not None}
    ranked = _has_known_ranks(members)
    phases = _phase_statistics(BOOTSTRAP_TOTAL, "bootstrap", totals, {}, ranked)
    extra = (name for line in lines.values() for name in line.parts)
    for name in dict.fromkeys((*BOOTSTRAP_PARTS, *extra)):
        times = {rank: line.parts[name] for rank, line in lines.items() if name in line.parts}
        phases += _phase_statistics(f"bootstrap.{name}", "bootstrap", times, totals, ranked)
    gaps = {
        rank: max(0.0, total - sum(lines[rank].parts.values())) for rank, total in totals.items()
    }
    return phases + _phase_statistics(UNEXPLAINED, "bootstrap", gaps, totals, ranked)


def _has_known_ranks(members: dict[int, Member]) -> bool:
    """Return whether the members' numbers are their ranks. Otherwise they only follow the order of
    the lines.
    """
    return all(member.nranks for member in members.values())


def _phase_statistics(
    name: str,
    within: str | None,
    times: dict[int, float],
    totals: dict[int, float],
    ranked: bool,
) -> list[LogPhase]:
    """Return the statistics of one phase as a list, which is empty if no rank has the phase.
    `totals` has the times that shares are relative to.
    """
    if not times:
        return []
    values = np.fromiter(times.values(), np.float64)
    # Ten times as fast as np.quantile, and a job has thousands of small communicators.
    last = len(values) - 1
    p50, p99 = np.interp((0.5 * last, 0.99 * last), np.arange(len(values)), np.sort(values))
    whole = sum(totals[rank] for rank in times if rank in totals)
    shares = [times[rank] / totals[rank] for rank in times if totals.get(rank)]
    return [
        LogPhase(
            name=name,
            within=within,
            ranks=len(times),
            mean_s=float(values.mean()),
            p50_s=float(p50),
            p99_s=float(p99),
            max_s=float(values.max()),
            max_rank=max(times, key=lambda rank: times[rank]) if ranked else None,
            share=float(values.sum()) / whole if whole else None,
            share_min=min(shares, default=None),
            share_max=max(shares, default=None),
        )
    ]


# -- sentences


def _largest_phases_text(phases: Sequence[LogPhase]) -> list[str]:
    """Return a sentence about the fewest phases that make up half of Init."""
    total = next((phase for phase in phases if phase.name == TOTAL), None)
    parts = [
        phase for phase in phases if phase.within is None and phase.share and phase is not total
    ]
    if total is None or not parts:
        return []
    parts.sort(key=lambda phase: -(phase.share or 0.0))
    named: list[LogPhase] = []
    while parts and sum(phase.share or 0.0 for phase in named) < 0.5:
        named.append(parts.pop(0))
    each = " and ".join(f"{phase.name} {phase.mean_s:.3f} s, {_percent(phase)}" for phase in named)
    text = f"largest phase{'s' if len(named) > 1 else ''} of Init ({total.mean_s:.3f} s): {each}"
    if named[0].ranks < total.ranks:
        text += f" (parts of {named[0].ranks} of {total.ranks} ranks)"
    if len(named) > 1:
        text += f"; together {sum(phase.share or 0.0 for phase in named):.0%}"
    return [text]


def _percent(phase: LogPhase) -> str:
    """Return the phase's share as text, followed by its range over the ranks."""
    low, high = f"{phase.share_min or 0.0:.0%}", f"{phase.share_max or 0.0:.0%}"
    by_rank = "" if low == high else f" ({low} to {high} by rank)"
    return f"{phase.share or 0.0:.0%}{by_rank}"


def _unexplained_text(phases: Iterable[LogPhase]) -> list[str]:
    """Return a sentence about the part of bootstrap that no timer covers, if it is large."""
    for phase in phases:
        if phase.name == UNEXPLAINED and (phase.share or 0.0) >= _MIN_SHARE_TO_MENTION:
            return [
                f"no timer covers {phase.mean_s:.3f} s of bootstrap, {_percent(phase)}: connecting "
                "to the next rank, accepting from the one before, RAS and proxy set-up show in its "
                "total only"
            ]
    return []


def _late_texts(groups: Sequence[LateGroup]) -> list[str]:
    """Return sentences about late ranks."""
    sentences = [f"{group.text}: {group.evidence}" for group in groups[:_MAX_LATE_SENTENCES]]
    if len(groups) > _MAX_LATE_SENTENCES:
        more = sorted(run for group in groups[_MAX_LATE_SENTENCES:] for run in group.ranks)
        sentences.append(f"more ranks came late: {format_ranges(more)}")
    return sentences


def _unseen_text(
    communicator: Communicator, gaps: list[list[int]], stuck: StuckRanks | None, folded: bool
) -> list[str]:
    """Return a sentence about ranks that have no lines in the logs, as a list that is empty if
    there is nothing to say.
    """
    seen, nranks = len(communicator.members), communicator.nranks
    if nranks is None:
        return [
            f"{seen} Bootstrap lines whose rank no line tells: their threads wrote no Init line "
            "that could say it (NCCL_DEBUG_SUBSYS without INIT, or a part of a log)"
        ]
    nobody_unseen = stuck is not None and (communicator.rivals or not stuck.unseen)
    if seen == nranks or nobody_unseen:
        return []
    text = f"{nranks - seen} of {nranks} ranks are unseen ({format_ranges(gaps)}): "
    if folded:
        return [f"{text}Ray leaves out lines that resemble others; RAY_DEDUP_LOGS=0 keeps them"]
    return [f"{text}not in these logs, which does not say that they failed; give their files too"]


def _incomplete_text(stuck: StuckRanks | None, communicator: Communicator) -> list[str]:
    """Return a sentence about ranks that did not complete their initialization."""
    if stuck is None:
        return []
    pending = sorted((*stuck.ranks, *stuck.ahead))
    text = (
        f"{len(pending)} of {len(communicator.members)} ranks that started did not complete in "
        f"these logs ({format_ranges(rank_ranges(pending))})"
    )
    if stuck.at is not InitProgress.BEGUN:
        are = "is" if len(stuck.ranks) == 1 else "are"
        return [f"{text}: {format_ranks(stuck.ranks)} {are} {STUCK_AT_TEXTS[stuck.at]}"]
    if stuck.missing:
        others = "the unseen ones" if stuck.unseen else "those that never began"
        text += f"; none of them has left the bootstrap, so they may wait for {others}"
    return [text]


def _host_texts(communicator: Communicator, nodes: int | None, hosts: set[str]) -> list[str]:
    """Return sentences about unusual numbers or orders of nodes and hosts."""
    found = []
    members = communicator.members
    if len(communicator.nodes) > 1:
        counts = ", ".join(map(str, sorted(communicator.nodes)))
        found.append(f"ranks disagree on the number of nodes: {counts}")
    if nodes is not None and nodes > len(hosts) and len(members) == communicator.nranks and hosts:
        found.append(
            f"NCCL counts {nodes} nodes, the lines name {len(hosts)} "
            f"host{'s' if len(hosts) > 1 else ''}: nodes share a host name"
        )
    order = [members[rank].host for rank in sorted(members) if members[rank].host]
    blocks = [host for at, host in enumerate(order) if at == 0 or order[at - 1] != host]
    if len(blocks) > len(set(blocks)):
        found.append(
            f"ranks of a host are not neighbours: along the ring the host name changes "
            f"{len(blocks) - 1} times among {len(order)} ranks of {len(hosts)} hosts"
        )
    elif blocks != sorted(blocks, key=_natural_key):
        found.append("rank order is not the order of host names")
    return found


def _natural_key(host: str) -> list[tuple[int, str]]:
    """Return a key that sorts host names by their numbers, so that n9 comes before n10."""
    digits, words = "", []
    for character in f"{host}.":
        if character.isdigit():
            digits += character
            continue
        if digits:
            words.append((int(digits), ""))
            digits = ""
        words.append((-1, character))
    return words


def _device_text(members: Iterable[Member]) -> list[str]:
    """Return a sentence if CUDA's device numbers differ from those of the driver."""
    differ = [
        m.rank for m in members if None not in (m.nvml_dev, m.cuda_dev) and m.nvml_dev != m.cuda_dev
    ]
    if not differ:
        return []
    return [
        f"cudaDev and nvmlDev differ at {len(differ)} ranks "
        f"({format_ranges(rank_ranges(sorted(differ)))}): CUDA_VISIBLE_DEVICES renumbers their GPUs"
    ]


def _assignment_texts(communicator: Communicator, phases: Iterable[LogPhase]) -> list[str]:
    """Return sentences about lines that could be assigned only indirectly, and about the rest of a
    split.
    """
    found = []
    adopted = sorted(rank for rank, m in communicator.members.items() if m.adopted)
    if adopted:
        found.append(
            f"times of {len(adopted)} ranks ({format_ranges(rank_ranges(adopted))}) are in lines "
            "that name no communicator: counted here, the only one of this size that lacks them"
        )
    if not communicator.named and communicator.nranks is not None:
        found.append(
            "no Init START or COMPLETE line says which communicator this is: its ranks were put "
            "together by nranks, in the order of the lines"
        )
    rest = next((phase for phase in phases if phase.name == "rest"), None)
    if communicator.is_child and rest is not None and (rest.share or 0.0) >= _MIN_SHARE_TO_MENTION:
        found.append(
            f"rest is {_percent(rest)} of a split: it holds the parent's AllGather, and "
            "so the wait for the last rank to call"
        )
    return found


def _missing_rank_ranges(ranks: Sequence[int], nranks: int) -> list[list[int]]:
    """Return the ranks from 0 to nranks - 1 that are not in `ranks`, as ranges ([first, last])."""
    gaps, expected = [], 0
    for rank in (*ranks, nranks):
        if rank > expected:
            gaps.append([expected, rank - 1])
        expected = rank + 1
    return gaps
