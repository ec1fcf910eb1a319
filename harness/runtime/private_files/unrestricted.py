"""A thread that acts for emucoll after Landlock has restricted the rest of its process.

Landlock applies to a thread and to those that it starts later, and cannot be undone. But a command
still has to save its results, and to start programs such as git, after it has run the user's code.
"""

import os
import sys
from collections.abc import Callable
from functools import partial, partialmethod
from queue import SimpleQueue
from threading import Thread, get_ident
from typing import Any

_Answer = tuple[Any, Exception | None]


class UnrestrictedThread:
    """Has to be started before the restriction."""

    def __init__(self) -> None:
        # Unlike an executor, these queues also work in a signal handler and at the process's exit.
        self._calls: SimpleQueue[tuple[Callable[[], Any], SimpleQueue[_Answer]]] = SimpleQueue()
        self._thread = Thread(target=self._serve, name="files", daemon=True)
        self._thread.start()
        self._pid = os.getpid()

    def _serve(self) -> None:
        while True:
            function, answers = self._calls.get()
            try:
                answers.put((function(), None))
            except Exception as error:
                answers.put((None, error))
            del function, answers  # they would keep a file open

    def call(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Call a function in the thread, unless that is the caller or no longer runs."""
        has_ended = os.getpid() != self._pid or sys.is_finalizing()
        if has_ended or get_ident() == self._thread.ident:
            return function(*arguments, **keywords)
        answers: SimpleQueue[_Answer] = SimpleQueue()
        self._calls.put((partial(function, *arguments, **keywords), answers))
        result, error = answers.get()
        if error is not None:
            raise error
        return result

    def connect(self, connect: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Connect to SQLite, which also makes and removes files whenever it writes."""
        base = sys.modules["sqlite3"].Connection

        def forward(connection: object, name: str, *given: Any) -> Any:
            return self.call(getattr(base, name), connection, *given)

        names = ("execute", "executemany", "executescript", "commit", "close", "__exit__")
        factory = type("Connection", (base,), {n: partialmethod(forward, n) for n in names})
        return self.call(connect, *arguments, **keywords, factory=factory, check_same_thread=False)
