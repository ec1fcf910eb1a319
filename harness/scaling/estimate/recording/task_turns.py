"""Finds the turns of a formation's ranks, which are the steps of their asyncio tasks."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any


class TaskTurns:
    """Reports when the code of a rank begins and ends to run, also in tasks that it starts."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_begin: Callable[[int], None],
        on_end: Callable[[int], None],
    ) -> None:
        self._on_begin, self._on_end = on_begin, on_end
        self._running: list[int] = []
        """The ranks whose turns have begun. One that closes a channel resumes its peer at once."""
        loop.set_task_factory(self._make_task)

    @property
    def running_rank(self) -> int | None:
        """The rank whose turn it is; None while a server or the loop runs."""
        return self._running[-1] if self._running else None

    def of_rank(self, rank: int, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        """Return the same coroutine, with each step as a turn of `rank`."""
        return _Steps(self, rank, coroutine)

    def _make_task(self, loop: Any, coroutine: Any, **keywords: Any) -> asyncio.Task[Any]:
        if self._running:
            coroutine = self.of_rank(self._running[-1], coroutine)
        return asyncio.Task(coroutine, loop=loop, **keywords)

    def take_turn(self, rank: int, resume: Callable[..., Any], *arguments: Any) -> Any:
        """Run one step of a rank's coroutine."""
        running = self._running
        if running:
            self._on_end(running[-1])
        running.append(rank)
        self._on_begin(rank)
        try:
            return resume(*arguments)
        finally:
            self._on_end(running.pop())
            if running:
                self._on_begin(running[-1])


class _Steps(Coroutine[Any, Any, Any]):
    def __init__(self, turns: TaskTurns, rank: int, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._turns, self._rank, self._coroutine = turns, rank, coroutine

    def send(self, value: Any) -> Any:
        return self._turns.take_turn(self._rank, self._coroutine.send, value)

    def throw(self, *error: Any) -> Any:
        return self._turns.take_turn(self._rank, self._coroutine.throw, *error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, Any]:
        return self  # type: ignore[return-value]

    def __next__(self) -> Any:
        return self.send(None)
