"""The JSON schema emucoll.lab/1: each detector's result on each job, and its scores."""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.results.schema import Document

SCRIPTED_SETS = ("whole", "damaged", "healthy")
ALL_FILES = "all"
"""The name of the view in which a detector gets every file of a job."""
Outcome: TypeAlias = Literal["right", "partly", "unsure", "wrong", "failed"]


class LabSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Which jobs `emucoll lab` makes, and which detectors it scores on them."""

    seeds: int = 100
    """The number of jobs in each set."""
    seed: int = 1
    """The seed of the first job."""
    n: tuple[int, ...] = (64, 128, 256, 512, 1024, 2048, 4096)
    """The numbers of ranks, from `-np`."""
    sets: tuple[str, ...] = SCRIPTED_SETS
    detectors: tuple[str, ...] = ("emucoll",)
    """The values of `--detector`."""
    library: str | None = None
    """The NCCL that runs the jobs of the sets `nccl` and `nccl-healthy`."""
    timeout_s: float = 300.0
    out: str | None = None
    kept: str | None = None
    """The `out` of an earlier call, whose jobs are scored instead of new ones."""


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one detector on one job."""

    detector: str
    set: str
    """The set that the job belongs to, such as `damaged`."""
    view: str = ALL_FILES
    """Which of the job's files the detector was given: `all`, `stderr` or `logs`."""
    seed: int
    """The seed of the job."""
    nranks: int
    kind: str
    """The fault that was put into the job."""
    outcome: Outcome
    """A detector marks each rank that it names as certain or unsure. `right` means that it named
    exactly the faulty ranks, or found no hang in a healthy job. `partly` means that it was
    certain of some faulty ranks, but its list was not exactly right. `unsure` means that it marked
    no rank as certain. `wrong` means that it marked an innocent rank as certain, or reported a hang
    in a healthy job. `failed` means that the detector itself failed.
    """
    includes: bool
    """True if the job hung and all faulty ranks were among the ranks that the detector named."""
    expected: str
    """The faulty ranks."""
    named: str
    """The ranks that the detector named, or the reason why it failed."""


class Score(msgspec.Struct, frozen=True, kw_only=True):
    """The score of one detector on one set of jobs."""

    detector: str
    set: str
    view: str = ALL_FILES
    """Which of each job's files the detector was given: `all`, `stderr` or `logs`."""
    kind: Literal["measured", "simulated"] = "simulated"
    """It is `measured` if real programs ran the jobs, and `simulated` if the jobs were scripted."""
    jobs: int
    """The number of jobs."""
    outcomes: dict[str, int]
    """The number of trials with each `outcome`."""
    includes: int
    """The number of trials in which `includes` is True."""


class LabResult(Document, kw_only=True, tag="emucoll.lab/1"):
    """How well detectors find the faulty ranks in jobs whose fault is known. A detector is a
    program that reads a job's files and names ranks. The document's `kind` is None if there are
    both real and scripted jobs.
    """

    schema: ClassVar[str] = "emucoll.lab/1"

    spec: LabSpec | None = None  # type: ignore[assignment]
    scores: list[Score] = msgspec.field(default_factory=list)
    trials: list[Trial] = msgspec.field(default_factory=list)
