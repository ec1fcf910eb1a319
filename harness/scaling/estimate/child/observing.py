"""Reads what a recorded run has shown."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import groupby

import msgspec
import numpy as np

from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.scaling.estimate.recording.calls import (
    COMPUTE,
    CONNECT_PEERS,
    FORM,
    LOOK_UP,
    SCHEDULE,
    Call,
    Kind,
    Site,
)
from emucoll.harness.scaling.estimate.recording.causes import Step, sum_by_cause
from emucoll.harness.scaling.estimate.recording.recorded_run import RecordedRun
from emucoll.harness.scaling.estimate.recording.segments import merge_short_segments
from emucoll.harness.scaling.estimate.schema import PathSegment
from emucoll.harness.scaling.estimate.trial import Ending, Refine, Trial
from emucoll.p2p import opening_frames
from emucoll.plans.steps import ADDRESSES
from emucoll.sim.cost import Costs
from emucoll.sim.messages import MessageSimulation
from emucoll.sim.path import Piece, What
from emucoll.sim.script_path import path_through_script

_MESSAGES_IN_QUEUE = 4
"""A device that is busy for longer than so many messages take has a queue. Less is a part of a
round trip.
"""
_INSTANT_S = 1e-15
"""A list of messages takes an operation that ends at time 0 for one that was left out."""
_BYTES_PER_EVENT = 4000
"""Copying so many bytes takes the simulation about as long as one event."""
_KINDS: dict[What, Kind] = {"sleep": "sleep", "syn-retry": "backlog"}
_PATH_ACTIVITIES: dict[Kind, str] = {
    "store-bytes": "bytes",
    "bytes": "bytes",
    "latency": "latency",
    "backlog": "syn-retry",
    "sleep": "sleep",
}
"""The names that a result's critical path has for the kinds of time. All others are `cpu`."""


def observe(
    run: RecordedRun,
    ending: Ending,
    refine: Refine = lambda stack: stack,
    allgather_computation: Iterable[Step] = (),
) -> Trial:
    """Return the critical path and the counts of a run. `allgather_computation` is added to it."""
    steps = [_at_real_line(step, refine) for step in (*_job_steps(run), *allgather_computation)]
    calls = run.calls.by_label
    polled_sites = {calls[label].site for label in run.path.polls if label in calls}
    script = None if run.script_times is None else run.script_times.script
    messages = 0 if script is None else len(script.senders)
    return Trial(
        n=run.spec.nranks,
        ending=ending,
        reached_s=sum(step.seconds for step in steps),
        causes=sum_by_cause(steps, polled_sites, _only_ranks(run)),
        path=merge_short_segments(_segments(run, steps)),
        made_calls=[calls[label] for label in run.calls.only_ranks],
        waits=[] if run.timeouts is None else list(run.timeouts.by_site.values()),
        calls=run.program_calls(),
        work=_work_in_events(run, messages),
        messages=messages,
        long_lists=[] if script is None else list(script.long_lists.values()),
        sending_s=max((each.wire.busy_s for each in run.world.networks), default=0.0),
    )


def _only_ranks(run: RecordedRun) -> dict[Site, int | None]:
    """Return for each site the one rank that has called it, or None if several have."""
    callers: dict[Site, set[int | None]] = defaultdict(set)
    for label, only_rank in run.calls.only_ranks.items():
        callers[run.calls.by_label[label].site].add(only_rank)
    return {site: ranks.pop() if len(ranks) == 1 else None for site, ranks in callers.items()}


def _work_in_events(run: RecordedRun, allgather_messages: int) -> float:
    """Return the simulation's own work, which predicts its CPU time without noise."""
    events = run.spec.nranks + run.loop.events
    if allgather_messages:  # each is sent and received, but its bytes are never copied
        return events + 2 * allgather_messages
    sent_bytes = sum(each.counters.bytes_sent for each in run.world.networks)
    return events + sent_bytes / _BYTES_PER_EVENT


