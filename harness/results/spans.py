"""The spans of a recorded run: when each rank was in which phase and which peer it waited for, and
what servers and workers did over time. Times are seconds since the start of the run.
"""

from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt


@dataclass(frozen=True)
class Recording:
    """All spans of all ranks. Each rank's spans are in the order of their ends, and they nest. The
    arrays `rank` to `end` have one entry per span.
    """

    names: list[str]
    """The names of the phases."""
    rank: npt.NDArray[np.int32]
    phase: npt.NDArray[np.uint16]
    """The phase of each span, as an index into `names`."""
    peer: npt.NDArray[np.int32]
    """The peer that the rank may have waited for during the span: a rank, or a constant of
    `emucoll.spans`.
    """
    begin: npt.NDArray[np.float64]
    end: npt.NDArray[np.float64]
    series: dict[str, dict[str, npt.NDArray[np.float64]]] = field(default_factory=dict)
    """Samples of each process over time: by process (`root`, `store`, `worker 0` …) and column
    (`t`, `cpu_s`, …) an array with one value per sample. Columns that a process cannot measure are
    missing.
    """
    served: ServerSpans | None = None
    """The work of the built-in servers; None if nothing of it was recorded."""


@dataclass(frozen=True)
class ServerSpans:
    """The work of servers: which rank each of them served, and when. The arrays have one entry per
    span, and each server's spans are in the order of time.
    """

    server: npt.NDArray[np.int32]
    """The server of each span: the number of a root, or the store's constant of `emucoll.spans`."""
    phase: npt.NDArray[np.uint16]
    """The phase of each span, as an index into the recording's `names`."""
    peer: npt.NDArray[np.int32]
    """The rank that was served. It is not known for a store, whose protocol does not name the
    client's rank.
    """
    begin: npt.NDArray[np.float64]
    end: npt.NDArray[np.float64]
