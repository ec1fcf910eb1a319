"""Loads the machine code of the compiled loops, once for all processes that are forked
afterwards.
"""

import os
import platform
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from emucoll.engine import gather, gather_loop, store, store_loop
from emucoll.engine.calling import CompiledLoop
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


@cache
def load_engine(role: str) -> LoadedEngine:
    """Return the compiled event loop of a "worker" or the "store", or why this machine cannot have
    it. The first call after an installation compiles it into a cache on disk.
    """
    if platform.machine() != "x86_64":
        obstacle = f"The compiled engine needs x86-64, but this machine is {platform.machine()}."
        return LoadedEngine(None, obstacle)
    try:
        from emucoll import machine_code
    except (ImportError, OSError) as error:
        return LoadedEngine(None, f"llvmlite cannot be loaded ({error}), so install it.")
    serve, allocate = LOOPS[role]
    memory = allocate(0)  # compiling needs only the types of the arrays
    if not machine_code.is_kept(serve, memory):  # it is not in the cache yet
        # A child process compiles it, and can hand it over only through the cache.
        if not machine_code.can_keep(serve):
            return LoadedEngine(
                None,
                "There is no safe folder in which to cache the compiled engine. Set XDG_CACHE_HOME "
                "to a folder that only you can write to.",
            )
        with suppress(OSError):  # any failure shows in the check below
            _compile_in_child(serve, memory)
        if not machine_code.is_kept(serve, memory):
            return LoadedEngine(
                None,
                "The engine could not be compiled and cached. Check that numba can be imported, "
                "and that the disk is not full.",
            )
    return LoadedEngine(machine_code.compile_once(serve, memory))  # this only loads it now


def _compile_in_child(serve: Callable[..., int], memory: Sequence[Array]) -> None:
    """Compile the loop `serve` into the cache on disk, for arrays like those in `memory`. A child
    process does it, so that workers, which are forked from this one, don't inherit numba's 130 MiB.
    """
    from emucoll.machine_code import compile_once

    if (child_pid := os.fork()) == 0:
        try:
            compile_once(serve, memory)
        finally:
            os._exit(0)
    try:
        os.waitpid(child_pid, 0)
    except SystemExit:  # raised by the fork server's handler of SIGTERM
        os.kill(child_pid, signal.SIGKILL)
        os.waitpid(child_pid, 0)
        raise
