"""What a trial is asked for, and what it shows."""

from collections.abc import Callable, Mapping, Sequence
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from emucoll.collectives.script import LongList
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import RunError, StoreContent
from emucoll.harness.runtime.simulation.tasks import Times
from emucoll.harness.scaling.estimate.recording.calls import COMPUTE, Call, Site
from emucoll.harness.scaling.estimate.recording.causes import Cause, CauseTime
from emucoll.harness.scaling.estimate.recording.key_writes import Collision
from emucoll.harness.scaling.estimate.recording.timeouts import Wait
from emucoll.harness.scaling.estimate.recording.users_lines import Line, Stack
from emucoll.harness.scaling.estimate.schema import PathSegment

Ending: TypeAlias = Literal["finished", "failed", "stopped", "out-of-memory", "refused"]
"""How a run has ended. It is `refused` for another limit of emucoll than time and memory."""
Refine: TypeAlias = Callable[[Stack], Stack]
"""Returns the stack that has really taken the time of a sampled one."""
SAMPLE_INTERVAL_S = 0.004
CLEAR_S = 0.1
"""A rank's time at a line from which on it has enough samples, namely 25."""
NOTABLE_S = 0.02
"""More than the few samples that any line may get by chance."""
_MOSTLY_SHARED = 10


class Timing(NamedTuple):
    """What a run is to time on a few ranks."""

    ranks: list[int]
    lines: list[Line]
    """The run ends when these are done. Without any, it looks for lines that compute."""
    call_stacks: list[Stack]
    """The calls that communicate. A loop around one of them may come to its lines again."""


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """The size of a trial, its kind, and the CPU time after which it is stopped."""

    n: int
    max_cpu_s: float
    is_only_formation: bool = False
    timing: Timing | None = None
    """If it is given, the run only times some ranks."""
    without: Site | None = None
    """A site whose sleeps, computation and messages take no time."""
    uncharged_lines: frozenset[Line] = frozenset()
    """Lines whose computation is sampled, but takes no virtual time."""
    executed_statements: frozenset[tuple[str, int]] = frozenset()
    """Those that earlier trials have seen run. A mark there would only slow a loop down."""


class BusiestRank(NamedTuple):
    """The rank that has computed longest at one line."""

    stack: Stack
    rank: int
    seconds: float
    is_alone: bool
    """Whether nearly all computation at that line is this rank's."""
    all_ranks_s: float = 0.0
    ranks: int = 1
    """The number of ranks that have a sample there."""
    is_complete: bool = True
    """False if the run has ended while a rank might still have had more to do there."""
    is_shared_import: bool = False
    """Whether the line has run once, in an import that the ranks share, and counts for each."""
    reused_s: float = 0.0
    """The part of `all_ranks_s` that ranks were charged for results that they did not compute."""

    @property
    def executed_s(self) -> float:
        """The CPU time that the line has taken on this machine."""
        return max(0.0, self.all_ranks_s - self.reused_s)

    @property
    def is_shared(self) -> bool:
        """Whether nearly all ranks have reused a result, and not only the others of one host."""
        return self.reused_s > _MOSTLY_SHARED * self.executed_s

    def with_reuse(self, reused_s: float) -> BusiestRank:
        """Return this with its reused time. That is steady, unlike the samples of a single rank."""
        new = self._replace(reused_s=reused_s)
        is_noise = new.is_shared and self.seconds < CLEAR_S
        return new._replace(seconds=self.all_ranks_s / self.ranks) if is_noise else new


class MemoryOfRank(NamedTuple):
    """The memory that one rank has allocated, and where it has allocated most."""

    rank: int
    stack: Stack
    size_bytes: int


