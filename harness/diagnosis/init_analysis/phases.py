"""Describes the initialization of a communicator: statistics for each phase, and sentences about
what stands out.

Phases have NCCL's own names. `bootstrap.unexplained` is the part of bootstrap that none of its
timers covers: for each rank, the total less the sum of the parts. It is never negative, and it is
not distributed over the parts.

Only complete lines are used. Ranks without one are counted, but are not part of the statistics.
Shares are relative to the mean total, so that the shares of one level add up to the part that is
explained.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby

import numpy as np

from emucoll.harness.diagnosis.init_analysis.absent_ranks import ProcessIndex
from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, InitProgress, Member
from emucoll.harness.diagnosis.init_analysis.naming import (
    format_ranges,
    format_ranks_are,
    rank_ranges,
)
from emucoll.harness.diagnosis.init_analysis.schema import LateGroup, LogCommunicator, LogPhase
from emucoll.harness.diagnosis.init_analysis.stragglers import find_late_ranks
from emucoll.harness.diagnosis.init_analysis.unfinished import (
    STUCK_AT_TEXTS,
    StuckRanks,
    find_stuck_ranks,
)
from emucoll.harness.diagnosis.nccl_logs.records import BOOTSTRAP_PARTS
from emucoll.harness.formatting import as_sentence, join_words, pluralize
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
_PhaseTimes = tuple[str, dict[int, float], dict[int, float]]
"""The name of a phase, its seconds by rank, and the seconds of the enclosing phase by rank."""


def describe_communicators(
    communicators: Sequence[Communicator],
    process_index: ProcessIndex | None = None,
    deduplicated_by_ray: bool = False,
) -> list[LogCommunicator]:
    """Return a description of each communicator in the given order; its index is its position.

    `process_index` has the processes in the logs, some of which may be missing in a communicator.
    `deduplicated_by_ray` means that lines were left out of the logs because they resemble others;
    missing lines then show nothing.
    """
    indices = {communicator: index for index, communicator in enumerate(communicators)}
    return [
        _describe_communicator(communicator, indices, process_index, deduplicated_by_ray)
        for communicator in communicators
    ]


def _describe_communicator(
    communicator: Communicator,
    indices: Mapping[Communicator, int],
    process_index: ProcessIndex | None,
    deduplicated_by_ray: bool,
) -> LogCommunicator:
    """Return the statistics and findings of one communicator. `indices` has the position of every
    communicator in the result. With `process_index`, the processes of missing ranks are looked up.
    """
    members, nranks = communicator.members, communicator.nranks
    phases = [
        _phase_statistics(name, seconds, totals, ranks_are_known=nranks is not None)
        for name, seconds, totals in _phase_times(communicator)
        if seconds
    ]
    late_ranks = find_late_ranks(communicator)
    unseen = [] if nranks is None else _missing_rank_ranges(sorted(members), nranks)
    # Where Ray has left out lines, a missing Init COMPLETE is no sign of a hang.
    stuck = None if deduplicated_by_ray else find_stuck_ranks(communicator, process_index)
    pending = [] if stuck is None else [*stuck.ranks, *stuck.ahead]
    inits = {rank: member.init for rank, member in members.items() if member.init}
    totals = {rank: init.total for rank, init in inits.items() if init.total}
    hosts = {member.host for member in members.values()} - {""}
    # The number of nodes is known only if all ranks agree on it.
    nodes = next(iter(communicator.nodes)) if len(communicator.nodes) == 1 else None
    functions = (member.function for member in members.values() if member.function)
    findings = [
        *_largest_phases_text(phases),
        *_unexplained_text(phases),
        *_late_texts(late_ranks.groups),
        *late_ranks.notes,
        *_unseen_text(communicator, unseen, stuck, deduplicated_by_ray),
        *_incomplete_text(stuck, communicator),
        *_host_texts(communicator, nodes, hosts),
        *_device_text(members.values()),
        *_caveat_texts(communicator, phases),
    ]
    return LogCommunicator(
        index=indices[communicator],
        comm_id=communicator.comm_id,
        function=min(functions, default=None),
        nranks=nranks,
        parent=None if communicator.parent is None else indices.get(communicator.parent),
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


def _phase_times(communicator: Communicator) -> Iterator[_PhaseTimes]:
    """Yield each phase in NCCL's order: its name, its durations, and the totals to which its share
    is relative. Timers that later releases may add are included.
    """
    inits = {rank: member.init for rank, member in communicator.members.items() if member.init}
    totals = {rank: init.total for rank, init in inits.items() if init.total is not None}
    intact = {rank: init.parts for rank, init in inits.items() if init.intact}
    # NCCL's phase `rest` is the remainder, so it stays last.
    logged_names = (name for init in inits.values() for name in init.parts if name != "rest")
    for name in dict.fromkeys((*NCCL_INIT_PHASES, *logged_names, "rest")):
        yield name, {rank: parts[name] for rank, parts in intact.items() if name in parts}, totals
        if name == "bootstrap":
            yield from _bootstrap_phase_times(communicator)
    yield TOTAL, totals, {}  # a total is no share of anything


def _bootstrap_phase_times(communicator: Communicator) -> Iterator[_PhaseTimes]:
    """Yield each phase within the bootstrap: its name, its durations, and the totals to which its
    share is relative.
    """
    timings = communicator.bootstrap_timings()
    totals = {rank: line.total for rank, line in timings.items() if line.total is not None}
    yield BOOTSTRAP_TOTAL, totals, {}  # a total is no share of anything
    logged_names = (name for line in timings.values() for name in line.parts)
    for name in dict.fromkeys((*BOOTSTRAP_PARTS, *logged_names)):
        seconds = {rank: line.parts[name] for rank, line in timings.items() if name in line.parts}
        yield f"bootstrap.{name}", seconds, totals
    # The last phase is the time that none of NCCL's timers covers.
    gaps = {rank: max(0.0, totals[rank] - sum(timings[rank].parts.values())) for rank in totals}
    yield UNEXPLAINED, gaps, totals


def _phase_statistics(
    name: str, seconds: dict[int, float], totals: dict[int, float], ranks_are_known: bool
) -> LogPhase:
    """Return the statistics of a phase from its `seconds` by rank. Shares are relative to `totals`.
    Without `ranks_are_known`, the keys only number the lines of the log.
    """
    values = np.fromiter(seconds.values(), np.float64)
    # Interpolating the percentiles is ten times as fast as np.quantile, and a job has thousands of
    # small communicators.
    last = len(values) - 1
    p50, p99 = np.interp((0.5 * last, 0.99 * last), np.arange(len(values)), np.sort(values))
    sum_of_totals = sum(totals[rank] for rank in seconds if rank in totals)
    shares = [seconds[rank] / totals[rank] for rank in seconds if totals.get(rank)]
    return LogPhase(
        name=name,
        within="bootstrap" if name.startswith("bootstrap.") else None,
        ranks=len(seconds),
        mean_s=float(values.mean()),
        p50_s=float(p50),
        p99_s=float(p99),
        max_s=float(values.max()),
        max_rank=max(seconds, key=lambda rank: seconds[rank]) if ranks_are_known else None,
        share=float(values.sum()) / sum_of_totals if sum_of_totals else None,
        share_min=min(shares, default=None),
        share_max=max(shares, default=None),
    )


# -- sentences


def _largest_phases_text(phases: Sequence[LogPhase]) -> Iterator[str]:
    """Yield a sentence about the fewest phases that make up half of the initialization."""
    total = next((phase for phase in phases if phase.name == TOTAL), None)
    # Phases within another one are left out, since their time would count twice.
    parts = [phase for phase in phases if phase.within is None and phase.share]
    if total is None or not parts:
        return
    parts.sort(key=lambda phase: -(phase.share or 0.0))
    largest, share = [], 0.0
    while parts and share < 0.5:
        largest.append(parts.pop(0))
        share += largest[-1].share or 0.0
    names = join_words(
        [f"{part.name} ({part.mean_s:.3f} s, {_format_share(part)})" for part in largest]
    )
    text = f"The initialization took {total.mean_s:.3f} s on average. "
    if len(largest) > 1:
        text += f"Its largest phases are {names}, which together take {share:.0%}."
    else:
        text += f"Its largest phase is {names}."
    # A torn line may have kept its total and lost its parts.
    if largest[0].ranks < total.ranks:
        text += f" The phases are known for only {largest[0].ranks} of {total.ranks} ranks."
    yield text


def _format_share(phase: LogPhase) -> str:
    """Return the phase's share as text, followed by its range over the ranks."""
    low, high = f"{phase.share_min or 0.0:.0%}", f"{phase.share_max or 0.0:.0%}"
    by_rank = "" if low == high else f", between {low} and {high} per rank"
    return f"{phase.share or 0.0:.0%}{by_rank}"


