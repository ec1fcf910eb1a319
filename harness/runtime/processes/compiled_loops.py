"""Loads the machine code of the compiled loops, once for all processes that are forked
afterwards.
"""

import platform
from collections.abc import Callable, Sequence
from functools import cache
from typing import NamedTuple

from emucoll.engine import gather, gather_loop, store, store_loop
from emucoll.engine.calling import CompiledLoop
from emucoll.errors import HarnessError
from emucoll.libc import Array

LOOPS: dict[str, tuple[Callable[..., int], Callable[[int], Sequence[Array]]]] = {
    "worker": (gather_loop.serve, gather.allocate),
    "store": (store_loop.serve, store.allocate),
}
"""The loop of each role that has one, and the function that allocates its memory."""


class LoadedEngine(NamedTuple):
    """The engine's loop, or why this machine has none."""

    loop: CompiledLoop | None
    obstacle: str | None = None


def load_engine(role: str) -> LoadedEngine:
    """Return the compiled event loop of a "worker" or the "store", or why this machine cannot have
    it. The first call after an installation compiles both into a cache on disk.
    """
    if (obstacle := _compile_loops()) is not None:
        return LoadedEngine(None, obstacle)
    from emucoll.machine_code import compile_once

    return LoadedEngine(compile_once(*_loops()[role]))


def needs_compiling() -> bool:
    """Return whether `load_engine` would have to wait for the compiler."""
    if _find_obstacle() is not None:
        return False
    from emucoll.machine_code import is_compiled

    return not all(is_compiled(*loop) for loop in _loops().values())


@cache
def _loops() -> dict[str, tuple[Callable[..., int], Sequence[Array]]]:
    """Return each role's loop with empty arrays, since compiling needs only their types."""
    return {role: (serve, allocate(0)) for role, (serve, allocate) in LOOPS.items()}


def _find_obstacle() -> str | None:
    """Return why this machine cannot run the loops; None if it can."""
    if platform.machine() != "x86_64":
        return f"The compiled engine needs x86-64, but this machine is {platform.machine()}."
    try:
        from emucoll import machine_code
    except (ImportError, OSError) as error:
        return f"llvmlite cannot be loaded ({error}), so install it."
    # Without a cache, every run would wait for the compiler again.
    if not all(
        machine_code.is_compiled(serve, memory) or machine_code.can_keep(serve)
        for serve, memory in _loops().values()
    ):
        return (
            "There is no safe folder in which to cache the compiled engine. Set XDG_CACHE_HOME "
            "to a folder that only you can write to."
        )
    return None


@cache
def _compile_loops() -> str | None:
    """Compile and load the loops side by side. Return why that is impossible, or None."""
    if (obstacle := _find_obstacle()) is not None:
        return obstacle
    from emucoll.machine_code import load_all

    try:
        load_all(list(_loops().values()))
    except HarnessError as error:
        return f"The engine could not be compiled: {error}"
    return None
