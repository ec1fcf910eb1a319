"""The JSON schema emucoll.validate/1: the model's predictions beside runs that it was not fitted
to.

`validate` writes these results and `project` reads them as evidence. Since `validate` also uses
`project`'s model, the schema lies outside of both folders. Nothing is calculated here.
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.collectives import ALLGATHERS
from emucoll.formation import FORMATIONS
from emucoll.harness.results.schema import Document

Regime: TypeAlias = Literal["emulation", "latency-bound"]
"""The conditions under which runs are measured, explained at the next two constants."""
EMULATION: Regime = "emulation"
"""The regime in which n ranks share this machine's cores, which are busy all the time."""
LATENCY_BOUND: Regime = "latency-bound"
"""The regime in which messages arrive late and cores wait, as on a cluster."""
REGIMES: tuple[Regime, ...] = (EMULATION, LATENCY_BOUND)


class ValidateSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of the model that `emucoll validate` checks."""

    regime: tuple[str, ...] = REGIMES
    formation: tuple[str, ...] = ()
    """The formations to check: names, or paths to the user's own. If `allgather` is empty as well,
    all built-in ones are checked.
    """
    allgather: tuple[str, ...] = ()
    """The AllGathers to check, in the same way."""
    repeat: int = 5
    """The number of times that each run is repeated."""
    calibration: str | None = None
    """The name or file of an earlier calibration. None: this machine is calibrated between the
    runs.
    """
    published: bool = False
    """True to compare the model with published times instead of runs."""
    out: str | None = None
    """The file in which the result is saved. None: it is not saved."""

    @property
    def formations(self) -> tuple[str, ...]:
        """The names of the formations to check."""
        everything = not self.formation and not self.allgather
        return tuple(FORMATIONS) if everything else self.formation

    @property
    def allgathers(self) -> tuple[str, ...]:
        """The names of the AllGathers to check."""
        everything = not self.formation and not self.allgather
        return tuple(ALLGATHERS) if everything else self.allgather


Basis: TypeAlias = Literal["predicted", "reconstructed"]
"""A published figure is `reconstructed` if it went into the model or was known when an input was
chosen, and `predicted` otherwise. Only a predicted figure can validate the model.
"""


class ValidatedPoint(msgspec.Struct, frozen=True, kw_only=True):
    """One time as the model predicted it, and as it was measured. Each entry checks either a
    formation or an AllGather.
    """

    regime: Regime
    """The conditions of the runs. In `emulation`, many ranks keep this machine's cores busy. In
    `latency-bound`, a few ranks mostly wait for delayed messages.
    """
    formation: str | None = None
    allgather: str | None = None
    n: int
    """The number of ranks."""
    phase: str
    """What was timed. In `emulation`, it is `cpu` for the CPU time or `wall` for the duration. In
    `latency-bound`, it is `formation`, a phase of the formation, or `step` for one step of the
    AllGather.
    """
    predicted_s: float
    measured_s: float
    """The median over the repeats."""
    spread: float
    """The difference between the slowest and the fastest repeat, divided by the median."""
    error: float
    """The relative error, (predicted − measured) / measured."""
    repeats: int
    """The number of runs."""
    cores_busy: float | None = None
    """The fraction of the cores' time that the run used."""


class RatioPoint(msgspec.Struct, frozen=True, kw_only=True):
    """The time of one step of `allgather`, divided by the time of one step of the
    AllGather `base`.
    """

    n: int
    """The number of ranks."""
    allgather: str
    base: str
    predicted: float
    measured: float
    error: float
    """The relative error, (predicted − measured) / measured."""


class PublishedRow(msgspec.Struct, frozen=True, kw_only=True):
    """A published initialization time, compared with the model's projection. The projection
    includes one fitted parameter, which is a constant time for the work on the GPU. Its value was
    chosen to match the published time at the smallest size.
    """

    system: str
    """The system whose time was published."""
    plan: str
    """The plan that represents the system."""
    n: int
    """The number of ranks."""
    published_s: float
    projected_s: float
    low_s: float
    """The lower end of the projection's 90 % interval."""
    high_s: float
    """The upper end of that interval."""
    residual: float
    """The relative error, (projected − published) / published."""
    inside: bool
    """True if the published time lies within the interval."""
    knob: str
    """The name of the fitted parameter."""
    knob_value_s: float
    """The value of the fitted parameter."""
    fitted: bool
    """True if the parameter was fitted at this size."""
    basis: Basis | None = None
    """It is `reconstructed` if the published time was already known when the model's inputs were
    chosen, and `predicted` otherwise. Only `predicted` is an independent test of the model.
    """
    based_on: str | None = None
    """The inputs of the projection, in words."""


