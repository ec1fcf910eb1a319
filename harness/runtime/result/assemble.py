"""Makes the result of a run from what its processes reported: sums and statistics. Nothing is
measured here.
"""

import linecache
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.comm import line_of
from emucoll.harness.exit_codes import OK, WRONG
from emucoll.harness.results import schema
from emucoll.harness.results.environment import Environment
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import (
    AllGather,
    Descriptors,
    Formation,
    Memory,
    Phase,
    RunResult,
    RunWarning,
    WorkByRole,
    WrongBlock,
    bandwidth,
)
from emucoll.harness.results.spans import Recording, ServerSpans
from emucoll.harness.results.work import Work, sum_work
from emucoll.harness.runtime.external.endpoints import external_servers
from emucoll.harness.runtime.outcome import BringUp, Outcome, Placement
from emucoll.harness.runtime.processes.usage import peak_rss_bytes
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.ranks.initialization import BOOTSTRAP
from emucoll.harness.runtime.result.warnings import MERGED_BLOCKS_NOTE, regime_warnings
from emucoll.harness.runtime.rpc.messages import (
    AllGatherResults,
    Finished,
    GroupResults,
    ServerReport,
    Spans,
)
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


def _times_per_rank(spec: Spec, outcome: Outcome, placement: Placement) -> Times:
    """Return by phase the wall times, in seconds, of the ranks that are not external, in the order
    of the ranks; "total" has their total times. All workers must have finished.
    """
    workers = [outcome.finished[f"worker {index}"] for index in range(len(placement.shares))]
    times = {}
    for name in dict.fromkeys(name for worker in workers for name in worker.phases):
        # A worker does not report a phase that none of its ranks has entered: take zeros.
        packed = (worker.phases.get(name, bytes(len(worker.totals))) for worker in workers)
        times[name] = np.frombuffer(b"".join(packed))  # one float64 for each rank
    times["total"] = np.frombuffer(b"".join(worker.totals for worker in workers))
    if not spec.external_ranks:
        return times
    return {name: np.delete(column, list(spec.external_ranks)) for name, column in times.items()}


def build_recording(placement: Placement, outcome: Outcome) -> Recording | None:
    """Return every span of every rank and server, and what processes did over time; None if a
    worker recorded no spans.
    """
    workers = outcome.finished.values()
    began = min((worker.spans.began for worker in workers if worker.spans), default=0.0)
    phase_numbers: dict[str, int] = {}
    # Each process contributes five columns: owner, phase, peer, begin and end of its spans. A
    # span's slot is the rank's index within its worker, or the number of a root.
    rank_parts, server_parts = [], []
    for index, worker_ranks in enumerate(placement.shares):
        worker = outcome.finished.get(f"worker {index}")
        if worker is None or worker.spans is None:
            return None
        ranks = np.frombuffer(worker.spans.slots, np.int32) + np.int32(worker_ranks.start)
        rank_parts.append((ranks, *_unpack_spans(worker.spans, phase_numbers, began)))
    for process, server in sorted(outcome.servers.items()):
        if server.spans is not None:
            roots = np.frombuffer(server.spans.slots, np.int32)
            owners = roots if process == "root" else np.full_like(roots, PEER_STORE)
            server_parts.append((owners, *_unpack_spans(server.spans, phase_numbers, began)))
    # Join the processes' parts, column by column.
    rank, phase, peer, begin, end = map(np.concatenate, zip(*rank_parts, strict=True))
    server_columns = map(np.concatenate, zip(*server_parts, strict=True))
    server_spans = ServerSpans(*server_columns) if server_parts else None
    # The samples of each process over time. Their times, "t", count from the first worker's start.
    reports: dict[str, Finished | ServerReport] = {**outcome.servers, **outcome.finished}
    started_at = min(worker.started_at for worker in workers)
    series = {}
    for process, report in reports.items():
        if report.series:
            series[process] = {name: np.array(samples) for name, samples in report.series.items()}
            series[process]["t"] = series[process]["t"] - started_at
    return Recording(list(phase_numbers), rank, phase, peer, begin, end, series, server_spans)


