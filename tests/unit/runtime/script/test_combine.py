"""How a rank reduces the contributions to a collective."""

import tracemalloc

import numpy as np
import pytest

from emucoll.harness.runtime.script.fit.tensors import Array
from emucoll.harness.runtime.script.messages import Reply
from emucoll.harness.runtime.script.rank.combine import Tensors


def contributions(rows: Array, nranks: int) -> Tensors:
    """The first ranks have contributed these rows, and the others repeat rank 0's."""
    return Tensors(Reply(0, known=dict(enumerate(rows))), np.arange(nranks), rows[0], None)


@pytest.mark.parametrize(
    ("operation", "function"),
    {
        "sum": np.add,
        "product": np.multiply,
        "min": np.minimum,
        "max": np.maximum,
        "band": np.bitwise_and,
        "bor": np.bitwise_or,
        "bxor": np.bitwise_xor,
    }.items(),
)
def test_a_reduction_covers_real_and_absent_ranks(operation: str, function: np.ufunc) -> None:
    rows = np.array([[3, 14, 5], [7, 6, 13], [11, 2, 4]])
    of_all_ranks = rows[[0, 1, 2, 0, 0, 0]]
    reduced = contributions(rows, nranks=6).reduced(operation)
    assert reduced.tolist() == function.reduce(of_all_ranks).tolist()


def test_the_memory_of_a_reduction_does_not_grow_with_the_real_ranks() -> None:
    def peak_bytes(real_ranks: int) -> int:
        gradients = contributions(np.ones((real_ranks, 100_000), dtype=np.float32), nranks=64)
        tracemalloc.start()
        try:
            assert gradients.reduced("avg")[0] == 1
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(24) < 1.5 * peak_bytes(3)
