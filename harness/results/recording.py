"""The file recording.npz of a run's directory: when each rank was in which phase and which peer it
waited for, and what servers and workers did over time.

The file holds only numeric and text arrays, no Python objects. Times are seconds since the start of
the run.
"""

import io
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import numpy.typing as npt

from emucoll.errors import UsageError
from emucoll.harness.results.storage import RECORDING_FILE
from emucoll.harness.spec.text_files import is_file

_SERIES, _SERVED = "series.", "served."
_COLUMNS = ("rank", "phase", "peer", "begin", "end")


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
    served: "ServerSpans | None" = None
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


def pack_recording(recording: Recording) -> bytes:
    """Return the recording as the bytes of the file recording.npz."""
    packed = io.BytesIO()
    arrays = {name: getattr(recording, name) for name in _COLUMNS}
    for process, columns in recording.series.items():
        arrays |= {f"{_SERIES}{process}.{name}": values for name, values in columns.items()}
    if recording.served is not None:
        arrays |= {f"{_SERVED}{name}": values for name, values in vars(recording.served).items()}
    np.savez(packed, names=np.array(recording.names, dtype=np.str_), **arrays)
    return packed.getvalue()


def load_recording(directory: str) -> Recording | None:
    """Load the recording of the run in `directory`, or return None if there is none. Raises
    UsageError if the file is damaged.
    """
    path = Path(directory) / RECORDING_FILE
    if not is_file(path):
        return None
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as packed:
            series: dict[str, dict[str, npt.NDArray[np.float64]]] = {}
            for key in packed.files:
                if key.startswith(_SERIES):
                    process, _, name = key.removeprefix(_SERIES).rpartition(".")
                    series.setdefault(process, {})[name] = packed[key]
            columns = {name: packed[name] for name in _COLUMNS}
            served = {
                key.removeprefix(_SERVED): packed[key]
                for key in packed.files
                if key.startswith(_SERVED)
            }
            return Recording(
                [str(name) for name in packed["names"]],
                **columns,
                series=series,
                served=ServerSpans(**served) if served else None,
            )
    except Exception as error:  # zipfile, zlib and numpy have a dozen kinds for a damaged archive
        raise UsageError(f"cannot read {path}: {error}") from error