class Status(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """How far a run is. It is sent whenever its parent asks, and the run goes on."""

    events: int = 0
    places: str = ""
    """Where the ranks are, in words."""


class Trial(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """What a run has shown."""

    n: int
    ending: Ending
    kind: Literal["small", "sampled", "timing", "formation"] = "sampled"
    """A sampled run is a whole job with its computation. A small job is one that a profile has run
    in its own process, without that. A timing has only the computation of a few ranks.
    """
    error: RunError | None = None
    exit_code: int = 0
    reached_s: float = 0.0
    """The virtual time at the end. For a run that has finished, it is the job's total time."""
    causes: list[CauseTime] = []
    """The critical path by line, which adds up to `reached_s`."""
    allgather_alone: list[CauseTime] = []
    """The critical path of the AllGather if its messages had no bytes, together with its path if
    only their bytes took time. The two grow differently.
    """
    link_load: float = 0.0
    """The bytes that leave the busiest host in the AllGather, relative to the busiest rank's."""
    sending_s: float = 0.0
    """How long the busiest network interface has been sending, apart from the AllGather."""
    times: Times | None = None
    """The times by phase, if the question needs them."""
    path: list[PathSegment] = []
    made_calls: list[Call] = []
    """All calls that communicate or wait."""
    waits: list[Wait] = []
    busy: Stack = ()
    """Where the simulation has lately spent most of this machine's time."""
    allocating_line: str | None = None
    """Where the run has reached its limit on memory. A refused allocation leaves no samples."""
    busiest_ranks: list[BusiestRank] = []
    shared: list[str] = []
    """See SizeRun."""
    uncharged_lines: frozenset[Line] = frozenset()
    """See Request."""
    moved_lines: list[tuple[Line, Line]] = []
    """The lines that have got the samples of an earlier one, each with that one."""
    calls: list[ProgramCall] = []
    counts: dict[str, int] = {}
    sends: list[ProgramCall] = []
    allgather_s: float | None = None
    allgather_at_once_s: float | None = None
    store_content: StoreContent | None = None
    """`SizeRun` describes these five."""
    collisions: list[Collision] = []
    memory: MemoryOfRank | None = None
    executed_statements: list[tuple[str, int]] = []
    """The file and the line of each statement that `branches` has marked, and that has run."""
    work: float = 0.0
    """The simulation's own work, in events. Unlike its CPU time, this has no noise."""
    messages: int = 0
    """The messages of the user's AllGather."""
    long_lists: list[LongList] = []
    cpu_s: float = 0.0
    """The CPU time of the run on this machine."""
    start_s: float = 0.0
    """The part of it in which a sampled run's process has loaded emucoll and the user's code."""
    running_s: float = 0.0
    """The part of it that came after that."""
    grown_bytes: int = 0
    """The memory that the process has gained in that time."""
    peak_rss_bytes: int = 0
    max_bytes: int = 0
    """The memory that the run was allowed."""

    @property
    def is_finished(self) -> bool:
        """Whether all ranks have returned."""
        return self.ending == "finished"

    @property
    def executed_s(self) -> float:
        """The CPU time that the user's own code has taken in all ranks."""
        return sum(each.executed_s for each in self.busiest_ranks if not each.is_shared_import)

    def seconds_of(self, cause: Cause) -> float:
        """Return the time of a cause on the critical path."""
        return sum(time.seconds for time in self.causes if time.cause == cause)

    def is_serial(self, line: Line) -> bool:
        """Return whether ranks compute at a line one after another. The critical path prefers
        ranks that were sampled, so a few samples on it prove nothing.
        """
        computed = self.computation_at(line)
        on_path_s = self.seconds_of(Cause(Site(line, COMPUTE), "computation"))
        return computed is not None and on_path_s > max(NOTABLE_S, 2 * computed.seconds)

    def computes_at(self, stack: Stack) -> bool:
        """Return whether the ranks have computed for a notable time at the end of a stack."""
        here = (busiest for busiest in self.busiest_ranks if busiest.stack[-1:] == stack[-1:])
        return any(busiest.seconds > NOTABLE_S or busiest.executed_s > CLEAR_S for busiest in here)

    def computation_at(self, line: Line) -> BusiestRank | None:
        """Return what the ranks have computed at a line, if it has samples."""
        return next((each for each in self.busiest_ranks if each.stack[-1] == line), None)


def agree_on_lines(runs: Sequence[Trial]) -> list[Trial]:
    """Return the runs with each computation at the same line in all of them. Only a run in which a
    line is slow enough can tell that its samples land on a later one.
    """
    moves = {sampled: slow for run in runs for sampled, slow in run.moved_lines}
    return [_with_moved_lines(run, moves) for run in runs]


def _with_moved_lines(run: Trial, moves: Mapping[Line, Line]) -> Trial:
    busiest: dict[Line, BusiestRank] = {}
    for each in sorted(run.busiest_ranks, key=lambda each: -each.all_ranks_s):
        *callers, line = each.stack
        line = moves.get(line, line)
        # Where both lines have samples, the one with most of them stands for both.
        first = busiest.get(
            line, each._replace(stack=(*callers, line), all_ranks_s=0.0, reused_s=0.0)
        )
        busiest[line] = first._replace(
            all_ranks_s=first.all_ranks_s + each.all_ranks_s,
            reused_s=first.reused_s + each.reused_s,
        )
    causes: dict[Cause, CauseTime] = {}
    for time in run.causes:
        cause, (line, operation) = time.cause, time.cause.site
        if operation == COMPUTE:
            cause = cause._replace(site=Site(moves.get(line, line), COMPUTE))
        longest = causes.get(cause, time._replace(cause=cause, parts=[]))
        causes[cause] = longest._replace(parts=longest.parts + time.parts)
    return msgspec.structs.replace(
        run, busiest_ranks=list(busiest.values()), causes=list(causes.values())
    )
