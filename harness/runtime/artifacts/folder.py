"""Writes the logs, dumps and RAS status of a job's snapshot into a folder."""

from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.runtime.artifacts.flight_recorder import DUMP_PREFIX, render_dump
from emucoll.harness.runtime.artifacts.nccl_logs import LogWriter
from emucoll.harness.runtime.artifacts.ras import RasWriter
from emucoll.harness.runtime.artifacts.snapshot import Answer, JobSnapshot

ANSWER_FILE, LOGS, DUMPS = "answer.json", "logs", "dumps"


def render_files(snapshot: JobSnapshot) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each file that a job leaves: NCCL logs, flight-recorder dumps,
    PyTorch's errors, and the status of NCCL's RAS. A dead process has a log, but no dump.
    """
    logs, ras = LogWriter(snapshot), RasWriter(snapshot)
    for process, place in zip(snapshot.processes, snapshot.places, strict=True):
        if process.state != "never-started":
            yield f"{LOGS}/nccl.{place.host}.{place.pid}", logs.render_log(process).encode()
        if process.state == "alive":
            yield f"{DUMPS}/{DUMP_PREFIX}{process.rank}", render_dump(process, snapshot)
    failed = (process for process in snapshot.processes if process.error)
    if text := "".join(f"[rank{process.rank}]: {process.error}\n" for process in failed):
        yield "stderr.log", text.encode()
    yield "ras.txt", ras.as_text().encode()
    yield "ras.json", ras.as_json()


def answer_file(answer: Answer) -> tuple[str, bytes]:
    """Return the name and content of the file that says what a diagnosis should find."""
    return ANSWER_FILE, msgspec.json.encode(answer) + b"\n"


def make_empty_folder(folder: str, flag: str) -> None:
    """Create `folder`, which the user gave with the option `flag`. Raises UsageError if it has
    files already, or if its name is empty, which would mean the working directory.
    """
    try:
        Path(folder).mkdir(parents=True, exist_ok=True)
        if not folder or any(Path(folder).iterdir()):
            raise UsageError(
                f"{flag} {folder!r} is not empty. Name a new folder, so that jobs are not mixed."
            )
    except (OSError, ValueError) as error:
        raise UsageError(f"{flag} {folder!r}: cannot create the folder: {error}") from None


def write_files(folder: Path, files: Iterable[tuple[str, bytes]]) -> None:
    """Create the subfolders for logs and dumps in `folder`, and write `files`, which are pairs of a
    relative path and its content. Raises UsageError.
    """
    try:
        for name in (LOGS, DUMPS):
            (folder / name).mkdir(parents=True, exist_ok=True)
        for name, content in files:
            (folder / name).write_bytes(content)
    except OSError as error:
        raise UsageError(f"cannot write to {str(folder)!r}: {error.strerror}") from None


def write_artifacts(folder: str, snapshot: JobSnapshot, answer: Answer) -> None:
    """Write a simulated job's logs, dumps and RAS status into `folder`, and beside them the
    `answer` that a diagnosis should find. Raises UsageError.
    """
    write_files(Path(folder), render_files(snapshot))
    write_files(Path(folder), [answer_file(answer)])
