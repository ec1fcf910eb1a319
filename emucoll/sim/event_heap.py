"""The heap of events that the simulator's kernels share. Events of the same time happen in the
order in which they were scheduled.

Compiled code keeps the heap in an array of EVENT. Its element 0 counts: `number` the events that
were ever scheduled, and `subject` those that are pending. The interpreter gets a `ListHeap` in
place of that array, because `heapq` is several times faster than a loop in Python.
"""

import heapq
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.loop_forms import replaces_when_compiled

EVENT = np.dtype([("when_s", "f8"), ("number", "i8"), ("kind", "i4"), ("subject", "i4")])
Heap: TypeAlias = Any
"""An array of EVENT, or a `ListHeap`."""


@dataclass(slots=True)
class ListHeap:
    """The interpreter's form of a heap."""

    events: list[tuple[float, int, int, int]]
    scheduled: int
    capacity: int

    @classmethod
    def of(cls, heap: npt.NDArray[Any]) -> ListHeap:
        """Return the same heap as in an array, whose order is that of `heapq`."""
        _, scheduled, _, count = heap[0].tolist()
        return cls(heap[1 : 1 + count].tolist(), scheduled, len(heap) - 1)

    def store_in(self, heap: npt.NDArray[Any]) -> None:
        """Undo `of`."""
        heap[: 1 + len(self.events)] = [(0.0, self.scheduled, 0, len(self.events)), *self.events]


def empty_heap(capacity: int) -> npt.NDArray[Any]:
    """Return a heap with room for so many pending events."""
    return np.zeros(1 + capacity, EVENT)


def pending(heap: Heap) -> int:
    """Return the number of events that have yet to happen."""
    return len(heap.events)


@replaces_when_compiled(pending)
def _pending_in_array(heap: Heap) -> Any:
    return np.int64(heap[0].subject)


def room(heap: Heap) -> int:
    """Return how many more events fit into the heap."""
    return int(heap.capacity) - len(heap.events)


@replaces_when_compiled(room)
def _room_in_array(heap: Heap) -> Any:
    return len(heap) - 1 - heap[0].subject


def schedule(heap: Heap, when_s: float, kind: int, subject: int) -> None:
    """Add an event. Its `kind` and its `subject` must fit into 31 bits each."""
    heap.scheduled += 1
    heapq.heappush(heap.events, (when_s, heap.scheduled, kind, subject))


@replaces_when_compiled(schedule)
def _schedule_in_array(heap: Heap, when_s: float, kind: int, subject: int) -> None:
    counts = heap[0]
    counts.number += 1
    counts.subject += 1
    hole = np.int64(counts.subject)
    assert hole < len(heap)
    # The event is the latest of its time, so only times are compared.
    while hole > 1 and heap[hole >> 1].when_s > when_s:
        heap[hole] = heap[hole >> 1]
        hole >>= 1
    event = heap[hole]
    event.when_s, event.number, event.kind, event.subject = when_s, counts.number, kind, subject


def take_next(heap: Heap) -> tuple[float, int, int]:
    """Remove the earliest event, and return its time, its kind and its subject."""
    when_s, _, kind, subject = heapq.heappop(heap.events)
    return when_s, kind, subject


@replaces_when_compiled(take_next)
def _take_from_array(heap: Heap) -> Any:
    earliest = heap[1].when_s, np.int64(heap[1].kind), np.int64(heap[1].subject)
    end, hole, child = np.int64(heap[0].subject), 1, 2
    last = heap[end]
    heap[0].subject -= 1
    while child < end:
        child += _precedes(heap[child + 1], heap[child])  # in bounds: at most `last`
        if not _precedes(heap[child], last):
            break
        heap[hole] = heap[child]
        hole, child = child, 2 * child
    heap[hole] = last
    return earliest


def _precedes(first: Any, second: Any) -> Any:
    # Without short circuits there is no branch, which the CPU would mispredict half of the time.
    is_tie = first.when_s == second.when_s
    return (first.when_s < second.when_s) | (is_tie & (first.number < second.number))
