"""What a stored result has of the trials. Times are in seconds."""

from typing import Literal, TypeAlias

import msgspec

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import StoreContent

Outcome: TypeAlias = Literal["finished", "failed", "too-slow", "not-tried"]


class SizeRun(msgspec.Struct, frozen=True, kw_only=True):
    """How the run of one size has ended."""

    n: int
    """The number of ranks."""
    outcome: Outcome
    """It is `too-slow` if emucoll has stopped the run, because its time or memory was used up. A
    run that is predicted not to fit is `not-tried`.
    """
    location: str | None = None
    """The line of your code that failed, or that the run was busy with, as `file:line`."""
    reason: str | None = None
    """Why the run did not finish, in words."""
    remedy: str | None = None
    """What would let this size run. It is only given if `emucoll run` could not finish either."""
    is_expected: bool = True
    """False if the run took far more time or memory than the smaller sizes had predicted."""
    reached_s: float | None = None
    """The simulated time at the end of the run."""
    cpu_s: float | None = None
    """The CPU time that the run has taken on this machine."""
    peak_rss_bytes: int | None = None
    skipped: list[str] = []
    """Only in results of 0.9.0 and earlier: the statements that most ranks have left out."""
    timed_ranks: list[int] = []
    """The ranks that have executed them. The others were charged their time."""
    shared: list[str] = []
    """The places whose result was computed once for many ranks, as `file:line`."""
    counts: dict[str, int] = {}
    """In a finished run, what all ranks together have done in your code, such as `allgather.bytes`
    or `program.requests`.
    """
    sends: list[ProgramCall] = []
    """In a finished run, what each call of your AllGather has sent."""
    computing_s: dict[str, float] = {}
    """The sampled CPU time of all ranks together, by the source code of each of your lines."""
    allgather_s: float | None = None
    """The time of its AllGather alone, as `emucoll sweep` gives it."""
    allgather_at_once_s: float | None = None
    """That time if all ranks began at once, so that none could do a part of its work earlier."""
    store_content: StoreContent | None = None
    """What your program or formation has left in the store."""

    @property
    def is_finished(self) -> bool:
        """Whether all ranks have returned."""
        return self.outcome == "finished"


class PathSegment(msgspec.Struct, frozen=True, kw_only=True):
    """One segment of the critical path, during which one process is in one phase."""

    who: str
    """The process, such as `rank 7`, `root 0` or `store`."""
    phase: str
    what: str
    """The activity that took most of the time, such as `cpu`, `sleep` or `latency`."""
    from_s: float
    until_s: float
