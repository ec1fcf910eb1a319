"""Leave an interrupted simulation in memory when its process is about to end.

To cancel and free a simulation of 98,304 ranks takes seconds, and half a minute on a busy machine.
A command that ends in a moment need not wait for that.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_abandoned: list[object] = []
_may_abandon = False


def allow_abandoning() -> None:
    """Declare that this process ends after an interruption. Commands call this; the process of a
    program that uses emucoll goes on, and must free its memory.
    """
    global _may_abandon
    _may_abandon = True


def may_abandon() -> bool:
    """Return whether an interrupted simulation may be left in memory."""
    return _may_abandon


def has_abandoned() -> bool:
    """Return whether a simulation was left in memory. The interpreter would free it at its end, so
    the process must then end without that.
    """
    return bool(_abandoned)


@contextmanager
def abandon_on_interrupt(simulation: object) -> Iterator[None]:
    """Leave `simulation` in memory if KeyboardInterrupt ends the block."""
    try:
        yield
    except KeyboardInterrupt:
        abandon(simulation)
        raise


def abandon(simulation: object) -> None:
    """Keep `simulation` from being freed, which takes seconds, if this process is about to end."""
    if _may_abandon:
        _abandoned.append(simulation)  # this reference keeps it alive
        gc.freeze()  # the garbage collector need not look through it either


@contextmanager
def pause_gc() -> Iterator[None]:
    """Turn Python's garbage collector off during a `with` block. It looks for cycles, which hardly
    any of a simulation's millions of objects are in. Searching them takes time that grows with the
    number of ranks, and the peak of memory is the same without it.
    """
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()
