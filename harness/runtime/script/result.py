"""Summarizes a script's recording by the lines of its source."""

import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import get_args

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import OK, UNDECIDED, USAGE, WRONG
from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import Phase, RunError, RunResult, RunWarning
from emucoll.harness.results.script import (
    PAUSES,
    SCRIPT_CPU,
    Answer,
    BusyLine,
    MemoryLine,
    RealRank,
    ScriptCollective,
    ScriptGroups,
    ScriptLock,
    ScriptProcesses,
    ScriptResult,
    ScriptStoreCall,
)
from emucoll.harness.runtime.script.cluster_time import ClusterTime
from emucoll.harness.runtime.script.failure import ScriptStopped, describe_placeholder_read
from emucoll.harness.runtime.script.limits import Limits
from emucoll.harness.runtime.script.lines import (
    LineFields,
    describe_caller,
    describe_line,
    is_users_own,
    name_caller,
    short_path,
)
from emucoll.harness.runtime.script.messages import KindKey, Stack, Trust
from emucoll.harness.runtime.script.recording import Event, RankRecording, Recording, Verdict
from emucoll.harness.runtime.script.steps import summarize_steps
from emucoll.harness.runtime.script.storage import imported_files
from emucoll.harness.runtime.simulation.tasks import Times
from emucoll.harness.spec.run import Spec
from emucoll.hosts import host_name

_ANSWERS: tuple[Answer, ...] = get_args(Answer)
_BUSY_LINES = 5
_SENDING = ("send", "send_object_list")
_RECEIVED_ONCE = (
    "gather",
    "gather_object",
    "reduce",
    "scatter",
    "scatter_object_list",
    "reduce_scatter",
)
"""The collectives whose largest buffer goes to one rank, or is divided among all."""
_AFTER_REFUTATION = "A rank that ran later has contradicted this or an earlier fitted answer."


def build_result(
    spec: Spec,
    recording: Recording,
    stopped: ScriptStopped | None,
    progress: Progress,
    cluster: ClusterTime | None = None,
) -> RunResult:
    """Return the result of a run, which `stopped` has ended early unless it is None. `cluster` is
    its simulation, if the caller has made that already.
    """
    error = None if stopped else own_ranks_error(recording)
    if cluster is None and stopped is None and error is None:
        progress.activity("simulating the cluster", "the real ranks have finished")
        cluster = ClusterTime(spec, recording)
    result = RunResult(
        kind="simulated",
        spec=spec,
        environment=read_environment("virtual"),
        seed=spec.seed,
        ok=stopped is None,
        exit_code=OK,
        nranks=spec.nranks,
        script=summarize(spec, recording, has_finished=stopped is None, cluster=cluster),
    )
    assert result.script is not None
    if stopped is not None:
        result.error, result.exit_code = stopped.explain(recording)
    elif cluster is None:
        result.ok, result.error, result.exit_code = False, error, USAGE
    else:
        limits = Limits(spec, recording, cluster)
        result.warnings = [*script_warnings(spec, recording, result.script), *cluster.warnings]
        result.warnings += limits.warnings
        result.fails = limits.fails
        if result.fails:
            result.ok, result.error, result.exit_code = False, _would_fail(result), WRONG
        elif _has_missed_until(spec, result.script):
            result.ok, result.error, result.exit_code = False, _not_reached(spec), UNDECIDED
        result.total_s = result.mean_total_s = cluster.times.total_s
        result.phases = _phases(cluster.times)
    return result


def _would_fail(result: RunResult) -> RunError:
    first, *others = (failure.what for failure in result.fails)
    return RunError(
        code=ErrorCode.WOULD_FAIL,
        what=f"A job of {pluralize(result.nranks or 0, 'rank')} would fail. {first}",
        evidence="\n".join(others) or None,
    )


def _has_missed_until(spec: Spec, script: ScriptResult) -> bool:
    return spec.until is not None and not any(rank.stopped_at for rank in script.ranks)


def _not_reached(spec: Spec) -> RunError:
    return RunError(
        code=ErrorCode.UNTIL_NOT_REACHED,
        what=f"The script ended before any real rank had reached --until {spec.until}.",
        cause="In so large a job, a rank may get too little data for a single step.",
        next="See why the script skips that place, or leave out --until.",
    )


def _phases(times: Times) -> list[Phase]:
    measured = SCRIPT_CPU, PAUSES
    return [
        Phase(name=name, mean_s=seconds, kind="measured" if name in measured else "simulated")
        for name, seconds in times.phases.items()
        if times.within[name] is None
    ]


def _started_processes(recording: Recording) -> int:
    return max(
        rank.finished.started_processes for rank in recording.ranks.values() if rank.finished
    )


