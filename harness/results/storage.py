"""Reads and writes the directory of a result.

A run's directory holds result.json, ranks.npz (each rank's time per phase), recording.npz (see
`emucoll.harness.results.recording`), pids.json and, if there are external ranks, rendezvous.json.
The directories of `emucoll ett`, `project` and `sweep` hold result.json and a chart. `emucoll
report` adds report.html and, if functions were sampled, a flame graph and a speedscope file for
each role.

A file appears whole or not at all: it is written under a temporary name and then renamed.
result.json is written last, so wherever it exists, the other files belong to it. Errors of the file
system become a UsageError with the reason.

An earlier result survives until the new one is complete: `prepare_directory` only sets it aside,
and `settle_directory` then drops it or brings it back.
"""

import contextlib
import errno
import io
import os
import signal
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
import numpy as np
import numpy.typing as npt
from numpy.lib.npyio import NpzFile

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.exit_codes import INTERRUPT_SIGNALS
from emucoll.harness.results.codec import from_json, to_json
from emucoll.harness.results.file_names import (
    ETT_CHART_FILE,
    FLAMES_SUFFIX,
    GALLERY_FILE,
    INTERRUPTED_FOLDER,
    LOGS_FOLDER,
    PAIR_FILE,
    PIDS_FILE,
    PROJECTION_FILE,
    RANKS_FILE,
    RECORDING_FILE,
    RENDEZVOUS_FILE,
    REPORT_FILE,
    RESULT_FILE,
    ROLES,
    ROOT_LOG_FILE,
    RUN_FOLDER,
    SAMPLES_FILE,
    SPEEDSCOPE_SUFFIX,
    SWEEP_CHART_FILE,
    TARGET_FLAMES_FILE,
)
from emucoll.harness.results.schema import Document, RunResult

_EARLIER_FOLDER = ".earlier-result"
"""A folder that holds the earlier result while a command is making a new one."""
_KEPT_NAME_CHARACTERS = 50
"""The number of characters of a file's name that its temporary name keeps. A character may take
four bytes, and a name at most 255.
"""
_DATA_FILES = (RESULT_FILE, RANKS_FILE, RECORDING_FILE, SAMPLES_FILE, PIDS_FILE, RENDEZVOUS_FILE)
_REPORT_FILES = (
    ETT_CHART_FILE,
    PROJECTION_FILE,
    GALLERY_FILE,
    SWEEP_CHART_FILE,
    REPORT_FILE,
    PAIR_FILE,
    TARGET_FLAMES_FILE,
    *(f"{role}{ending}" for role in ROLES for ending in (FLAMES_SUFFIX, SPEEDSCOPE_SUFFIX)),
)


class Pids(msgspec.Struct, frozen=True, kw_only=True):
    """The process ids of a run. `emucoll run --out DIR` writes this file as soon as all processes
    have started.
    """

    controller: int | None = None
    root: int | None = None
    store: int | None = None
    workers: list[int] = []
    """The process ids of the workers, in order."""
    ranks: dict[int, int] = {}
    """With `--library`, the process id of each real rank, by rank."""


class Rendezvous(msgspec.Struct, frozen=True, kw_only=True):
    """What an external rank needs to join a run. `emucoll run --external-ranks LIST --out DIR`
    writes this file, and removes it when the run ends.
    """

    nranks: int
    """The number of ranks, including the external ones."""
    external_ranks: list[int]
    """The ranks that are left to other programs."""
    magic: str
    """The magic number that begins every connection between ranks, in hexadecimal."""
    comm: str
    """The name of the communicator, which is part of its keys in the store."""
    roots: list[str]
    """The address of each root, as HOST:PORT."""
    unique_ids: list[str]
    """The NCCL unique id of each root, as 128 bytes in hexadecimal."""
    check_in_bytes: int | None
    """The size of the check-in message that the roots expect, which is 64, 172 or 176 bytes. It is
    None without a root.
    """
    store: str | None
    """The address of the store, as HOST:PORT. It is None without a store."""
    environment: list[dict[str, str]]
    """For each external rank, the variables that torchrun would set: `RANK`, `WORLD_SIZE`,
    `LOCAL_RANK`, `LOCAL_WORLD_SIZE`, `MASTER_ADDR` and `MASTER_PORT`. The last two point to the
    store, or to the first root if there is no store.
    """