def _unpack_spans(
    spans: Spans, names: dict[str, int], began: float
) -> tuple[npt.NDArray[Any], ...]:
    """Return the phases, peers, begins and ends of one process's spans, with times relative to
    `began`. Each process numbers its phases itself: they are renumbered by `names`, which is
    extended with new ones.
    """
    numbers = np.array([names.setdefault(name, len(names)) for name in spans.names], np.uint16)
    return (
        numbers[np.frombuffer(spans.phases, np.uint16)],
        np.frombuffer(spans.peers, np.int32),
        np.frombuffer(spans.begins, np.float64) - began,
        np.frombuffer(spans.ends, np.float64) - began,
    )


def add_measurements(
    result: RunResult,
    resolved: Resolved,
    placement: Placement,
    outcome: Outcome,
    measured: EngineMeasurements,
) -> tuple[RunResult, Times]:
    """Return `result` with the figures of a completed run, and the times of every rank by phase."""
    spec = resolved.spec
    finished = list(outcome.finished.values())
    times = _times_per_rank(spec, outcome, placement)
    gathers = [
        _summarize_allgather(resolved, index, finished)
        for index in range(len(resolved.plan.gathers))
    ]
    # Times are those of the last bring-up, but wrong blocks and load count in all of them.
    bring_ups = [*outcome.earlier, BringUp(outcome.formation_s, finished)]
    all_reports = [worker for bring_up in bring_ups for worker in bring_up.finished]
    contradictory = _contradictory_records(resolved.plan, finished)
    wrong = len(contradictory) + _count_wrong(all_reports)
    wrong_blocks = [*_first_wrong_blocks(resolved, all_reports), *contradictory]
    saturated, busy_share = _cpu_load(spec, bring_ups, outcome, measured.environment.cores)
    result = replace(
        result,
        ok=wrong == 0,
        warnings=[*result.warnings, *regime_warnings(resolved, saturated, busy_share)],
        exit_code=OK if wrong == 0 else WRONG,
        total_s=max(worker.total_s for worker in finished),
        mean_total_s=float(times["total"].mean()),
        formation=_summarize_formation(resolved, outcome),
        allgathers=gathers,
        wrong=wrong if gathers else None,  # None: without an AllGather nothing was verified
        wrong_blocks=wrong_blocks[:MAX_WRONG_BLOCKS_SHOWN],
        restarts=list(map(_summarize_bring_up, bring_ups)) if outcome.earlier else [],
        phases=_summarize_phases(resolved, times, finished, measured.charges),
        charged_s=sum(measured.charges.values()) if measured.charges else None,
        work=_work_by_role(outcome, measured),
        hot_keys=[
            schema.HotKey(key=key.decode(errors="backslashreplace"), requests=requests)
            for report in outcome.servers.values()
            for key, requests in report.hot_keys
        ],
        memory=_summarize_memory(spec, outcome, measured),
        groups=_summarize_groups(spec, finished),
        descriptors=Descriptors(
            held_per_rank=sum(worker.held_descriptors for worker in finished) / spec.ranks_here,
            peak_per_worker=max(worker.peak_descriptors for worker in finished),
        ),
        saturated=saturated,
    )
    return result, _indexed_by_rank(spec, times)


def _indexed_by_rank(spec: Spec, times: Times) -> Times:
    """Add NaN for each external rank, so that a rank's number is its index in the arrays."""
    if not spec.external_ranks:
        return times
    local_ranks = np.setdiff1d(np.arange(spec.nranks), spec.external_ranks)
    padded = {name: np.full(spec.nranks, np.nan) for name in times}
    for name, column in times.items():
        padded[name][local_ranks] = column
    return padded


def _summarize_bring_up(bring_up: BringUp) -> schema.BringUp:
    """Return the figures of one of several bring-ups."""
    finished = bring_up.finished
    work = sum_work(worker.work for worker in finished)
    totals = np.concatenate([np.frombuffer(worker.totals) for worker in finished])
    return schema.BringUp(
        total_s=max(worker.total_s for worker in finished),
        formation_s=bring_up.formation_s,
        mean_total_s=float(totals.mean()),
        connections=work.connections,
        retries=work.retries,
        wrong=_count_wrong(finished),
    )


def _count_wrong(finished: list[Finished]) -> int:
    """Return the number of wrong blocks that these workers received, process groups included."""
    return sum(report.wrong for worker in finished for report in _verified_reports(worker))