class PublishedRatio(msgspec.Struct, frozen=True, kw_only=True):
    """The time of the system `base` divided by the time of `system`, both as published and as
    projected.
    """

    system: str
    base: str
    n: int
    """The number of ranks."""
    published: float
    projected: float
    low: float
    """The lower end of the projected ratio's 90 % interval."""
    high: float
    """The upper end of that interval."""
    basis: Basis | None = None
    """See `basis` in `published`."""
    based_on: str | None = None
    """The inputs of the projection, in words."""


class PublishedPhase(msgspec.Struct, frozen=True, kw_only=True):
    """One phase from the published timing line of a real job, compared with the model's projection.
    No parameter was fitted.
    """

    source: str
    """Where the line was published."""
    plan: str
    n: int
    """The number of ranks."""
    phase: str
    """NCCL's name for the phase, or `total`. `other` is the total minus the phases that
    are listed.
    """
    published_s: float
    projected_s: float
    ratio: float
    """`projected_s` divided by `published_s`."""
    basis: Basis
    """See `basis` in `published`."""
    based_on: str
    """The inputs of the projection, in words."""


Verdict: TypeAlias = Literal["ok", "miss", "left-out", "unresolved"]
"""`left-out`: the plan has no such phase. `unresolved`: the real figure is only a bound, which the
projection does not contradict.
"""


class ScoredFigure(msgspec.Struct, frozen=True, kw_only=True):
    """One real time, compared with the model's projection."""

    phase: str
    real_s: float
    bound: Literal["below", "above"] | None = None
    """Whether `real_s` is only a bound. If the source says "less than 2 s", then `real_s` is 2 and
    this key is `below`. For "more than 2 s" it is `above`. It is None for an exact time.
    """
    projected_s: float | None
    """The projected time. It is None if the plan lacks this phase."""
    ratio: float | None
    """`projected_s` divided by `real_s`. It is None if `real_s` is only a bound."""
    verdict: Verdict
    """`ok` means that the projection is within a factor of 1.5, and `miss` that it is not.
    `left-out` means that the plan lacks this phase. `unresolved` means that the real time is only a
    bound, which the projection does not contradict.
    """
    basis: Basis
    """See `basis` in `published`."""
    based_on: str
    """The inputs of the projection, in words."""


class ScoredJob(msgspec.Struct, frozen=True, kw_only=True):
    """A real job or measurement, and how emucoll modelled it."""

    name: str
    group: str
    """The category of the measurement. `scoreboard_summary` summarizes each category."""
    source: str
    """Where the times were published."""
    n: int
    """The number of ranks."""
    plan: str | None
    """The plan that represents the job. It is None if the job was modelled as a pattern of store
    requests.
    """
    cluster: str
    ranks_per_host: int | None
    guess: str
    """What had to be assumed, because the source does not state it."""
    resolution_s: float | None = None
    """The precision of the source's times, if they are coarse."""
    figures: list[ScoredFigure]


class ScoreSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of one phase over all jobs in one category of the scoreboard."""

    group: str
    phase: str
    figures: int
    """The number of real times."""
    predicted: int
    """The number of real times that are an independent test: their `basis` is `predicted`."""
    misses: int
    """The number of real times with the verdict `miss`."""
    left_out: int
    """The number of real times with the verdict `left-out`."""
    median: float | None
    """The median ratio of projected to real time."""
    lowest: float | None
    """The lowest ratio."""
    highest: float | None
    """The highest ratio."""


class ValidateResult(Document, kw_only=True, tag="emucoll.validate/1"):
    """A comparison of emucoll's model with runs on this machine, or with published times. With
    `--published`, `points` and `ratios` are empty. The results are then in the keys whose names
    begin with `published` or `scoreboard`.
    """

    schema: ClassVar[str] = "emucoll.validate/1"

    spec: ValidateSpec | None = None  # type: ignore[assignment]  # of many runs
    calibration: str | None = None
    """The name or file of the calibration that was used. It is None if the command calibrated the
    machine itself, between the runs.
    """
    points: list[ValidatedPoint] = msgspec.field(default_factory=list)
    ratios: list[RatioPoint] = msgspec.field(default_factory=list)
    published: list[PublishedRow] = msgspec.field(default_factory=list)
    published_ratios: list[PublishedRatio] = msgspec.field(default_factory=list)
    published_phases: list[PublishedPhase] = msgspec.field(default_factory=list)
    scoreboard: list[ScoredJob] = msgspec.field(default_factory=list)
    """Every real job whose times are included with emucoll."""
    scoreboard_summary: list[ScoreSummary] = msgspec.field(default_factory=list)
    decided: bool | None = None
    """False if the machine was too busy to judge the model."""
