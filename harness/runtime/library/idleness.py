"""Notices that the processes of a run have stopped working, without disturbing them by a signal."""

import asyncio
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

IDLE_S = 10
"""For how many seconds in a row all processes must have been idle."""
_IDLE_SHARE = 0.05
"""A rank that waits for a peer still polls, but uses less than this share of a core."""
_LOOKS_PER_S = 5


async def wait_until_idle(pids: Collection[int]) -> None:
    """Return when none of the processes has worked for IDLE_S seconds."""
    idle_seconds, before = 0, [_cpu_seconds(pid) for pid in pids]
    while idle_seconds < IDLE_S:
        # If many ranks work on few cores, each gets as little time as one that waits. But it wants
        # a core all the time. This process is left out, since it is running whenever it looks.
        starved = set(pids) - {os.getpid()}
        for _ in range(_LOOKS_PER_S):
            await asyncio.sleep(1 / _LOOKS_PER_S)
            starved = set(filter(_is_runnable, starved))
        now = [_cpu_seconds(pid) for pid in pids]
        is_idle = not starved and all(
            earlier is not None and later is not None and later - earlier < _IDLE_SHARE
            for earlier, later in zip(before, now, strict=True)
        )
        idle_seconds, before = idle_seconds + 1 if is_idle else 0, now


def _read_status(folder: Path) -> list[bytes]:
    """Return the fields of a process or thread, from its state on. Raises OSError."""
    return (folder / "stat").read_bytes().rpartition(b")")[2].split()


def _is_runnable(pid: int) -> bool:
    with suppress(OSError):
        return any(_read_status(task)[:1] == [b"R"] for task in Path(f"/proc/{pid}/task").iterdir())
    return False


def _cpu_seconds(pid: int) -> float | None:
    """Return the CPU time of a process; None if it has ended, or a debugger or signal holds it."""
    try:
        state, *fields = _read_status(Path(f"/proc/{pid}"))
    except OSError, ValueError:
        return None
    user_ticks, system_ticks = map(int, fields[10:12])
    return None if state in b"Tt" else (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK")
