"""The JSON schema emucoll.profile/1: what will dominate at the target size, and the evidence. Times
are in seconds. Nothing is calculated here.
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.results.schema import Document, Library
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.inputs import Input

UNITS = {"cpu": "s", "wait": "s", "memory": "B", "bytes": "B"}
"""The units of resources. Resources that are not listed are plain numbers."""
SOCKETS_ONLY = "sockets-only"
"""The code of the warning that nothing could be simulated."""


ScarceResource: TypeAlias = Literal["cpu", "wait", "memory", "connections", "bytes", "requests"]
"""The resources that a job can run out of."""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A phase's use of a resource that matters at the target, and how it grows."""

    entity: str
    """`rank` (each of them), `root` or `store`; or a single rank, as in `rank 7`."""
    phase: str
    resource: ScarceResource
    function: str | None = None
    """With a library, the C++ function whose CPU this is. `phase` is then empty."""
    law: str
    """The complexity, such as `n log n`, or `none fits`. Where several fit equally well, the first
    of them.
    """
    laws: list[str] = []
    """All complexities that fit equally well."""
    exponent: float | None = None
    low: float | None = None
    high: float | None = None
    share_at_target: float | None = None
    """The share of the time until the last rank is done. Null for memory, and for counts except
    the costliest one of a program's line.
    """
    share: float | None = None
    """The same share at the largest size that was run."""
    shares_by_law: dict[str, float] = {}
    """The share at the target by complexity, where several fit equally well."""
    at_target: float
    """The amount at the target, in seconds, bytes or as a number."""
    per_rank_at_target: float | None = None
    """The amount per rank."""
    in_total_at_target: float | None = None
    """The amount of all ranks together. Seconds count for every rank, because all ranks wait."""
    at_target_low: float | None = None
    at_target_high: float | None = None
    """The upper end of the range that holds 90 % of the likely amounts, from `at_target_low` on.
    Both are null where nothing was extrapolated from measurements.
    """
    location: str | None = None
    kind: Literal["measured", "simulated"]
    """Whether the growth was fitted to measured or to simulated amounts."""
    known_fix: str | None = None
    text: str


class GrowthFigure(msgspec.Struct, frozen=True, kw_only=True):
    """A figure at each size, and what it would be at the target."""

    entity: str
    phase: str
    resource: str
    function: str | None = None
    """A function, as `function (file:line)`, whose own CPU in one rank or server this is, according
    to samples. `phase` is then empty. A library's function has just its name, and includes what it
    calls outside the library.
    """
    location: str | None = None
    """The line of a program, as `file:line`, whose count this is."""
    kind: Literal["measured", "simulated"]
    unit: str
    sizes: list[int]
    values: list[float]
    """The median over the repeats at each size."""
    law: str
    laws: list[str] = []
    """All complexities that fit equally well."""
    exponent: float | None = None
    low: float | None = None
    high: float | None = None
    at_target: float | None = None
    at_target_low: float | None = None
    at_target_high: float | None = None
    simulated_at_target: bool = False
    """Whether the value at the target was simulated there instead of extrapolated."""

    def at(self, n: int) -> float | None:
        """Return the value at `n` ranks; None where there is none."""
        return dict(zip(self.sizes, self.values, strict=True)).get(n)


class PathSegment(msgspec.Struct, frozen=True, kw_only=True):
    """A segment of the critical path, in which one process is in one phase."""

    who: str
    """The process: `rank 7`, `root 0` or `store`."""
    phase: str
    what: str
    """The activity that took most of the time, such as `cpu` or `syn-retry`."""
    from_s: float
    until_s: float


class Prediction(msgspec.Struct, frozen=True, kw_only=True):
    """The CPU time that a real rank is predicted to take among `n` ranks."""

    n: int
    cpu_s: float
    low_s: float
    high_s: float
    sum_of: Literal["functions", "timers", "whole"]
    """What was extrapolated: each sampled function, each of NCCL's timers, or only the whole."""
    measured_s: float | None = None
    """The median of the runs at `n` ranks, if there were any."""


class ProfileResult(Document, kw_only=True, tag="emucoll.profile/1"):
    """The result of `emucoll profile`: what will dominate at the target."""

    schema: ClassVar[str] = "emucoll.profile/1"

    spec: ProfileSpec | None = None  # type: ignore[assignment]

    verdict: Finding | None = None
    fastest_growing: Finding | None = None
    """The finding that grows fastest, unless that is the verdict."""
    findings: list[Finding] = msgspec.field(default_factory=list)
    figures: list[GrowthFigure] = msgspec.field(default_factory=list)
    critical_path: list[PathSegment] = msgspec.field(default_factory=list)
    total_at_target_s: float | None = None
    whole_at_target_s: float | None = None
    """The time of which findings are shares: `total_at_target_s`, plus CPU that was measured to be
    more than what the simulation has.
    """
    cluster: str | None = None
    inputs: list[Input] = msgspec.field(default_factory=list)

    library: Library | None = None
    """With `--library`, what it did in the last run of the largest size."""
    prediction: Prediction | None = None
    """With `--library`, a rank's CPU at the target."""
    held_out: Prediction | None = None
    """The same method's prediction for the largest size that was run, from the others alone."""