def own_ranks_error(recording: Recording) -> RunError | None:
    """Refuse a launcher, which would pass although nothing has tested the ranks that it starts."""
    if recording.kinds or not _started_processes(recording):
        return None
    return RunError(
        code=ErrorCode.CANNOT_EMULATE,
        what="The script has started processes, but has not created a process group itself.",
        next="Give --script the code that each rank runs, as you would give it to torchrun.",
    )


def script_warnings(spec: Spec, recording: Recording, script: ScriptResult) -> Iterator[RunWarning]:
    """Yield the warnings about what the script has done."""
    if not recording.kinds:
        text = "No real rank has called init_process_group, so no communicator was tested."
        yield RunWarning(code="no-process-group", text=text)
    if _has_missed_until(spec, script):
        text = f"No real rank reached --until {spec.until}, so the script ran to its end."
        yield RunWarning(code="until-not-reached", text=text)
    if count := _started_processes(recording):
        text = (
            f"A rank has started {pluralize(count, 'process')}. The memory of child processes is "
            "not counted, and only those of multiprocessing see the emulated GPUs."
        )
        yield RunWarning(code="script-processes", text=text)
    if script.processes:
        most = max(script.processes, key=lambda row: row.count)
        text = (
            f"At {most.full_location}, the job starts a program {pluralize(most.count, 'time')}. "
            "What programs do with files and servers is not counted."
        )
        yield RunWarning(code="script-commands", text=text)
    if recording.attempts > 1:
        text = (
            f"emucoll started the script {recording.attempts} times, until the ranks that share "
            "files ran together. Each started from the same files, apart from those that C "
            "libraries or child processes had changed."
        )
        yield RunWarning(code="script-repeated", text=text)
    finished = [rank.finished for rank in recording.ranks.values() if rank.finished]
    if read := next((end.placeholder_read for end in finished if end.placeholder_read), None):
        text = f"{describe_placeholder_read(read)} What depends on them may differ in a real job."
        yield RunWarning(code="placeholder-values", text=text)
    if file := next((end.guessed_file for end in finished if end.guessed_file), None):
        text = (
            f"The script has read files of ranks that did not run, such as {short_path(file)}. "
            "Their contents were guessed from the files of real ranks."
        )
        yield RunWarning(code="guessed-files", text=text)
    if wrong := next((call for call in script.collectives if call.overflows), None):
        text = (
            f"The result of the reduction at {wrong.full_location} overflows its type among "
            f"{wrong.group_size:,} ranks, and the script goes on with it. Use a wider type, or "
            "divide first."
        )
        yield RunWarning(code="overflow", text=text)
    elif overflow := next((ending.overflow for ending in finished if ending.overflow), None):
        text = f"The result of the reduction at {name_caller(overflow)} overflows its type."
        yield RunWarning(code="overflow", text=text)
    if lock := next((lock for lock in script.locks if not lock.is_local), None):
        yield RunWarning(code="shared-lock", text=_describe_lock(lock))
    calls = script.calls
    if lines := list(dict.fromkeys(call.location for call in calls if call.answer == "guessed")):
        more = f" and {pluralize(len(lines) - 1, 'other line')}" if len(lines) > 1 else ""
        text = (
            f"The answers at {lines[0]}{more} were guessed. What the script computes from them may "
            "differ in a real job."
        )
        yield RunWarning(code="guessed-answers", text=text)


def _describe_lock(lock: ScriptLock) -> str:
    text = (
        f"At {lock.full_location}, {lock.ranks:,} ranks take turns under a lock on {lock.file}, "
        "which is on shared storage."
    )
    if not lock.seconds:
        return f"{text} A turn is too short to be measured, so the time leaves their wait out."
    return (
        f"{text} Each holds it for {format_duration(lock.held_s)}, so the last waits for "
        f"{format_duration(lock.seconds)}. That wait was not compared with any timeout."
    )