def check_writable(directory: str | os.PathLike[str]) -> None:
    """Create `directory` and its parents, and write a test file, so that a run does not find out at
    its end that its result cannot be saved. Existing files stay. Raises UsageError.
    """
    with _as_usage_error(f"cannot write results to {_quoted(directory)}", "; choose another --out"):
        _write_test_file(Path(directory) / f".emucoll-{os.getpid()}.tmp")


def prepare_directory(directory: str | os.PathLike[str]) -> None:
    """Check that `directory` is writable, and clear it of an earlier run's files, so that they
    cannot be taken for those of the run that begins now. A complete result is only set aside, until
    `lock_directory` ends. Raises UsageError.
    """
    check_writable(directory)
    path = Path(directory)
    _refuse_files_of_user(path)
    # The folder exists already after the first of several runs, or after a command was killed.
    if not (path / _EARLIER_FOLDER).is_dir() and _has_complete_result(path):
        _move_result(path, path / _EARLIER_FOLDER)
    remove_result(path)
    remove_result(path / INTERRUPTED_FOLDER)
    _remove_if_empty(path / INTERRUPTED_FOLDER)


def _refuse_files_of_user(directory: Path) -> None:
    """Raise UsageError if a file has the name of a part of a result, but is something else."""
    for folder in (directory, directory / RUN_FOLDER, directory / INTERRUPTED_FOLDER):
        # A flame graph need not name emucoll, but the result beside it does.
        has_result = False
        for file in (folder / name for name in (RESULT_FILE, *_REPORT_FILES, SAMPLES_FILE)):
            if not os.path.isfile(file) or (has_result and file.name != REPORT_FILE):
                continue
            with _as_usage_error(f"cannot read {_quoted(file)}", "; choose another --out"):
                content = file.read_bytes()
            if b"emucoll" in content:
                has_result = True
            elif content:
                raise UsageError(
                    f"{_quoted(file)} is not from emucoll, and the result would replace it. "
                    "Choose another --out."
                )


def has_result_set_aside(directory: str | os.PathLike[str]) -> bool:
    """Return whether a command that is running, or was killed, has set an earlier result aside."""
    return os.path.isdir(Path(directory, _EARLIER_FOLDER))


def settle_directory(directory: str | os.PathLike[str], was_interrupted: bool = False) -> bool:
    """Drop the result that `prepare_directory` has set aside if there is a complete new one, and
    else bring it back. Return whether it was brought back. Raises UsageError.
    """
    path = Path(directory)
    earlier = path / _EARLIER_FOLDER
    if not earlier.is_dir():
        return False
    is_restored = was_interrupted or not _has_complete_result(path)
    if is_restored:
        _remove_quietly(path / PIDS_FILE)  # these processes have ended
        _move_result(path, path / INTERRUPTED_FOLDER)
        _move_result(earlier, path)
    remove_result(earlier)
    _remove_if_empty(earlier)
    return is_restored


def latest_directory(directory: str) -> str:
    """Return the folder with the files of the command that has last written to `directory`."""
    interrupted = Path(directory, INTERRUPTED_FOLDER)
    return str(interrupted) if _result_files(interrupted) else directory


def remove_result(directory: str | os.PathLike[str]) -> None:
    """Remove the files of a result. Those of the user stay."""
    path = Path(directory)
    for file in _result_files(path):
        _remove_quietly(file)
    for folder in (Path(RUN_FOLDER, LOGS_FOLDER), RUN_FOLDER, LOGS_FOLDER):
        _remove_if_empty(path / folder)


def _result_files(directory: Path) -> list[Path]:
    """Return the existing files of the result in `directory`, beginning with result.json."""
    files = []
    for folder in (directory, directory / RUN_FOLDER):
        files += [folder / name for name in (*_DATA_FILES, *_REPORT_FILES, ROOT_LOG_FILE)]
        files += (folder / LOGS_FOLDER).glob("rank-[0-9]*.log")
    return [file for file in files if os.path.islink(file) or os.path.isfile(file)]


class _ErrorOnly(msgspec.Struct):
    """What tells whether any command's result.json is complete. The rest is skipped unread."""

    error: dict[str, Any] | None = None


def _has_complete_result(directory: Path) -> bool:
    """Return whether a command has come to its end there. A failure is a result, too."""
    file = directory / RESULT_FILE
    try:
        _check_regular_file(file)
        error = msgspec.json.decode(file.read_bytes(), type=_ErrorOnly).error
    except OSError, msgspec.DecodeError:
        return False
    return error is None or error.get("code") != ErrorCode.INTERRUPTED


