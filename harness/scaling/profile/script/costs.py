"""Fits how the time and the memory of each line grow, and weighs them against each other."""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import median

import numpy as np

from emucoll.harness.results.analysis.exact_growth import NOT_ENOUGH_SIZES
from emucoll.harness.results.analysis.growth import (
    CONSTANT,
    Exponent,
    Extrapolation,
    Floats,
    fit_growth,
)
from emucoll.harness.results.analysis.growth_terms import (
    CUBIC,
    QUADRATIC,
    TermFit,
    fit_terms,
)
from emucoll.harness.runtime.script.messages import SAMPLE_INTERVAL_S, Frame, Stack
from emucoll.harness.scaling.profile.script.blame import Scales, blame_lines
from emucoll.harness.scaling.profile.script.evidence import TIMES, Amounts, Resource, ScriptRun
from emucoll.harness.scaling.profile.script.spec import FEWEST_SIZES

SECONDS_PER_BYTE = 60 / 2**30
"""For the ranking, a GiB that a rank needs hurts as much as a minute of waiting."""
MIN_WEIGHT_S = 1.0
"""A cost that gains less than this up to the target does not count as growing."""
_QUANTA: dict[Resource, float] = {
    "cpu": SAMPLE_INTERVAL_S,
    "wait": 1e-6,
    "memory": 2**17,
    "gpu-memory": 2**12,
}
"""The smallest amounts that a run resolves."""
_MIN_QUANTA = 10
"""A line with fewer at the largest size is not told apart from the rest."""
_FITTED_SIZES: dict[Resource, int] = {"wait": 4, "memory": 3, "gpu-memory": 3}
"""Only this many of the largest sizes are fitted. In small jobs, the peak of the memory is at
another moment, and the network has fewer levels.
"""
_STEEP_EXPONENT = 1.35
"""Caches and garbage make linear work look a little steeper than it is, but less than this."""
_MIN_STEEP_QUANTA, _MIN_STEEP_BYTES = 100, 64 << 20
_MIN_RISE = 1.25
_NOISE = 0.15
"""The relative error of one run, apart from that of sampling."""


@dataclass(frozen=True)
class Cost:
    """What one line takes of one resource, on the real rank that takes the most."""

    resource: Resource
    line: Frame | None
    """None for all small costs together."""
    by_size: Mapping[int, Sequence[float]]
    """The value of each run, by ascending size."""
    fit: TermFit
    target: int
    ranks: Mapping[int, float]
    """Each real rank's amount in the last of the largest runs."""
    stacks: Amounts
    """Those of the rank that has taken the most in that run."""

    @cached_property
    def values(self) -> list[float]:
        """The median at each size."""
        return [median(values) for values in self.by_size.values()]

    @cached_property
    def at_target(self) -> Extrapolation:
        """The amount at the target. If that size has run, nothing is extrapolated."""
        if self.target in self.by_size:
            return Extrapolation(*[self.values[-1]] * 3)
        if self.values[-1] < self.values[0] / 2 and self.laws == [CONSTANT]:  # as a shard shrinks
            return Extrapolation(0.0, self.values[-1], self.values[-1])
        low, value, high = self.fit.at(self.target)
        if self.resource == "memory" and (fitted := self.fit.best.at(max(self.by_size))):
            # Small jobs reuse freed memory, which pulls the fit below the largest size's amount.
            factor = max(1.0, self.values[-1] / fitted)
            value, high = factor * value, factor * high
        return Extrapolation(low, value, high)

    @property
    def has_enough_sizes(self) -> bool:
        """False if the script ran at too few sizes for its growth to be fitted."""
        return len(self.by_size) >= FEWEST_SIZES

    @property
    def laws(self) -> list[str]:
        """The growths that fit, the best first."""
        plausible = [each.law for each in self.fit.plausible]
        return plausible if self.has_enough_sizes else [NOT_ENOUGH_SIZES]

    @property
    def exponent(self) -> Exponent | None:
        """The exponent of the growing part, if there are enough sizes to fit one."""
        if self.fit.best.law == CONSTANT:
            return None
        quantum = _QUANTA[self.resource]
        errors = [math.sqrt(_NOISE**2 + quantum / max(value, quantum)) for value in self.values]
        return fit_growth(list(self.by_size), [[value] for value in self.values], errors).exponent

    @property
    def weight_s(self) -> float:
        """How much the cost hurts at the target."""
        return self._weigh(self.at_target.value)

    @property
    def may_grow(self) -> bool:
        """True if the best fit rises by enough to be reported, although that may be noise."""
        if not self.has_enough_sizes:
            return self.weight_s >= MIN_WEIGHT_S
        gain = self.at_target.value - self.values[0]
        is_large = gain > self.values[0] and self._weigh(gain) >= MIN_WEIGHT_S
        return is_large and self.fit.best.law != CONSTANT

    @property
    def grows(self) -> bool:
        """True if several runs show that rise, or the run at the target shows it."""
        if not self.may_grow or self.target in self.by_size:
            return self.may_grow
        if not self.has_enough_sizes or CONSTANT in self.laws:
            return False
        # The size before the largest must already show a good part of the growth.
        *_, previous_n, last_n = self.by_size
        *smaller, previous, last = self.values
        floor = max(min(smaller), _QUANTA[self.resource])
        power = {QUADRATIC: 2, CUBIC: 3}.get(self.laws[0], 1)
        expected_gain = (last - floor) * (previous_n / last_n) ** power
        if self.resource == "memory":  # the first megabytes reuse what the imports have freed
            expected_gain = 0.0
        return previous > _MIN_RISE * floor and previous - floor > expected_gain / 3

    @property
    def is_steep(self) -> bool:
        """Whether the cost grows at least as n²."""
        return self.grows and set(self.laws) <= {QUADRATIC, CUBIC}

    def _weigh(self, amount: float) -> float:
        return amount if self.resource in TIMES else amount * SECONDS_PER_BYTE


