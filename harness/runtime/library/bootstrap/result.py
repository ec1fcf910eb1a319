"""Turns what the C program has reported into the result of a run."""

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from emucoll.harness.formatting import format_duration
from emucoll.harness.results import schema
from emucoll.harness.results.library import Library, LibraryBootstrap, LibraryTable
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.library.bootstrap.execute import STORE, Execution, Runner
from emucoll.harness.runtime.library.bootstrap.failure import explain
from emucoll.harness.runtime.library.bootstrap.late_ranks import (
    UNFOLLOWED_LOOP,
    describe_late_ranks,
)
from emucoll.harness.runtime.library.bootstrap.protocol import NANOS_PER_S
from emucoll.harness.runtime.library.bootstrap.ring import Shape, find_wrong_neighbour
from emucoll.harness.runtime.library.bootstrap.sharing import Array
from emucoll.harness.runtime.library.environment import users_variables
from emucoll.harness.runtime.library.logs import distinct_warnings
from emucoll.harness.runtime.library.result import RankTimes, logged_warnings, new_result
from emucoll.harness.spec.faults import RankCrash
from emucoll.harness.spec.run import NO_ALLGATHER
from emucoll.net.base import LISTEN_BACKLOG
from emucoll.wire.nccl import version_text

WITNESSES = 4
"""The ranks that keep their own copy of a shared table which is not received directly."""
_LOG_FULL = "The ranks have logged more than 256 MiB, so their later warnings were not counted."
_NO_RING = (
    "The connections between the ranks were not verified, because even in small jobs the first "
    "connection of each rank does not form one ring. Only the AllGathers can verify them."
)


def failed_result(runner: Runner, execution: Execution, arrays: tuple[Array, ...]) -> RunResult:
    """Return the result of a run that has not finished. It has no figures."""
    result = new_result(runner.spec)
    result.error, result.exit_code = explain(runner, execution, arrays)
    return result


def finished_result(
    runner: Runner, execution: Execution, arrays: tuple[Array, ...], ring: Shape | None
) -> tuple[RunResult, RankTimes]:
    """Return the result, and each rank's seconds by phase."""
    result, ranks, roots = new_result(runner.spec), execution.ranks, execution.roots
    tables = [] if execution.job.stops_at_ring else _describe_tables(execution, arrays)
    result.ok = True
    result.wrong = 0 if tables else None
    is_ring_verified = ring is not None and find_wrong_neighbour(execution, ring) is None
    result.library = _describe_library(runner, execution, tables, is_ring_verified)
    result.warnings = [*logged_warnings(execution.logs), *_verification_warnings(execution, tables)]
    if not is_ring_verified and not tables:
        result.warnings.append(RunWarning(code="ring-not-verified", text=_NO_RING))
    if execution.ended.is_log_full:
        result.warnings.append(RunWarning(code="log-full", text=_LOG_FULL))
    result.warnings += _timing_warnings(runner, execution)
    store = replace(_work(execution.rows[-1:]), requests=int(execution.store["requests"]))
    result.work = schema.WorkByRole(
        ranks=_work(ranks),
        root=_work(roots, cpu_s=float(roots["cpu"].sum() / NANOS_PER_S)),
        store=store if STORE in execution.servers else None,
    )
    result.full_queues = [
        schema.FullQueue(
            who=execution.name_of(int(process)),
            backlog=_backlog(runner, is_store=process == len(execution.rows) - 1),
            dropped_syns=int(execution.rows["dropped_syns"][process]),
        )
        for process in np.flatnonzero(execution.rows["dropped_syns"])
    ]
    result.simulation = schema.Simulation(
        seconds=execution.seconds,
        cpu_s=execution.ended.cpu_s,
        peak_rss_bytes=execution.ended.rss_bytes,
        events=int(execution.rows["messages"].sum()),
    )
    return result, _add_times(result, execution)


def _timing_warnings(runner: Runner, execution: Execution) -> Iterator[RunWarning]:
    if late := describe_late_ranks(execution):
        yield RunWarning(code="late-ranks", text=f"The job was held up, because {late}.")
    if execution.ended.has_unfollowed_loop:
        yield RunWarning(code="loop-not-followed", text=UNFOLLOWED_LOOP)
    for crash in runner.spec.faults(RankCrash):
        finished = format_duration(execution.ranks["finished_at"][crash.rank] / NANOS_PER_S)
        text = f"--inject {crash} had no effect, because the rank had finished after {finished}."
        yield RunWarning(code="fault-too-late", text=text)


