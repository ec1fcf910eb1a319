"""The messages between a profile and the process of a sampled run."""

from collections import defaultdict
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import RunError
from emucoll.harness.scaling.profile.causes.key_writes import Collision
from emucoll.harness.scaling.profile.causes.meters import LineUse
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.programs.calls import CallSite
from emucoll.sim.causes.trail import Line

Stack: TypeAlias = tuple[Line, ...]
"""Lines of the user's code, the outermost first."""
Ending: TypeAlias = Literal["finished", "failed", "stopped", "out-of-memory", "refused"]
"""How a run has ended. It is `refused` for another limit of emucoll than time and memory."""
_MIN_COUNT_SHARE = 0.97
"""A count that is no polynomial is fitted, and may be a little too high."""


class WantedLine(NamedTuple):
    """A line that is to be timed in one of some ranks."""

    line: Line
    executions: float
    """How often such a rank is expected to execute it."""
    ranks: list[int]

    def is_done(self, use: LineUse | None) -> bool:
        """Return whether a rank has executed the line as often as it will."""
        return use is not None and use.count >= _MIN_COUNT_SHARE * self.executions


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """What is to be simulated, and with how much of this machine."""

    spec: ProfileSpec
    n: int
    max_cpu_s: float
    max_bytes: int
    search_path: list[str]
    """The folders with the user's modules."""
    wanted_lines: list[WantedLine] = []
    """If there are any, the run only times these lines, and is not sampled."""

    @property
    def long_turn_s(self) -> float:
        """The computation without a pause after which a line has usually shown enough."""
        return self.max_cpu_s / 4

    @property
    def soft_limit_bytes(self) -> int:
        """The memory above which a run goes on only if it is predicted to fit. A third of the usual
        limit is 2.7 GiB, and 98,304 ranks without data of their own need about 2 GiB.
        """
        return self.max_bytes // 3


class StackActivity(NamedTuple):
    """Computing or waiting at one call stack. Samples are added up by this."""

    stack: Stack
    is_computation: bool


class TimeOfStack(NamedTuple):
    """The virtual time that a job has spent at one call stack."""

    stack: Stack
    is_computation: bool
    seconds: float


class BusiestRank(NamedTuple):
    """The rank that has computed longest at one line."""

    stack: Stack
    rank: int
    seconds: float
    is_alone: bool
    """Whether nearly all computation at that line is this rank's."""


class MemoryOfRank(NamedTuple):
    """The memory that one rank has allocated, and where it has allocated most."""

    rank: int
    stack: Stack
    size_bytes: int


class Status(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """How far a run is. It is sent whenever the profile asks, and the run goes on."""

    events: int = 0
    calls: list[ProgramCall] = []
    places: str = ""
    """Where the ranks are, in words."""
    turn_s: float = 0.0
    """For how long the running rank has computed without a pause; 0 in a formation."""
    busy: Stack = ()
    """See Observation."""
    rss_bytes: int = 0


class Observation(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """What a sampled run has shown."""

    n: int
    ending: Ending
    error: RunError | None = None
    exit_code: int = 0
    reached_s: float = 0.0
    """The virtual time at the end. For a run that has finished, it is the job's total time."""
    times: list[TimeOfStack] = []
    """These add up to `reached_s`, except for time in which no code of the user's was waiting."""
    busy: Stack = ()
    """Where the simulation has lately spent most of this machine's time."""
    busiest_ranks: list[BusiestRank] = []
    lacks_allgather_computation: bool = False
    """Whether an AllGather was computed from its messages. Its function has then run beforehand,
    and its computation is in `busiest_ranks`, but not in `times`.
    """
    calls: list[ProgramCall] = []
    collisions: list[Collision] = []
    memory: MemoryOfRank | None = None
    executed_statements: list[tuple[str, int]] = []
    """The file and the line of each statement that `branches` has marked, and that has run."""
    line_uses: dict[int, list[LineUse]] = {}
    """The lines of the ranks that were timed, if the request has wanted any."""
    cpu_s: float = 0.0
    peak_rss_bytes: int = 0
    max_bytes: int = 0
    """The memory that the run was allowed."""

    @property
    def is_finished(self) -> bool:
        """Whether all ranks have returned."""
        return self.ending == "finished"

    @property
    def is_stuck_computing(self) -> bool:
        """True if the run was stopped at a line that had computed for most of the job's time."""
        if self.ending != "stopped" or not self.busy:
            return False
        seconds = self.seconds_by_line(is_computation=True).get(self.busy[-1], 0.0)
        return 2 * seconds > self.reached_s

    def times_at(self, line: Line) -> list[TimeOfStack]:
        """Return the times of the stacks that end at a line."""
        return [time for time in self.times if time.stack[-1] == line]

    def seconds_by_line(self, is_computation: bool) -> dict[Line, float]:
        """Return the waiting or the computation by innermost line."""
        seconds: dict[Line, float] = defaultdict(float)
        for time in self.times:
            if time.is_computation == is_computation:
                seconds[time.stack[-1]] += time.seconds
        return dict(seconds)


def is_retried(site: CallSite | ProgramCall) -> bool:
    """Return whether a good part of the calls at a line came too early or lost a race."""
    return 5 * site.retries > site.calls
