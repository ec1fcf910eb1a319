"""Helpers that choose the cases of parametrized tests."""

from collections.abc import Hashable, Iterable
from itertools import combinations
from typing import Any

import pytest


def in_full_tier(*cases: object) -> list[Any]:
    """Mark cases that only `make test-all` runs. A tuple holds the values of several parameters."""
    rows = (case if isinstance(case, tuple) else (case,) for case in cases)
    return [pytest.param(*row, marks=pytest.mark.full) for row in rows]


def pairs_of(case: tuple[Hashable, ...]) -> set[tuple[int, int, Hashable, Hashable]]:
    """Return each two positions of a case, with their values."""
    return {(i, j, case[i], case[j]) for i, j in combinations(range(len(case)), 2)}


def covering_pairs[Case: tuple[Hashable, ...]](cases: Iterable[Case]) -> list[Case]:
    """Return a few of the cases that still contain every pair of values that any of them has."""
    pairs = {case: pairs_of(case) for case in cases}
    missing, chosen = set().union(*pairs.values()), []
    while missing:
        chosen.append(max(pairs, key=lambda case: len(pairs[case] & missing)))
        missing -= pairs[chosen[-1]]
    return chosen
