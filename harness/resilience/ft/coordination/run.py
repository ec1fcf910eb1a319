"""Measure torchft's coordination at each size, and find how its costs grow and what limits them."""

from collections.abc import Sequence
from statistics import median

from emucoll.errors import HarnessError
from emucoll.harness.exit_codes import OK, WRONG
from emucoll.harness.formatting import pluralize
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.coordination.findings import (
    DEAD_AFTER_S,
    find_breaking_point,
    laws_of,
)
from emucoll.harness.resilience.ft.coordination.measure import (
    NoView,
    OutOfTime,
    ProgressCallback,
    measure,
)
from emucoll.harness.resilience.ft.coordination.members import LARGEST_REPLY_BYTES, view_bytes
from emucoll.harness.resilience.ft.coordination.schema import (
    CoordinationResult,
    Limit,
    Point,
    Round,
)
from emucoll.harness.resilience.ft.coordination.spec import (
    CoordinationSpec,
    MachineResources,
    Size,
    check,
    check_resources,
    sizes_of,
)
from emucoll.harness.resilience.ft.torchft_process import run_torchft_server
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.runtime.external.torchft import Lighthouse
from emucoll.harness.runtime.preflight.machine import read_machine
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.calibrate.background_load import BackgroundLoad
from emucoll.harness.spec.units import format_time

MAX_LOAD_OF_OTHERS = 0.1
"""The share of the cores' time that other processes may take before the result carries a
warning.
"""


def measure_coordination(
    spec: CoordinationSpec, progress: Progress
) -> tuple[CoordinationResult, int]:
    """Measure all sizes. Return the result and the exit code. Raises UsageError, HarnessError."""
    check(spec)
    with run_torchft_server(spec.torchft, Lighthouse(1)) as lighthouse:
        release = lighthouse.release
    machine = read_machine()
    room = MachineResources(machine.nofile_hard, machine.memory_available_bytes)
    check_resources(spec, room, release.has_handles)
    environment = read_environment(LOOP)
    others = BackgroundLoad()
    sizes = sizes_of(spec)
    points: list[Point] = []
    for index, size in enumerate(sizes):
        here = f"{size.replicas} x {size.ranks} ranks"

        def report(what: str, done: float = index / len(sizes), here: str = here) -> None:
            progress.step("asking torchft", done, f"{here}: {what}", None)

        points.append(_measure_point(spec, size, release.has_handles, points, report))
    failed = [point for point in points if not point.ok]
    result = CoordinationResult(
        kind="measured",
        spec=spec,
        environment=environment,
        ok=not failed,
        error=_error(failed, len(points)),
        warnings=_warnings(others.share()),
        release=release.name,
        points=points,
        laws=laws_of(points),
        breaks=find_breaking_point(points, release.has_handles),
    )
    return result, WRONG if failed else OK


def _measure_point(
    spec: CoordinationSpec,
    size: Size,
    has_handles: bool,
    before: Sequence[Point],
    report: ProgressCallback,
) -> Point:
    """Measure one size. Where that fails, the returned point says why.

    `before` are the points measured so far: a size is not tried if a smaller one already ran out of
    time.
    """
    view = view_bytes(size.replicas, size.ranks, has_handles)

    def failed(limit: Limit, error: str, cause: str | None = None) -> Point:
        """Return a point without measurements."""
        return Point(
            **size._asdict(),
            ok=False,
            view_bytes=view,
            bytes=view * size.replicas,
            limit=limit,
            error=error,
            cause=cause,
        )

    for point in before:
        if point.limit == "time" and point.replicas <= size.replicas and point.ranks <= size.ranks:
            smaller = f"{pluralize(point.replicas, 'replica')} of {pluralize(point.ranks, 'rank')}"
            return failed("time", f"not tried: {smaller} had no view in time already")
    try:
        return _summarize_rounds(size, view, measure(spec, size, report))
    except OutOfTime:
        return failed(
            "time",
            f"no view within {format_time(spec.deadline_s)}",
            "the managers' logs report no error: this machine may be too slow for so many; "
            "a longer --deadline gives them more time",
        )
    except NoView as error:
        found, takes, said = view, LARGEST_REPLY_BYTES, ""
        if error.refused is not None and error.refused.found_bytes is not None:
            found, takes = error.refused.found_bytes, error.refused.limit_bytes or takes
            said = f": {error.refused.why!r}"
        if found <= takes:
            return failed("process", f"no view: {error}")
        return failed(
            "view",
            f"no view: the lighthouse answers with {found} bytes, and managers take {takes}",
            f"the answer tells every manager of all {size.replicas * size.ranks} ranks; one that "
            f"refuses it says so in its log alone{said}. Its ranks wait until they time out",
        )
    except HarnessError as error:
        return failed("process", f"no view: {error}")


def _summarize_rounds(size: Size, view: int, rounds: list[Round]) -> Point:
    """Summarize the rounds of one size. `view` is the calculated size of a view in bytes."""
    managers_s = [each.manager_cpu_s for each in rounds if each.manager_cpu_s is not None]
    heartbeat_s = max(each.heartbeat_s for each in rounds)
    return Point(
        **size._asdict(),
        ok=True,
        round_s=median(each.round_s for each in rounds),
        cpu_s=median(
            each.lighthouse_cpu_s + size.managers * (each.manager_cpu_s or 0.0) for each in rounds
        ),
        lighthouse_cpu_s=median(each.lighthouse_cpu_s for each in rounds),
        manager_cpu_s=median(managers_s) if managers_s else None,
        heartbeat_s=heartbeat_s,
        view_bytes=view,
        bytes=view * size.replicas,
        rounds=rounds,
        limit="heartbeat" if heartbeat_s > DEAD_AFTER_S else None,
    )


def _error(failed: Sequence[Point], of: int) -> RunError | None:
    """Summarize the failed sizes. `of` is the number of all sizes. Return None if none failed."""
    if not failed:
        return None
    first = failed[0]
    return RunError(
        what=f"{len(failed)} of {of} sizes had no view; the first: {first.replicas} replicas of "
        f"{first.ranks} ranks",
        evidence=first.error,
        cause=first.cause,
    )


def _warnings(others: float) -> list[RunWarning]:
    """Warn if other processes took more than MAX_LOAD_OF_OTHERS, a share, of the cores' time."""
    if others <= MAX_LOAD_OF_OTHERS:
        return []
    text = (
        f"other processes took {others:.0%} of the cores' time: this made rounds and heartbeats "
        "slower, and CPU times somewhat higher"
    )
    return [RunWarning(code="busy", text=text)]