def summarize(
    spec: Spec, recording: Recording, has_finished: bool, cluster: ClusterTime | None = None
) -> ScriptResult:
    """Return what the script has done. Without `cluster`, the rows have no simulated times."""
    ranks = list(_real_ranks(spec, recording))
    names = recording.name_kinds()
    script = ScriptResult(
        name=spec.label,
        torch_version=recording.torch_version,
        real_ranks=sorted(recording.ranks),
        ranks=ranks,
        groups=list(_groups(recording, names, cluster)),
        collectives=_collectives(recording, names, cluster),
        store_calls=_store_calls(recording, cluster),
        storage=cluster.recorded.storage.rows(cluster.storage_s()) if cluster else [],
        locks=_locks(cluster) if cluster else [],
        processes=_processes(recording, cluster) if cluster else None,
        imports=imported_files(recording),
        steps=summarize_steps(recording, cluster) if cluster else None,
        busy_lines=_busy_lines(recording.ranks),
        files=_own_files(recording),
        unseen_branches=recording.unseen_branches,
    )
    if not has_finished:
        return script
    middle = (len(ranks) - 1) // 2
    typical = sorted(ranks, key=lambda rank: rank.cpu_s)[middle].rank
    by_memory = sorted(ranks, key=lambda rank: rank.peak_rss_bytes)
    fullest_gpu = max(ranks, key=lambda rank: rank.peak_gpu_bytes)
    return replace(
        script,
        typical_busy_lines=_busy_lines({typical: recording.ranks[typical]}),
        memory_lines=_memory_lines(recording, by_memory[-1].rank),
        typical_memory_lines=_memory_lines(recording, by_memory[middle].rank),
        gpu_memory_lines=_memory_lines(recording, fullest_gpu.rank, on_gpu=True),
        cpu_s=max(rank.cpu_s for rank in ranks),
        peak_rss_bytes=max(rank.peak_rss_bytes for rank in ranks),
        peak_gpu_bytes=fullest_gpu.peak_gpu_bytes,
    )


def _real_ranks(spec: Spec, recording: Recording) -> Iterator[RealRank]:
    hosts = spec.host_map
    for rank, record in sorted(recording.ranks.items()):
        if (finished := record.finished) is not None:
            yield RealRank(
                rank=rank,
                host=host_name(hosts.host_of(rank)),
                why=record.why,
                cpu_s=finished.elapsed.cpu_s,
                import_cpu_s=finished.import_cpu_s,
                emulation_cpu_s=finished.emulation_cpu_s,
                peak_rss_bytes=finished.peak_rss_bytes,
                peak_gpu_bytes=finished.peak_gpu_bytes,
                connection_gpu_bytes=sum(use.connection_bytes for use in finished.gpus.values()),
                stopped_at=describe_caller(stop)["location"]
                if (stop := finished.stopped_at)
                else None,
            )


def _groups(
    recording: Recording, names: dict[KindKey, str], cluster: ClusterTime | None
) -> Iterator[ScriptGroups]:
    events = (event for rank in recording.ranks.values() for event in rank.events.values())
    used = {recording.kind_of[event.group] for event in events}
    for kind, created in recording.kinds.items():
        if size := max(created.sizes, default=0):
            yield ScriptGroups(
                **describe_caller(kind.stack),
                kind=names[kind],
                backend=kind.backend,
                init=created.init,
                count=created.count if created.is_called_by_all else recording.nranks // size,
                size=size,
                is_used=kind in used,
                communicators=cluster.communicators(kind) if cluster else None,
                seconds=cluster.groups_s(kind) if cluster else None,
            )


def _worst(recording: Recording, event: Event) -> Verdict:
    verdict = max(event.verdicts, key=lambda each: each.trust, default=Verdict())
    if (trust := recording.final_trust(verdict.trust)) > verdict.trust:
        return Verdict(trust, _AFTER_REFUTATION)
    return verdict


def _collectives(
    recording: Recording, names: dict[KindKey, str], cluster: ClusterTime | None
) -> list[ScriptCollective]:
    rows: dict[tuple[object, ...], ScriptCollective] = {}
    received_bytes: dict[tuple[object, ...], float] = defaultdict(float)
    callers = {}
    for rank, record in recording.ranks.items():
        calls: Counter[tuple[object, ...]] = Counter()
        seconds: dict[tuple[object, ...], float] = {}
        for event in record.events.values():
            if event.stack not in callers:
                callers[event.stack] = describe_caller(event.stack)
            line, verdict = callers[event.stack], _worst(recording, event)
            kind, size = names[recording.kind_of[event.group]], len(recording.members[event.group])
            key = (event.op, line["location"], line["user_location"], kind, size, event.nbytes)
            calls[key] += 1
            row = rows.get(key) or ScriptCollective(
                **line,
                op=event.op,
                group=kind,
                group_size=size,
                bytes=event.nbytes,
                calls=0,
                answer="exact",
            )
            if verdict.trust > _ANSWERS.index(row.answer):
                row = replace(row, answer=_ANSWERS[verdict.trust], reason=verdict.reason)
            if record.finished and event.stack in record.finished.unnoticed_overflows:
                row = replace(row, overflows=True)
            if event.connects_peers:
                row = replace(row, connected_peers=size - 1)
            if cluster is not None:
                seconds[key] = seconds.get(key, 0.0) + cluster.event_s(event)
                row = replace(row, seconds=max(row.seconds or 0.0, seconds[key]))
            received_bytes[key] += _mean_received_bytes(event, size) * recording.ranks_like(rank)
            rows[key] = replace(row, calls=max(row.calls, calls[key]))
    return [replace(row, received_bytes=round(received_bytes[key])) for key, row in rows.items()]


