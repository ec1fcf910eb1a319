"""Chooses a formula for each integer of a contribution, and judges the evidence for all of them."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import numpy as np

from emucoll.harness.runtime.script.fit.candidates import Candidates
from emucoll.harness.runtime.script.fit.population import Population
from emucoll.harness.runtime.script.fit.terms import (
    Coordinate,
    Formula,
    Integers,
    Lookup,
    Shard,
    Within,
    repeating,
)

HELD_OUT = 2
"""The number of samples that a formula has to predict without having been fitted to them."""
FEWEST_SAMPLES = 6
"""The samples below which even equal values are not trusted, unless there are no more ranks."""
_MAX_FORMULAS, _MAX_RIVALS = 512, 64
_RARE_COST, _FEWEST_FLAGS = 2.0, 12


@dataclass
class Evidence:
    """How well the samples support a model."""

    is_irregular: bool = False
    """True if no formula agrees with some of the values."""
    is_unconfirmed: bool = False
    wanted: list[int] = field(default_factory=list)
    """The ranks whose contributions would help most, the most useful first."""

    @property
    def is_confirmed(self) -> bool:
        """Whether answers from the model count as fitted."""
        return not (self.is_irregular or self.is_unconfirmed)

    def mark_uncertain(self, wanted: Iterable[int]) -> None:
        """Note that these ranks have to run before the model can be trusted."""
        self.is_unconfirmed = True
        self.wanted += [rank for rank in dict.fromkeys(wanted) if rank not in self.wanted]


class Search:
    """Fits the integers that the same ranks contributed, and notes in `evidence` what is unsure."""

    def __init__(
        self,
        population: Population,
        ranks: Sequence[int],
        evidence: Evidence,
        totals: Sequence[int] = (),
    ) -> None:
        """`ranks` are the sampled ones, the newest last. `totals` are the constant integers of the
        contribution, among which a sharded tensor has its full size.
        """
        self._population, self._evidence = population, evidence
        self._ranks = np.array(ranks, dtype=np.int64)
        self._candidates = Candidates(population, self._ranks, totals)
        self._absent = population.probes[~np.isin(population.probes, self._ranks)]
        self._formulas: dict[tuple[int, ...], Formula] = {}
        self._shard_edges: list[int] = []
        self._needs_held_out = False

    def integers(self, values: Sequence[int]) -> Formula:
        """Return the formula for one integer. If none agrees with the samples, it is a guess."""
        key = tuple(values)
        if key not in self._formulas:
            formula = self._fit(key) if len(self._formulas) < _MAX_FORMULAS else None
            self._formulas[key] = formula or self.guess(values)
        return self._formulas[key]

    def choices(self, indices: Sequence[int]) -> Formula:
        """Return the formula for the index of a value that is no number."""
        formula = self.integers(indices)
        return formula if np.isin(formula(self._absent), indices).all() else self.guess(indices)

    def guess(self, values: Sequence[int]) -> Formula:
        """Note that the values are irregular, and return a formula that repeats them."""
        self._evidence.is_irregular |= bool(len(self._absent))
        others = [value for rank, value in zip(self._ranks, values, strict=True) if rank]
        return repeating(others or list(values))

    def finish(self, fewest_samples: int = FEWEST_SAMPLES) -> None:
        """Add the uncertainties that concern all formulas together."""
        evidence, sampled = self._evidence, self._ranks.tolist()
        if not len(self._absent):
            return
        if len(sampled) < fewest_samples:
            # So few samples agree with many formulas, whose differences mean little.
            evidence.wanted.clear()
            evidence.mark_uncertain(self._population.unlike(sampled, fewest_samples - len(sampled)))
        elif evidence.is_irregular:
            # A sum of many coordinates is found only with a sample along each axis.
            first = int(self._population.ranks[0])
            steps = [first + step for step in self._population.shape.steps]
            evidence.wanted[:] = np.intersect1d(steps, self._absent).tolist()
        elif self._shard_edges and not set(self._shard_edges) & set(sampled):
            # There may be hundreds of tensors, each with its own edge, so one has to do.
            evidence.mark_uncertain(self._shard_edges[:1])
        if self._needs_held_out and not evidence.is_irregular:
            missing = HELD_OUT - len(evidence.wanted)
            evidence.mark_uncertain(self._population.unlike([*sampled, *evidence.wanted], missing))

    def _fit(self, values: tuple[int, ...]) -> Formula | None:
        if len(set(values)) == 1:
            return Formula(values[0])
        array, count = np.array(values, dtype=np.int64), len(values)
        if not (found := self._candidates.simplest(array, count)):
            return None
        formula, predicted = found[0].formula, found[0].formula(self._absent)
        is_outside = ((predicted < array.min()) | (predicted > array.max())).any()
        if is_outside and self._population.stays_within_samples:
            return None
        rivals = np.array([rival.formula(self._absent) for rival in found[:_MAX_RIVALS]])
        if (dissent := (rivals != predicted).sum(axis=0)).any():
            # The rank on which the rivals are most evenly divided rules out the most of them.
            balance = np.where(dissent > 0, np.minimum(dissent, len(rivals) - dissent), 0)
            self._evidence.mark_uncertain([int(self._absent[balance.argmax()])])
        earlier = self._candidates.simplest(array, count - HELD_OUT) if count > HELD_OUT else []
        is_predicted = bool(earlier) and (
            (earlier[0].formula(self._absent) == predicted).all()
            and (earlier[0].formula(self._ranks) == array)[-HELD_OUT:].all()
        )
        # Each flag is a single bit, so one of the many rarer rules may agree with a few by chance.
        is_weak = len(set(values)) == 2 and found[0].cost >= _RARE_COST and count < _FEWEST_FLAGS
        self._needs_held_out |= is_weak or not is_predicted
        self._check_edges(formula)
        return formula

    def _check_edges(self, formula: Formula) -> None:
        """Ask for the ranks at which a formula changes course, since it errs there if at all."""
        for _, term in formula.terms:
            if isinstance(term, Shard):
                self._shard_edges += self._ranks_at(term.coordinate, term.first_short)
                continue
            edges: Sequence[int] = ()
            if isinstance(term, Lookup):
                edges = range(term.coordinate.count)
            elif isinstance(term, Within):
                edges = (term.low - 1, term.low) if term.low else (term.high - 1, term.high)
            else:
                continue
            ranks = [rank for edge in edges for rank in self._ranks_at(term.coordinate, edge)]
            if missing := [rank for rank in ranks if rank not in self._ranks]:
                self._evidence.mark_uncertain(missing)

    def _ranks_at(self, coordinate: Coordinate, value: int) -> list[int]:
        """Return one rank with this value of a coordinate, if possible a sampled one."""
        for ranks in (self._ranks, self._population.ranks):
            matches: Integers = ranks[coordinate(ranks) == value]
            if len(matches):
                return [int(matches[len(matches) // 2])]
        return []


def index_by_value(values: Iterable[object]) -> list[int]:
    """Return for each hashable value the number of different values before its first occurrence."""
    indices: dict[object, int] = {}
    return [indices.setdefault(value, len(indices)) for value in values]


def common_scale(values: np.ndarray[tuple[int, ...], np.dtype[np.floating]]) -> int | None:
    """Return a factor that makes integers of these numbers without rounding, if there is one."""
    if not (np.abs(values) < 2**53).all():
        return None
    # A random number of a short type is an exact fraction too, but is rarely a coarse one.
    for scale in (1, 2, 4, 8, 10, 100, 1000):
        integers = np.rint(values.astype(np.float64) * scale)
        if (
            np.abs(integers).max() < 2**53
            and ((integers / scale).astype(values.dtype) == values).all()
        ):
            return scale
    return None
