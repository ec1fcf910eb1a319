"""The JSON schema of `emucoll compare` (emucoll.compare/1): two things side by side, and what the
logs of real jobs show.
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.diagnosis.diagnose.schema import Culprit, Outcome, SourceLine
from emucoll.harness.diagnosis.init_analysis.schema import LogCommunicator, LogFile, Problem
from emucoll.harness.results.program_lines import LineChange
from emucoll.harness.results.schema import Document, Kind

Verdict: TypeAlias = Literal["same", "better", "worse", "noise"]


class Operand(msgspec.Struct, frozen=True, kw_only=True):
    """One side of the comparison."""

    role: Literal["base", "candidate"]
    kind: Literal["run", "sweep", "revision", "nccl-log"]
    """What emucoll recognized this side to be."""
    names: list[str] = []
    """The paths or revisions, as you gave them."""
    text: str
    """A short description."""


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One metric on both sides. For logs, a value is the mean time over the ranks. For runs, it is
    the median over the repeats.
    """

    metric: str
    """The name of the metric or the phase."""
    base: float | None = None
    """The value in the base. It is None if the base lacks this metric."""
    candidate: float | None = None
    """The value in the candidate. It is None if the candidate lacks this metric."""
    ratio: float | None = None
    """`candidate` divided by `base`."""
    verdict: Verdict | None = None
    """How the candidate compares with the base, where less is better. `noise` means that the data
    cannot decide.
    """
    base_share: float | None = None
    """When a run is compared with logs, the phase's fraction of the base's total time. For a phase
    inside the bootstrap, it is a fraction of the bootstrap.
    """
    candidate_share: float | None = None
    """Like `base_share`, but for the candidate."""
    base_kind: Kind | None = None
    """How the time of the base was obtained."""
    communicator: int | None = None
    """The communicator that the row describes, as an index into `communicators`."""
    note: str | None = None
    """A remark, such as the reason why a value is missing."""
    of: str | None = None
    """When runs are compared, the name of what the ranks ran."""
    nranks: int | None = None
    """When runs are compared, the number of ranks."""
    unit: str = ""
    """The unit of the values, such as `s` or `B`. It is empty for counts, and when a run is
    compared with logs.
    """
    low: float | None = None
    """The lower end of the 95 % confidence interval of `ratio`."""
    high: float | None = None
    """The upper end of that interval."""
    odds: float | None = None
    """The p-value, which is the probability that chance alone causes a difference at least this
    large.
    """


class LineRow(LineChange, frozen=True, kw_only=True):
    """A call whose traffic differs between two programs, at the largest size that both have run."""

    of: str
    """The name of the runs."""
    nranks: int


class RankRow(msgspec.Struct, frozen=True, kw_only=True):
    """One rank in two real jobs."""

    rank: int
    base_s: float | None
    """The time that the rank spent in all its initializations in the first job."""
    candidate_s: float | None
    """The time that the rank spent in all its initializations in the second job."""
    phase: str | None
    """The phase that differs most between the jobs."""
    note: str | None
    """The reason why a time is missing."""


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """What `emucoll diagnose` finds in the same files. The keys mean the same as in
    `emucoll.diagnose/1`.
    """

    outcome: Outcome
    culprits: list[Culprit]
    victims: list[int]
    lines: list[SourceLine]
    next: str | None


class CompareResult(Document, kw_only=True, tag="emucoll.compare/1"):
    """A comparison of a base with a candidate, or an analysis of one job's logs. When a run is
    compared with logs, the run is the base, and supplies `kind`, `spec`, `environment` and `seed`.
    When two runs are compared, the candidate supplies these keys. `ok` is False if nothing could be
    compared.
    """

    schema: ClassVar[str] = "emucoll.compare/1"

    operands: list[Operand] = msgspec.field(default_factory=list)
    """What was compared."""
    summary: str | None = None
    """A summary of what the logs show. It is None when runs are compared."""
    diagnosis: Diagnosis | None = None
    """The diagnosis of the job. It is None unless the files belong to a single job."""
    troubles: list[Problem] = msgspec.field(default_factory=list)
    """The problems that the logs show, the worst first."""
    rows: list[Row] = msgspec.field(default_factory=list)
    """The metrics that were compared."""
    lines: list[LineRow] = msgspec.field(default_factory=list)
    """When two programs are compared, the lines whose requests, bytes or connections differ. The
    largest increase comes first.
    """
    ranks: list[RankRow] = msgspec.field(default_factory=list)
    """When the logs of two jobs are compared, one entry for each rank."""
    saturated: bool | None = None
    """True if this machine's CPU limited the run."""
    files: list[LogFile] = msgspec.field(default_factory=list)
    """The first 1,000 log files."""
    file_count: int = 0
    """The number of log files that were read."""
    versions: dict[str, int] = msgspec.field(default_factory=dict)
    """The number of processes that logged each version of NCCL."""
    communicators: list[LogCommunicator] = msgspec.field(default_factory=list)
    """The communicators that appear in the logs."""
    findings: list[str] = msgspec.field(default_factory=list)
    """Each distinct `WARN` line of NCCL in the logs, with an explanation."""
