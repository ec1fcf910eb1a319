"""Loads the machine code of the AllGather engine, once for all workers that are forked
afterwards.
"""

import os
import platform
import signal
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from emucoll.engine.engine import CompiledLoop, allocate
from emucoll.engine.loop import serve


class Loaded(NamedTuple):
    """The engine's loop, or why this machine has none."""

    loop: CompiledLoop | None
    obstacle: str | None = None


@cache
def load_engine() -> Loaded:
    """Return the compiled loop. The first call after an installation compiles it."""
    if platform.machine() != "x86_64":
        return Loaded(None, f"the compiled engine is for x86-64, and this is {platform.machine()}")
    try:
        from emucoll import machine_code
    except (ImportError, OSError) as error:
        return Loaded(None, f"llvmlite cannot be loaded ({error}): install it")
    memory = allocate(0)
    if not machine_code.is_kept(serve, memory):
        if not machine_code.can_keep(serve):
            return Loaded(
                None, "no folder can keep the compiled engine: name one with XDG_CACHE_HOME"
            )
        with suppress(OSError):
            _compile_in_child()
        if not machine_code.is_kept(serve, memory):
            return Loaded(
                None,
                "the engine could not be compiled and kept: see that numba can be imported, and "
                "that the disk has room",
            )
    return Loaded(machine_code.compile_once(serve, memory))


def _compile_in_child() -> None:
    """Compile the loop into the cache. numba's 130 MiB must not be in what workers are
    forked from.
    """
    from emucoll.machine_code import compile_once

    if not (child := os.fork()):
        try:
            compile_once(serve, allocate(0))
        finally:
            os._exit(0)
    try:
        os.waitpid(child, 0)
    except SystemExit:  # this process was told to end
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        raise