def _move_result(source: Path, target: Path) -> None:
    """Move the files of a result, which Ctrl-C cannot split between the folders. Raises
    UsageError.
    """
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPT_SIGNALS)
    try:
        with _as_usage_error(f"cannot move the result in {_quoted(source)}"):
            for file in reversed(_result_files(source)):  # result.json arrives last
                moved = target / file.relative_to(source)
                moved.parent.mkdir(parents=True, exist_ok=True)
                file.replace(moved)
        remove_result(source)  # its empty folders
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _remove_if_empty(folder: Path) -> None:
    with contextlib.suppress(OSError):  # there is none, or it has files of the user's
        folder.rmdir()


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
    path, packed_times = Path(directory), _pack_rank_times(ranks)
    with _as_usage_error(f"cannot write results to {_quoted(path)}"):
        path.mkdir(parents=True, exist_ok=True)
        # result.json is removed first and written last: where it exists, the rest belongs to it.
        (path / RESULT_FILE).unlink(missing_ok=True)
        if recording is not None:
            _write_atomically(path / RECORDING_FILE, recording)
        _write_atomically(path / RANKS_FILE, packed_times)
        _write_atomically(path / RESULT_FILE, to_json(result))


def save_with_chart(
    result: Document, html: str, directory: str | os.PathLike[str], name: str = ETT_CHART_FILE
) -> None:
    """Write result.json, and the `html` of its chart as `name`, to `directory`. They replace the
    files of an earlier result. Raises UsageError.
    """
    prepare_directory(directory)
    try:
        with _as_usage_error(f"cannot write results to {_quoted(directory)}"):
            _write_atomically(Path(directory) / name, html.encode(errors="backslashreplace"))
            _write_atomically(Path(directory) / RESULT_FILE, to_json(result))
    finally:
        settle_directory(directory)


def check_file_writable(file: str, flag: str = "--out") -> None:
    """Create the folder of `file` and write a test file there, so that a measurement does not find
    out at its end that it cannot be saved. An existing file stays. Raises UsageError, whose message
    names `flag` as the option that chooses the place.
    """
    path = Path(file)
    with _as_usage_error(f"cannot write {_quoted(path)}", f"; choose another place with {flag}"):
        _check_regular_file(path)
        _write_test_file(_temporary_path(path))


def save_file(data: bytes, file: str) -> None:
    """Write `data` to a file, whole or not at all. Raises UsageError."""
    with _as_usage_error(f"cannot write {_quoted(file)}"):
        _write_atomically(Path(file), data)


def save_lines(lines: Iterable[str], file: str) -> None:
    """Write lines to a file one by one, for text that is too long to be held in memory. Raises
    UsageError.
    """
    path = Path(file)
    with _as_usage_error(f"--out {file}"):
        if path.is_dir():
            raise OSError(errno.EINVAL, "it is a folder")
        # A pipe or a device is written in place, since a rename would replace it.
        is_special = path.exists() and not path.is_file()
        with path.open("wb") if is_special else _open_atomically(path) as opened:
            opened.writelines(line.encode() for line in lines)


def save_logs(logs: Mapping[str, str], directory: str | os.PathLike[str]) -> Path:
    """Write the logs of a real library's processes, which are named `root` or like `rank 7`, and
    return the folder with those of the ranks. Raises UsageError.
    """
    folder = Path(directory, LOGS_FOLDER)
    with _as_usage_error(f"cannot write logs to {_quoted(folder)}"):
        folder.mkdir(exist_ok=True)
        for name, text in logs.items():
            rank_log = folder / f"{name.replace(' ', '-')}.log"
            file = Path(directory, ROOT_LOG_FILE) if name == "root" else rank_log
            file.write_text(text, encoding="utf-8")
    return folder


def save_pids(pids: Pids, directory: str | os.PathLike[str]) -> None:
    """Write pids.json. Raises UsageError."""
    _save_json(pids, Path(directory) / PIDS_FILE)


def save_rendezvous(rendezvous: Rendezvous, directory: str | os.PathLike[str]) -> None:
    """Write rendezvous.json. Raises UsageError."""
    _save_json(rendezvous, Path(directory) / RENDEZVOUS_FILE)


