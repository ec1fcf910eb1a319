"""Reads and writes the directory of a result.

A run's directory holds result.json, ranks.npz (each rank's time per phase), recording.npz (see
`emucoll.harness.results.recording`), pids.json and, if there are external ranks, rendezvous.json.
The directories of `emucoll ett`, `project` and `sweep` hold result.json and a picture. `emucoll
report` adds report.html and, if functions were sampled, a flame graph and a speedscope file for
each role.

A file appears whole or not at all: it is written under a temporary name and then renamed.
result.json is written last, so wherever it exists, the other files belong to it. Errors of the file
system become a UsageError with the reason.
"""

import contextlib
import errno
import io
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
import numpy as np
import numpy.typing as npt

from emucoll.errors import UsageError
from emucoll.harness.results.codec import from_json, to_json
from emucoll.harness.results.schema import Document, RunResult

RESULT_FILE = "result.json"
RANKS_FILE = "ranks.npz"
RUN_FOLDER = "largest-run"
"""A folder in a profile's directory. It holds a run of the profile's largest size, in the form that
`emucoll run --out` writes.
"""
RECORDING_FILE = "recording.npz"
SAMPLES_FILE = "samples.json"
PIDS_FILE = "pids.json"
RENDEZVOUS_FILE = "rendezvous.json"
PICTURE_FILE = "ett.html"
PROJECTION_FILE = "projection.html"
GALLERY_FILE = "gallery.html"
SWEEP_PICTURE_FILE = "sweep.html"
REPORT_FILE = "report.html"
PAIR_FILE = "beside.html"
ROLES = ("rank", "root", "store", "controller")
"""The roles whose functions may have been sampled; a report has files for each."""
FLAMES_SUFFIX, SPEEDSCOPE_SUFFIX = ".svg", ".speedscope.json"
"""The endings of a flame graph's and a speedscope file's name, after the role."""
_KEPT_NAME_CHARACTERS = 50
"""The number of characters of a file's name that its temporary name keeps. A character may take
four bytes, and a name at most 255.
"""
_PICTURES = (
    PICTURE_FILE,
    PROJECTION_FILE,
    GALLERY_FILE,
    SWEEP_PICTURE_FILE,
    REPORT_FILE,
    PAIR_FILE,
    *(f"{role}{ending}" for role in ROLES for ending in (FLAMES_SUFFIX, SPEEDSCOPE_SUFFIX)),
)


class Pids(msgspec.Struct, frozen=True, kw_only=True):
    """The process ids of a run. The worker with index i is `workers[i]`."""

    controller: int | None = None
    root: int | None = None
    store: int | None = None
    workers: list[int] = []


class Rendezvous(msgspec.Struct, frozen=True, kw_only=True):
    """The data that an external rank needs to join the other ranks."""

    nranks: int
    external_ranks: list[int]
    magic: str
    """The magic number that begins every connection between ranks, in hexadecimal."""
    comm: str
    """The name of the communicator, which is part of its keys in a store."""
    roots: list[str]
    """The address of each root, as HOST:PORT."""
    unique_ids: list[str]
    """The unique id of each root, 128 bytes in hexadecimal."""
    check_in_bytes: int | None
    """The size of a check-in that the roots accept: 64, 172 or 176 bytes; null without a root."""
    store: str | None
    """The address of the store, as HOST:PORT; null without one."""
    environment: list[dict[str, str]]
    """For each external rank the environment variables that launchers set: RANK, WORLD_SIZE,
    LOCAL_RANK, LOCAL_WORLD_SIZE, and MASTER_ADDR and MASTER_PORT with the address of the store or,
    without one, of the first root.
    """