def find_costs(runs: Sequence[ScriptRun], target: int) -> list[Cost]:
    """Return the costs of all resources, the one that hurts most first."""
    ordered = sorted(runs, key=lambda run: run.n)
    ledgers = (_Ledger(ordered, resource, target) for resource in _QUANTA)
    costs = [cost for ledger in ledgers for cost in ledger.costs()]
    return sorted(costs, key=lambda cost: -cost.weight_s)


class _Ledger:
    """One resource's amounts, with a row for each stack and a column for each rank of a run."""

    def __init__(self, runs: Sequence[ScriptRun], resource: Resource, target: int) -> None:
        self._runs, self._resource, self._target = runs, resource, target
        columns = [amounts for run in runs for amounts in run.spent[resource].values()]
        self._rows: dict[Stack, Floats] = defaultdict(lambda: np.zeros(len(columns)))
        for column, amounts in enumerate(columns):
            for stack, amount in amounts.items():
                if amount:
                    self._rows[stack][column] = amount
        self._starts = np.cumsum([0, *(len(run.spent[resource]) for run in runs)])
        self._min_amount = _MIN_QUANTA * _QUANTA[resource]
        # Small allocations reuse freed memory, or are charged to a later line. That makes a line's
        # memory look steeper than it is, so the total has to agree.
        self._may_be_steep = resource != "memory" or _is_steep_total(self._by_size(self._rows))

    def costs(self) -> list[Cost]:
        """Return a cost for each line that is large enough to measure, and one for the rest."""
        scales = Scales(self._measured, self._projected if self._resource == "cpu" else None)
        parts = blame_lines(self._rows, scales).items()
        large = {line: part for line, part in parts if self._measured(part) >= self._min_amount}
        rest = self._rows.keys() - {stack for part in large.values() for stack in part}
        return [*map(self._cost, large, large.values()), self._cost(None, rest)]

    def _sum(self, stacks: Collection[Stack]) -> Floats:
        return sum((self._rows[stack] for stack in stacks), np.zeros(self._starts[-1]))

    def _measured(self, stacks: Collection[Stack]) -> float:
        return float(self._sum(stacks)[self._starts[-2] :].max())

    def _projected(self, stacks: Collection[Stack]) -> float:
        if self._measured(stacks) < self._min_amount:
            return 0.0
        return self._fit(self._by_size(stacks)).best.at(self._target)

    def _by_size(self, stacks: Collection[Stack]) -> dict[int, list[float]]:
        by_size: dict[int, list[float]] = {}
        largest = np.maximum.reduceat(self._sum(stacks), self._starts[:-1])
        for run, amount in zip(self._runs, largest, strict=True):
            by_size.setdefault(run.n, []).append(float(amount))
        return by_size

    def _fit(self, by_size: Mapping[int, Sequence[float]], is_one_line: bool = True) -> TermFit:
        sizes = list(by_size)[-_FITTED_SIZES.get(self._resource, len(by_size)) :]
        quantum = _QUANTA[self._resource]
        is_steep = is_one_line and self._may_be_steep and _rises_steeply(by_size, quantum)
        return fit_terms(
            {n: by_size[n] for n in sizes},
            quantum,
            faster_terms=(QUADRATIC, CUBIC)
            if is_steep and is_one_line and self._may_be_steep
            else (),
            is_repeatable=self._resource != "cpu",
        )

    def _cost(self, line: Frame | None, stacks: Collection[Stack]) -> Cost:
        by_size, last = self._by_size(stacks), self._runs[-1].spent[self._resource]
        ranks = dict(zip(last, self._sum(stacks)[self._starts[-2] :].tolist(), strict=True))
        amounts = last[max(ranks, key=ranks.__getitem__)]
        own = {stack: amounts[stack] for stack in stacks if amounts.get(stack)}
        fit = self._fit(by_size, is_one_line=line is not None)
        return Cost(self._resource, line, by_size, fit, self._target, ranks, own)


def _rises_steeply(by_size: Mapping[int, Sequence[float]], quantum: float) -> bool:
    """Return whether the largest sizes allow for growth that is faster than linear.

    A linear cost that begins at some size, such as the padding of uneven shards, also rises steeply
    at first. But it is then missing at a size where steep growth would have shown.
    """
    if len(by_size) < 2:
        return False
    *smaller, previous_n, last_n = by_size
    previous, last = median(by_size[previous_n]), median(by_size[last_n])
    if last < _MIN_STEEP_QUANTA * quantum or previous < _MIN_QUANTA / 2 * quantum:
        return False
    exponent = math.log(last / previous, last_n / previous_n)
    if exponent < _STEEP_EXPONENT or not smaller:
        return exponent >= _STEEP_EXPONENT
    expected = previous * math.pow(smaller[-1] / previous_n, max(exponent, 2.0))
    return median(by_size[smaller[-1]]) >= expected / 3 - quantum


def _is_steep_total(by_size: Mapping[int, Sequence[float]]) -> bool:
    """Return whether a further rank costs clearly more memory at the largest size than before."""
    if len(by_size) < 3:
        return False
    sizes = list(by_size)[-3:]
    gains = np.diff([median(by_size[n]) for n in sizes])
    before, after = gains / np.diff(sizes)
    return bool(after > 1.6 * before and gains[-1] > _MIN_STEEP_BYTES)
