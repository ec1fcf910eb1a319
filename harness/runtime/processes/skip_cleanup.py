"""Leave objects in memory when their process is about to end.

To cancel and free an interrupted simulation of 98,304 ranks takes seconds, and half a minute on a
busy machine. To free all modules takes longer than a short run, above all in a forked process,
which has to copy every page that it frees an object in.
"""

import atexit
import gc
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn

_abandoned: list[object] = []
_may_abandon = False


def collect_garbage_rarely() -> None:
    """Let the garbage collector run after 50,000 new objects instead of Python's 700. Imports make
    many objects and hardly any garbage.
    """
    gc.set_threshold(50_000)


def keep_freed_memory() -> None:
    """Let glibc keep the memory of arrays of up to 32 MiB, instead of returning it to the kernel.
    Getting it back page by page takes a quarter of the time of a vectorized simulation.
    """
    import ctypes

    trim_threshold, mmap_threshold = -1, -3  # the numbers of these options in malloc.h
    with suppress(AttributeError):  # another C library
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(trim_threshold, 1 << 30)
        mallopt(mmap_threshold, 32 << 20)


def needs_normal_exit() -> bool:
    """Return whether this process has run code that may count on the interpreter to finalize its
    objects, such as a user's module with a file that it never closes.
    """
    from emucoll.loading import has_imported_users_code  # slow, if it is the first to import numpy

    return has_imported_users_code() or "torch" in sys.modules


def end_at_once(exit_code: int) -> NoReturn:
    """End the process without freeing its objects."""
    atexit.unregister(end_at_once)  # it may itself have been called as an exit handler
    # `os._exit` neither calls exit handlers nor flushes, so both are done here.
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(exit_code)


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


def skip_last_collection() -> None:
    """Let a command end without a search for cycles, which takes a quarter of its time if each of
    many ranks has had classes of its own. Python still frees the modules in `sys.modules`.
    """
    if _may_abandon:
        atexit.unregister(gc.freeze)
        atexit.register(gc.freeze)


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