def _contradictory_records(plan: Plan, finished: list[Finished]) -> list[WrongBlock]:
    """Return a wrong block for each external rank whose record did not reach all workers with the
    same content.
    """
    contradictory = []
    for index, gather in enumerate(plan.gathers):
        first_seen: dict[int, bytes] = {}
        for worker in finished:
            # An external rank's record is not known beforehand: each worker has learned it from the
            # first copy that arrived. A block has the number of its rank.
            for block, data in worker.gathers[index].learned.items():
                if first_seen.setdefault(block, data) != data:
                    what = f"the record of external rank {block} differs between workers"
                    contradictory.append(
                        WrongBlock(rank=block, block=block, what=what, phase=gather.phase)
                    )
    return contradictory


def _verified_reports(worker: Finished) -> list[AllGatherResults | GroupResults]:
    """Return what a worker has verified: the AllGathers in the plan's order, then each kind of
    process group.
    """
    return [*worker.gathers, *worker.groups]


def _first_wrong_blocks(resolved: Resolved, finished: list[Finished]) -> list[WrongBlock]:
    """Return the first wrong blocks. Those that were passed on the fewest times come first: they
    are nearest to where the error arose.
    """
    gathers, groups = resolved.plan.gathers, resolved.spec.groups
    entries = [
        (index, wrong.step, wrong.rank, wrong)
        for worker in finished
        for index, report in enumerate(_verified_reports(worker))
        for wrong in report.wrong_blocks
    ]
    entries.sort(key=lambda entry: entry[:3])  # by AllGather, step and rank
    # The phase for each index, in the order of `_verified_reports`.
    phases = [*(gather.phase for gather in gathers), *(f"groups.{kind.name}" for kind in groups)]
    return [
        WrongBlock(**wrong._asdict(), phase=phases[index])
        for index, _, _, wrong in entries[:MAX_WRONG_BLOCKS_SHOWN]
    ]


def _summarize_groups(spec: Spec, finished: list[Finished]) -> list[schema.Group]:
    """Return the figures of each kind of process group over all workers."""
    groups = []
    for index, kind in enumerate(spec.groups):
        reports = [worker.groups[index] for worker in finished]
        # Groups come up in two stages: the calls of new_group, and the first use. A stage lasts
        # from the first worker's begin to the last one's end. The axes of the array are worker,
        # stage, and (begin, end).
        stages = np.array([report.stages_s for report in reports if report.stages_s])
        began, ended = stages[..., 0].min(axis=0), stages[..., 1].max(axis=0)
        wrong = sum(report.wrong for report in reports)
        is_verified = not any(report.is_vectorized for report in reports)  # else no block was sent
        groups.append(
            schema.Group(
                kind=kind.name,
                count=kind.count,
                size=kind.size,
                seconds=float((ended - began).sum()),
                connections=sum(report.connections for report in reports),
                requests=sum(report.requests for report in reports),
                wrong=wrong if wrong or is_verified else None,  # None stands for "not verified"
                descriptors=sum(report.descriptors for report in reports),
            )
        )
    return groups


def describe_servers(resolved: Resolved, outcome: Outcome) -> dict[str, str]:
    """Return by role which server was used: a built-in one, a real program with its version, or one
    at an address.
    """
    external = external_servers(resolved.spec)
    return {
        server: f"at {getattr(resolved.spec, server)}"
        if server in external
        else outcome.server_versions.get(server, "built-in")
        for server in resolved.servers
    }


def _summarize_formation(resolved: Resolved, outcome: Outcome) -> Formation:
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


