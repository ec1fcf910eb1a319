"""Record what a process does over time, as a series of samples."""

import time
from collections.abc import Callable, Mapping

from emucoll.harness.runtime.processes.usage import cpu_s, rss_bytes

SAMPLE_INTERVAL_S = 0.1
"""The seconds between two samples of a server."""


class TimeSeries:
    """The samples of this process, by column. The column `t` is the time of day, since hosts share
    no other clock.
    """

    def __init__(self, counts: Callable[[], Mapping[str, float]]) -> None:
        """`counts` returns the current values of the process's own columns."""
        self._counts = counts
        self.columns: dict[str, list[float]] = {}

    def sample(self) -> None:
        """Take one sample: add a value to each column."""
        values = {"t": time.time(), "cpu_s": cpu_s(), "rss_bytes": float(rss_bytes())}
        for name, value in {**values, **self._counts()}.items():
            self.columns.setdefault(name, []).append(value)