def _unexplained_text(phases: Iterable[LogPhase]) -> Iterator[str]:
    """Yield a sentence about the part of the bootstrap that no timer covers, if it is large."""
    for phase in phases:
        if phase.name == UNEXPLAINED and (phase.share or 0.0) >= _MIN_SHARE_TO_MENTION:
            yield (
                f"NCCL has no timer for {phase.mean_s:.3f} s of the bootstrap "
                f"({_format_share(phase)}). This time includes connecting to the next rank, "
                "accepting the previous rank, and setting up RAS and the proxy."
            )


def _late_texts(groups: Sequence[LateGroup]) -> list[str]:
    """Return sentences about late ranks."""
    sentences = [f"{group.text} {group.evidence}" for group in groups[:_MAX_LATE_SENTENCES]]
    if len(groups) > _MAX_LATE_SENTENCES:
        others = groups[_MAX_LATE_SENTENCES:]
        more = sorted(rank_range for group in others for rank_range in group.ranks)
        sentences.append(f"These ranks also arrived late: {format_ranges(more)}.")
    return sentences


def _unseen_text(
    communicator: Communicator,
    gaps: list[list[int]],
    stuck: StuckRanks | None,
    deduplicated_by_ray: bool,
) -> list[str]:
    """Return at most one sentence about the ranks that have no line in the logs, which `gaps` has
    as ranges.
    """
    seen, nranks = len(communicator.members), communicator.nranks
    # A communicator without a size only collects the Bootstrap lines of unknown ranks.
    if nranks is None:
        return [
            f"The rank of {pluralize(seen, 'Bootstrap line')} is unknown, because the same thread "
            "wrote no Init line. Either NCCL_DEBUG_SUBSYS lacks INIT, or the log is incomplete."
        ]
    # Missing ranks are explained if their processes took another rank, or never began.
    are_explained = stuck is not None and (communicator.duplicate_claims or not stuck.unseen)
    if seen == nranks or are_explained:
        return []
    text = f"The logs have no line from {nranks - seen} of {nranks} ranks ({format_ranges(gaps)})."
    if deduplicated_by_ray:
        return [
            f"{text} Ray removes lines that resemble others. Set RAY_DEDUP_LOGS=0 to keep them."
        ]
    return [f"{text} That does not mean that those ranks failed. Pass their logs too."]


