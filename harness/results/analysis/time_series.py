"""Turns the samples of servers and workers into curves over time: running totals become rates, and
gauges stay as they are.

A curve is a step function: a value holds from its time until the next. Times are in seconds since
the start barrier, and earlier samples are left out.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True)
class Counter:
    """One curve. The arrays have one entry for each step."""

    name: str
    unit: str
    at_s: npt.NDArray[np.float64]
    """The times from which the values hold."""
    values: npt.NDArray[np.float64]
    """The values, in `unit`."""


class _Column(NamedTuple):
    """How one column of a recording is shown."""

    name: str
    unit: str
    form: Literal["rate", "level"]
    """`rate` for a running total that is shown as its change per second, `level` for a gauge."""
    unit_factor: float = 1.0
    """The factor that converts the recorded unit to the shown one."""


_SHOWN_COLUMNS = {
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


def to_counters(series: Mapping[str, npt.NDArray[np.float64]]) -> list[Counter]:
    """Convert one process's samples to curves. `series` has the sample times under `t`, and an
    array for each sampled column. Running totals become rates per second, and gauges stay as they
    are. The curves begin at time 0, the start of the run; samples can be older than that.
    """
    times = series["t"]
    elapsed_s = np.diff(times)
    # A rate needs a period between two samples that is not empty and ends after time 0.
    usable = (elapsed_s > 0) & (times[1:] > 0)
    # A gauge begins with the last sample up to time 0, if there is one.
    first_sample = max(0, int(np.searchsorted(times, 0.0, side="right")) - 1)
    counters = []
    for key, column in _SHOWN_COLUMNS.items():
        samples = series.get(key)
        # A column that could not always be read has fewer values, whose times are unknown.
        if samples is None or len(samples) != len(times):
            continue
        if column.form == "rate":
            at_s, values = times[:-1][usable], np.diff(samples)[usable] / elapsed_s[usable]
        else:
            at_s, values = times[first_sample:], samples[first_sample:]
        at_s = np.maximum(at_s, 0.0)
        counters.append(Counter(column.name, column.unit, at_s, column.unit_factor * values))
    return counters
