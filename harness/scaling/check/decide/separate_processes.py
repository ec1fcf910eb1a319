"""Compares the smallest simulation with a run in which every rank is a real process.

Simulated ranks share the seed of `hash()` and the state of installed packages. Real processes do
not, so they are the reference. But they also have another timing. To tell the two apart, the ranks
run over sockets in one worker as well: that has real time, but shares what a simulation shares.
"""

from collections import Counter
from typing import NamedTuple

from emucoll.errors import ErrorCode
from emucoll.harness.results.failures import has_met_limit
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.state_machine import Stage
from emucoll.harness.scaling.check.decide.findings import Findings, MissingRuns
from emucoll.harness.scaling.check.decide.programs import BEYOND_TIMING
from emucoll.harness.scaling.check.decide.records import RunRecord, has_crashed, is_refused
from emucoll.harness.scaling.check.evidence import Request
from emucoll.harness.scaling.check.spec import Run

_SEPARATE, _TOGETHER = "separate processes", "one process"
_MIN_DEADLINE_S, _START_S = 20.0, 5.0
_MAX_SIMULATED_S = 120.0
"""Sleeps take real time over sockets, so a job that waits longer is not run there."""
_SEPARATE_RUNS, _RUNS_TOGETHER = 4, 5
"""A call that is made by chance shows in just one of the two kinds of runs in at most 3 of 1,000
checks, counting the simulation.
"""
_SKEW = "uniform:200ms"
"""Far more than a call takes, so that the ranks arrive in another order with each seed."""
_WITHIN_PROCESS = ("lock", "socket")
"""These operations are no counted traffic, and packages often make them at their import."""
_SHARED = (
    "Unlike real processes, the ranks in one process share the seed of hash() for strings and "
    "bytes (PYTHONHASHSEED), and the state of installed packages."
)


class Count(NamedTuple):
    """Something that the ranks of a run do, such as the calls of an operation at one line."""

    unit: str
    place: str = ""


def judge_separate_processes(found: Findings, first: Run) -> None:
    """Let the check fail if only separate processes do, and keep it from passing if they make other
    calls than simulated ranks. Raises MissingRuns.
    """
    simulation = first.without_options("--start-skew")
    simulated = found.result("candidate", simulation, _SEPARATE)
    simulated_s, nranks = simulated.total_s or 0.0, first.spec.nranks
    if not simulated.ok or simulated_s > _MAX_SIMULATED_S:
        found.limits.append("The ranks did not run as separate processes, as they wait too long.")
        return
    computing_s = found.evidence.observed("candidate", simulation)[0].seconds
    deadline_s = max(_MIN_DEADLINE_S, _START_S + computing_s + simulated_s)
    run, together = _over_sockets(first, nranks, deadline_s), _over_sockets(first, 1, deadline_s)
    separate = found.result("candidate", run, _SEPARATE)
    works_together = separate.ok or found.result("candidate", together, _TOGETHER).ok
    if works_together and not separate.ok and not _has_raised(separate):
        # The processes may only be slow. Each does at most the work of the one with all ranks.
        work_s = found.evidence.observed("candidate", together)[0].seconds - simulated_s
        run = _over_sockets(first, nranks, deadline_s + nranks * max(1.0, work_s))
        has_hung = separate.error is not None and separate.error.code == ErrorCode.HANG
        separate = found.result("candidate", run, _SEPARATE)
        is_quick = found.evidence.observed("candidate", run)[0].seconds < deadline_s / 2
        if has_hung and separate.ok and is_quick:  # so it was no lack of time
            reason = f"The ranks hung in one of two runs like `{run.command()}`, as after a race."
            found.gaps.append(("differs-in-processes", reason))
    if separate.ok:
        _judge_counts(found, simulated, run, together)
    else:
        _judge_failure(found, run, works_together)


def _has_raised(result: RunResult) -> bool:
    """Return whether more time could not have helped. Over sockets, a hang is only a deadline."""
    hangs = ErrorCode.HANG, ErrorCode.WORKER_BLOCKED
    has_hung = result.error is not None and result.error.code in hangs
    return has_crashed(result) and _has_started(result) and not has_hung


