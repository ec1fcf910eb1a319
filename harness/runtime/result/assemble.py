"""Makes the result of a run from what its processes reported: sums and statistics. Nothing is
measured here.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from emucoll.harness.exit_codes import OK, WRONG
from emucoll.harness.results import schema
from emucoll.harness.results.environment import Environment
from emucoll.harness.results.recording import Recording, ServerSpans
from emucoll.harness.results.schema import (
    AllGather,
    Descriptors,
    Formation,
    Kind,
    Memory,
    Phase,
    RunResult,
    RunWarning,
    WorkByRole,
    WrongBlock,
    bandwidth,
)
from emucoll.harness.results.work import Work, total
from emucoll.harness.runtime.external.endpoints import external_servers
from emucoll.harness.runtime.outcome import BringUp, Outcome, Placement
from emucoll.harness.runtime.processes.usage import peak_rss_bytes
from emucoll.harness.runtime.ranks.initialization import BOOTSTRAP
from emucoll.harness.runtime.result.warnings import warnings_of, warnings_of_regime
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.plans.steps import REST, Gather, Plan
from emucoll.spans import PEER_STORE
from emucoll.trace import IDLE

SATURATED_SHARE = 0.85
"""The share of the cores' time above which a run counts as saturated: the harness's own CPU was its
limit. For a built-in server it is a share of one core.
"""
MAX_WRONG_BLOCKS_SHOWN = 16
"""The largest number of wrong blocks that a result lists."""
OUTSIDE = "run"
"""The value of `within` for phases that are not a part of the ranks' own total time."""
PHASES_BEFORE_START = ("admission", "start-skew")
"""Phases that pass before a rank starts."""
Times = dict[str, npt.NDArray[np.float64]]


@dataclass(frozen=True, slots=True)
class EngineMeasurements:
    """The measurements that the engine makes itself, outside the workers and servers."""

    environment: Environment
    controller_cpu_s: float
    """The CPU seconds of the controller."""
    kernel_socket_bytes: int | None
    """The growth of the kernel's memory for sockets; None if it is not known."""
    warnings: list[RunWarning]
    charges: dict[str, float]
    """The seconds of local work that each rank was charged, by phase."""


def times_per_rank(spec: Spec, outcome: Outcome, placement: Placement) -> Times:
    """Return by phase the wall times, in seconds, of the ranks that ran here, in the order of the
    ranks; "total" has their total times. The result is empty if a worker did not finish.
    """
    workers = [outcome.finished.get(f"worker {index}") for index in range(len(placement.shares))]
    finished = [worker for worker in workers if worker is not None]
    if len(finished) < len(workers):
        return {}
    names = dict.fromkeys(name for worker in finished for name in worker.phases)
    zeros = [np.zeros(len(share)) for share in placement.shares]
    times = {
        name: np.concatenate(
            [
                np.frombuffer(worker.phases[name]) if name in worker.phases else zero
                for worker, zero in zip(finished, zeros, strict=True)
            ]
        )
        for name in names
    }
    times["total"] = np.concatenate([np.frombuffer(worker.totals) for worker in finished])
    here = np.ones(len(times["total"]), dtype=bool)
    here[list(spec.external_ranks)] = False
    return {name: each[here] for name, each in times.items()}


def build_recording(placement: Placement, outcome: Outcome) -> Recording | None:
    """Return every span of every rank, and what processes did over time; None if a worker recorded
    no spans.
    """
    names: dict[str, int] = {}
    parts: list[tuple[npt.NDArray[Any], ...]] = []
    began = min((each.spans.began for each in outcome.finished.values() if each.spans), default=0.0)
    for index, share in enumerate(placement.shares):
        worker = outcome.finished.get(f"worker {index}")
        if worker is None or worker.spans is None:
            return None
        spans = worker.spans
        known = np.array([names.setdefault(each, len(names)) for each in spans.names], np.uint16)
        parts.append(
            (
                np.frombuffer(spans.slots, np.int32) + np.int32(share.start),
                known[np.frombuffer(spans.phases, np.uint16)],
                np.frombuffer(spans.peers, np.int32),
                np.frombuffer(spans.begins, np.float64) - began,
                np.frombuffer(spans.ends, np.float64) - began,
            )
        )
    rank, phase, peer, begin, end = (np.concatenate(each) for each in zip(*parts, strict=True))
    served = _server_spans(outcome, names, began)
    reports: dict[str, m.Finished | m.ServerReport] = {**outcome.servers, **outcome.finished}
    zero = min(worker.started_at for worker in outcome.finished.values())
    series = {}
    for process, report in reports.items():
        if report.series:
            of_process = {name: np.array(each) for name, each in report.series.items()}
            of_process["t"] = of_process["t"] - zero
            series[process] = of_process
    return Recording(list(names), rank, phase, peer, begin, end, series, served)


