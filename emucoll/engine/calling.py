"""Helpers shared by the callers of the compiled loops."""

from collections.abc import Callable, Sequence
from typing import TypeAlias

from emucoll.libc import Array
from emucoll.net.counters import Counters

TURN_NS = 10_000_000
"""The nanoseconds after which a loop returns, so that timers and the controller are served."""
CompiledLoop: TypeAlias = Callable[[Sequence[Array]], Callable[[int], int]]
"""A function that binds the machine code of a loop's `serve` to the arrays of a `Memory`."""


def collect_counts(counts: Array, counters: Counters) -> dict[str, int]:
    """Return a loop's counts by name, and reset them. Those of sockets are added to `counters`."""
    by_name = dict(zip(counts.dtype.names or (), counts.item(), strict=True))
    counts[0] = 0
    for name in by_name.keys() & Counters.__slots__:
        setattr(counters, name, getattr(counters, name) + by_name[name])
    return by_name
