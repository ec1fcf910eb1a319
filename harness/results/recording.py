"""Writes and reads recording.npz, the file with a run's spans and samples. It holds only numeric
and text arrays, no Python objects.
"""

import io
from pathlib import Path

import numpy as np
import numpy.typing as npt
from numpy.lib.npyio import NpzFile

from emucoll.errors import UsageError
from emucoll.harness.results.file_names import RECORDING_FILE
from emucoll.harness.results.spans import Recording, ServerSpans
from emucoll.harness.spec.text_files import is_file

_SERIES_PREFIX, _SERVED_PREFIX = "series.", "served."
_SPAN_COLUMNS = ("rank", "phase", "peer", "begin", "end")


def pack_recording(recording: Recording) -> bytes:
    """Return the recording as the bytes of the file recording.npz."""
    packed = io.BytesIO()
    # The archive is flat. It has the columns of the ranks' spans under their own names, each
    # process's samples as `series.PROCESS.COLUMN`, and the servers' spans as `served.COLUMN`.
    arrays = {name: getattr(recording, name) for name in _SPAN_COLUMNS}
    for process, columns in recording.series.items():
        arrays |= {f"{_SERIES_PREFIX}{process}.{name}": values for name, values in columns.items()}
    if recording.served is not None:
        arrays |= {
            f"{_SERVED_PREFIX}{name}": values for name, values in vars(recording.served).items()
        }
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
        with path.open("rb") as file, NpzFile(file) as archive:
            # Each process's samples are stored as `series.PROCESS.COLUMN`, the columns of the
            # ranks' spans under their own names, and the servers' spans as `served.COLUMN`.
            series: dict[str, dict[str, npt.NDArray[np.float64]]] = {}
            for key in archive.files:
                if key.startswith(_SERIES_PREFIX):
                    process, _, name = key.removeprefix(_SERIES_PREFIX).rpartition(".")
                    series.setdefault(process, {})[name] = archive[key]
            columns = {name: archive[name] for name in _SPAN_COLUMNS}
            served = {
                key.removeprefix(_SERVED_PREFIX): archive[key]
                for key in archive.files
                if key.startswith(_SERVED_PREFIX)
            }
            return Recording(
                names=[str(name) for name in archive["names"]],
                **columns,
                series=series,
                served=ServerSpans(**served) if served else None,
            )
    except Exception as error:  # zipfile, zlib and numpy have a dozen kinds for a damaged archive
        raise UsageError(f"cannot read {path}: {error}") from error