def _server_spans(outcome: Outcome, names: dict[str, int], began: float) -> ServerSpans | None:
    """Return what the servers did, in seconds since `began`, the time of the ranks' first span. New
    phases are added to `names`, which maps each to its number.
    """
    parts: list[tuple[npt.NDArray[Any], ...]] = []
    for process, report in sorted(outcome.servers.items()):
        spans = report.spans
        if spans is None:
            continue
        known = np.array([names.setdefault(each, len(names)) for each in spans.names], np.uint16)
        number = np.frombuffer(spans.slots, np.int32)
        parts.append(
            (
                number if process == "root" else np.full_like(number, PEER_STORE),
                known[np.frombuffer(spans.phases, np.uint16)],
                np.frombuffer(spans.peers, np.int32),
                np.frombuffer(spans.begins, np.float64) - began,
                np.frombuffer(spans.ends, np.float64) - began,
            )
        )
    return ServerSpans(*map(np.concatenate, zip(*parts, strict=True))) if parts else None


def build_result(
    resolved: Resolved, placement: Placement, outcome: Outcome, measured: EngineMeasurements
) -> tuple[RunResult, Times]:
    """Return the result of a run that was completed, and the times of every rank by phase."""
    spec = resolved.spec
    finished = list(outcome.finished.values())
    times = times_per_rank(spec, outcome, placement)
    total_s = max(worker.total_s for worker in finished)
    gathers = _allgathers(resolved, finished)
    phases = _phases(resolved.plan, times, finished, measured.charges)
    bring_ups = [*outcome.earlier, BringUp(outcome.formation_s, finished)]
    everybody = [worker for each in bring_ups for worker in each.finished]
    disputed = _contradictory_records(resolved.plan, finished)
    wrong = len(disputed)
    wrong += sum(each.wrong for worker in everybody for each in _verified_reports(worker))
    reports: list[m.Finished | m.ServerReport] = [*everybody, *outcome.servers.values()]
    everything = total(report.work for report in reports)
    all_total_s = sum(max(each.total_s for each in up.finished) for up in bring_ups)
    cores_s = all_total_s * measured.environment.cores
    all_cpu_s = everything.cpu_s or 0.0
    # A worker that waits for a core is held up by CPU too, whichever program uses it.
    wanted_s = all_cpu_s + sum(worker.core_wait_s for worker in everybody)
    busy = min(1.0, wanted_s / cores_s) if cores_s else 0.0
    saturated = _is_saturated(spec, bring_ups, outcome, measured, all_cpu_s, all_total_s)
    run = RunResult(
        kind="measured",
        spec=spec,
        environment=measured.environment,
        seed=spec.seed,
        ok=wrong == 0,
        warnings=[
            *measured.warnings,
            *warnings_of(resolved, placement, outcome),
            *warnings_of_regime(resolved, saturated, busy),
        ],
        exit_code=OK if wrong == 0 else WRONG,
        nranks=spec.nranks,
        workers=len(placement.shares),
        servers=servers_of(resolved, outcome),
        start_window=placement.window,
        total_s=total_s,
        mean_total_s=float(times["total"].mean()),
        formation=_formation(resolved, outcome),
        allgathers=gathers,
        wrong=wrong if gathers else None,
        wrong_blocks=[*_wrong_blocks(resolved, everybody), *disputed][:MAX_WRONG_BLOCKS_SHOWN],
        restarts=[_bring_up(each) for each in bring_ups] if outcome.earlier else [],
        phases=phases,
        charged_s=sum(measured.charges.values()) if measured.charges else None,
        work=_work_by_role(outcome, measured, finished),
        hot_keys=[
            schema.HotKey(key=key.decode(errors="backslashreplace"), requests=requests)
            for report in outcome.servers.values()
            for key, requests in report.hot_keys
        ],
        memory=_memory(spec, outcome, measured, finished),
        groups=_groups(spec, finished),
        descriptors=Descriptors(
            held_per_rank=sum(worker.held_descriptors for worker in finished) / spec.ranks_here,
            peak_per_worker=max(worker.peak_descriptors for worker in finished),
        ),
        saturated=saturated,
    )
    return run, _indexed_by_rank(spec, times)


