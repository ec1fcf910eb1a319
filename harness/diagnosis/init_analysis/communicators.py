"""The data into which a job's logs are combined: processes, their ranks, and communicators.

`match_ranks` builds it; the other modules only read it.
"""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import TypeAlias

from emucoll.harness.diagnosis.nccl_logs.records import (
    BootstrapTimings,
    InitTimings,
    LoggedCalls,
    StartPlace,
    Warn,
)

Key: TypeAlias = tuple[object, ...]
"""What identifies a communicator; `RankMatcher._communicator_key` builds it."""
ProcessName: TypeAlias = tuple[int, str, str, int]
"""What identifies a process: the source of its lines, the launcher's tag, the host and the process
id. The source is needed since two nodes may have the same host name, and processes on them the same
id.
"""
UNNAMED = "unnamed"
"""The first element of the key of a communicator that no log line identifies."""


class InitProgress(IntEnum):
    """How far an initialization has come, in NCCL's order."""

    BEGUN = 0
    """The rank has printed Init START, and no Bootstrap timings yet."""
    BOOTSTRAPPED = 1
    """All ranks have met: the first AllGather is done."""
    MAPPED = 2
    """All ranks know the topology, and have yet to connect."""
    CONNECTED = 3
    """The connections are made, and the barrier at the end remains."""
    DONE = 4
    """The initialization is complete."""


@dataclass(slots=True, eq=False)
class Member:
    """The initialization of one rank in one communicator, as far as the logs show it. Times are in
    seconds.
    """

    rank: int
    nranks: int
    host: str = ""
    pid: int = 0
    comm: str | None = None
    """The address of the communicator in the process's memory, which identifies it in log lines."""
    function: str | None = None
    cuda_dev: int | None = None
    nvml_dev: int | None = None
    bus_id: int | None = None
    started: bool = False
    """True if there is a line Init START."""
    start_position: tuple[int, int] = (0, 0)
    """The source and the overall number of the record with Init START. It orders records of the
    same source.
    """
    start_place: StartPlace | None = None
    """Where Init START stands in the log of `process`."""
    completed: bool = False
    """True if there is a line Init COMPLETE."""
    last_step: InitProgress = InitProgress.BEGUN
    """The furthest step that lines between START and COMPLETE show."""
    init: InitTimings | None = None
    bootstrap: BootstrapTimings | None = None
    channels: int | None = None
    calls: LoggedCalls | None = None
    adopted: bool = False
    """True if no line names the rank's communicator, and it was assigned to the only one that it
    can belong to.
    """
    communicator: Communicator | None = None
    """The communicator that the rank belongs to."""
    process: Process | None = None
    children: tuple[str, ...] = ()
    """The addresses of the communicators that were split from this one, in order. NCCL 2.23 does
    not print the number of a split, so it is counted here.
    """

    @property
    def done(self) -> bool:
        """True if the initialization has ended. Its line `Init timings` shows this too, since NCCL
        prints it only afterwards.
        """
        return self.completed or self.init is not None

    @property
    def is_pending(self) -> bool:
        """True if the initialization started, and no line shows that it ended."""
        return self.started and not self.done

    @property
    def progress(self) -> InitProgress:
        """How far the initialization came, according to the rank's own lines."""
        if self.done:
            return InitProgress.DONE
        if self.bootstrap is None:
            return self.last_step
        # NCCL prints Bootstrap timings when the rank leaves the bootstrap.
        return max(self.last_step, InitProgress.BOOTSTRAPPED)


@dataclass(slots=True, eq=False)
class Process:
    """A process that wrote to the logs, even if it never began an initialization."""

    host: str
    pid: int
    version: str | None = None
    source: int = 0
    """The number of the log that has its lines."""
    member_at_address: dict[str, Member] = field(default_factory=dict)
    """The process's ranks by the address of their communicator. An address may be used again for a
    later communicator.
    """
    members: list[Member] = field(default_factory=list)
    """The process's ranks in the order in which it began their initializations."""
    warnings: tuple[Warn, ...] = ()
    """The first few warnings of this process."""
    last_line: int = 0
    """The number of its last line in its log; 0 if that is unknown."""
    call_line: int = 0
    """The number of a line in which it asks for a communicator, if no Init line follows that."""
    has_found_interface: bool = False
    has_loaded_cuda: bool = False
    is_root_only: bool = False
    """True if it has only made a unique id, as a launcher does, or rank 0 before it initializes."""

    @property
    def is_stuck(self) -> bool:
        """True if the process began an initialization that did not end."""
        return any(member.is_pending for member in self.members)


@dataclass(slots=True, eq=False)
class Communicator:
    """The ranks of one communicator, as far as the logs show them."""

    key: Key
    nranks: int | None
    """The number of ranks. None for Bootstrap timings that no line assigns to a rank: they are
    collected in one communicator, and its members are numbered in the order of the lines.
    """
    comm_id: str | None = None
    parent: Communicator | None = None
    is_child: bool = False
    color: int | None = None
    child_count: int | None = None
    generation: int = 0
    """0 for the first attempt, and one more for each time the job was restarted with the same
    id.
    """
    members: dict[int, Member] = field(default_factory=dict)
    """The initializations by rank."""
    duplicate_claims: dict[int, list[Member]] = field(default_factory=dict)
    """Further processes that claim a rank which another process already has, by rank."""
    nodes: set[int] = field(default_factory=set)
    """The numbers of nodes that its ranks report; more than one if they disagree."""

    @property
    def named(self) -> bool:
        """True if a log line identifies the communicator, by its commId or its parent."""
        return self.key[0] != UNNAMED

    @property
    def is_done_anywhere(self) -> bool:
        """True if at least one rank has completed the initialization."""
        return any(member.done for member in self.members.values())

    def missing_ranks(self) -> set[int]:
        """Return the ranks that no process in the logs claims."""
        return set(range(self.nranks or 0)) - self.members.keys()

    def processes_by_rank(self) -> dict[int, Process]:
        """Return the process of each rank that is in the logs."""
        return {rank: member.process for rank, member in self.members.items() if member.process}

    def bootstrap_timings(self) -> dict[int, BootstrapTimings]:
        """Return the Bootstrap timings by rank, except those whose line was torn."""
        by_rank = {rank: member.bootstrap for rank, member in self.members.items()}
        return {rank: timings for rank, timings in by_rank.items() if timings and timings.intact}


@dataclass(slots=True)
class LoggedWarning:
    """A WARN line or a similar one."""

    warn: Warn
    after_init: bool
    """True if every initialization that the process had begun was complete by then."""
    times: int = 1
    """How often the same text is in the logs."""
