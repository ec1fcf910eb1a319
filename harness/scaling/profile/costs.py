"""What a workload hands to the rest of the profile: its costs by place, resource and size.

A workload only measures. `conclusion` ranks the costs, and decides the verdict.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any, Literal, NamedTuple, Self, TypeAlias

from emucoll.harness.results.analysis.curves import Amount, Curve, add_up
from emucoll.harness.results.analysis.growth import Noise, fit_growth
from emucoll.harness.scaling.profile.known_bottlenecks import Bottleneck
from emucoll.harness.scaling.profile.phases import parse_group_phase
from emucoll.harness.scaling.profile.schema import (
    UNITS,
    Experiment,
    GrowthFigure,
    SeenStacks,
    StackTime,
)

Kind: TypeAlias = Literal["measured", "simulated"]
SECONDS_PER_BYTE = 60 / 2**30
"""For the ranking, a GiB that a rank needs hurts as much as a minute of waiting."""
MAX_CONNECTIONS_PER_RANK = 32_768  # as many again come in, and a rank has 65,536 ports
MIN_SUPERLINEAR_EXPONENT = 1.4
"""The exponent above which a sum over all ranks grows faster than their number."""
_SECONDS_PER_UNIT = {
    "memory": SECONDS_PER_BYTE,
    "gpu-memory": SECONDS_PER_BYTE,
    "connections": 60 / MAX_CONNECTIONS_PER_RANK,
}


@dataclass(frozen=True, kw_only=True)
class Quantity:
    """One amount at each size, and at the target. It becomes a figure of the result."""

    resource: str
    values: Mapping[int, float]
    """By ascending size."""
    growth: Curve
    at_target: Amount
    is_projected: bool = True
    """False if the target itself was run or simulated."""
    is_withheld: bool = False
    """Whether the value at the target only serves the ranking, whatever the fit says."""
    kind: Kind = "measured"
    entity: str = "rank"
    phase: str = ""
    function: str | None = None
    location: str | None = None

    @classmethod
    def fit(
        cls, by_size: Mapping[int, Sequence[float]], noise: Noise | None, target: int, **labels: Any
    ) -> Self:
        """Return the quantity that has these values, one for each repeat. `labels` are its other
        fields, such as `resource`.
        """
        values = {n: median(by_size[n]) for n in sorted(by_size)}
        return cls.of(values, fit_growth(by_size, noise, target), target, **labels)

    @classmethod
    def of(cls, values: Mapping[int, float], growth: Curve, target: int, **labels: Any) -> Self:
        """Return a quantity whose growth has been fitted already."""
        is_projected = target not in values
        at_target = growth.estimate(target) if is_projected else Amount.exactly(values[target])
        fields: dict[str, Any] = {"at_target": at_target, "is_projected": is_projected} | labels
        return cls(values=values, growth=growth, **fields)

    @property
    def unit(self) -> str:
        """It is `s`, `B`, or empty for a count."""
        return UNITS.get(self.resource, "")

    @property
    def rises_only_at_last(self) -> bool:
        """Whether the amount was about flat up to the last size, so that its extrapolated growth
        rests on one value.
        """
        if not self.is_projected or self.growth.threshold != max(self.values, default=0):
            return False
        *earlier, _ = self.values.values()
        return earlier[-1] <= 1.5 * min(earlier)

    @property
    def has_figure(self) -> bool:
        """Whether the value at the target may be shown. A measured amount that fits poorly is
        shown with a wide range, because noise can explain that. Counted and simulated amounts have
        no noise, so a poor fit means that their growth is unknown.
        """
        if self.is_withheld:
            return False
        is_only_noisy = self.kind == "measured" and not self.rises_only_at_last
        return self.at_target.is_supported or (is_only_noisy and self.growth.failure is None)

    @property
    def is_superlinear(self) -> bool:
        """Whether the amount clearly grows faster than the number of ranks."""
        exponent = self.growth.exponent
        return (
            exponent is not None and exponent.low > 1 and exponent.value > MIN_SUPERLINEAR_EXPONENT
        )

    def shared_fields(self) -> dict[str, Any]:
        """Return the fields that a figure and a finding have in common."""
        exponent, low, high = self.growth.exponent or (None, None, None)
        laws = [order.law for order in self.growth.orders]
        if self.kind == "simulated" and not laws:  # programs may read its first entry
            laws = [self.growth.law]
        has_range = self.has_figure and self.is_projected
        # The times of process groups come from a model at every size, as the verdict says.
        is_projected = self.is_projected or parse_group_phase(self.phase) is not None
        return {
            "entity": self.entity,
            "phase": self.phase,
            "resource": self.resource,
            "function": self.function,
            "kind": self.kind,
            "simulated_at_target": self.kind == "simulated" and not is_projected,
            "law": self.growth.law,
            "laws": laws,
            "exponent": exponent,
            "low": low,
            "high": high,
            "at_target": self.at_target.value if self.has_figure else None,
            "at_target_low": self.at_target.low if has_range else None,
            "at_target_high": self.at_target.high if has_range else None,
        }

    def figure(self) -> GrowthFigure:
        """Return the quantity as the result has it."""
        return GrowthFigure(
            **self.shared_fields(),
            location=self.location,
            unit=self.unit,
            sizes=list(self.values),
            values=list(map(float, self.values.values())),
        )


class Place(NamedTuple):
    """The code that causes a cost. `Finding` describes these fields."""

    location: str | None = None
    caller: str | None = None
    source_line: str | None = None
    callers: Sequence[str] = ()
    user_location: str | None = None
    excerpt: str | None = None
    real_code: str | None = None


class Proof(NamedTuple):
    """What the job gains without a cost. `Finding` describes these fields."""

    saves_s: float | None = None
    confirmed: bool = False
    experiment: Experiment | None = None
    hides: str | None = None


@dataclass(frozen=True, kw_only=True, eq=False)
class JobCost:
    """What one place takes of one resource. It can become a finding."""

    amount: Quantity
    time: Quantity | None = None
    """The time that the amount takes, if that is a count, such as the requests of a line."""
    ranks: int = 1
    """The number of ranks over which the amount at the target is summed."""
    largest_size: int | None = None
    """The size that is shown beside the target. None: the largest of the amount's sizes."""
    share: float | None = None
    """Its share of the time at that size."""
    place: Place = field(default_factory=Place)
    stacks: Sequence[StackTime] = ()
    """How its time at the target is divided in the flame graph, unless `Costs.stacks` has that."""
    bottleneck: Bottleneck | None = None
    note: str | None = None
    proof: Proof = field(default_factory=Proof)
    weight_s: float | None = None
    """What it is ranked by, if that is not its time: an experiment has shown that less would be
    saved, or it recurs at every step.
    """
    is_lower_bound: bool = False
    """Whether a run was stopped here, so that only the least time at the target is known."""
    step_s: float = 0.0
    """The part of its time at the target that a script pays at each of its steps."""
    is_prohibitive: bool = False
    """Whether it comes before all other costs, as memory does that does not fit into a host."""
    is_always_listed: bool = False
    """Whether it is a finding even if it takes little of the time."""
    is_remainder: bool = False
    """Whether it stands for many small costs, and so cannot be a finding."""

    @property
    def seconds(self) -> Quantity | None:
        """The time that it takes; None for memory and the like."""
        return self.amount if self.amount.unit == "s" else self.time

    def in_seconds(self, amount: float) -> float:
        """Return how much an amount of this cost's resource hurts, as a time."""
        if self.amount.unit == "s":
            return amount
        return amount / self.ranks * _SECONDS_PER_UNIT.get(self.amount.resource, 0.0)