def check_writable(directory: str | os.PathLike[str]) -> None:
    """Create `directory` and its parents, and write a test file, so that a run does not find out at
    its end that its result cannot be saved. Existing files stay. Raises UsageError.
    """
    path = Path(directory)
    probe = path / f".emucoll-{os.getpid()}.tmp"
    try:
        path.mkdir(parents=True, exist_ok=True)
        with probe.open("wb") as file:
            file.write(b"?")
        probe.unlink()
    except (OSError, ValueError) as error:  # ValueError: a NUL in the name
        _remove(probe)
        raise UsageError(
            f"cannot write results to {_quoted(path)}: {_reason(error)}; choose another --out"
        ) from error


def prepare_directory(directory: str | os.PathLike[str]) -> None:
    """Check that `directory` is writable, and remove the files that an earlier run left there, so
    that they cannot be taken for those of the run that begins now. Raises UsageError.
    """
    check_writable(directory)
    for name in (
        RESULT_FILE,
        RANKS_FILE,
        RECORDING_FILE,
        SAMPLES_FILE,
        PIDS_FILE,
        RENDEZVOUS_FILE,
        *_PICTURES,
    ):
        _remove(Path(directory) / name)


def save(
    result: RunResult,
    ranks: Mapping[str, npt.NDArray[np.float64]],
    directory: str | os.PathLike[str],
    recording: bytes | None = None,
) -> None:
    """Write result.json and ranks.npz, and recording.npz if there is a recording. What an earlier
    run left in `directory` is replaced.

    `ranks` has for each phase an array of seconds whose index is the rank; the entry of an external
    rank is NaN. Raises UsageError.
    """
    for phase, times in ranks.items():
        assert times.ndim == 1, (
            f"phase {phase}: expected one time per rank, not the shape {times.shape}"
        )
    path = Path(directory)
    packed = io.BytesIO()
    np.savez(packed, **_savez_arguments(ranks))
    try:
        path.mkdir(parents=True, exist_ok=True)
        (path / RESULT_FILE).unlink(missing_ok=True)
        if recording is not None:
            _write(path / RECORDING_FILE, recording)
        _write(path / RANKS_FILE, packed.getbuffer())
        _write(path / RESULT_FILE, to_json(result))
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot write results to {_quoted(path)}: {_reason(error)}") from error


def save_with_picture(
    result: Document,
    picture: str,
    directory: str | os.PathLike[str],
    name: str = PICTURE_FILE,
) -> None:
    """Write result.json and a picture, an HTML page, to `directory`. Raises UsageError."""
    path = Path(directory)
    prepare_directory(path)
    try:
        _write(path / name, picture.encode(errors="backslashreplace"))
        _write(path / RESULT_FILE, to_json(result))
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot write results to {_quoted(path)}: {_reason(error)}") from error


def check_file_writable(file: str, flag: str = "--out") -> None:
    """Create the folder of `file` and write a test file there, so that a measurement does not find
    out at its end that it cannot be saved. An existing file stays. Raises UsageError, whose message
    names `flag` as the option that chooses the place.
    """
    path = Path(file)
    probe = _temporary_path(path)
    try:
        _check_regular_file(path)
        path.parent.mkdir(parents=True, exist_ok=True)
        with probe.open("wb") as opened:
            opened.write(b"?")
        probe.unlink()
    except (OSError, ValueError) as error:
        _remove(probe)
        raise UsageError(
            f"cannot write {_quoted(path)}: {_reason(error)}; choose another place with {flag}"
        ) from error


def save_file(data: bytes, file: str) -> None:
    """Write `data` to a file. Raises UsageError."""
    path = Path(file)
    try:
        _write(path, data)
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot write {_quoted(path)}: {_reason(error)}") from error


def save_lines(lines: Iterable[str], file: str) -> None:
    """Write lines to a file one by one, for text that is too long to be held in memory. Raises
    UsageError.
    """
    path = Path(file)
    try:
        if path.is_dir():
            _check_regular_file(path)
        with (
            _open_atomically(path)
            if path.is_file() or not path.exists()
            else path.open("wb") as opened
        ):
            opened.writelines(line.encode() for line in lines)
    except (OSError, ValueError) as error:
        raise UsageError(f"--out {file}: {_reason(error)}") from error


