"""Turns the progress of a check's stages into that of the whole check."""

from collections.abc import Callable
from typing import TypeAlias

Progress: TypeAlias = Callable[[str, float], None]
"""A function that is called with the name of the current run and the share of the check that is
done.
"""


class Stages:
    """Reports a share that never falls, although it is not known which stages will be needed."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._done = self._start = self._end = 0.0

    def begin(self, share_of_rest: float) -> None:
        """End the last stage, and begin one that should take this share of the remaining time."""
        self._start, self._end = self._end, self._end + share_of_rest * (1 - self._end)

    def report(self, detail: str, share: float) -> None:
        """Show that this share of the stage is done."""
        done = self._start + share * (self._end - self._start)
        self._done = max(self._done, min(0.99, done))
        self._progress(detail, self._done)