def _incomplete_text(stuck: StuckRanks | None, communicator: Communicator) -> list[str]:
    """Return a sentence about the ranks that did not complete their initialization, if there are
    any.
    """
    if stuck is None:
        return []
    pending = [*stuck.ranks, *stuck.ahead]
    text = (
        f"{len(pending)} of the {len(communicator.members)} ranks that began the initialization "
        f"did not complete it in these logs ({format_ranges(rank_ranges(pending))})."
    )
    is_past_bootstrap = stuck.step is not InitProgress.BEGUN
    if is_past_bootstrap:
        text += " " + as_sentence(f"{format_ranks_are(stuck.ranks)} {STUCK_AT_TEXTS[stuck.step]}")
    elif stuck.missing:
        others = (
            "the ranks that are not in the logs" if stuck.unseen else "the ranks that never began"
        )
        text += f" None of them has finished the bootstrap, so they may be waiting for {others}."
    return [text]


def _host_texts(communicator: Communicator, nodes: int | None, hosts: set[str]) -> Iterator[str]:
    """Yield sentences about an unusual number or order of hosts. `nodes` is the number that NCCL
    reports, and `hosts` are the names in the log lines.
    """
    members = communicator.members
    if len(communicator.nodes) > 1:
        counts = ", ".join(map(str, sorted(communicator.nodes)))
        yield f"The ranks disagree on the number of nodes: {counts}."
    all_ranks_are_seen = len(members) == communicator.nranks
    if nodes is not None and nodes > len(hosts) > 0 and all_ranks_are_seen:
        yield (
            f"NCCL counts {nodes} nodes, but the logs name only {pluralize(len(hosts), 'host')}. "
            "So some nodes share a host name."
        )
    ring = [members[rank].host for rank in sorted(members) if members[rank].host]
    blocks = [host for host, _ in groupby(ring)]  # one for each run of ranks on the same host
    if len(blocks) > len(hosts):
        yield (
            f"The ranks of a host are not neighbours in the ring. Among {len(ring)} ranks on "
            f"{len(hosts)} hosts, the host changes {len(blocks) - 1} times."
        )
    elif blocks != sorted(blocks, key=_natural_key):
        yield "The order of the ranks differs from the order of the host names."


