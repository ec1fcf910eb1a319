"""What the logs of real jobs show, as it appears in emucoll.compare/1."""

from typing import Literal, TypeAlias

import msgspec


class LogFile(msgspec.Struct, frozen=True, kw_only=True):
    """One log file, and how many lines of each kind it contains."""

    name: str
    lines: int = 0
    """All lines."""
    nccl_lines: int = 0
    """Lines that NCCL wrote."""
    init_lines: int = 0
    """NCCL's `Init START` and `Init COMPLETE` lines."""
    init_timings: int = 0
    """NCCL's `Init timings` lines."""
    bootstrap_timings: int = 0
    """NCCL's `Bootstrap timings` lines."""
    torn: int = 0
    """Lines that were cut off, for example because another process wrote at the same time."""
    rejoined: int = 0
    """Lines that were cut off, but that emucoll could put together again."""
    damaged: int = 0
    """Timing lines that were ignored because their numbers may be corrupt."""
    folded: int = 0
    """Lines that Ray removed from the log as duplicates."""


class LogPhase(msgspec.Struct, frozen=True, kw_only=True):
    """One of NCCL's timers. The mean, the median, the 99th percentile and the maximum are taken
    over the ranks in the logs.
    """

    name: str
    """The name of the timer. `total` and `bootstrap.total` are the totals that NCCL logs.
    `bootstrap.unexplained` is the part of the bootstrap that no timer covers.
    """
    within: str | None = None
    """The phase that contains this phase. It is None for a top-level phase."""
    ranks: int
    """The number of ranks that logged this timer."""
    mean_s: float
    p50_s: float
    p99_s: float
    max_s: float
    max_rank: int | None
    """The rank with the longest time. It is None if the logs do not identify the ranks."""
    share: float | None = None
    """The mean time as a fraction of the whole initialization. For a phase inside the bootstrap, it
    is a fraction of the bootstrap.
    """
    share_min: float | None = None
    """The lowest share in any single rank."""
    share_max: float | None = None
    """The highest share in any single rank."""


class LateRank(msgspec.Struct, frozen=True, kw_only=True):
    """A rank that other ranks had to wait for."""

    rank: int
    seen: bool
    """False if the logs contain no line from this rank."""
    late_s: float
    """How long after the first rank this rank arrived."""
    text: str
    """The evidence for the delay."""


ProblemKind: TypeAlias = Literal[
    "failed", "rank-twice", "sizes-differ", "hang", "warning", "late", "stranger"
]
"""The kinds of problems, the worst first: failures, causes of hangs, hangs, and then what only
costs time or does no harm.
"""


class LateGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Ranks that were late by about the same time, for example because their host started late."""

    ranks: list[list[int]]
    """The ranks, as ranges of the form [first, last]."""
    unseen_ranks: list[list[int]] = []
    """The late ranks that have no line in the logs, as ranges of the form [first, last]."""
    late_s: float
    """The delay of the latest of these ranks."""
    cause: str | None = None
    """The phase of NCCL that took longer in these ranks, if that explains the delay."""
    text: str
    """A sentence that describes which ranks were late, by how much, and why."""
    evidence: str
    """The times in the logs that show the delay."""


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """A problem that the logs show in the initialization of a job."""

    kind: ProblemKind
    """The type of problem. `rank-twice` means that several processes claim the same rank.
    `sizes-differ` means that processes disagree on the number of ranks. `stranger` means that an
    unexpected client connected to one of NCCL's sockets.
    """
    communicator: int | None = None
    """The affected communicator, as an index into `communicators`."""
    ranks: list[list[int]] = []
    """The ranks to look at, as up to 1,000 ranges of the form [first, last]."""
    processes: list[str] = []
    """Up to 1,000 processes to look at, as HOST:PID."""
    what: str
    """The problem in words."""
    next: str
    """What to do about it."""


class LogCommunicator(msgspec.Struct, frozen=True, kw_only=True):
    """One communicator, as far as the logs show it."""

    index: int
    """The position of this entry in `communicators`."""
    comm_id: str | None = None
    """The `commId` that NCCL logged."""
    function: str | None = None
    """The NCCL function that created the communicator."""
    nranks: int | None
    """The number of ranks. It is None if the logs do not state it."""
    parent: int | None = None
    """The index of the communicator from which this one was derived."""
    is_split: bool = False
    """True if the communicator was made by splitting, shrinking or growing another one."""
    color: int | None = None
    """The color that was passed to the split."""
    child_count: int | None = None
    """NCCL's sequence number for this split among the splits of its parent."""
    generation: int = 0
    """Which attempt of the job this communicator belongs to, counted from 0. It is above 0 only if
    a restarted job used the same `commId` again.
    """
    named: bool = True
    """False if no log line identifies the communicator. emucoll then assumes that lines with the
    same number of ranks belong to one communicator.
    """
    seen: int
    """The number of ranks that have lines in the logs."""
    unseen: int | None
    """The number of ranks that have no line in the logs."""
    unseen_ranks: list[list[int]] = []
    """The ranks without a line, as up to 1,000 ranges of the form [first, last]."""
    incomplete: int = 0
    """The number of ranks that logged the start of the initialization, but not its completion."""
    incomplete_ranks: list[list[int]] = []
    """The incomplete ranks, as ranges of the form [first, last]."""
    nodes: int | None = None
    """The `nNodes` that NCCL logged."""
    host_names: int = 0
    """The number of different host names in the logs."""
    phases: list[LogPhase] = []
    slowest_rank: int | None = None
    """The rank whose initialization took longest."""
    late: list[LateRank] = []
    """The late ranks, the latest first."""
    late_groups: list[LateGroup] = []
    """The late ranks, grouped by when they arrived."""
    findings: list[str] = []
    """Observations about this communicator, in words."""