def _mean_received_bytes(event: Event, group_size: int) -> float:
    """Return the size of a call's result, on average over the members of its group."""
    if event.op in _SENDING:
        return 0
    return event.nbytes / group_size if event.op in _RECEIVED_ONCE else event.nbytes


def _store_calls(recording: Recording, cluster: ClusterTime | None) -> list[ScriptStoreCall]:
    unlisted_s = cluster.store_s() if cluster else {}
    rows: dict[tuple[object, ...], ScriptStoreCall] = {}
    for rank, record in recording.ranks.items():
        weight = recording.ranks_like(rank)
        for (op, stack), use in record.store_uses.items():
            line = describe_caller(stack)
            row = rows.get(key := (op, line["location"], line["user_location"])) or ScriptStoreCall(
                **line, op=op, calls=0, requests=0, bytes=0, answer="exact"
            )
            trust = max(Trust(_ANSWERS.index(row.answer)), recording.final_trust(use.trust))
            if (op, stack) in unlisted_s:  # the time of all ranks counts once
                row = replace(row, seconds=(row.seconds or 0.0) + unlisted_s.pop((op, stack)))
            rows[key] = replace(
                row,
                calls=max(row.calls, use.calls),
                requests=row.requests + use.calls * weight,
                bytes=row.bytes + use.nbytes * weight,
                answer=_ANSWERS[trust],
                overwrite=row.overwrite or use.overwrite,
            )
    return [
        replace(row, requests=round(row.requests), bytes=round(row.bytes)) for row in rows.values()
    ]


def _locks(cluster: ClusterTime) -> list[ScriptLock]:
    rows = (
        ScriptLock(
            **describe_caller(turns.lock.stack),
            file=short_path(turns.lock.path),
            is_local=turns.lock.is_local,
            ranks=turns.ranks,
            held_s=turns.held_s,
            seconds=turns.seconds,
        )
        for turns in cluster.recorded.locks
    )
    return sorted(rows, key=lambda row: -row.seconds)


def _processes(recording: Recording, cluster: ClusterTime) -> list[ScriptProcesses]:
    lines: dict[str, LineFields] = {}
    counts: dict[str, Counter[int]] = defaultdict(Counter)
    for rank, record in recording.ranks.items():
        for stack, count in record.finished.commands.items() if record.finished else ():
            line = describe_caller(stack)
            lines[line["location"]] = line
            counts[line["location"]][rank] += count
    rows = []
    for location, line in lines.items():
        by_real_rank = [counts[location][rank] for rank in recording.ranks]
        rows.append(ScriptProcesses(**line, count=cluster.recorded.storage.total(by_real_rank)))
    return rows


def _own_files(recording: Recording) -> list[str]:
    finished = (rank.finished for rank in recording.ranks.values() if rank.finished)
    files = {file for each in finished for file in each.module_files}
    return sorted(short_path(file) for file in files if is_users_own(file) and os.path.isfile(file))


def _busy_lines(records: Mapping[int, RankRecording]) -> list[BusyLine]:
    busiest: dict[str, BusyLine] = {}
    for rank, record in records.items():
        samples = record.finished.samples if record.finished else {}
        totals: Counter[str] = Counter()
        heaviest: dict[str, Stack] = {}
        for stack, sample in sorted(samples.items(), key=lambda item: item[1].cpu_s):
            location = describe_line(stack)["location"]
            totals[location] += sample.cpu_s  # type: ignore[assignment]
            heaviest[location] = stack
        for location, cpu_s in totals.most_common(_BUSY_LINES):
            if location not in busiest or cpu_s > busiest[location].cpu_s:
                line = describe_line(heaviest[location])
                busiest[location] = BusyLine(**line, rank=rank, cpu_s=cpu_s)
    return sorted(busiest.values(), key=lambda line: -line.cpu_s)[:_BUSY_LINES]


def _memory_lines(recording: Recording, rank: int, on_gpu: bool = False) -> list[MemoryLine]:
    finished = recording.ranks[rank].finished
    assert finished is not None
    lines: dict[str, LineFields] = {}
    grown_bytes: Counter[str] = Counter()
    for stack, sample in finished.samples.items():
        if nbytes := sample.grown_gpu_bytes if on_gpu else sample.grown_bytes:
            line = describe_caller(stack)
            lines[line["location"]] = line
            grown_bytes[line["location"]] += nbytes
    return [
        MemoryLine(**lines[location], rank=rank, bytes=nbytes)
        for location, nbytes in grown_bytes.most_common(_BUSY_LINES)
    ]
