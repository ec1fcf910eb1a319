"""What runs beside a test until its world ends."""

import asyncio
from collections.abc import Coroutine
from typing import Any


def in_background[T](coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Run it. Who wants to know how it ended awaits it; else it fails with its world, unheard."""
    task = asyncio.get_running_loop().create_task(coroutine)
    task.add_done_callback(_look_at)
    return task


def _look_at[T](task: asyncio.Task[T]) -> None:
    if not task.cancelled():
        task.exception()
