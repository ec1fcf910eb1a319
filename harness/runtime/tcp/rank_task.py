"""The asyncio tasks of ranks, whose CPU time is metered."""

import asyncio
from typing import Any, Protocol

from emucoll.net.waits import DirectTask
from emucoll.programs.process import Stopped
from emucoll.trace import Metered, current_rank


class Owner(Protocol):
    """Is told how each rank has ended."""

    def rank_returned(self, slot: int) -> None:
        """Note that a rank has finished."""

    def rank_failed(self, slot: int, error: BaseException) -> None:
        """Note the exception that has ended a rank."""


class RankTask(DirectTask):
    """The task of one rank, which tells its owner how it has ended. A coroutine that did so would
    cost each rank another frame.
    """

    __slots__ = ("_owner", "_slot")

    def __init__(self, coroutine: Metered, loop: asyncio.AbstractEventLoop, owner: Owner) -> None:
        DirectTask.__init__(self, coroutine, loop)
        self._slot, self._owner = coroutine.rank.slot, owner

    def set_result(self, result: object, /) -> None:
        """End the task, and tell the owner that the rank has returned."""
        DirectTask.set_result(self, result)
        self._owner.rank_returned(self._slot)

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, Exception | SystemExit | Stopped):  # a user's code may call sys.exit
            super().set_result(None)
            self._owner.rank_failed(self._slot, error)
        else:
            super()._fail(error)


def metered_task(
    loop: asyncio.AbstractEventLoop, coroutine: Any, **kwargs: Any
) -> asyncio.Task[Any]:
    """Create a task. If a rank creates it (gather, TaskGroup, wait_for), its work is counted as
    that rank's.
    """
    rank = current_rank(loop)
    if rank is not None and not isinstance(coroutine, Metered):
        coroutine = Metered(coroutine, rank)
    return asyncio.Task(coroutine, loop=loop, **kwargs)
