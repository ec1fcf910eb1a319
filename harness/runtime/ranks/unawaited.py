"""Report a coroutine of the user's code that was never awaited.

It is reported at once: otherwise ranks would wait until the deadline for what it should have done.
This works on real processes and in virtual time.
"""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TextIO

from emucoll.errors import UsageError
from emucoll.programs.process import CURRENT

_WARNING_TEXT = "was never awaited"


@contextmanager
def report_missing_awaits(report: Callable[[UsageError], None]) -> Iterator[None]:
    """Call `report` with a UsageError, which names file and line, for each coroutine that was never
    awaited.

    Python warns of such a coroutine as soon as nothing refers to it. Other warnings are shown as
    before.
    """

    def show(
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        file: TextIO | None = None,
        line: str | None = None,
    ) -> None:
        """Stand in for `warnings.showwarning`: report a missing await, and show other warnings."""
        if issubclass(category, RuntimeWarning) and _WARNING_TEXT in str(message):
            first_line = str(message).partition("\n")[0]
            error = UsageError(
                f"{first_line}. Add `await` to the call, which is at or before {filename}:{lineno}"
            )
            if (process := CURRENT.get()) is None:
                report(error)
            else:  # a program's tasks are none of the worker's
                process.fail(error)
        else:
            original_show(message, category, filename, lineno, file, line)

    with warnings.catch_warnings():
        warnings.filterwarnings("always", message=f".*{_WARNING_TEXT}", category=RuntimeWarning)
        original_show = warnings.showwarning
        warnings.showwarning = show
        yield
