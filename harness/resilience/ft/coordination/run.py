"""Measure torchft's coordination at each size, and find how its costs grow and what limits them."""

from collections.abc import Sequence
from functools import partial
from statistics import median

from msgspec.structs import replace

from emucoll.errors import ErrorCode, HarnessError
from emucoll.harness.exit_codes import OK, WRONG
from emucoll.harness.formatting import as_sentence, pluralize
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.coordination.findings import (
    DEAD_AFTER_S,
    find_breaking_point,
    fit_all_series,
)
from emucoll.harness.resilience.ft.coordination.measure import (
    NoView,
    OutOfTime,
    ProgressCallback,
    measure_size,
)
from emucoll.harness.resilience.ft.coordination.members import LARGEST_REPLY_BYTES, view_bytes
from emucoll.harness.resilience.ft.coordination.schema import CoordinationResult, Point, Round
from emucoll.harness.resilience.ft.coordination.spec import (
    CoordinationSpec,
    MachineResources,
    Size,
    all_sizes,
    check,
    check_resources,
)
from emucoll.harness.resilience.ft.spec import describe_size
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.runtime.external.torchft import Lighthouse, run_torchft_server
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.calibrate.background_load import BackgroundLoad
from emucoll.harness.spec.units import format_time
from emucoll.machine import read_machine

MAX_LOAD_OF_OTHERS = 0.1
"""The share of the cores' time that other processes may take before the result carries a
warning.
"""


def measure_coordination(
    spec: CoordinationSpec, progress: Progress
) -> tuple[CoordinationResult, int]:
    """Measure all sizes. Return the result and the exit code. Raises UsageError, HarnessError."""
    check(spec)
    # Start a lighthouse once, only to learn which release of torchft this is.
    with run_torchft_server(spec.torchft, Lighthouse(required=1)) as lighthouse:
        release = lighthouse.release
    machine = read_machine()
    resources = MachineResources(machine.nofile_hard, machine.memory_available_bytes)
    check_resources(spec, resources, release.has_handles)
    environment = read_environment(LOOP)
    background_load = BackgroundLoad()  # measures the CPU that other processes take from now on
    sizes = all_sizes(spec)
    points: list[Point] = []
    for index, size in enumerate(sizes):
        report = partial(_report_progress, progress, size, index / len(sizes))
        points.append(_measure_point(spec, size, release.has_handles, points, report))
    failed = [point for point in points if not point.ok]
    result = CoordinationResult(
        kind="measured",
        spec=spec,
        environment=environment,
        ok=not failed,
        error=_summarize_failures(failed, len(points)) if failed else None,
        warnings=_load_warnings(background_load.share()),
        release=release.name,
        points=points,
        laws=fit_all_series(points),
        breaks=find_breaking_point(points, release.has_handles),
    )
    return result, WRONG if failed else OK


def _report_progress(progress: Progress, size: Size, share_done: float, activity: str) -> None:
    detail = f"{describe_size(size.replicas, size.ranks)}: {activity}"
    progress.step("measuring torchft", share_done, detail, time_left_s=None)


def _measure_point(
    spec: CoordinationSpec,
    size: Size,
    has_handles: bool,
    earlier_points: Sequence[Point],
    report: ProgressCallback,
) -> Point:
    """Measure one size. Where that fails, the returned point has the reason. A size is not tried if
    a smaller one among `earlier_points` ran out of time.
    """
    reply_bytes = view_bytes(size.replicas, size.ranks, has_handles)
    # The lighthouse sends the view to each replica's manager, so `bytes` is that of all answers.
    unmeasured = Point(
        **size._asdict(), ok=False, view_bytes=reply_bytes, bytes=reply_bytes * size.replicas
    )
    for point in earlier_points:
        is_smaller = point.replicas <= size.replicas and point.ranks <= size.ranks
        if is_smaller and point.limit == "time":
            smaller = describe_size(point.replicas, point.ranks)
            message = f"This size was skipped, because {smaller} already got no quorum in time."
            return replace(unmeasured, limit="time", error=message)
    try:
        return _with_measurements(unmeasured, measure_size(spec, size, report))
    except OutOfTime:
        return replace(
            unmeasured,
            limit="time",
            error=f"No quorum arrived within {format_time(spec.deadline_s)}.",
            cause="The managers' logs report no error, so this machine may be too slow for this "
            "size. Raise --deadline to give it more time.",
        )
    except NoView as error:
        return _with_failure(unmeasured, error)
    except HarnessError as error:
        return replace(
            unmeasured, limit="process", error=as_sentence(f"No quorum arrived: {error}")
        )


