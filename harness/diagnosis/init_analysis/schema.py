"""What the logs of real jobs show, as it appears in emucoll.compare/1."""

from typing import Literal, TypeAlias

import msgspec


class LogFile(msgspec.Struct, frozen=True, kw_only=True):
    """The numbers of lines that one log file held, by kind."""

    name: str
    lines: int = 0
    nccl_lines: int = 0
    init_lines: int = 0
    init_timings: int = 0
    bootstrap_timings: int = 0
    torn: int = 0
    """Lines that were cut off, for example by another process that wrote in between."""
    rejoined: int = 0
    """Torn lines whose end was found and joined to them."""
    damaged: int = 0
    """Lines with timings that were left out because their numbers are in doubt."""
    folded: int = 0
    """Lines that Ray left out because they resemble others."""


class LogPhase(msgspec.Struct, frozen=True, kw_only=True):
    """The times of one of NCCL's own timers, over the ranks in the logs.

    Shares are relative to Init's total, or to Bootstrap's total for phases within bootstrap.
    `share` is the share of the mean times; `share_min` and `share_max` are the lowest and highest
    share of a single rank.
    """

    name: str
    within: str | None = None
    """The name of the phase that this one is part of; None for phases of Init itself."""
    ranks: int
    """The number of ranks that have a time for this phase."""
    mean_s: float
    p50_s: float
    p99_s: float
    max_s: float
    max_rank: int | None
    """The rank with the longest time; None if no line says which ranks these are."""
    share: float | None = None
    share_min: float | None = None
    share_max: float | None = None


class LateRank(msgspec.Struct, frozen=True, kw_only=True):
    """A rank that others had to wait for."""

    rank: int
    seen: bool
    """False if the logs hold no line of this rank."""
    late_s: float
    """The delay in seconds."""
    text: str
    """The evidence for the delay."""


TroubleKind: TypeAlias = Literal[
    "failed", "rank-twice", "sizes-differ", "hang", "warning", "late", "stranger"
]
"""The kinds of troubles, the worst first: failures, causes of hangs, hangs, and then what only
costs time or does no harm.
"""


class LateGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Ranks that came late at about the same time, for example because their host was late."""

    ranks: list[list[int]]
    """The ranks as ranges, each as [first, last]."""
    unseen_ranks: list[list[int]] = []
    """The ranks of this group that have no line in the logs, as ranges."""
    late_s: float
    """The delay of the latest rank in seconds."""
    cause: str | None = None
    """Which of NCCL's own phases took these ranks longer, if that explains the delay."""
    text: str
    """A sentence that says which ranks were late, by how much, and why."""
    evidence: str
    """The times in the logs that show it."""


class Trouble(msgspec.Struct, frozen=True, kw_only=True):
    """A problem of a job as its logs show it: what is wrong, where, and what to do about it."""

    kind: TroubleKind
    communicator: int | None = None
    """The index of the communicator that has the problem."""
    ranks: list[list[int]] = []
    """The ranks to look at, as ranges ([first, last]); at most 1,000 ranges."""
    processes: list[str] = []
    """The processes to look at, as HOST:PID; at most 1,000."""
    what: str
    next: str
    """What to do about it."""


class LogCommunicator(msgspec.Struct, frozen=True, kw_only=True):
    """One communicator, as far as the logs show it."""

    index: int
    comm_id: str | None = None
    function: str | None = None
    nranks: int | None
    """The number of ranks; None if no line says it."""
    parent: int | None = None
    """The index of the communicator that this one was split from."""
    is_split: bool = False
    color: int | None = None
    child_count: int | None = None
    """NCCL's number for this split among those of its parent."""
    generation: int = 0
    """0 for the first attempt, and one more for each time the job was restarted with the same
    id.
    """
    named: bool = True
    """False if no line says which communicator this is; its ranks were then grouped by their number
    of ranks.
    """
    seen: int
    """The number of ranks that have lines in the logs."""
    unseen: int | None
    """The number of ranks that have none."""
    unseen_ranks: list[list[int]] = []
    """The unseen ranks as ranges ([first, last]); at most 1,000."""
    incomplete: int = 0
    """The number of ranks that started, but have no line that says they completed."""
    incomplete_ranks: list[list[int]] = []
    """These ranks as ranges."""
    nodes: int | None = None
    """The number of nodes that NCCL counts."""
    host_names: int = 0
    """The number of different host names in the logs."""
    phases: list[LogPhase] = []
    slowest_rank: int | None = None
    late: list[LateRank] = []
    late_groups: list[LateGroup] = []
    """The late ranks, grouped by when they came."""
    findings: list[str] = []
