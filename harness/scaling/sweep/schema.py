"""The JSON of a sweep with the growth of its metrics (emucoll.sweep/1), and of a list of stored
runs (emucoll.runs/1).
"""

from typing import ClassVar

import msgspec

from emucoll.harness.results.schema import Document, Kind, RunResult
from emucoll.harness.scaling.sweep.spec import SweepSpec


class Law(msgspec.Struct, frozen=True, kw_only=True):
    """How one metric grows with the number of ranks, in runs that are otherwise the same."""

    of: str
    """The name of these runs, such as `tcpstore ring`."""
    metric: str
    """The name of the metric, such as `total_s` or `store.requests`."""
    law: str
    """The growth that fits best, such as `n log n`. If there is no fit, it is `none fits` or `not
    enough evidence`. It is `nothing` if all values are 0.
    """
    laws: list[str] = []
    """All complexity classes that fit about equally well."""
    exponent: float | None = None
    """The exponent p in the best fit of the form a + b × nᵖ."""
    low: float | None = None
    """The lower end of the exponent's 95 % confidence interval."""
    high: float | None = None
    """The upper end of that interval."""
    unit: str = ""
    """The unit of the values, such as `s` or `B`. It is empty for counts."""
    sizes: list[int]
    """The numbers of ranks, in ascending order."""
    values: list[float]
    """The median over the repeats, for each entry of `sizes`."""


class LineLaw(Law, frozen=True, kw_only=True):
    """How a count of one line of a program or a script grows, such as its requests or bytes."""

    location: str
    """The line, as `file:line`."""
    function: str
    """The function that contains the line."""
    operation: str
    """The call that the line makes, such as `get`."""
    code: str | None = None
    """The text of the line."""


class Standing(msgspec.Struct, frozen=True, kw_only=True):
    """The place of one combination of options in the ranking of a sweep."""

    of: str
    """The name of the combination, such as `tcpstore ring`."""
    comparison: int
    """Only combinations with the same number here are alternatives to each other. They have the
    same kind of workload, world, cluster, record size, `--steps` and `--real`.
    """
    is_best: bool = False
    """True for the fastest combination of a comparison, and for those that are too close to it to
    call. It says nothing about the target unless `kind` is `projected`.
    """
    faster_than: list[str] = []
    """The working combinations of its comparison that are slower by more than a close call."""
    quicker_share: float | None = None
    """The share of the cluster's samples on which it is quicker than the next of its comparison."""
    failure: str | None = None
    """Why the combination is ruled out: a run has failed, or the job would fail at the target."""
    kind: Kind | None = None
    """How the times were obtained, which is `projected`, `measured` or `simulated`."""
    metric: str = "total_s"
    """The metric that `seconds` is a value of."""
    nranks: int
    """The number of ranks that the times are for."""
    seconds: float | None = None
    """The projected time, or else the median over the repeats."""
    low_s: float | None = None
    """The lower end of the projection's 90 % interval, or else the fastest repeat."""
    high_s: float | None = None
    """The upper end of that interval, or else the slowest repeat."""
    computing_s: float | None = None
    """The part of the projected time in which the job waits for your code's own computation."""
    shared: list[str] = []
    """The places whose result was computed once for many ranks, as `file:line`."""
    allgather_s: float | None = None
    """The ranks' mean projected time in the AllGather, from when the last rank begins it."""
    formation_s: float | None = None
    """The projected time until the last rank has formed the ring."""
    lookup_s: float | None = None
    """The projected time from then until the last rank has the addresses of its peers."""
    has_store_lookup: bool = False
    """Whether every rank asks the store for these, because the formation does not provide them."""
    unfinished: str | None = None
    """Why the target was not simulated to its end. The times are then extrapolated, or missing."""
    extrapolated_from: list[int] = []
    """The sizes from which the times were extrapolated."""
    counts: dict[str, int] = {}
    """What all ranks of the target do, such as `allgather.messages`, `formation.bytes` or
    `program.requests`. Built-in formations and extrapolated designs have no counts.
    """


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """The large job for which a sweep chooses a combination."""

    nranks: int
    clusters: list[str] = []
    """The clusters on which the combinations are projected."""
    why_not_projected: str | None = None
    """Why the ranking is by the times of the runs. It is None if it is by projected times."""
    commands: list[str] = []
    """The commands that take the working combinations to the target."""


class SweepResult(Document, kw_only=True, tag="emucoll.sweep/1"):
    """The runs of a sweep, and how their metrics grow."""

    schema: ClassVar[str] = "emucoll.sweep/1"

    spec: SweepSpec | None = None  # type: ignore[assignment]

    points: list[RunResult] = msgspec.field(default_factory=list)
    """All runs, including the failed ones, in the order of `spec.runs`. With `--repeat`, the
    list has the first repeat of every run, then the second repeat of every run, and so on.
    """
    laws: list[Law] = msgspec.field(default_factory=list)
    """The growth of each metric."""
    lines: list[LineLaw] = msgspec.field(default_factory=list)
    """The busiest lines of each program or script, starting with the line that grows fastest."""
    ranking: list[Standing] = msgspec.field(default_factory=list)
    """All combinations, comparison by comparison, with the best first and the failing ones last."""
    target: Target | None = None
    """It is None in the sweeps of emucoll 0.6.0 and earlier, which have no ranking either."""


class StoredRun(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of one stored run."""

    id: str
    """The id to pass to `emucoll show`."""
    finished_at: float
    """When the run ended, in seconds since 1970."""
    ok: bool
    nranks: int
    repeat: int
    """Which repeat of its sweep the run was, counted from 1."""
    plan: str | None = None
    formation: str
    allgather: str | None = None
    record_bytes: int | None = None
    total_s: float | None = None
    """The time until the last rank had finished."""
    formation_s: float | None = None
    """The time that the ring took to form."""
    cpu_s: float | None = None
    """The CPU time of all ranks together."""
    wrong: int | None = None
    """The number of blocks that arrived with wrong content."""
    library: str | None = None
    """The value of `--library`."""
    real: str | None = None
    """The value of `--real`."""
    program: str | None = None
    """The value of `--program`."""
    script: str | None = None
    """The value of `--script`."""


class Commit(msgspec.Struct, frozen=True, kw_only=True):
    """The git commit that was checked out when a run began."""

    repository: str
    """The top directory of the working tree."""
    hash: str
    committed_at: int
    """When the commit was made, in seconds since 1970."""
    subject: str
    """The first line of the commit message."""
    is_dirty: bool
    """True if there were uncommitted changes, or if emucoll could not rule them out."""

    @property
    def label(self) -> str:
        """The beginning of the hash, and a + for uncommitted changes."""
        return f"{self.hash[:7]}+" if self.is_dirty else self.hash[:7]


class PastRun(StoredRun, frozen=True, kw_only=True):
    """A run in the history."""

    commit: Commit | None = None
    kind: str | None = None
    """How the times were obtained, which is `measured` or `simulated`."""


class RunsResult(Document, kw_only=True, tag="emucoll.runs/1"):
    """A list of stored runs."""

    schema: ClassVar[str] = "emucoll.runs/1"

    directory: str | None = None
    """The directory of the sweep."""
    runs: list[StoredRun] = msgspec.field(default_factory=list)
    """The runs of the sweep that match your filters."""
    of: int | None = None
    """The number of runs in the sweep before filtering. It is None if there is no sweep."""
    history: list[PastRun] = msgspec.field(default_factory=list)
    """The runs that `emucoll run` has saved in the history, the oldest first. The list is empty
    with `--in`.
    """
