"""The JSON of a sweep with the growth of its metrics (emucoll.sweep/1), and of a list of stored
runs (emucoll.runs/1).
"""

from typing import ClassVar

import msgspec

from emucoll.harness.results.schema import Document, RunResult
from emucoll.harness.scaling.sweep.spec import SweepSpec


class Law(msgspec.Struct, frozen=True, kw_only=True):
    """The growth of one metric with the number of ranks, over runs that are otherwise the same."""

    of: str
    """The name of the series of runs."""
    metric: str
    law: str
    """The complexity class that fits best, such as `n log n`, or the reason why there is none."""
    laws: list[str] = []
    """All complexity classes that fit the values about equally well."""
    exponent: float | None = None
    """The exponent p of the best fit of `constant + factor nᵖ`; every p from `low` to `high` fits
    nearly as well.
    """
    low: float | None = None
    high: float | None = None
    unit: str = ""
    sizes: list[int]
    """The numbers of ranks, ascending."""
    values: list[float]
    """The metric's median over the repeats, for each of `sizes`."""


class LineLaw(Law, frozen=True, kw_only=True):
    """The growth of the requests, bytes or connections of one line of a program."""

    location: str
    """`file:line`."""
    function: str
    operation: str
    code: str | None = None


class SweepResult(Document, kw_only=True, tag="emucoll.sweep/1"):
    """The result of a sweep."""

    schema: ClassVar[str] = "emucoll.sweep/1"

    spec: SweepSpec | None = None  # type: ignore[assignment]

    points: list[RunResult] = msgspec.field(default_factory=list)
    """All runs, including failed ones: those of the first repeat in the order of the spec, then
    those of the second, and so on.
    """
    laws: list[Law] = msgspec.field(default_factory=list)
    lines: list[LineLaw] = msgspec.field(default_factory=list)
    """The busiest lines of each program, those that grow fastest first."""


class StoredRun(msgspec.Struct, frozen=True, kw_only=True):
    """One stored run, as the index has it."""

    id: str
    finished_at: float
    """The time at which the run ended, in seconds since 1970."""
    ok: bool
    nranks: int
    repeat: int
    plan: str | None = None
    formation: str
    allgather: str | None = None
    record_bytes: int | None = None
    total_s: float | None = None
    formation_s: float | None = None
    cpu_s: float | None = None
    """The CPU time of all ranks together, in seconds."""
    wrong: int | None = None
    library: str | None = None
    """The path of the real library that was run, if one was."""
    real: str | None = None
    """With a library, `all` or `one`."""
    program: str | None = None


class Commit(msgspec.Struct, frozen=True, kw_only=True):
    """The commit that was checked out when a run began."""

    repository: str
    """The top folder of the working tree."""
    hash: str
    committed_at: int
    """The time of the commit, in seconds since 1970."""
    subject: str
    is_dirty: bool
    """True if there were, or may have been, uncommitted changes."""

    @property
    def label(self) -> str:
        """The beginning of the hash, and a + for uncommitted changes."""
        return f"{self.hash[:7]}+" if self.is_dirty else self.hash[:7]


class PastRun(StoredRun, frozen=True, kw_only=True):
    """A run in the history."""

    commit: Commit | None = None
    kind: str | None = None
    """`measured` or `simulated`."""


class RunsResult(Document, kw_only=True, tag="emucoll.runs/1"):
    """A list of stored runs."""

    schema: ClassVar[str] = "emucoll.runs/1"

    directory: str | None = None
    runs: list[StoredRun] = msgspec.field(default_factory=list)
    of: int | None = None
    """The number of stored runs, including those that the filter leaves out."""
    history: list[PastRun] = msgspec.field(default_factory=list)
    """The runs that `emucoll run` has kept, the oldest first; none with `--in`."""
