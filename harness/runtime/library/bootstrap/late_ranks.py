"""Describes the ranks that the others had to do without: those that were late, and those that
crashed.
"""

import numpy as np
import numpy.typing as npt

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import format_duration, pluralize, printable
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.library import logs
from emucoll.harness.runtime.library.bootstrap.execute import Execution
from emucoll.harness.runtime.library.bootstrap.protocol import NANOS_PER_S, State
from emucoll.harness.runtime.library.bootstrap.waits import Waits

_MIN_DELAY_S = 1.0
_MAX_LATE_RANKS = 16
UNFOLLOWED_LOOP = (
    "A loop of the library waits in a way that emucoll cannot follow, so a deadline in it would "
    "not have expired. It reads the clock only in some rounds, sleeps for less than 1 ms, or has "
    "too many rounds for this number of ranks."
)


def _duration(nanos: int) -> str:
    return format_duration(max(0, nanos) / NANOS_PER_S)


def describe_late_ranks(execution: Execution) -> str | None:
    """Return a clause about the few ranks that made their first connection long after all others,
    or had made none when the run ended. The library may stagger its ranks, so only a gap counts.
    """
    times, last = execution.ranks["first_connect_at"], int(execution.rows["now"].max())
    order = np.argsort(np.where(times > 0, times, last), kind="stable")
    candidates = order[-min(_MAX_LATE_RANKS, len(order) // 2) - 1 :]
    gaps = np.diff(np.where(times > 0, times, last)[candidates])
    if not len(gaps) or gaps.max() < _MIN_DELAY_S * NANOS_PER_S:
        return None
    late, gap = candidates[gaps.argmax() + 1 :], _duration(int(gaps.max()))
    verb = "first connected" if times[late].all() else "had still not connected"
    return f"{name_numbers('rank', sorted(late.tolist()))} {verb} {gap} after all other ranks"


def _ranks_in(execution: Execution, state: State) -> npt.NDArray[np.intp]:
    return np.flatnonzero(execution.ranks["state"] == state)


def describe_crashes(execution: Execution) -> str | None:
    """Return a clause about the ranks that --inject has made crash, if there are any."""
    if not len(crashed := _ranks_in(execution, State.CRASHED)):
        return None
    when = _duration(int(execution.ranks["now"][crashed].min()))
    return f"{name_numbers('rank', crashed.tolist())} crashed after {when}"


def has_lost_ranks(execution: Execution) -> bool:
    """Return whether a rank has crashed, or has noticed that another one never started."""
    return bool(np.isin(execution.ranks["state"], (State.CRASHED, State.FAILED)).any())


def explain_lost_ranks(execution: Execution) -> RunError:
    """Return whether and when the other ranks noticed that some had crashed or never started."""
    crashed, failed = _ranks_in(execution, State.CRASHED), _ranks_in(execution, State.FAILED)
    finished, waits = _ranks_in(execution, State.FINISHED), Waits(execution)
    now, others = execution.ranks["now"], execution.job.nranks - len(crashed) - len(waits.absent)
    crashed_at, lines, cause = 0 if waits.absent else int(now[crashed].min()), [], None
    absent = f"{name_numbers('rank', waits.absent)} never started" if waits.absent else None
    losses = ", ".join(filter(None, [absent, describe_crashes(execution)]))
    verdict = "no other rank noticed it"
    if len(failed):
        first, last = int(failed[now[failed].argmin()]), int(now[failed].max())
        verdict = (
            f"{len(failed):,} of {pluralize(others, 'other rank')} returned an error within "
            f"{_duration(last - crashed_at)} (simulated)"
        )
        lines.append(
            f"Rank {first} was the first to notice, after {_duration(now[first] - crashed_at)}. "
            "A rank that gets an error exits, which closes its connections."
        )
        if warnings := logs.read_warnings(execution.logs.get(execution.name_of(first), "")):
            cause = f"rank {first} warned: {printable(warnings[0])}"
    if len(finished):
        lines.append(f"{pluralize(len(finished), 'rank')} finished without needing it any more.")
    code, advice = ErrorCode.LIBRARY_ERROR, "No rank hangs. Try crashes at other times, too."
    if len(waits.ranks):
        code, advice = ErrorCode.HANG, "Give the wait in the stack of those ranks a deadline."
        verdict += f". {pluralize(len(waits.ranks), 'rank')} would wait forever"
        lines += waits.describe_groups()
    return RunError(
        code=code,
        what=f"{losses}, and {verdict}",
        rank=min([*waits.absent, *crashed.tolist()]),
        evidence="\n".join(lines) or None,
        cause=cause,
        next=advice,
        waiting=waits.listed(),
    )