def _natural_key(host: str) -> list[tuple[int, str]]:
    """Return a key that sorts host names by their numbers, so that n9 comes before n10."""
    tokens = re.findall(r"\d+|\D", f"{host}.")
    # Numbers and characters become pairs of one type, so that they can be compared.
    return [(int(token), "") if token.isdigit() else (-1, token) for token in tokens]


def _device_text(members: Iterable[Member]) -> Iterator[str]:
    """Yield a sentence if CUDA's device numbers differ from those of the driver (NVML)."""
    known = (member for member in members if None not in (member.nvml_dev, member.cuda_dev))
    if ranks := [member.rank for member in known if member.nvml_dev != member.cuda_dev]:
        yield (
            f"cudaDev and nvmlDev differ on {pluralize(len(ranks), 'rank')} "
            f"({format_ranges(rank_ranges(ranks))}), because CUDA_VISIBLE_DEVICES renumbers the "
            "GPUs."
        )


def _caveat_texts(communicator: Communicator, phases: Iterable[LogPhase]) -> Iterator[str]:
    """Yield caveats about the statistics: ranks that were matched only indirectly, and a large
    phase `rest` in a communicator that was split from another.
    """
    if adopted := [rank for rank, member in communicator.members.items() if member.adopted]:
        yield (
            f"The timings of {pluralize(len(adopted), 'rank')} "
            f"({format_ranges(rank_ranges(adopted))}) name no communicator. They are counted "
            "here, because this is the only communicator of that size that lacks them."
        )
    if not communicator.named and communicator.nranks is not None:
        yield (
            "No Init START or COMPLETE line identifies this communicator. Its ranks were grouped "
            "by nranks, in the order of their lines."
        )
    rest = next((phase for phase in phases if phase.name == "rest"), None)
    if communicator.is_child and rest is not None and (rest.share or 0.0) >= _MIN_SHARE_TO_MENTION:
        yield (
            f"The timer rest takes much of this split ({_format_share(rest)}). It includes the "
            "AllGather on the parent, and therefore the wait for the last rank to make the call."
        )


def _missing_rank_ranges(ranks: Sequence[int], nranks: int) -> list[list[int]]:
    """Return the ranks from 0 to nranks - 1 that are not in the sorted `ranks`, as ranges ([first,
    last]).
    """
    gaps, expected = [], 0
    for rank in (*ranks, nranks):  # nranks closes a gap at the end
        if rank > expected:
            gaps.append([expected, rank - 1])
        expected = rank + 1
    return gaps