def remove_rendezvous(directory: str | os.PathLike[str]) -> None:
    """Remove rendezvous.json, because no rank can join a run that has ended."""
    _remove_quietly(Path(directory) / RENDEZVOUS_FILE)


def _save_json(value: msgspec.Struct, path: Path) -> None:
    """Write a struct as indented JSON. Raises UsageError."""
    with _as_usage_error(f"cannot write {_quoted(path)}"):
        _write_atomically(path, msgspec.json.format(msgspec.json.encode(value)) + b"\n")


def load(directory: str | os.PathLike[str]) -> tuple[RunResult, dict[str, npt.NDArray[np.float64]]]:
    """Return the result and the ranks' times that `save` wrote. Raises UsageError if they are
    missing, or if this release cannot read them.
    """
    path = Path(directory)
    try:
        result = from_json((path / RESULT_FILE).read_bytes())
        # The file is opened here, because numpy would leave it open if the archive is damaged.
        with (path / RANKS_FILE).open("rb") as file, NpzFile(file) as packed:
            ranks = {phase: packed[phase] for phase in packed.files}
    except UsageError as error:
        raise UsageError(f"{_quoted(path / RESULT_FILE)}: {error}") from error
    except Exception as error:  # zipfile, zlib and numpy have a dozen kinds for a damaged archive
        raise UsageError(
            f"cannot read the results in {_quoted(path)}: {_error_reason(error)}"
        ) from error
    return result, ranks


def _pack_rank_times(ranks: Mapping[str, npt.NDArray[np.float64]]) -> memoryview:
    """Return the content of ranks.npz, which has an array of seconds by rank for each phase."""
    # The phases' names become keyword arguments of `np.savez`, and must not clash with its own.
    assert {"file", "allow_pickle"}.isdisjoint(ranks), "numpy takes these names for itself"
    arrays: dict[str, Any] = {}
    for phase, times in ranks.items():
        assert times.ndim == 1, f"phase {phase}: expected one time per rank, not {times.shape}"
        arrays[phase] = np.asarray(times, dtype=np.float64)  # a type that numpy never pickles
    packed = io.BytesIO()
    np.savez(packed, **arrays)
    return packed.getbuffer()


@contextlib.contextmanager
def _as_usage_error(prefix: str, advice: str = "") -> Iterator[None]:
    """Turn a file system error within the block into a UsageError, whose message has the reason
    between `prefix` and `advice`.
    """
    try:
        yield
    except (OSError, ValueError) as error:  # ValueError: a NUL in the name
        raise UsageError(f"{prefix}: {_error_reason(error)}{advice}") from error


def _write_test_file(path: Path) -> None:
    """Create the folder of `path`, write a byte to `path`, and remove it. Raises OSError."""
    try:
        with contextlib.suppress(FileExistsError):  # the write reports that it is no directory
            path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"?")
        path.unlink()
    except BaseException:
        _remove_quietly(path)
        raise


def _write_atomically(path: Path, data: bytes | memoryview) -> None:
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
        _remove_quietly(temporary)
        raise


def _check_regular_file(path: Path) -> None:
    """Raise OSError if `path` exists and is not a regular file. Files are saved by renaming a
    temporary one, which would replace a device or a pipe.
    """
    try:  # from Python 3.14 on, `exists` would hide errors such as a name that is too long
        mode = path.stat().st_mode
    except FileNotFoundError, NotADirectoryError:
        return
    if not stat.S_ISREG(mode):
        what = "it is a folder" if stat.S_ISDIR(mode) else "it is not a regular file"
        raise OSError(errno.EINVAL, what)


def _temporary_path(path: Path) -> Path:
    """Return the temporary name under which the file is written before it is renamed to `path`."""
    name = path.name[:_KEPT_NAME_CHARACTERS]  # the temporary name is longer, and must fit 255 bytes
    return path.parent / f".{name}-{os.getpid()}.tmp"


def _remove_quietly(path: Path) -> None:
    """Remove a file if it exists. Errors are ignored, so that a clean-up hides no earlier error."""
    with contextlib.suppress(OSError, ValueError):
        path.unlink(missing_ok=True)


def _quoted(path: str | os.PathLike[str]) -> str:
    """Return the normalized path in quotes, for error messages."""
    return repr(str(Path(path)))


def _error_reason(error: Exception) -> str:
    """Return the shortest useful description of an error, such as `Permission denied`."""
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error) or type(error).__name__
