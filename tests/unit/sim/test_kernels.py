"""The simulator's kernels give the same results in the interpreter and as machine code, and are
compiled only where that pays.
"""

import heapq
import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from emucoll import machine_code
from emucoll.compiling import ALWAYS_VARIABLE
from emucoll.harness.scaling.project.projection import simulate_start_up
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.layouts import parse_grouping
from emucoll.sim import messages
from emucoll.sim.event_heap import Heap, empty_heap, pending, schedule, take_next
from emucoll.sim.kernels import COMPILE_S, Array, Kernel, expect_repeats
from tests.kernels import kernels_compiled

BULK = {"record_bytes": 50_000}
JOBS: dict[str, dict[str, Any]] = {
    "one root": {"plan": ("nccl-2.22.3",)},
    "store, roots and a two-way ring": {"plan": ("pytorch-2.15",)},
    "groups": {"plan": ("pytorch-2.13",), "groups": parse_grouping("megatron:tp=4,pp=2")},
    "bruck": {"formation": ("tcpstore",), "allgather": ("bruck",), "record_bytes": 5000},
    "a coroutine": {"formation": ("tcpstore",), "allgather": ("hierarchical",), "record_bytes": 8},
    "shared links": {"formation": ("tcpstore",), "allgather": ("recursive-doubling",), **BULK},
    "a ring of bulk writes": {"formation": ("tcpstore",), "allgather": ("ring",), **BULK},
}


@pytest.mark.parametrize("job", JOBS)
def test_both_ways_give_the_same_times(job: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "_EVENTS_PER_CALL", 5000)  # so that this kernel is resumed
    spec = ProjectSpec(n=(200,), cluster="h100-roce-16k", **JOBS[job])
    with kernels_compiled(False):
        interpreted = simulate_start_up(spec)
    with kernels_compiled(True):
        assert simulate_start_up(spec) == interpreted


def _sort(events: Heap, times_s: Array, order: Array, pending_at_most: int) -> int:
    taken = 0
    for index in range(len(times_s)):
        schedule(events, times_s[index], 0, index)
        while pending(events) > (pending_at_most if index + 1 < len(times_s) else 0):
            order[taken] = take_next(events)[2]
            taken += 1
    return taken


@pytest.mark.ci
def test_the_compiled_heap_has_the_order_of_heapq_and_does_not_overflow() -> None:
    times_s = np.array([random.Random(index).randint(0, 20) for index in range(500)], dtype=float)
    expected, heap = [], list[tuple[float, int]]()
    for index, time_s in enumerate(times_s):
        heapq.heappush(heap, (time_s, index))
        expected += [heapq.heappop(heap)[1]] if len(heap) > 50 else []
    expected += [index for _, index in sorted(heap)]
    order, kernel = np.zeros(len(times_s), dtype=np.int64), Kernel(_sort, step_s=0.0)
    with kernels_compiled(True):
        kernel.run(empty_heap(51), times_s, order, steps=0, number=50)
        assert order.tolist() == expected
        with pytest.raises(RuntimeError, match="an assertion has failed"):
            kernel.run(empty_heap(50), times_s, order, steps=0, number=50)


@pytest.fixture
def is_compiled_for(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], bool]:
    """Call one kernel that is not in the cache, with work of this share of the time to compile."""
    monkeypatch.delenv(ALWAYS_VARIABLE, raising=False)
    monkeypatch.setattr(machine_code, "is_compiled", lambda *_: False)
    monkeypatch.setattr(machine_code, "compile_once", lambda *_: lambda _: lambda _: True)
    kernel = Kernel(lambda _number: False, step_s=COMPILE_S)
    return lambda share: bool(kernel.run(steps=share))


def test_a_kernel_is_compiled_when_its_calls_add_up(
    is_compiled_for: Callable[[float], bool],
) -> None:
    assert [is_compiled_for(0.4) for _ in range(3)] == [False, False, True]


def test_a_kernel_is_compiled_at_once_if_many_calls_are_expected(
    is_compiled_for: Callable[[float], bool],
) -> None:
    with expect_repeats(100):
        assert [is_compiled_for(0.001), is_compiled_for(0.02)] == [False, True]
