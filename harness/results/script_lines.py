"""Traces the metrics of a script's run to the lines that cause them."""

from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Any

import msgspec

from emucoll.harness.results.program_lines import TRAFFIC, Quantity, SourceLine
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.script import ScriptLine, ScriptResult


class LineCost(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one line of a script adds to the metrics with one operation."""

    operation: str
    """A collective, a method of the store, `new_group` for any creation of process groups,
    `files`, `lock`, `subprocess`, `computation` or `allocation`.
    """
    location: str
    """The line, as `file:line`."""
    function: str
    code: str | None = None
    """The text of the line."""
    user_location: str | None = None
    """The line of your own code that led there."""
    groups: int = 0
    communicators: int | None = None
    collectives: int = 0
    collective_bytes: int = 0
    received_bytes: int = 0
    overflows: int = 0
    processes: int = 0
    requests: int = 0
    storage_bytes: int = 0
    storage_calls: int = 0
    same_path_changes: int = 0
    path: str | None = None
    """The first file or folder on shared storage that was used there."""
    is_path_of_all: bool = False
    """True if all ranks have used it."""
    cpu_s: float = 0.0
    """The measured CPU time of a real rank."""
    typical_cpu_s: float = 0.0
    """The same for the median of the real ranks."""
    simulated_s: float = 0.0
    """The simulated time on the cluster."""
    rss_bytes: int = 0
    """The measured growth of the largest real rank's memory."""
    typical_rss_bytes: int = 0
    """The same for the median of the real ranks."""
    gpu_bytes: int = 0
    """The growth of the fullest GPU's peak memory."""

    @property
    def store_s(self) -> float:
        """The simulated time, if it is that of requests to the store."""
        return self.simulated_s if self.requests else 0.0

    @property
    def storage_s(self) -> float:
        """The simulated time, if it is that of files."""
        return self.simulated_s if self.operation == "files" else 0.0


_TRAFFIC_BY_COUNT = {
    "script.groups": Quantity("groups", attrgetter("groups")),
    "script.collectives": Quantity("calls", attrgetter("collectives")),
    "script.collective_bytes": Quantity("bytes", attrgetter("collective_bytes")),
    "script.overflows": Quantity("overflows", attrgetter("overflows")),
    "script.processes": Quantity("processes", attrgetter("processes")),
    "store.requests": Quantity("requests", attrgetter("requests")),
    "storage.moved_bytes": Quantity("bytes", attrgetter("storage_bytes")),
    "storage.calls": Quantity("calls", attrgetter("storage_calls")),
}
SCRIPT_TRAFFIC = tuple(_TRAFFIC_BY_COUNT.values())
"""What `sweep` and `compare` list for each line."""
SCRIPT_QUANTITY_BY_COUNT = {
    **_TRAFFIC_BY_COUNT,
    "job.received_bytes": Quantity("bytes that all ranks receive", attrgetter("received_bytes")),
    "job.same_path_changes": Quantity(
        "changes to one shared path", attrgetter("same_path_changes")
    ),
    "job.store_s": Quantity("simulated time of the store", attrgetter("store_s"), "s"),
    "job.storage_s": Quantity("simulated time of the file system", attrgetter("storage_s"), "s"),
}
"""The counts that are sums over the lines."""
SCRIPT_QUANTITY_BY_METRIC = {
    **SCRIPT_QUANTITY_BY_COUNT,
    "script.cpu_s": Quantity("CPU time", attrgetter("cpu_s"), "s"),
    "job.typical_cpu_s": Quantity("CPU time of a typical rank", attrgetter("typical_cpu_s"), "s"),
    "script.peak_rss_bytes": Quantity("memory", attrgetter("rss_bytes"), "B"),
    "job.typical_rss_bytes": Quantity(
        "memory of a typical rank", attrgetter("typical_rss_bytes"), "B"
    ),
    "script.gpu_bytes": Quantity("memory on the GPU", attrgetter("gpu_bytes"), "B"),
    "total_s": Quantity("time", lambda line: line.cpu_s + line.simulated_s, "s"),
}


def traffic_by_line(result: RunResult) -> tuple[Sequence[Quantity], Sequence[SourceLine]]:
    """Return what is counted for each line of a run's program or script, and those lines."""
    if result.script is not None:
        return SCRIPT_TRAFFIC, line_costs(result.script)
    return ((), ()) if result.program is None else (TRAFFIC, result.program.calls)


def line_costs(script: ScriptResult) -> list[LineCost]:
    """Return the script's groups, collectives, requests, files and busy lines in one form."""
    return list(_line_costs(script))


def _line_costs(script: ScriptResult) -> Iterator[LineCost]:
    for groups in script.groups:
        made = {"groups": groups.count, "communicators": groups.communicators}
        yield _cost(groups, "new_group", groups.seconds, **made)
    for call in script.collectives:
        yield _cost(
            call,
            call.op,
            call.seconds,
            collectives=call.calls,
            collective_bytes=call.calls * call.bytes,
            received_bytes=call.received_bytes,
            overflows=int(call.overflows),
        )
    for request in script.store_calls:
        yield _cost(request, request.op, request.seconds, requests=request.requests)
    for row in script.storage:
        nbytes, calls = row.read_bytes + row.written_bytes, row.opens + row.metadata_calls
        shared = {"storage_bytes": nbytes, "storage_calls": calls, "path": row.first_path}
        counts = {} if row.is_local else shared | {"is_path_of_all": row.is_first_path_of_all}
        yield _cost(row, "files", row.seconds, same_path_changes=row.same_path_changes, **counts)
    for lock in script.locks:
        yield _cost(lock, "lock", lock.seconds)
    for started in script.processes or ():
        yield _cost(started, "subprocess", None, processes=started.count)
    for busy in script.busy_lines:
        yield _cost(busy, "computation", None, cpu_s=busy.cpu_s)
    for busy in script.typical_busy_lines or ():
        yield _cost(busy, "computation", None, typical_cpu_s=busy.cpu_s)
    for grown in script.memory_lines:
        yield _cost(grown, "allocation", None, rss_bytes=grown.bytes)
    for grown in script.typical_memory_lines:
        yield _cost(grown, "allocation", None, typical_rss_bytes=grown.bytes)
    for grown in script.gpu_memory_lines:
        yield _cost(grown, "allocation", None, gpu_bytes=grown.bytes)


def _cost(line: ScriptLine, operation: str, simulated_s: float | None, **amounts: Any) -> LineCost:
    return LineCost(
        operation=operation,
        location=line.location,
        function=line.function,
        code=line.code,
        user_location=line.user_location,
        simulated_s=simulated_s or 0.0,
        **amounts,
    )
