"""Reads the files of a job, and hands each to the parser for its kind. The kind is detected from
the content, never from the name.
"""

import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.flight_recorder import Dumps
from emucoll.harness.diagnosis.diagnose.ras import RasStatus
from emucoll.harness.diagnosis.diagnose.schema import FileKind, FileRead
from emucoll.harness.diagnosis.diagnose.timeouts import KEYWORDS, Timeouts
from emucoll.harness.diagnosis.diagnose.unpickler import PICKLE_BEGINNINGS
from emucoll.harness.diagnosis.init_analysis.collector import LogCollector
from emucoll.harness.diagnosis.nccl_logs.files import Content, list_files, unpack_file

MAX_DUMP_BYTES = 512 << 20
"""The largest dump or JSON status. They are read whole."""
_DUMP = re.compile(r'\s*\{.*"(?:entries|pg_config|pg_status|comm_lib_version)"\s*:', re.DOTALL)
_RAS = re.compile(r'\s*\{.*"communicators(?:_count)?"\s*:', re.DOTALL)
_EMUCOLL_JSON = re.compile(r'\{\s*"schema"\s*:\s*"emucoll\.')
_STAMP = re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d")
_COMM_ID = re.compile(r"commId (?P<id>0x[0-9a-f]+)")
_FILES_PER_PROGRESS_REPORT = 256


class JobFiles:
    """The parsed logs, dumps, RAS status and timeout messages of one job."""

    def __init__(self, names: Sequence[str], progress: Callable[[float], None]) -> None:
        """Read these files and folders. Raises UsageError for one that does not exist."""
        self.logs, self.dumps = LogCollector(), Dumps()
        self.ras, self.timeouts = RasStatus(), Timeouts()
        self.read: list[FileRead] = []
        self.empty_files: list[str] = []
        self.truncated_logs: set[int] = set()
        """The numbers of NCCL's logs that end within a line."""
        self.start_times: dict[str, str] = {}
        """The first time stamp of each commId."""
        self._kind: FileKind = "other"
        """The kind of the text that is being read, as far as its lines have shown it."""
        paths: dict[str, Path] = {}
        for name in names:
            if not os.path.exists(name):
                raise UsageError(f"there is no file or directory {name!r}")
            paths |= {os.path.abspath(path): path for path in list_files(Path(name))}
        for number, path in enumerate(paths.values()):
            if (number + 1) % _FILES_PER_PROGRESS_REPORT == 0:
                progress(number / len(paths))
            try:
                self.read.extend(map(self._read, unpack_file(path)))
            except UsageError as error:
                self.read.append(FileRead(file=str(path), kind="other", unread=1, why=str(error)))

    def _read(self, content: Content) -> FileRead:
        """Parse one file according to its first bytes, and return what it was."""
        self._kind = "other"
        name, first_text = content.name, content.first_text
        is_dump = content.first_bytes.startswith(PICKLE_BEGINNINGS) or _DUMP.match(first_text)
        if not content.first_bytes:
            self.empty_files.append(name)
        if _EMUCOLL_JSON.match(first_text):  # such as the lab's answer
            return FileRead(file=name, kind="other")
        if not (is_dump or _RAS.match(first_text)):
            return self._read_text(content)
        kind: FileKind = "flight-recorder" if is_dump else "ras"
        try:
            data = content.read(MAX_DUMP_BYTES)
            count = self.dumps.add(name, data) if is_dump else self.ras.add_json(data)
        except UsageError as error:
            return FileRead(file=name, kind=kind, unread=1, why=str(error))
        return FileRead(file=name, kind=kind, lines=count)

    def _read_text(self, content: Content) -> FileRead:
        """Parse a text, in which NCCL's lines, PyTorch's and the output of RAS may be mixed."""
        file = self.logs.add(content.name, self._feed_other_parsers(content.lines()))
        is_truncated = bool(file.nccl_lines) and content.ends_within_line
        if is_truncated:
            self.truncated_logs.add(len(self.logs.files) - 1)
        return FileRead(
            file=file.name,
            kind="nccl-log" if file.nccl_lines and self._kind != "ras" else self._kind,
            lines=file.lines,
            unread=max(file.torn - file.rejoined + file.damaged, int(is_truncated)),
        )

    def _feed_other_parsers(self, lines: Iterable[str]) -> Iterator[str]:
        """Yield all lines unchanged. On the way, pass those that are not NCCL's to the parsers of
        PyTorch's messages and of RAS, so that a file is read only once.
        """
        ras_indent = -1  # the width of a launcher's prefix, once the output of RAS has begun
        for line in lines:
            if " NCCL INFO " in line:
                if "Init START" in line:
                    self._note_start(line)
            elif KEYWORDS.search(line) and self.timeouts.feed(line):
                self._kind = "pytorch-log"
            elif ras_indent >= 0 or (ras_indent := line.find("Job summary")) >= 0:
                self.ras.feed(line[ras_indent:])
                self._kind = "ras" if self.ras.is_read else self._kind
            yield line

    def _note_start(self, line: str) -> None:
        """Keep the earliest time stamp of each communicator's Init START lines."""
        if (stamp := _STAMP.search(line)) and (comm := _COMM_ID.search(line)):
            self.start_times[comm["id"]] = min(stamp[0], self.start_times.get(comm["id"], stamp[0]))