def _indexed_by_rank(spec: Spec, times: Times) -> Times:
    """Add NaN for each external rank, so that a rank's number is its index in the arrays."""
    if not spec.external_ranks:
        return times
    here = np.setdiff1d(np.arange(spec.nranks), spec.external_ranks)
    whole = {name: np.full(spec.nranks, np.nan) for name in times}
    for name, each in times.items():
        whole[name][here] = each
    return whole


def _bring_up(bring_up: BringUp) -> schema.BringUp:
    """Return the figures of one of several bring-ups."""
    finished = bring_up.finished
    work = total(worker.work for worker in finished)
    totals = np.concatenate([np.frombuffer(worker.totals) for worker in finished])
    return schema.BringUp(
        total_s=max(worker.total_s for worker in finished),
        formation_s=bring_up.formation_s,
        mean_total_s=float(totals.mean()),
        connections=work.connections,
        retries=work.retries,
        wrong=sum(each.wrong for worker in finished for each in _verified_reports(worker)),
    )


def _contradictory_records(plan: Plan, finished: list[m.Finished]) -> list[WrongBlock]:
    """Return a wrong block for each external rank whose record did not reach all workers with the
    same content.
    """
    disputed = []
    for index, gather in enumerate(plan.gathers):
        learned: dict[int, bytes] = {}
        for worker in finished:
            for block, data in worker.gathers[index].learned.items():
                if learned.setdefault(block, data) != data:
                    what = f"external rank {block}'s record is not the same everywhere"
                    disputed.append(
                        WrongBlock(rank=block, block=block, what=what, phase=gather.phase)
                    )
    return disputed


def _verified_reports(worker: m.Finished) -> list[m.Gathered | m.GroupsUp]:
    """Return what a worker has verified: the AllGathers in the plan's order, then each kind of
    process group.
    """
    return [*worker.gathers, *worker.groups]


def _wrong_blocks(resolved: Resolved, finished: list[m.Finished]) -> list[WrongBlock]:
    """Return the first wrong blocks. Those that were passed on the fewest times come first: they
    are nearest to where the error arose.
    """
    gathers, groups = resolved.plan.gathers, resolved.spec.groups
    named = [
        (index, wrong)
        for worker in finished
        for index, gathered in enumerate(_verified_reports(worker))
        for wrong in gathered.wrong_blocks
    ]
    named.sort(key=lambda each: (each[0], each[1].step, each[1].rank))
    phases = [*(gather.phase for gather in gathers), *(f"groups.{k.name}" for k in groups)]
    return [
        WrongBlock(**wrong._asdict(), phase=phases[index])
        for index, wrong in named[:MAX_WRONG_BLOCKS_SHOWN]
    ]


def _groups(spec: Spec, finished: list[m.Finished]) -> list[schema.Group]:
    """Return the figures of each kind of process group over all workers."""
    groups = []
    for index, kind in enumerate(spec.groups):
        here = [worker.groups[index] for worker in finished]
        stages = np.array([each.stages_s for each in here if each.stages_s])
        began, ended = stages[..., 0].min(axis=0), stages[..., 1].max(axis=0)
        wrong = sum(each.wrong for each in here)
        groups.append(
            schema.Group(
                kind=kind.name,
                count=kind.count,
                size=kind.size,
                seconds=float((ended - began).sum()),
                connections=sum(each.connections for each in here),
                requests=sum(each.requests for each in here),
                wrong=None if not wrong and any(each.is_played for each in here) else wrong,
                descriptors=sum(each.descriptors for each in here),
            )
        )
    return groups


