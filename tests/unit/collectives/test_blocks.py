"""Sets of blocks behave as Python's sets of the same numbers."""

import random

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


def random_part(rng: random.Random) -> range | list[int]:
    start, step = rng.randrange(-8, 64), rng.choice([1, 2, 2, 3, 4, 4, 6, 8, 16, 50])
    blocks = range(start, start + rng.choice([1, 9, 200, rng.randrange(200)]), step)
    return rng.choice([blocks, blocks, blocks[::-1], list(blocks)])


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(20))
def test_chains_of_operations_with_steps_agree_with_sets(seed: int) -> None:
    rng = random.Random(seed)
    known = [(Blocks(), set[int]())]
    for _ in range(150):
        parts = [random_part(rng) for _ in range(rng.choice([1, 1, 2, 3]))]
        known.append((Blocks(parts), set().union(*parts)))
        (left, first), (right, second) = known[-1], rng.choice(known)
        assert (left <= right, right <= left) == (first <= second, second <= first)
        assert (left == right) == (first == second)
        results = [
            (left | right, first | second),
            (left - right, first - second),
            (right - left, second - first),
            (left & right, first & second),
        ]
        for result, expected in results:
            listed = Blocks(sorted(expected))
            assert (list(result), len(result)) == (sorted(expected), len(expected))
            assert (result, hash(result), result.ranges) == (listed, hash(listed), listed.ranges)
            assert {block for block in range(-9, 265, 3) if block in result} == {
                block for block in expected if block % 3 == 0
            }
            assert result.compacted() == result == Blocks(result.stored_ranges)
        known.append(rng.choice(results))


@given(st.integers(1, 6), st.integers(0, 12), st.integers(1, 5), st.integers(1, 5))
def test_two_ranges_with_one_step_unite(step: int, start: int, count: int, others: int) -> None:
    first, second = range(6, 6 + count * step, step), range(start, start + others * step, step)
    assert list(Blocks(first) | Blocks(second)) == sorted({*first, *second})


def test_sets_with_steps_stay_small() -> None:
    n = 98_304
    even, thirds = Blocks(range(0, n, 2)), Blocks(range(0, n, 3))
    two_of_each_host = Blocks([range(0, n, 8), range(1, n, 8)])
    for blocks in (even | thirds, even - thirds, even - 10, two_of_each_host | range(100, 50_000)):
        assert len(blocks.stored_ranges) <= 12
    assert even | range(1, n, 2) == range(n)
    assert len(Comm(0, n - 1, 8).wrap(range(5, 2 * n, 8)).stored_ranges) == 2


@given(
    st.integers(1, 9), st.integers(-20, 20), st.integers(-20, 20), st.integers(-12, 12).filter(bool)
)
def test_wrap_takes_each_block_modulo_n(n: int, start: int, stop: int, step: int) -> None:
    blocks = range(start, stop, step)
    assert set(Comm(0, n, 1).wrap(blocks)) == {block % n for block in blocks}


def test_numpy_integers_are_blocks() -> None:
    assert Blocks([np.int64(2), *np.arange(3, 5)]) == range(2, 5)


@pytest.mark.parametrize("wrong", [1.5, "3", None, [2.0]], ids=repr)
def test_other_things_are_no_blocks(wrong: object) -> None:
    with pytest.raises(TypeError, match="expected a block's number"):
        Blocks(wrong)