def _backlog(runner: Runner, *, is_store: bool) -> int:
    somaxconn = runner.costs.somaxconn
    return somaxconn if is_store else min(somaxconn, LISTEN_BACKLOG)


def _work(rows: npt.NDArray[np.void], cpu_s: float | None = None) -> Work:
    messages, size, connections = (int(rows[n].sum()) for n in ("messages", "bytes", "connections"))
    return Work(messages=messages, bytes=size, connections=connections, cpu_s=cpu_s)


def _describe_tables(execution: Execution, arrays: tuple[Array, ...]) -> list[LibraryTable]:
    nranks = execution.job.nranks
    described = [
        LibraryTable(
            record_bytes=table.record_bytes,
            verified_ranks=min(WITNESSES, nranks) if table.mode == "computed" else nranks,
            is_received=array.is_received,
        )
        for array, table, copies in zip(
            arrays, execution.job.tables, execution.ended.tables, strict=True
        )
        if array.has_records and copies.holders == nranks
        # An early array, such as NCCL's list of the numbers of all ranks, need not be gathered.
        if array.is_received or copies.is_made_late
    ]
    first = bool(execution.job.record_bytes)  # that of --record-bytes, which is gathered last
    return described[first:] + described[:first]


def _describe_library(
    runner: Runner, execution: Execution, tables: list[LibraryTable], is_ring_verified: bool
) -> Library:
    nranks = execution.job.nranks
    return Library(
        name=runner.program.name,
        version=version_text(execution.ended.version),
        digest=runner.program.digest,
        real_ranks=nranks,
        channels=None,
        timers={},
        clock="cpu",
        timings_line=None,
        cpu_s=execution.ended.cpu_s / nranks,
        peak_rss_bytes=execution.ended.rss_bytes // nranks,
        device_bytes=0,
        allgathers=[],
        largest_direct_bytes=0,
        gpu_calls={},
        variables=users_variables(),
        left_out=["network", "GPU", "RAS", "after bootstrap"],
        warnings=distinct_warnings(execution.logs.values()),
        bootstrap=LibraryBootstrap(
            chain=int(execution.rows["chain"].max()),
            root_descriptors=int(execution.roots["peak_descriptors"].max()),
            rank_descriptors=int(execution.ranks["peak_descriptors"].max()),
            tables=tables,
            is_ring_verified=is_ring_verified,
            servers=execution.servers,
            store_busy_s=float(execution.store["in_socket_calls"] / NANOS_PER_S),
            store_descriptors=int(execution.store["peak_descriptors"]),
        ),
    )


def _add_times(result: RunResult, execution: Execution) -> RankTimes:
    ranks, job = execution.ranks, execution.job
    formed, bootstrapped, finished = (
        ranks[name] / NANOS_PER_S for name in ("formed_at", "bootstrapped_at", "finished_at")
    )
    times = {"bootstrap": bootstrapped}
    if formed.all():
        times = {"formation": formed}
        if not job.stops_at_ring:
            times["allgathers"] = bootstrapped - formed
    if job.record_bytes:
        times["records"] = finished - bootstrapped
    result.total_s, result.mean_total_s = float(finished.max()), float(finished.mean())
    formation_s = float(formed.max()) if formed.all() else None
    result.formation = schema.Formation(name="library", seconds=formation_s, roots=job.roots)
    for name, seconds in times.items():
        p50_s, p99_s, max_s = map(float, np.percentile(seconds, (50, 99, 100)))
        mean_s = float(seconds.mean())
        result.phases.append(
            schema.Phase(
                name=name, mean_s=mean_s, p50_s=p50_s, p99_s=p99_s, max_s=max_s, kind="simulated"
            )
        )
    return times


def _verification_warnings(execution: Execution, tables: list[LibraryTable]) -> list[RunWarning]:
    """Return what the run could not verify, or could not do as it was asked."""
    job = execution.job
    if job.stops_at_ring:
        if execution.ranks["formed_at"].all() or job.nranks == 1:
            return []
        text = (
            f"--allgather {NO_ALLGATHER} had no effect, because emucoll has found no array in "
            "which the ranks gather records. They ran their whole bootstrap."
        )
        return [RunWarning(code="ring-not-recognized", text=text)]
    if any(table.verified_ranks == job.nranks for table in tables):
        return []
    text = (
        "No data was verified, because emucoll has found no array in which each rank collects a "
        "record of every rank. With --record-bytes, the ranks also gather records that it knows."
    )
    if tables:
        text = (
            f"The gathered records were verified on only {WITNESSES} ranks. The other ranks share "
            "their arrays, and the library does not receive the records directly into them."
        )
    return [RunWarning(code="partly-verified", text=text)]