def servers_of(resolved: Resolved, outcome: Outcome) -> dict[str, str]:
    """Return by role which server was used: a built-in one, a real program with its version, or one
    at an address.
    """
    elsewhere = external_servers(resolved.spec)
    return {
        server: f"at {getattr(resolved.spec, server)}"
        if server in elsewhere
        else outcome.server_versions.get(server, "built-in")
        for server in resolved.servers
    }


def _formation(resolved: Resolved, outcome: Outcome) -> Formation:
    """Return how long the ranks took to form the ring."""
    seconds = outcome.formation_s
    store = outcome.servers.get("store")
    return Formation(
        compiled_requests=None if store is None else store.compiled_requests,
        name=resolved.formation_name,
        seconds=seconds,
        ranks_per_s=resolved.spec.nranks / seconds if seconds else None,
        roots=resolved.nroots or None,
    )


def _allgathers(resolved: Resolved, finished: list[m.Finished]) -> list[AllGather]:
    """Return the results of the plan's AllGathers, in their order."""
    return [
        _allgather(resolved, gather, [worker.gathers[index] for worker in finished], finished)
        for index, gather in enumerate(resolved.plan.gathers)
    ]


def _allgather(
    resolved: Resolved, gather: Gather, gathered: list[m.Gathered], finished: list[m.Finished]
) -> AllGather:
    """Return the result of one AllGather. `gathered` has what each worker reports of it."""
    spec, schedule = resolved.spec, gather.schedule
    n = spec.nranks
    began = [each.began_s for each in gathered if each.began_s is not None]
    seconds = max(each.ended_s for each in gathered) - min(began, default=0.0)
    transfers = sum(each.blocks for each in gathered)
    # Reads and writes are counted for everything after the formation together.
    alone = len(resolved.plan.steps) == 1 and not spec.groups
    reads = sum(worker.reads for worker in finished) if alone else None
    algbw, busbw = bandwidth(spec.ranks_here, gather.record_bytes, transfers, seconds)
    cut_through = (
        "cut-through: it coalesces blocks and does not exercise a cost per step; not what NCCL does"
    )
    compiled = sum(each.compiled_ranks for each in gathered) if spec.world != "virtual" else None
    return AllGather(
        driver=_driver_of(compiled, spec.ranks_here),
        compiled_ranks=compiled,
        name=schedule.name,
        phase=gather.phase,
        record_bytes=gather.record_bytes,
        seconds=seconds,
        steps=gather.rounds(n, spec.steps),
        of_steps=schedule.rounds(n),
        transfers=transfers,
        transfers_per_s=transfers / seconds if seconds else None,
        algbw=algbw,
        busbw=busbw,
        wrong=sum(each.wrong for each in gathered),
        flow=schedule.flow,
        frames=schedule.frames,
        reads=reads,
        writes=sum(worker.writes for worker in finished) if alone else None,
        blocks_per_read=transfers / reads if reads else None,
        note=cut_through if schedule.flow == "cut-through" else None,
    )


def _driver_of(compiled: int | None, ranks: int) -> Literal["compiled", "python", "both"] | None:
    """Return what has run an AllGather, if `compiled` of its `ranks` ranks never needed Python."""
    if compiled is None:
        return None
    return "compiled" if compiled == ranks else "both" if compiled else "python"


def _phases(
    plan: Plan, times: Times, finished: list[m.Finished], charges: dict[str, float]
) -> list[Phase]:
    """Return the statistics of each phase over all ranks. A phase that contains charged time counts
    as charged as a whole.
    """
    within = _containing_phases(plan, times)
    cpu: dict[str, float] = {}
    for worker in finished:
        for name, seconds in worker.cpu_s.items():
            cpu[name] = cpu.get(name, 0.0) + seconds
    for name in charges:
        cpu[name] = cpu.get(name, 0.0) + float(times[name].sum())
    phases = []
    top = np.zeros_like(times["total"])
    for name, each in times.items():
        if name == "total":
            continue
        if within[name] is None:
            top = top + each
        cpu_s = _cpu_of(name, cpu, within)
        phases.append(_phase_statistics(name, each, cpu_s, within[name], _kind(name, charges)))
    rest_cpu_s = cpu.get(IDLE, 0.0) + _cpu_of(REST, cpu, within)
    phases.append(
        _phase_statistics(REST, times["total"] - top, rest_cpu_s, None, _kind(REST, charges))
    )
    loop = Phase(name="loop", cpu_s=cpu.get("loop", 0.0), within=OUTSIDE)
    return [*phases, loop]


