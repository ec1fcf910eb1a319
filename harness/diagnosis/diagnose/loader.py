"""Reads what a job left behind. What a file is, is told by its content."""

import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.flight_recorder import Dumps
from emucoll.harness.diagnosis.diagnose.ras import RasStatus
from emucoll.harness.diagnosis.diagnose.schema import FileKind, FileRead
from emucoll.harness.diagnosis.diagnose.timeouts import MARKS, Timeouts
from emucoll.harness.diagnosis.diagnose.unpickler import PICKLE_BEGINNINGS
from emucoll.harness.diagnosis.init_analysis.collector import LogCollector
from emucoll.harness.diagnosis.nccl_logs.files import Content, contents_of, files_in

MAX_DOCUMENT_BYTES = 512 << 20
"""The largest dump or JSON status. They are read whole."""
_DUMP = re.compile(r'\s*\{.*"(?:entries|pg_config|pg_status|comm_lib_version)"\s*:', re.DOTALL)
_RAS = re.compile(r'\s*\{.*"communicators(?:_count)?"\s*:', re.DOTALL)
_OURS = re.compile(r'\{\s*"schema"\s*:\s*"emucoll\.')
_STAMP = re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d")
_COMM_ID = re.compile(r"commId (0x[0-9a-f]+)")


class Sources:
    """Everything that was read."""

    def __init__(self, names: Sequence[str], progress: Callable[[float], None]) -> None:
        """Read these files and folders. Raises UsageError for one that does not exist."""
        self.logs, self.dumps = LogCollector(), Dumps()
        self.ras, self.timeouts = RasStatus(), Timeouts()
        self.read: list[FileRead] = []
        self.empty: list[str] = []
        self.cut: set[int] = set()
        """The numbers of NCCL's logs that end within a line."""
        self.began: dict[str, str] = {}
        """The first time stamp of each commId."""
        self._kind: FileKind = "other"
        paths: dict[str, Path] = {}
        for name in names:
            if not os.path.exists(name):
                raise UsageError(f"there is no file or directory {name!r}")
            paths |= {os.path.abspath(path): path for path in files_in(Path(name))}
        for number, path in enumerate(paths.values()):
            if number % 256 == 255:
                progress(number / len(paths))
            try:
                self.read.extend(map(self._read, contents_of(path)))
            except UsageError as error:
                self.read.append(FileRead(file=str(path), kind="other", unread=1, why=str(error)))

    def _read(self, content: Content) -> FileRead:
        name, begin, self._kind = content.name, content.first_text, "other"
        is_dump = content.begin.startswith(PICKLE_BEGINNINGS) or _DUMP.match(begin)
        if not content.begin:
            self.empty.append(name)
        if _OURS.match(begin):  # such as the lab's answer
            return FileRead(file=name, kind="other")
        if not (is_dump or _RAS.match(begin)):
            return self._read_text(content)
        kind: FileKind = "flight-recorder" if is_dump else "ras"
        try:
            data = content.read(MAX_DOCUMENT_BYTES)
            count = self.dumps.add(name, data) if is_dump else self.ras.add_json(data)
        except UsageError as error:
            return FileRead(file=name, kind=kind, unread=1, why=str(error))
        return FileRead(file=name, kind=kind, lines=count)

    def _read_text(self, content: Content) -> FileRead:
        file = self.logs.add(content.name, self._noting_others(content.lines()))
        is_cut = bool(file.nccl_lines) and content.ends_within_line
        if is_cut:
            self.cut.add(len(self.logs.files) - 1)
        return FileRead(
            file=file.name,
            kind="nccl-log" if file.nccl_lines and self._kind != "ras" else self._kind,
            lines=file.lines,
            unread=max(file.torn - file.rejoined + file.damaged, int(is_cut)),
        )

    def _noting_others(self, lines: Iterable[str]) -> Iterator[str]:
        """Yield the lines for NCCL's reader, and take from them what that does not."""
        ras_indent = -1
        for line in lines:
            if " NCCL INFO " in line:
                if "Init START" in line:
                    self._note_start(line)
            elif MARKS.search(line) and self.timeouts.feed(line):
                self._kind = "pytorch-log"
            elif ras_indent >= 0 or (ras_indent := line.find("Job summary")) >= 0:
                self.ras.feed(line[ras_indent:])
                self._kind = "ras" if self.ras.is_read else self._kind
            yield line

    def _note_start(self, line: str) -> None:
        if (stamp := _STAMP.search(line)) and (comm_id := _COMM_ID.search(line)):
            self.began[comm_id[1]] = min(stamp[0], self.began.get(comm_id[1], stamp[0]))