def with_allgather_alone(trial: Trial, run: RecordedRun) -> Trial:
    """Follow the AllGather's messages twice more: without their bytes, and with nothing else."""
    if run.script_times is None:
        return trial
    script, costs, hosts = run.script_times.script, run.world.costs, run.setting.hosts
    record_bytes, n = run.plan.gathers[-1].record_bytes, script.nranks

    def follow(costs: Costs, block_bytes: int) -> Iterator[Step]:
        simulation = MessageSimulation(np.zeros(n), hosts, costs, [1.0] * n, opening_frames(False))
        simulation.connect(script.pairs)
        connecting = run.calls.of_emucoll(CONNECT_PEERS)
        last = path_through_script(simulation.exchange(script, block_bytes), None, connecting)
        from_s = 0.0
        for _, until_s, rank, label, what in _merged_pieces(last):
            kind: Kind = "cpu" if what == "cpu" and until_s - from_s > _queue_s(run) else "latency"
            yield Step(rank, run.calls.by_label[label], kind, until_s - from_s)
            from_s = until_s

    without_bytes = replace(costs, byte_s=0.0, intra_host_byte_s=None, link_byte_s=0.0)
    only_bytes = Costs(
        send_s=_INSTANT_S,
        byte_s=costs.byte_s,
        intra_host_byte_s=costs.intra_host_byte_s,
        link_byte_s=costs.link_byte_s,
    )
    steps = list(follow(without_bytes, min(1, record_bytes)))
    steps += (step._replace(kind="bytes") for step in follow(only_bytes, record_bytes))
    only_ranks = {time.cause.site: time.only_rank for time in trial.causes}

    senders, receivers = np.asarray(script.senders), np.asarray(script.receivers)
    leaving = script.sizes * (hosts[senders] != hosts[receivers])
    link_blocks = np.bincount(hosts[senders], leaving).max(initial=0)
    rank_blocks = np.bincount(senders, script.sizes).max(initial=1)
    return msgspec.structs.replace(
        trial,
        allgather_alone=sum_by_cause(steps, set(), only_ranks),
        link_load=float(link_blocks / rank_blocks),
    )


def _queue_s(run: RecordedRun) -> float:
    costs = run.world.costs
    return _MESSAGES_IN_QUEUE * (costs.send_s + max(costs.recv_s, costs.store_read_s or 0.0))


def _merged_pieces(last: Piece | None) -> list[Piece]:
    """Return the pieces of a chain in their order, with each stretch of the same work as one."""
    pieces: list[Piece] = []
    while last is not None:
        if not (pieces and last.what != "sleep" and last[2:] == pieces[-1][2:]):
            pieces.append(last)
        last = last.before
    return pieces[::-1]


def _job_steps(run: RecordedRun) -> Iterator[Step]:
    calls, from_s, queue_s = run.calls, run.counts_from_s, _queue_s(run)
    schedules = {gather.phase for gather in run.plan.gathers if not gather.is_coroutine}
    for _, until_s, process, phase, what in _merged_pieces(run.last_piece()):
        if until_s <= from_s:
            continue
        rank = process if process < run.spec.nranks else None
        kind = _KINDS.get(what, "latency")
        if what in ("cpu", "bytes") and until_s - from_s > queue_s:
            kind = _queue_kind(run.name_of(process), is_cpu=what == "cpu")
        parts: Iterable[tuple[float, str]]
        if phase in schedules:
            parts = [(until_s, calls.of_emucoll(SCHEDULE))]
        elif (
            what == "steps" or phase not in calls.by_label
        ):  # it was computed for all ranks at once
            operation = LOOK_UP if what == "steps" or phase == ADDRESSES else FORM
            parts = [(until_s, calls.of_emucoll(START_SKEW if phase == START_SKEW else operation))]
        elif what == "cpu":
            parts = run.path.work_between(process, from_s, until_s)
        else:
            parts = [(until_s, phase)]
        for end_s, label in parts:
            call = calls.by_label[label]
            yield Step(rank, call, call.work or kind, end_s - from_s)
            from_s = end_s


def _queue_kind(name: str, is_cpu: bool) -> Kind:
    if name == "store":
        return "store-cpu" if is_cpu else "store-bytes"
    if name.startswith("rank"):
        return "cpu" if is_cpu else "bytes"
    return "root-cpu"


def _at_real_line(step: Step, refine: Refine) -> Step:
    if step.kind != "computation":
        return step
    return step._replace(call=Call(refine(step.call.stack), COMPUTE))


def _segments(run: RecordedRun, steps: Sequence[Step]) -> list[PathSegment]:
    """Return the path in segments of one process and phase."""

    def describe(step: Step) -> tuple[str, str, str]:
        server = "root" if run.store is None else "store"
        who = server if step.rank is None else f"rank {step.rank}"
        phase = run.calls.code.phase_of(step.call.operation)
        return who, phase, _PATH_ACTIVITIES.get(step.kind, "cpu")

    segments, from_s = [], 0.0
    for (who, phase, what), same in groupby(steps, key=describe):
        until_s = from_s + sum(step.seconds for step in same)
        segments.append(
            PathSegment(who=who, phase=phase, what=what, from_s=from_s, until_s=until_s)
        )
        from_s = until_s
    return segments