def _has_started(result: RunResult) -> bool:
    """Return whether all processes have started. None runs the user's code before that."""
    return result.error is None or result.error.phase != Stage.LAUNCHING.value


def _over_sockets(first: Run, workers: int, deadline_s: float) -> Run:
    words = first.without_options("--world", "--cluster", "--start-skew").words
    options = "--workers", str(workers), "--deadline", f"{deadline_s:.0f}s"
    return Run(words=(*words, *options), spec=first.spec)


def _judge_failure(found: Findings, run: Run, works_together: bool) -> None:
    failure = found.result("candidate", run, _SEPARATE)
    has_base_worked = found.result("base", run, _SEPARATE).ok
    record = RunRecord(run, _SEPARATE, is_optional=True)
    has_run = _has_started(failure) and not (has_met_limit(failure) or is_refused(failure))
    is_due_to_processes = works_together and has_run
    if is_due_to_processes:
        record.cause = f"The same ranks finish in one process. {_SHARED}"
    reason = f"`{run.command()}` does not finish. {record.explain(failure)}"
    if has_base_worked and (is_due_to_processes or _has_raised(failure)):
        found.records.append(record.fill(found.evidence))
    elif has_base_worked:
        found.gaps.append(("less-checked", reason))
    elif is_due_to_processes:
        found.gaps.append(("differs-in-processes", f"In both revisions, {reason} {record.cause}"))
    else:
        found.limits.append(f"Real processes were not compared. In both revisions, {reason}")


def _judge_counts(found: Findings, simulated: RunResult, run: Run, together: Run) -> None:
    """Find a count that all runs in one process have, and no run of separate processes."""
    expected, seen = _counts(simulated), _counts(found.result("candidate", run, _SEPARATE))
    differing = [count for count in seen | expected if not _is_same(count, expected, seen)]

    # What changes with the timing or with the order of a set does so in one process, too.
    for seed in range(1, _RUNS_TOGETHER + 1):
        if differing:
            varied = together.with_options("--start-skew", _SKEW, "--seed", str(seed))
            if (result := found.result("candidate", varied, _TOGETHER)).ok:
                differing = [
                    each for each in differing if _is_same(each, expected, _counts(result))
                ]

    # The repeats keep their hash seeds, so only chance can bring them back to the simulation.
    repeats = found.evidence.results("candidate", run)
    for result in repeats:
        if result.ok:
            differing = [
                each for each in differing if not _is_same(each, expected, _counts(result))
            ]
    if not differing:
        return
    if len(repeats) < _SEPARATE_RUNS:
        raise MissingRuns(Request(_SEPARATE, (run,), ("candidate",)))
    count = differing[0]
    reason = (
        f"The number of {count.unit}{count.place} is {seen[count]:,} with separate processes, as "
        f"`{run.command()}` shows, but {expected[count]:,} in the simulation. {_SHARED}"
    )
    found.gaps.append(("differs-in-processes", reason))


def _counts(result: RunResult) -> Counter[Count]:
    """Return a program's calls by line, without its retries, or else the totals of the ranks."""
    counts = Counter[Count]()
    if result.program is None:
        for unit in ("requests", "messages", "connections", "bytes"):
            counts[Count(unit)] = getattr(result.work.ranks, unit) or 0
        return counts
    for call in result.program.calls:
        if call.operation not in _WITHIN_PROCESS:
            place = f" of {call.operation} at {call.location}"
            counts[Count("calls", place)] = call.calls - call.retries
            counts[Count("bytes", place)] = call.sent_bytes + call.received_bytes
    return counts


def _is_same(count: Count, one: Counter[Count], other: Counter[Count]) -> bool:
    fewer, more = sorted((one[count], other[count]))
    if count.unit == "bytes":  # addresses, ports and names differ in length
        return more <= BEYOND_TIMING * fewer
    return more == fewer
