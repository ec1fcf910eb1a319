"""The document of `emucoll compare` (emucoll.compare/1): two things side by side, and what the logs
of real jobs show. This module only defines the data.
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.results.schema import Document, Kind


class Operand(msgspec.Struct, frozen=True, kw_only=True):
    """One of the two things that are compared, and what its content shows that it is."""

    role: Literal["base", "candidate"]
    kind: Literal["run", "sweep", "revision", "nccl-log"]
    names: list[str] = []
    """The paths or revisions as the user gave them."""
    text: str
    """A description in a sentence."""


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One metric of both sides. In a comparison with logs, the values are means over the ranks in
    seconds; in one of runs, they are medians over the repeats.

    `ratio` is the candidate's value divided by the base's. A value is None if that side does not
    have the metric; `note` says why.
    """

    metric: str
    base: float | None = None
    candidate: float | None = None
    ratio: float | None = None
    verdict: Literal["same", "better", "worse", "noise"] | None = None
    base_share: float | None = None
    """The base's share of the whole that the phase is part of; only in comparisons with logs."""
    candidate_share: float | None = None
    """The same share for the candidate."""
    base_kind: Kind | None = None
    communicator: int | None = None
    """The index of the logs' communicator; None for rows that do not belong to one."""
    note: str | None = None
    of: str | None = None
    """What was run; only in comparisons of runs."""
    nranks: int | None = None
    """The number of ranks; only in comparisons of runs."""
    unit: str = ""
    low: float | None = None
    """The lower end of the ratio's 95 % confidence interval."""
    high: float | None = None
    """The upper end of this interval."""
    odds: float | None = None
    """The probability of a difference at least this large by chance alone (p-value)."""


class RankRow(msgspec.Struct, frozen=True, kw_only=True):
    """One rank of two real jobs: the seconds of all its initializations."""

    rank: int
    base_s: float | None
    candidate_s: float | None
    phase: str | None
    """The phase that differs most."""
    note: str | None
    """Why a time is missing."""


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


class CompareResult(Document, kw_only=True, tag="emucoll.compare/1"):
    """The result of a comparison: of a run with the logs of real jobs, or of runs with other runs.

    `spec`, `environment`, `seed` and `kind` are those of the run. When runs are compared, they are
    those of the candidate.
    """

    schema: ClassVar[str] = "emucoll.compare/1"

    operands: list[Operand] = msgspec.field(default_factory=list)
    summary: str | None = None
    """A sentence that says what is wrong in the logs, or that nothing is. None when runs are
    compared.
    """
    troubles: list[Trouble] = msgspec.field(default_factory=list)
    """The problems that the logs show, the worst first."""
    rows: list[Row] = msgspec.field(default_factory=list)
    ranks: list[RankRow] = msgspec.field(default_factory=list)
    """Each rank, if the logs of two jobs are compared. The first is then the base of `rows`."""
    saturated: bool | None = None
    """True if the emulation's own CPU time limited the run."""
    files: list[LogFile] = msgspec.field(default_factory=list)
    """The log files; at most 1,000."""
    file_count: int = 0
    """The number of all log files."""
    versions: dict[str, int] = msgspec.field(default_factory=dict)
    """The number of processes that wrote each NCCL version."""
    communicators: list[LogCommunicator] = msgspec.field(default_factory=list)
    findings: list[str] = msgspec.field(default_factory=list)
    """Sentences about the logs as a whole: NCCL's warnings."""
