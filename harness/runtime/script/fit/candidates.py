"""Lists the formulas that agree with a few samples, each with a cost for its complexity."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import combinations, product
from typing import NamedTuple, get_args

import numpy as np

from emucoll.harness.runtime.script.fit.population import Population, is_axis
from emucoll.harness.runtime.script.fit.terms import (
    Coordinate,
    Digit,
    Formula,
    Integers,
    Lookup,
    Shard,
    ShardPart,
    Term,
    Triangle,
    Within,
)

TIE = 0.45
"""Formulas whose costs differ by less are equally plausible."""
_LINEAR, _SHARD, _END, _WITHOUT_RANK_0 = 1.0, 1.5, 1.5, 1.5
_UNLIKELY = 1.0
"""The added cost of a coordinate that no group suggests."""
_THRESHOLD, _SUM_OF_TWO, _SCALED_SHARD, _LOOKUP = 2.5, 2.0, 3.0, 4.5
_MAX_TERMS, _MAX_LOOKUP_ENTRIES, _MAX_TOTALS = 4, 16, 24


class Candidate(NamedTuple):
    """A formula that agrees with all samples."""

    cost: float
    formula: Formula


class _Terms:
    """Terms with their values at the samples, so that all can be tried at once."""

    def __init__(self, terms: Iterable[tuple[float, Term]], ranks: Integers) -> None:
        self._terms = list(terms)
        rows = [term(ranks) for _, term in self._terms]
        self._values = np.array(rows, dtype=np.int64).reshape(len(rows), len(ranks))

    def fit(self, values: Integers, used: Integers) -> Iterator[Candidate]:
        """Yield each `constant + factor × term` that gives `values` at the samples `used`."""
        own = self._values[:, used]
        rises, wanted = own - own[:, :1], values - values[0]
        pivot = int(np.flatnonzero(wanted)[0])
        factors = wanted[pivot] // np.where(rises[:, pivot] == 0, 1, rises[:, pivot])
        for index in np.flatnonzero((rises * factors[:, None] == wanted).all(axis=1)):
            cost, term = self._terms[index]
            factor = int(factors[index])
            constant = int(values[0]) - factor * int(own[index, 0])
            if isinstance(term, Shard) and (constant, factor) != (0, 1):
                cost += _SCALED_SHARD - _SHARD
            yield Candidate(cost, Formula(constant, ((factor, term),)))


class Candidates:
    """The formulas for any integer that the same ranks have contributed."""

    def __init__(self, population: Population, ranks: Integers, totals: Sequence[int]) -> None:
        """`totals` are numbers of elements that may have been sharded."""
        self._population, self._ranks = population, ranks
        numbers = dict.fromkeys((*totals, *population.shape.numbers))
        self._totals = [total for total in numbers if 1 < total < 2**48][:_MAX_TOTALS]

    def simplest(self, values: Integers, count: int) -> list[Candidate]:
        """Return the simplest formulas for the first `count` samples, and those that tie."""
        used = np.arange(count)
        found = self._search(values[used], used)
        # Rank 0 is always real and often special, so a formula need not hold for it.
        others = used[self._ranks[used] != 0]
        if 0 < len(others) < count and (not found or found[0].cost + TIE > _WITHOUT_RANK_0):
            without = self._search(values[others], others)
            found = [
                Candidate(cost + _WITHOUT_RANK_0, formula) for cost, formula in without
            ] + found
        return _cheapest(found)

    def _search(self, values: Integers, used: Integers) -> list[Candidate]:
        if (values == values[0]).all():
            return [Candidate(0.0, Formula(int(values[0])))]
        found: list[Candidate] = []
        # A family is searched only if it could hold a tie, since the later ones are slow.
        families: tuple[tuple[float, Callable[[], Iterable[Candidate]]], ...] = (
            (_LINEAR, lambda: self._simple_terms.fit(values, used)),
            (_SHARD, lambda: self._shards.fit(values, used)),
            (_SUM_OF_TWO, lambda: self._sums(values, used)),
            (_THRESHOLD, lambda: self._rare_terms.fit(values, used)),
            (_LOOKUP, lambda: self._lookups(values, used)),
        )
        for least_cost, search in families:
            if not found or found[0].cost + TIE > least_cost:
                found = _cheapest([*found, *search()])
        return found

    @cached_property
    def _simple_terms(self) -> _Terms:
        population = self._population
        terms: list[tuple[float, Term]] = []
        for extra, coordinates in (
            (0.0, population.coordinates),
            (_UNLIKELY, population.other_coordinates),
        ):
            terms += [(_LINEAR + extra, c) for c in coordinates]
            plain = filter(is_axis, coordinates)
            terms += [(_END + extra, end) for c in plain for end in _ends(c)]
        return _Terms(terms, self._ranks)

    @cached_property
    def _axes(self) -> list[Coordinate]:
        return list(filter(is_axis, self._population.coordinates))

    @cached_property
    def _shards(self) -> _Terms:
        shards = (
            Shard(axis, total, part, is_balanced)
            for axis, total in product(self._axes, self._totals)
            if total % axis.count
            for part, is_balanced in product(get_args(ShardPart)[:3], (False, True))
        )
        return _Terms(((_SHARD, shard) for shard in shards), self._ranks)

    @cached_property
    def _rare_terms(self) -> _Terms:
        n = self._population.shape.nranks
        limits = dict.fromkeys((*self._totals, *(n * eighths // 8 for eighths in range(1, 8))))
        terms: list[Term] = [
            Within(axis, 0, limit)
            for axis, limit in product(self._axes, limits)
            if 1 < limit < axis.count - 1
        ]
        terms += [
            Shard(axis, total, part, outer=outer)
            for axis, outer, total in product(self._axes, self._axes, self._totals)
            if axis != outer and axis.count * outer.count <= n and total % outer.count == 0
            if total // outer.count % axis.count
            for part in get_args(ShardPart)
        ]
        return _Terms(((_THRESHOLD, term) for term in terms), self._ranks)

    @cached_property
    def _sum_terms(self) -> list[tuple[float, Sequence[Term], Integers]]:
        """The quotients of the rank span every linear function of its coordinates."""
        shape = self._population.shape
        basis: list[Coordinate] = [*map(shape.quotient, shape.steps), *self._population.positions]
        sums: list[tuple[float, Sequence[Term]]] = [
            (_SUM_OF_TWO + count - 2, terms)
            for count in range(2, _MAX_TERMS + 1)
            for terms in combinations(basis, count)
        ]
        sums += [(_THRESHOLD, (axis, Triangle(axis))) for axis in self._axes]
        sums += [(_THRESHOLD, _ends(axis)) for axis in self._axes]
        ranks = self._ranks
        return [(cost, terms, np.array([t(ranks) for t in terms]).T) for cost, terms in sums]

    def _sums(self, values: Integers, used: Integers) -> Iterator[Candidate]:
        for cost, terms, columns in self._sum_terms:
            if len(terms) >= len(used):
                continue
            rises, wanted = columns[used] - columns[used[0]], values - values[0]
            solution, _, independent, _ = np.linalg.lstsq(rises, wanted, rcond=None)
            if independent < len(terms) or np.abs(solution).max() > 2**53:
                continue
            factors = np.rint(solution).astype(np.int64)
            if factors.all() and (rises @ factors == wanted).all():
                constant = int(values[0]) - int(columns[used[0]] @ factors)
                pairs = tuple(zip(factors.tolist(), terms, strict=True))
                yield Candidate(cost, Formula(constant, pairs))

    def _lookups(self, values: Integers, used: Integers) -> Iterator[Candidate]:
        """Yield the tables in which at least two samples repeat the entry of another one."""
        remainders = (Digit(1, count) for count in range(2, 9))
        for axis in dict.fromkeys((*self._axes, *remainders)):
            keys = axis(self._ranks[used]).tolist()
            table = dict(zip(keys, values.tolist(), strict=True))
            is_tested = len(table) <= len(keys) - 2 and axis.count <= _MAX_LOOKUP_ENTRIES
            if is_tested and [table[key] for key in keys] == values.tolist():
                entries = tuple(table.get(key, int(values[-1])) for key in range(axis.count))
                cost = _LOOKUP + axis.count / _MAX_LOOKUP_ENTRIES
                yield Candidate(cost, Formula(0, ((1, Lookup(axis, entries)),)))


def _cheapest(found: list[Candidate]) -> list[Candidate]:
    found = sorted(found, key=lambda candidate: candidate.cost)
    return [candidate for candidate in found if candidate.cost < found[0].cost + TIE]


def _ends(axis: Coordinate) -> tuple[Within, Within]:
    """Return the terms that single out the first and the last rank along an axis."""
    return Within(axis, 0, 1), Within(axis, axis.count - 1, axis.count)