def _with_failure(point: Point, error: NoView) -> Point:
    """Return the point with the reason for a failed round: a view that is too large, or else the
    failure of a process. Sizes in a manager's log take precedence over calculated ones.
    """
    reply_bytes, limit_bytes, quote = point.view_bytes, LARGEST_REPLY_BYTES, ""
    # The log has sizes only if the manager refused a view as too large.
    if (logged := error.quorum_error) is not None and logged.found_bytes is not None:
        reply_bytes, limit_bytes = logged.found_bytes, logged.limit_bytes or limit_bytes
        quote = f": {logged.reason!r}"
    if reply_bytes <= limit_bytes:
        return replace(point, limit="process", error=as_sentence(f"No quorum arrived: {error}"))
    return replace(
        point,
        limit="view",
        error=f"No quorum arrived. The lighthouse answers with {reply_bytes} bytes, but managers "
        f"accept at most {limit_bytes} bytes.",
        cause=f"The answer to each manager lists all {point.replicas * point.ranks:,} ranks. A "
        f"manager that rejects it reports this only in its log{quote}. Its ranks wait until they "
        "time out.",
    )


def _with_measurements(point: Point, rounds: list[Round]) -> Point:
    """Return the point with the medians of these rounds, and their slowest heartbeat."""
    # `manager_cpu_s` is the mean over the real managers, and None if all are emulated.
    manager_cpus_s = [sample.manager_cpu_s for sample in rounds if sample.manager_cpu_s is not None]
    heartbeat_s = max(sample.heartbeat_s for sample in rounds)
    return replace(
        point,
        ok=True,
        round_s=median(sample.round_s for sample in rounds),
        cpu_s=median(
            sample.lighthouse_cpu_s + point.managers * (sample.manager_cpu_s or 0.0)
            for sample in rounds
        ),
        lighthouse_cpu_s=median(sample.lighthouse_cpu_s for sample in rounds),
        manager_cpu_s=median(manager_cpus_s) if manager_cpus_s else None,
        heartbeat_s=heartbeat_s,
        rounds=rounds,
        # torchft would count a manager as dead whose heartbeat takes that long.
        limit="heartbeat" if heartbeat_s > DEAD_AFTER_S else None,
    )


def _summarize_failures(failed: Sequence[Point], size_count: int) -> RunError:
    """Return the error that counts the failed sizes, and explains the first of them."""
    first = failed[0]
    return RunError(
        code=ErrorCode.RUNS_FAILED,
        what=f"no quorum arrived at {len(failed)} of {pluralize(size_count, 'size')}, first at "
        f"{describe_size(first.replicas, first.ranks)}",
        evidence=first.error,
        cause=first.cause,
    )


def _load_warnings(load_of_others: float) -> list[RunWarning]:
    """Warn if other processes took too large a share (`load_of_others`) of the cores' time."""
    if load_of_others <= MAX_LOAD_OF_OTHERS:
        return []
    text = (
        f"Other processes used {load_of_others:.0%} of this machine's CPU time. This made rounds "
        "and heartbeats slower, and CPU times somewhat higher."
    )
    return [RunWarning(code="busy", text=text)]