def save_pids(pids: Pids, directory: str | os.PathLike[str]) -> None:
    """Write pids.json. Raises UsageError."""
    _save_json(pids, Path(directory) / PIDS_FILE)


def save_rendezvous(rendezvous: Rendezvous, directory: str | os.PathLike[str]) -> None:
    """Write rendezvous.json. Raises UsageError."""
    _save_json(rendezvous, Path(directory) / RENDEZVOUS_FILE)


def remove_rendezvous(directory: str | os.PathLike[str]) -> None:
    """Remove rendezvous.json, because no rank can join a run that has ended."""
    _remove(Path(directory) / RENDEZVOUS_FILE)


def _save_json(value: msgspec.Struct, path: Path) -> None:
    """Write a struct as indented JSON. Raises UsageError."""
    try:
        _write(path, msgspec.json.format(msgspec.json.encode(value)) + b"\n")
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot write {_quoted(path)}: {_reason(error)}") from error


def load(directory: str | os.PathLike[str]) -> tuple[RunResult, dict[str, npt.NDArray[np.float64]]]:
    """Return the result and the ranks' times that `save` wrote. Raises UsageError if they are
    missing, or if this release cannot read them.
    """
    path = Path(directory)
    try:
        result = from_json((path / RESULT_FILE).read_bytes())
        # Opened here: numpy leaves it open where the archive is damaged.
        with (path / RANKS_FILE).open("rb") as file, np.load(file, allow_pickle=False) as packed:
            ranks = {phase: packed[phase] for phase in packed.files}
    except UsageError as error:
        raise UsageError(f"{_quoted(path / RESULT_FILE)}: {error}") from error
    except Exception as error:  # zipfile, zlib and numpy have a dozen kinds for a damaged archive
        raise UsageError(f"cannot read the results in {_quoted(path)}: {_reason(error)}") from error
    return result, ranks


def _savez_arguments(ranks: Mapping[str, npt.NDArray[np.float64]]) -> dict[str, Any]:
    """Return the arrays as keyword arguments of `np.savez`, with a type that numpy never
    pickles.
    """
    assert not {"file", "allow_pickle"} & set(ranks), "numpy takes these names for itself"
    return {phase: np.asarray(times, dtype=np.float64) for phase, times in ranks.items()}


def _write(path: Path, data: bytes | memoryview) -> None:
    """Write a file whole or not at all."""
    with _open_atomically(path) as file:
        file.write(data)


@contextlib.contextmanager
def _open_atomically(path: Path) -> Iterator[BinaryIO]:
    """Open a file that replaces `path` only when it has been written completely: a reader never
    sees half a file, and a full disk does not leave one.
    """
    path = Path(os.path.realpath(path))  # a symbolic link stays, and leads to the new file
    temporary = _temporary_path(path)
    try:
        with temporary.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        _remove(temporary)
        raise


def _check_regular_file(path: Path) -> None:
    """Raise OSError if `path` is a folder or a device: a device would be replaced by the renamed
    file.
    """
    if path.exists() and not path.is_file():
        raise OSError(errno.EINVAL, "it is a folder" if path.is_dir() else "it is no file")


def _temporary_path(path: Path) -> Path:
    """Return the temporary name under which the file is written before it is renamed to `path`."""
    name = path.name[:_KEPT_NAME_CHARACTERS]  # the temporary name is longer, and must fit 255 bytes
    return path.parent / f".{name}-{os.getpid()}.tmp"


def _remove(path: Path) -> None:
    # A failure here would hide the error that led here, which says more.
    """Remove a file if it exists. Errors are ignored."""
    with contextlib.suppress(OSError, ValueError):
        path.unlink(missing_ok=True)


def _quoted(path: Path) -> str:
    """Return the path in quotes, for error messages."""
    return repr(str(path))


def _reason(error: Exception) -> str:
    """Return the shortest useful description of an error."""
    return (
        (error.strerror if isinstance(error, OSError) else None)
        or str(error)
        or type(error).__name__
    )
