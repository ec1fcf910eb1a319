"""Describe the state of ranks, on real processes and in virtual time: which peer a rank waits for,
how it failed, and the phases outside of its initialization.
"""

import heapq
import os
import traceback
from array import array
from collections import Counter
from collections.abc import Mapping, Sequence, Set
from itertools import compress, islice
from operator import attrgetter, not_

from emucoll import programs, watchdog
from emucoll.errors import (
    ConnectionClosed,
    DeadlineExceeded,
    EmucollError,
    NetworkError,
    RemoteProtocolError,
)
from emucoll.harness.results.vitals import MAX_SLOWEST, Lateness, SlowMember
from emucoll.harness.runtime import layer, private_files
from emucoll.harness.runtime.rpc.messages import RankFailed, WaitingRanks
from emucoll.loading import find_users_line
from emucoll.plans.steps import Front
from emucoll.programs.watchdog import Blocked
from emucoll.rank import Rank
from emucoll.source_files import is_users_file
from emucoll.spans import peer_number
from emucoll.trace import IDLE, Trace

NEVER_STARTED = "never-started"
"""The phase of a rank that an injected fault keeps from starting."""
EXTERNAL = "external"
"""The phase of a rank that is another program."""
ADMISSION = "admission"
"""The phase in which a rank waits for its place in the start window."""
START_SKEW = "start-skew"
"""The phase in which a rank is made to start late on purpose."""
CRASHED = "crashed"
"""The phase of a rank that an injected fault has ended."""
DOWNTIME = "downtime"
"""In a profile, the time until a fault strikes, and until its process is back."""
DONE = "done"
"""The phase of a rank that has finished."""
BEFORE_CHECK_IN = (
    "bootstrap",
    "bootstrap.create",
    "bootstrap.create_store",
    "bootstrap.delay",
    IDLE,
    ADMISSION,
    START_SKEW,
    NEVER_STARTED,
    EXTERNAL,
)
"""The phases of ranks that have not contacted a server of the formation yet. The phases of a
framework's start-up are such phases too.
"""
MAX_TRACEBACK_LINES = 100
_STAND_INS = (
    *(
        os.path.dirname(str(package.__file__)) + os.sep
        for package in (programs, layer, private_files)
    ),
    watchdog.__file__,
)
"""The files that stand in for C++ or the kernel, whose frames a traceback would not show either."""
_FAILURE_KINDS = (
    (ConnectionClosed, "closed"),  # before its base class, RemoteProtocolError
    (NetworkError, "network"),
    (DeadlineExceeded, "silent"),
    (RemoteProtocolError, "protocol"),
    (Blocked, "blocked"),
)


def count_phases(
    ranks: Sequence[Rank], totals: Sequence[float], names: Sequence[str]
) -> Counter[str]:
    """Return the number of ranks in each phase. `totals` has each rank's total time, which is 0
    until it has finished. A rank's `phase` is an index into `names`.
    """
    # Without a loop in Python: a worker counts thousands of ranks up to 20 times a second.
    unfinished = compress(ranks, map(not_, totals))
    counts_by_index = Counter(map(attrgetter("phase"), unfinished))
    counts = Counter({names[phase]: count for phase, count in counts_by_index.items()})
    return counts + Counter({DONE: len(ranks) - counts.total()})  # `+` drops a count of 0


def count_checked_in(phases: Mapping[str, int], startup: Front | None) -> int:
    """Return the number of ranks that have contacted a server of the formation. `phases` has the
    number of ranks in each phase, and `startup` is the plan's framework start-up, if any.
    """
    return sum(
        count
        for phase, count in phases.items()
        if phase not in BEFORE_CHECK_IN and not (startup and phase.startswith(startup.name))
    )


