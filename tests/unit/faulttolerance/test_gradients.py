"""Numbers that stand for gradients and states: what is wrong with a job shows in them."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from emucoll.faulttolerance.gradients import apply_gradients, digest, gradients, initial_state

SEEDS = st.integers(0, 2**63 - 1)


def test_no_two_are_equal() -> None:
    numbers = [
        gradients(seed, (0, 1, 7), position, step, 5)
        for seed in (0, 1)
        for position in range(4)
        for step in range(4)
    ]
    assert len(np.unique(np.concatenate(numbers))) == 2 * 4 * 4 * 3 * 5


@given(SEEDS, st.integers(0, 10**5), st.integers(0, 10**6))
def test_a_replica_has_the_same_in_every_view(seed: int, position: int, step: int) -> None:
    several = gradients(seed, (3, 5, 999), position, step, 4)
    assert np.array_equal(several[1:2], gradients(seed, (5,), position, step, 4))


@given(SEEDS, st.integers(1, 9))
def test_a_step_that_is_lost_or_done_twice_or_too_early_shows(seed: int, elements: int) -> None:
    totals = [gradients(seed, (0, 1), 0, step, elements).sum(axis=0) for step in (0, 1)]
    orders = [[0, 1], [1, 0], [0], [0, 0, 1], [0, 1, 1]]
    states = []
    for order in orders:
        state = initial_state(elements)
        for step in order:
            state = apply_gradients(state, totals[step])
        states.append(digest(state))
    assert len(set(states)) == len(orders)


def test_it_matters_where_a_number_is() -> None:
    state = np.arange(6, dtype=np.uint64)
    assert digest(state) != digest(state[::-1].copy())