def _summarize_allgather(resolved: Resolved, index: int, finished: list[Finished]) -> AllGather:
    """Return the result of the plan's AllGather with this index, from all workers' reports."""
    spec, gather = resolved.spec, resolved.plan.gathers[index]
    n, schedule = spec.nranks, gather.schedule
    reports = [worker.gathers[index] for worker in finished]
    began = [report.began_s for report in reports if report.began_s is not None]
    seconds = max(report.ended_s for report in reports) - min(began, default=0.0)
    transfers = sum(report.blocks for report in reports)
    # Reads and writes are counted for everything after the formation together, so they are this
    # AllGather's only if nothing else runs there.
    is_only_step = len(resolved.plan.steps) == 1 and not spec.groups
    reads = sum(worker.reads for worker in finished) if is_only_step else None
    algbw, busbw = bandwidth(spec.ranks_here, gather.record_bytes, transfers, seconds)
    compiled = sum(report.compiled_ranks for report in reports)  # ranks that never needed Python
    # If neither none nor all of the ranks ran in compiled code, both drivers were used.
    driver_by_compiled_ranks: dict[int, Literal["compiled", "python", "both"]] = {
        0: "python",
        spec.ranks_here: "compiled",
    }
    is_real = spec.world != "virtual"
    return AllGather(
        driver=driver_by_compiled_ranks.get(compiled, "both") if is_real else None,
        compiled_ranks=compiled if is_real else None,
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
        wrong=sum(report.wrong for report in reports),
        flow=schedule.flow,
        frames=schedule.frames,
        reads=reads,
        writes=sum(worker.writes for worker in finished) if is_only_step else None,
        blocks_per_read=transfers / reads if reads else None,
        note=MERGED_BLOCKS_NOTE if schedule.flow == "cut-through" else None,
        sends=list(count_sends(gather, n)),
    )


def count_sends(gather: Gather, n: int) -> Iterator[ProgramCall]:
    """Yield what each call of a coroutine sends in a job of `n` ranks. A schedule has no calls."""
    if not isinstance(gather.schedule, CoroutineAllGather):
        return
    script = gather.schedule.script(n)
    for site, number in script.sites.items():
        sizes = script.sizes[np.asarray(script.site_numbers) == number]
        file, line = line_of(site)
        yield ProgramCall(
            file=short_path(file),
            line=line,
            function=site[0].co_qualname if site else "",
            operation="send",
            code=linecache.getline(file, line).strip() or None,
            calls=int(np.count_nonzero(sizes)),
            sent_bytes=int(sizes.sum()) * gather.record_bytes,
        )


def _summarize_phases(
    resolved: Resolved, times: Times, finished: list[Finished], charges: dict[str, float]
) -> list[Phase]:
    """Return the statistics of each phase over all ranks. They end with the time outside all phases
    (`rest`), and the CPU time of the workers' event loops (`loop`).
    """
    within = _containing_phases(resolved, times)
    cpu: defaultdict[str, float] = defaultdict(float)
    for worker in finished:
        for name, seconds in worker.cpu_s.items():
            cpu[name] += seconds
    for name in charges:  # ranks have slept through this work, but it stands for CPU time
        cpu[name] += float(times[name].sum())
    names = [name for name in times if name != "total"]
    phases = [
        _phase_statistics(
            name, times[name], _nested_cpu_s(name, cpu, within), within[name], charges
        )
        for name in names
    ]
    outermost = [name for name in names if within[name] is None]
    rest_s = times["total"] - sum(times[name] for name in outermost)
    # IDLE is the phase of a rank that is in no other.
    rest_cpu_s = cpu[IDLE] + _nested_cpu_s(REST, cpu, within)
    rest = _phase_statistics(REST, rest_s, rest_cpu_s, within=None, charged=charges)
    return [*phases, rest, Phase(name="loop", cpu_s=cpu["loop"], within=OUTSIDE)]


def _containing_phases(resolved: Resolved, times: Times) -> dict[str, str | None]:
    """Return for each phase the phase that contains it, or None for an outermost one.

    By its name, `a.b` is within `a`. Phases before a rank's start are OUTSIDE its total time. Any
    other phase was named freely by a formation, and so is within the bootstrap.
    """
    plan = resolved.plan
    outermost = {BOOTSTRAP, "groups", *(step.phase.partition(".")[0] for step in plan.steps)}
    if not resolved.workload.forms_ring:
        outermost.add(plan.formation.name)
    if plan.front is not None:  # the framework's start-up, such as PyTorch's
        outermost.add(plan.front.name)
    containers: dict[str, str | None] = {}
    for name in times:
        outer = name.rpartition(".")[0]
        if name in PHASES_BEFORE_START:
            containers[name] = OUTSIDE
        elif name in outermost:
            containers[name] = None
        else:
            containers[name] = outer if outer in times or outer in outermost else BOOTSTRAP
    return containers


