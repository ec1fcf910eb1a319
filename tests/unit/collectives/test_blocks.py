"""Sets of blocks behave as Python's sets of the same numbers."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from emucoll.collectives import Blocks, Comm

NUMBERS = st.integers(0, 24)
PARTS = st.lists(NUMBERS | st.builds(range, NUMBERS, NUMBERS, st.sampled_from([1, 1, 3, -1])))


def as_set(parts: list[int | range]) -> set[int]:
    return {block for part in parts for block in ([part] if isinstance(part, int) else part)}


@given(PARTS, PARTS)
def test_operators_agree_with_sets(left: list[int | range], right: list[int | range]) -> None:
    blocks, first, second = Blocks(left), as_set(left), as_set(right)
    for result, expected in (
        (blocks, first),
        (blocks | right, first | second),
        (blocks - right, first - second),
        (right - blocks, second - first),
        (blocks & right, first & second),
    ):
        assert list(result) == sorted(expected)
        assert len(result) == len(expected)
        assert {block for block in range(-1, 26) if block in result} == expected
        assert len(result.ranges) == sum(block - 1 not in expected for block in expected)
    assert (blocks <= right) == (first <= second)
    assert (blocks == Blocks(right)) == (first == second)


@given(st.integers(1, 9), st.integers(-20, 20), st.integers(-20, 20), st.sampled_from([1, 2, -1]))
def test_wrap_takes_each_block_modulo_n(n: int, start: int, stop: int, step: int) -> None:
    blocks = range(start, stop, step)
    assert set(Comm(0, n, 1).wrap(blocks)) == {block % n for block in blocks}


def test_numpy_integers_are_blocks() -> None:
    assert Blocks([np.int64(2), *np.arange(3, 5)]) == range(2, 5)


@pytest.mark.parametrize("wrong", [1.5, "3", None, [2.0]], ids=repr)
def test_other_things_are_no_blocks(wrong: object) -> None:
    with pytest.raises(TypeError, match="expected a block's number"):
        Blocks(wrong)
