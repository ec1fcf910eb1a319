"""Carries out a spec with `--real bootstrap`."""

import time
from collections.abc import Callable

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import format_duration
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.stacks import Stacks
from emucoll.harness.results.storage import prepare_directory
from emucoll.harness.runtime.library import symbols
from emucoll.harness.runtime.library.bootstrap import resources
from emucoll.harness.runtime.library.bootstrap.execute import NO_LIMIT, Execution, Runner
from emucoll.harness.runtime.library.bootstrap.link import link
from emucoll.harness.runtime.library.bootstrap.protocol import Advance
from emucoll.harness.runtime.library.bootstrap.result import failed_result, finished_result
from emucoll.harness.runtime.library.bootstrap.sharing import (
    Array,
    LibraryFailed,
    Sharing,
    find_sharing,
    make_job,
    records_array,
    require_success,
)
from emucoll.harness.runtime.library.environment import (
    environment_warnings,
    rank_variables,
    users_variables,
)
from emucoll.harness.runtime.library.result import save_with_logs
from emucoll.harness.runtime.ranks.stack_dump import offer_stacks
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.run import NO_ALLGATHER, Spec
from emucoll.harness.spec.topology import host_topology
from emucoll.machine import free_memory, read_machine

_USABLE_SHARE_OF_MEMORY = 0.9
_DEADLINE_FACTOR = 5
"""How many times slower than expected a run may be before the default deadline ends it."""
_NO_STACKS = (
    "A run with --real bootstrap is under way, whose ranks are not processes. If they hang, it "
    "ends at once and shows their stacks."
)


def run(spec: Spec, progress: Progress) -> RunResult:
    """Run the spec and return its result. Raises UsageError if the run is impossible; every other
    failure is described in the result.
    """
    stacks = offer_stacks(lambda answer: answer(Stacks(unavailable=_NO_STACKS)))
    with lock_directory(spec.out), stacks:
        runner = prepare(spec, progress.note)
        if spec.out is not None:
            prepare_directory(spec.out)
        arrays: tuple[Array, ...] = ()
        try:
            roots, record_bytes = spec.roots or 1, spec.record_bytes or 0
            sharing = find_sharing(runner, roots, record_bytes)
            arrays = sharing.arrays_for(spec.nranks, roots, record_bytes)
            execution = _execute(runner, sharing, arrays, progress)
            require_success(execution, arrays, sharing.ring)
            result, times = finished_result(runner, execution, arrays, sharing.ring)
        except LibraryFailed as failure:
            execution, times = failure.execution, {}
            result = failed_result(runner, execution, arrays)
        result.warnings[:0] = environment_warnings(spec, runner.topology)
        if spec.out is not None:
            save_with_logs(result, times, execution.logs, spec.out)
        return result


def prepare(spec: Spec, note: Callable[[str], None]) -> Runner:
    """Link the library, and return what runs it. `note` reports slow steps. Raises UsageError."""
    assert spec.library is not None
    assert spec.cluster is not None
    if users_variables().get("NCCL_OOB_NET_ENABLE", "0") != "0":
        raise UsageError(
            "--real bootstrap simulates only TCP sockets, so unset NCCL_OOB_NET_ENABLE",
            error_code=ErrorCode.UNSUPPORTED_OPTION,
        )
    cluster = find_cluster(spec.cluster, spec.nranks)
    free_bytes = free_memory(read_machine())
    max_rss_bytes = 2**62 if free_bytes is None else int(free_bytes * _USABLE_SHARE_OF_MEMORY)
    records = records_array(spec.record_bytes or 0)._replace(mode="gathered")
    resources.require_memory((records,), spec.nranks, 1, max_rss_bytes)
    program = link(spec.library, spec.roots or 1, note)
    if spec.record_bytes and not program.has_all_gather:
        raise symbols.rejection(
            spec.library, "--record-bytes needs its function bootstrapAllGather, which it lacks"
        )
    topology = host_topology(spec.host_map.most)
    return Runner(
        spec=spec,
        program=program,
        costs=cluster.costs(),
        nofile=cluster.limits.nofile or NO_LIMIT,
        max_rss_bytes=max_rss_bytes,
        topology=topology,
        variables=rank_variables(spec, topology),
    )


def _execute(
    runner: Runner, sharing: Sharing, arrays: tuple[Array, ...], progress: Progress
) -> Execution:
    """Run the user's own job, after saying how long that will take."""
    spec, roots = runner.spec, runner.spec.roots or 1
    stops_at_ring = spec.allgather == NO_ALLGATHER
    # The ranks stop before they fill the arrays of their AllGathers.
    used = () if stops_at_ring else arrays
    resources.require_memory(used, spec.nranks, roots, runner.max_rss_bytes)
    messages = None
    if not stops_at_ring:
        messages = resources.expected_messages(sharing, spec.nranks, bool(spec.record_bytes))
    deadline_s = spec.deadline_s
    if messages and (seconds := resources.expected_seconds(runner, sharing, messages)):
        progress.note(
            f"The library's AllGathers need about {messages / 1e6:,.0f} million messages, which "
            f"will take roughly {format_duration(seconds)}. With --allgather none, the ranks stop "
            "when the ring has formed."
        )
        if deadline_s == Spec(nranks=1).deadline_s:
            deadline_s = max(deadline_s, _DEADLINE_FACTOR * seconds)
    job = make_job(arrays, spec.nranks, roots)
    job = job._replace(stops_at_ring=stops_at_ring, is_preliminary=False)
    # The number of messages depends on the algorithm, but each rank must get all records.
    expected_bytes = (sharing.bytes_per_peer + (spec.record_bytes or 0)) * spec.nranks**2
    return runner.execute(job, deadline_s, _ProgressBar(progress, spec.nranks, expected_bytes).show)


class _ProgressBar:
    """Shows the stage that the slowest ranks are in."""

    def __init__(self, progress: Progress, nranks: int, expected_bytes: float) -> None:
        self._progress, self._nranks, self._bytes = progress, nranks, max(1.0, expected_bytes)
        self._gathering_since: tuple[float, int] | None = None

    def show(self, advance: Advance) -> None:
        for stage, ranks in (("starting", advance.started), ("forming", advance.formed)):
            if ranks < self._nranks:
                detail = f"{ranks:,} of {self._nranks:,} ranks"
                self._progress.step(stage, ranks / self._nranks, detail, None)
                return
        now, sent = time.monotonic(), advance.bytes
        self._gathering_since = began, sent_before = self._gathering_since or (now, sent)
        left_s = None
        if sent_before < sent < self._bytes:
            left_s = (self._bytes - sent) * (now - began) / (sent - sent_before)
        share = min(0.99, sent / self._bytes)
        self._progress.step("gathering", share, f"{advance.messages:,} messages", left_s)