def slowest_ranks(
    ranks: Sequence[Rank], first: int, trace: Trace, elapsed_s: float
) -> list[SlowMember]:
    """Return the ranks that may be holding up the others, for the surest `Lateness` that any has.

    A rank that waits for another rank is never among them, and neither is one that emucoll's start
    window holds back. `first` is the number of the first of `ranks`, and `elapsed_s` the time since
    the run began. This takes at most four passes over the ranks.
    """

    def not_running(phases: Sequence[str], lateness: Lateness) -> list[SlowMember]:
        """Return the first ranks in `phases`, in which a rank has been since the run began."""
        indexes = {trace.indexes[phase] for phase in phases if phase in trace.indexes}
        found = (rank for rank in ranks if rank.phase in indexes) if indexes else ()
        return [describe(rank, elapsed_s, lateness) for rank in islice(found, MAX_SLOWEST)]

    def waiting_for(peers: Set[str | None], lateness: Lateness) -> list[SlowMember]:
        """Return the ranks that have waited longest for one of `peers`. None is nobody."""
        # `youngest` is a rank's innermost open span.
        open_spans = (
            (rank.youngest.since, rank.slot)
            for rank in ranks
            if rank.peer in peers and rank.youngest is not None
        )
        oldest = heapq.nsmallest(MAX_SLOWEST, open_spans)
        return [describe(ranks[slot], trace.now() - since, lateness) for since, slot in oldest]

    def describe(rank: Rank, seconds: float, lateness: Lateness) -> SlowMember:
        # Not `rank.rank`: within a process group, that is the rank's number in the group.
        return SlowMember(f"rank {first + rank.slot}", trace.names[rank.phase], seconds, lateness)

    return (
        not_running((NEVER_STARTED, START_SKEW), Lateness.ABSENT)
        or waiting_for({None}, Lateness.BUSY)
        or not_running((EXTERNAL,), Lateness.WAITING)
        + waiting_for({"root", "store"}, Lateness.WAITING)
    )


def waiting_ranks(ranks: Sequence[Rank], trace: Trace, totals: Sequence[float]) -> WaitingRanks:
    """Return each rank's phase and the peer that it waits for. `totals` has 0 for ranks that have
    not finished.
    """
    done = len(trace.names)  # the index of DONE, which is appended to the names
    phases = (done if total else rank.phase for rank, total in zip(ranks, totals, strict=True))
    return WaitingRanks(
        first=ranks[0].rank,
        names=[*trace.names, DONE],
        # Packed, since there is an entry for each rank: 16 bits for a phase, 64 for a peer.
        phases=array("H", phases).tobytes(),
        peers=array("q", (peer_number(rank.peer) for rank in ranks)).tobytes(),
    )


def rank_failure_report(rank: Rank, error: BaseException) -> RankFailed:
    """Return how a rank failed, in which phase, and which peer it was waiting for."""
    kinds = (kind for error_type, kind in _FAILURE_KINDS if isinstance(error, error_type))
    return RankFailed(
        rank=rank.rank,
        phase=rank.trace.names[rank.phase],
        peer=peer_number(rank.peer),
        kind=next(kinds, "raised"),  # the first that matches; "raised" for any other exception
        what=str(error) if isinstance(error, EmucollError) else _describe_exception(error),
        traceback=users_traceback(error),
    )


def users_traceback(error: BaseException) -> list[str]:
    """Return the lines that Python would print for an exception and its causes, without the frames
    of emucoll and of Python's own library. There are none if no frame is the user's.
    """
    summary = traceback.TracebackException.from_exception(error)
    pending, has_frames = [summary], False
    while pending:
        part = pending.pop()
        part.stack[:] = [frame for frame in part.stack if is_users_file(frame.filename)]
        has_frames |= bool(part.stack)
        pending += filter(None, (part.__cause__, part.__context__, *(part.exceptions or ())))
    return "".join(summary.format()).splitlines()[-MAX_TRACEBACK_LINES:] if has_frames else []


def _describe_exception(error: BaseException) -> str:
    """Describe an exception that is not emucoll's own: its type and text, where it was raised, and
    the line of the user's code that led to it, if that is another one.
    """
    frames = traceback.extract_tb(error.__traceback__)
    while frames and frames[-1].filename.startswith(_STAND_INS):
        frames.pop()
    raised_at = (
        f" at {frames[-1].filename}:{frames[-1].lineno} in {frames[-1].name}" if frames else ""
    )
    users_line = find_users_line(error)
    called_at = f", called at {users_line}" if users_line and users_line not in raised_at else ""
    try:
        text = str(error)
    except Exception:  # the user's `__str__` is broken; these are the words of Python's tracebacks
        text = "<exception str() failed>"
    return f"{type(error).__name__}: {text}{raised_at}{called_at}"