def _containing_phases(plan: Plan, times: Times) -> dict[str, str | None]:
    """Return for each phase the phase that contains it, or None for an outermost one. The names
    tell: `a.b` is within `a`. Phases that a formation names otherwise are within the bootstrap.
    """
    timers = {BOOTSTRAP, "groups", *(step.phase.partition(".")[0] for step in plan.steps)}
    if plan.front is not None:
        timers.add(plan.front.name)
    found: dict[str, str | None] = {}
    for name in times:
        outer = name.rpartition(".")[0]
        if name in PHASES_BEFORE_START:
            found[name] = OUTSIDE
        elif name in timers:
            found[name] = None
        else:
            found[name] = outer if outer in times or outer in timers else BOOTSTRAP
    return found


def _cpu_of(name: str, cpu: Mapping[str, float], within: Mapping[str, str | None]) -> float:
    """Return the CPU seconds of a phase and of all phases within it."""
    inner = (each for each, outer in within.items() if outer == name and each != name)
    return cpu.get(name, 0.0) + sum(_cpu_of(each, cpu, within) for each in inner)


def _kind(name: str, charges: dict[str, float]) -> Kind:
    """Return whether a phase, or one within it, was charged or measured."""
    charged = any(each == name or each.startswith(f"{name}.") for each in charges)
    return "charged" if charged else "measured"


def _phase_statistics(
    name: str, times: npt.NDArray[np.float64], cpu_s: float, within: str | None, kind: Kind
) -> Phase:
    # Not np.quantile: it imports numpy's masked arrays, a tenth of the start of a short run.
    """Return the statistics of a phase from the seconds that each rank spent in it."""
    p50, p99 = np.interp((0.5, 0.99), np.linspace(0.0, 1.0, len(times)), np.sort(times))
    return Phase(
        name=name,
        mean_s=float(times.mean()),
        p50_s=float(p50),
        p99_s=float(p99),
        max_s=float(times.max()),
        cpu_s=cpu_s,
        kind=kind,
        within=within,
    )


def _work_by_role(
    outcome: Outcome, measured: EngineMeasurements, finished: list[m.Finished]
) -> WorkByRole:
    """Return the work of the ranks, the servers and the controller."""
    ranks = total(worker.work for worker in finished)
    controller = Work(
        cpu_s=measured.controller_cpu_s,
        peak_rss_bytes=peak_rss_bytes(),
    )
    servers = {name: report.work for name, report in outcome.servers.items()}
    return WorkByRole(
        ranks=ranks, root=servers.get("root"), store=servers.get("store"), controller=controller
    )


def _memory(
    spec: Spec, outcome: Outcome, measured: EngineMeasurements, finished: list[m.Finished]
) -> Memory:
    """Return the memory that the workers, the servers, the controller and the kernel's sockets
    took.
    """
    workers = total(worker.work for worker in finished).peak_rss_bytes or 0
    servers = total(server.work for server in outcome.servers.values()).peak_rss_bytes or 0
    own = peak_rss_bytes()
    return Memory(
        rss_bytes_per_rank=workers / spec.ranks_here,
        peak_rss_bytes=workers + servers + own,
        kernel_socket_bytes=measured.kernel_socket_bytes,
    )


def _is_saturated(
    spec: Spec,
    bring_ups: list[BringUp],
    outcome: Outcome,
    measured: EngineMeasurements,
    cpu_s: float,
    total_s: float,
) -> bool:
    """Return whether the run was saturated: the cores were busy nearly all the time, or a built-in
    server was, which is slower than the real one.
    """
    if not total_s:
        return False
    if cpu_s / total_s > SATURATED_SHARE * measured.environment.cores:
        return True
    ours = (
        report for name, report in outcome.servers.items() if name not in outcome.server_versions
    )
    busiest_s = max((report.work.cpu_s or 0.0 for report in ours), default=0.0)
    served_s = sum(each.formation_s or 0.0 for each in bring_ups)
    served_s += sum(
        group.seconds or 0.0 for up in bring_ups for group in _groups(spec, up.finished)
    )
    return served_s > 0 and busiest_s > SATURATED_SHARE * served_s
