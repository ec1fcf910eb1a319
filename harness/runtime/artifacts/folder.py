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
    """Yield the name and content of each file. A dead process has a log, but no dump."""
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
    """Return the name and content of the answer."""
    return ANSWER_FILE, msgspec.json.encode(answer) + b"\n"


def make_empty_folder(folder: str, flag: str) -> None:
    """Create the folder that `flag` names. Raises UsageError if it has files already."""
    try:
        Path(folder).mkdir(parents=True, exist_ok=True)
        if not folder or any(Path(folder).iterdir()):
            raise UsageError(
                f"{flag} {folder!r} is not empty, and jobs would mix: name a new folder"
            )
    except (OSError, ValueError) as error:
        raise UsageError(f"{flag} {folder!r}: cannot make the folder: {error}") from None


def write_files(folder: Path, files: Iterable[tuple[str, bytes]]) -> None:
    """Write files by their names in `folder`. Raises UsageError."""
    try:
        for name in (LOGS, DUMPS):
            (folder / name).mkdir(parents=True, exist_ok=True)
        for name, content in files:
            (folder / name).write_bytes(content)
    except OSError as error:
        raise UsageError(f"cannot write to {str(folder)!r}: {error.strerror}") from None


def write_artifacts(folder: str, snapshot: JobSnapshot, answer: Answer) -> None:
    """Write the files of a job's snapshot into `folder`, and the answer beside them. Raises
    UsageError.
    """
    write_files(Path(folder), render_files(snapshot))
    write_files(Path(folder), [answer_file(answer)])
