"""Turn the samples of servers and workers into curves over time: totals become rates, levels stay
as they are.

A curve is a staircase: a value holds from its time until the next. Times are in seconds since the
start barrier, and earlier samples are left out. Pure.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True)
class Counter:
    """One curve. The arrays have one entry for each stair."""

    name: str
    unit: str
    at_s: npt.NDArray[np.float64]
    """The times from which the values hold."""
    values: npt.NDArray[np.float64]
    """The values, in `unit`."""


@dataclass(frozen=True)
class _Column:
    """How one column of a recording is shown."""

    name: str
    unit: str
    form: Literal["rate", "level"]
    """`rate` for a total that is shown as its change per second, `level` for a value that is shown
    as it is.
    """
    factor: float = 1.0
    """The factor that converts the recorded unit to the shown one."""


_COLUMNS = {
    "cpu_s": _Column("CPU", "% of a core", "rate", 100.0),
    "requests": _Column("requests", "requests/s", "rate"),
    "connections": _Column("connections", "connections/s", "rate"),
    "accept_queue": _Column("accept queue", "connections", "level"),
    "rss_bytes": _Column("memory", "bytes", "level"),
    "formed": _Column("ranks formed", "ranks", "level"),
    "done": _Column("ranks done", "ranks", "level"),
    "descriptors": _Column("descriptors", "descriptors", "level"),
}
"""The columns that are shown, in this order."""


def counters_of(series: Mapping[str, npt.NDArray[np.float64]]) -> list[Counter]:
    """Return the curves of one process from its columns in a recording
    (`emucoll.harness.results.recording`).
    """
    t = series["t"]
    found = []
    for column, shown in _COLUMNS.items():
        values = series.get(column)
        # A column that could not always be read has fewer values, whose times are unknown.
        if values is None or len(values) != len(t):
            continue
        curve = _rate(t, values) if shown.form == "rate" else _level(t, values)
        found.append(Counter(shown.name, shown.unit, curve[0], shown.factor * curve[1]))
    return found


def _rate(
    t: npt.NDArray[np.float64], totals: npt.NDArray[np.float64]
) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return the times and the mean rate between each two samples."""
    passed_s = np.diff(t)
    shown = (passed_s > 0) & (t[1:] > 0)
    rates = np.diff(totals)[shown] / passed_s[shown]
    return np.maximum(t[:-1][shown], 0.0), rates


def _level(
    t: npt.NDArray[np.float64], values: npt.NDArray[np.float64]
) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return the times and values as sampled. The last sample before the start counts as the value
    at the start.
    """
    first = max(0, int(np.searchsorted(t, 0.0, side="right")) - 1)
    return np.maximum(t[first:], 0.0), values[first:]