def _nested_cpu_s(name: str, cpu: Mapping[str, float], within: Mapping[str, str | None]) -> float:
    """Return the CPU seconds of a phase and of all phases within it. `cpu` has the seconds of
    each phase alone, and `within` the phase that contains each.
    """
    inner = (phase for phase, outer in within.items() if outer == name and phase != name)
    return cpu.get(name, 0.0) + sum(_nested_cpu_s(phase, cpu, within) for phase in inner)


def _phase_statistics(
    name: str,
    times: npt.NDArray[np.float64],
    cpu_s: float,
    within: str | None,
    charged: Iterable[str],
) -> Phase:
    """Return the statistics of a phase from the seconds that each rank spent in it. It counts as
    charged, not measured, if it is or contains one of the `charged` phases.
    """
    is_charged = any(phase == name or phase.startswith(f"{name}.") for phase in charged)
    ascending = np.sort(times)
    return Phase(
        name=name,
        mean_s=float(times.mean()),
        p50_s=_quantile(ascending, 0.5),
        p99_s=_quantile(ascending, 0.99),
        max_s=float(ascending[-1]),
        cpu_s=cpu_s,
        kind="charged" if is_charged else "measured",
        within=within,
    )


def _quantile(ascending: npt.NDArray[np.float64], share: float) -> float:
    """Return what `np.quantile` would. That imports numpy's masked arrays, which is a tenth of the
    start of a short run.
    """
    below, fraction = divmod(share * (len(ascending) - 1), 1)
    low, high = ascending[int(below) : int(below) + 2][[0, -1]].tolist()
    return float(low + (high - low) * fraction)


def _work_by_role(outcome: Outcome, measured: EngineMeasurements) -> WorkByRole:
    """Return the work of the ranks, the servers and the controller."""
    servers = {name: report.work for name, report in outcome.servers.items()}
    return WorkByRole(
        ranks=sum_work(worker.work for worker in outcome.finished.values()),
        root=servers.get("root"),
        store=servers.get("store"),
        controller=Work(cpu_s=measured.controller_cpu_s, peak_rss_bytes=peak_rss_bytes()),
    )


def _summarize_memory(spec: Spec, outcome: Outcome, measured: EngineMeasurements) -> Memory:
    """Return the memory of the workers, the servers, this process and the kernel's sockets."""
    workers = sum_work(worker.work for worker in outcome.finished.values()).peak_rss_bytes or 0
    servers = sum_work(server.work for server in outcome.servers.values()).peak_rss_bytes or 0
    return Memory(
        rss_bytes_per_rank=workers / spec.ranks_here,
        peak_rss_bytes=workers + servers + peak_rss_bytes(),
        kernel_socket_bytes=measured.kernel_socket_bytes,
    )


def _cpu_load(
    spec: Spec, bring_ups: list[BringUp], outcome: Outcome, cores: int
) -> tuple[bool, float]:
    """Return whether the run was saturated, and the share of the cores' time that it used or waited
    for. It was saturated if the cores were busy nearly all the time, or a built-in server was,
    which is slower than the real one.
    """
    total_s = sum(max(worker.total_s for worker in bring_up.finished) for bring_up in bring_ups)
    if not total_s:
        return False, 0.0
    workers = [worker for bring_up in bring_ups for worker in bring_up.finished]
    reports: list[Finished | ServerReport] = [*workers, *outcome.servers.values()]
    cpu_s = sum_work(report.work for report in reports).cpu_s or 0.0
    # A worker that waits for a core is held up by CPU too, whichever program uses it.
    wanted_s = cpu_s + sum(worker.core_wait_s for worker in workers)
    # Only real servers have a version.
    built_in = (
        server for name, server in outcome.servers.items() if name not in outcome.server_versions
    )
    server_cpu_s = max((server.work.cpu_s or 0.0 for server in built_in), default=0.0)
    # Servers have work only while the ring and the groups form, so only that time counts for them.
    serving_s = 0.0
    for bring_up in bring_ups:
        serving_s += bring_up.formation_s or 0.0
        groups = _summarize_groups(spec, bring_up.finished)
        serving_s += sum(group.seconds or 0.0 for group in groups)
    is_server_saturated = serving_s > 0 and server_cpu_s > SATURATED_SHARE * serving_s
    is_saturated = cpu_s / total_s > SATURATED_SHARE * cores or is_server_saturated
    return is_saturated, min(1.0, wanted_s / (total_s * cores))
