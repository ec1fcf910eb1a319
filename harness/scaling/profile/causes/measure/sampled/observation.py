"""The messages between a profile and the process of a sampled run."""

from collections import defaultdict
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import RunError, StoreContent
from emucoll.harness.scaling.profile.causes.measure.key_writes import Collision
from emucoll.harness.scaling.profile.causes.measure.meters import LineUse
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.programs.calls import CallSite
from emucoll.sim.causes.trail import Line

Stack: TypeAlias = tuple[Line, ...]
"""Lines of the user's code, the outermost first."""
Ending: TypeAlias = Literal[
    "finished", "failed", "stopped", "out-of-memory", "refused", "try-again"
]
"""How a run has ended. It is `refused` for another limit of emucoll than time and memory. With
`try-again`, its `skipping` is meant for another attempt.
"""
CLEAR_S = 0.1
"""A rank's time at a line from which on it has enough samples, namely 25."""
_NOTABLE_S = 0.02
"""More than the few samples that any line may get by chance."""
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


class SkippedStatement(NamedTuple):
    """A statement that most ranks do not execute."""

    file: str
    line: int
    column: int
    callers: Stack = ()
    """The calls that lead to its function. From elsewhere, that may get other arguments."""
    is_slow: bool = True
    """False if it is skipped only because it needs the result of a slow one."""


class Skipping(msgspec.Struct, frozen=True, kw_only=True):
    """What the earlier attempts of a run have found out about its slow statements."""

    statements: list[SkippedStatement] = []
    """Those that can be skipped."""
    slow_ranks: list[int] = []
    """The ranks that have to execute them, since no other rank may take as long."""
    is_final: bool = False
    """Whether the run is to go on whatever else proves slow."""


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
    skipping: Skipping = Skipping()
    unshared_globals: tuple[str, ...] = ()
    """See Spec."""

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
    all_ranks_s: float = 0.0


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
    is_skipping: bool = False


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
    skipping: Skipping = Skipping()
    timed_ranks: list[int] = []
    """The ranks that have executed the skipped statements."""
    skipping_ranks: int = 0
    """The number of ranks that have not."""
    skipped_s: float = 0.0
    """The CPU time that they have saved."""
    calls: list[ProgramCall] = []
    counts: dict[str, int] = {}
    allgather_s: float | None = None
    allgather_at_once_s: float | None = None
    store_content: StoreContent | None = None
    """`SizeRun` describes these four."""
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

    def computes_at(self, stack: Stack) -> bool:
        """Return whether a rank has computed for a notable time at the end of a stack."""
        here = (busiest for busiest in self.busiest_ranks if busiest.stack[-1:] == stack[-1:])
        return any(busiest.seconds > _NOTABLE_S for busiest in here)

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