@dataclass(kw_only=True)
class Costs:
    """All that a workload has measured."""

    costs: Sequence[JobCost]
    quantities: Sequence[Quantity]
    """All figures, including those of `costs`."""
    whole: Amount | None = None
    """The time at the target to which shares refer; None if the times of the costs overlap."""
    total_s: float | None = None
    """The time until the last rank finishes at the target, if the workload knows it."""
    least_total_s: float | None = None
    """A lower bound of that time, if it is not known."""
    largest_total_s: float = 0.0
    """That time at the largest size, which `whole` has to reach to be plausible."""
    second_view: Sequence[JobCost] = ()
    """Costs that divide the same time in another way, and so do not compete with `costs`."""
    stacks: Sequence[StackTime] = ()
    seen_stacks: SeenStacks | None = None
    """What the flame graph shows if `whole` is not supported."""
    is_only_about_growth: bool = False
    """If true, there is no bottleneck unless a cost grows. A script's constant costs are those of
    its model, about which a larger job changes nothing.
    """
    lacks_waits: bool = False
    """Whether sleeps and waits could not be measured."""
    missed_cost: str | None = None
    """A sentence on a cost that the target is known to have, and that no size has shown."""
    advice: str = "Give -np more and larger sizes, or raise --repeat."
    """What to do if the answer is undecided."""
    failure: BaseException | None = None
    """What has ended the measurements early. It is raised once the rest has been reported."""


def sum_times(costs: Sequence[JobCost]) -> Amount:
    """Return the time of costs that do not overlap. It is supported if most of it has a figure."""
    times = [cost.seconds for cost in costs if cost.seconds is not None]
    return add_up(time.at_target._replace(is_supported=time.has_figure) for time in times)
