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
    """Return a role's compiled loop. The first call after an installation compiles it."""
    if platform.machine() != "x86_64":
        obstacle = f"the compiled engine is for x86-64, and this is {platform.machine()}"
        return LoadedEngine(None, obstacle)
    try:
        from emucoll import machine_code
    except (ImportError, OSError) as error:
        return LoadedEngine(None, f"llvmlite cannot be loaded ({error}): install it")
    serve, allocate = LOOPS[role]
    memory = allocate(0)  # compiling needs only the types of the arrays
    if not machine_code.is_kept(serve, memory):
        if not machine_code.can_keep(serve):
            return LoadedEngine(
                None,
                "no folder can keep the compiled engine: name one that only you can write with "
                "XDG_CACHE_HOME",
            )
        with suppress(OSError):
            _compile_in_child(serve, memory)
        if not machine_code.is_kept(serve, memory):
            return LoadedEngine(
                None,
                "the engine could not be compiled and kept: see that numba can be imported, and "
                "that the disk has room",
            )
    return LoadedEngine(machine_code.compile_once(serve, memory))


def _compile_in_child(serve: Callable[..., int], memory: Sequence[Array]) -> None:
    """Compile the loop into the cache. numba's 130 MiB must not be in what workers are
    forked from.
    """
    from emucoll.machine_code import compile_once

    if not (child := os.fork()):
        try:
            compile_once(serve, memory)
        finally:
            os._exit(0)
    try:
        os.waitpid(child, 0)
    except SystemExit:  # raised by the fork server's handler of SIGTERM
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        raise
