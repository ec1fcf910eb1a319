"""Reads the lines that NCCL writes with NCCL_DEBUG=INFO, and returns the records of one source.

Each line's text is parsed at once. Who wrote it, and whether the newest line comes first, is known
only after the last line (`settled_records`). Until then the records are kept: a few for each rank's
initialization.

A record says only what is in the log, and its origin is a thread that existed. This module does not
depend on files, communicators or the meaning of times;
`emucoll.harness.diagnosis.init_analysis.match_ranks` combines the records.
"""

import re
from dataclasses import dataclass, field
from typing import Literal

from msgspec.structs import replace

from emucoll.harness.diagnosis.nccl_logs.complete_records import (
    UNKNOWN_ORIGIN,
    WEIGHT_DOUBTFUL,
    WEIGHT_JOINED,
    resolve_records,
)
from emucoll.harness.diagnosis.nccl_logs.messages import (
    TIMINGS_PREFIXES,
    is_complete,
    is_consistent,
    parse,
    parse_bare_init_line,
    parse_bare_version,
    parse_version,
)
from emucoll.harness.diagnosis.nccl_logs.prefixes import Header, Spelling, headers_in, without_tags
from emucoll.harness.diagnosis.nccl_logs.records import (
    BootstrapTimings,
    InitLine,
    InitTimings,
    LineCounts,
    ProcessSeen,
    Record,
    StepReached,
    TimedLine,
    Topology,
    Warn,
)
from emucoll.harness.diagnosis.nccl_logs.threads import Writer, new_writer
from emucoll.harness.diagnosis.nccl_logs.torn_lines import Head, TornLines
from emucoll.harness.diagnosis.nccl_logs.wrapped_lines import LineUnwrapper

MAX_WARNINGS = 200
"""The highest number of warnings that are kept from one source; further ones are only counted."""

_ANSI_ESCAPES = re.compile(r"\x1b\[[0-9;?]*[ -/]*[@-~]")
"""Matches colours and cursor movements that other programs write into a log."""
_COPY_PASTE_FIXES = str.maketrans(
    {"\u00a0": " ", "\u2007": " ", "\u202f": " ", "\u2013": "-", "\u200b": None, "\ufeff": None}
)
"""Undoes how browsers and editors change blanks and dashes."""
_INFO = " NCCL INFO "
_RAY_REPEAT_NOTE = re.compile(r"\[repeated (\d{1,9})x across cluster\]")
"""Matches Ray's note that it printed only one of several lines that differ in numbers alone."""
_BARE_HEADER = re.compile(r"NCCL INFO (.*)")
"""Matches a header that has lost the host and the process."""


@dataclass(slots=True)
class LogReader:
    """Reads the lines of one source one after the other. A source is a file, or another stream of
    lines.
    """

    counts: LineCounts = field(default_factory=LineCounts)
    _records: list[Record | None] = field(default_factory=list)
    """The records in the order of the lines. None stands for a torn line that says nothing, unless
    its end is found later.
    """
    _writers: dict[Spelling, Writer] = field(default_factory=dict)
    _writer_by_beginning: dict[str, Writer] = field(default_factory=dict)
    """The writers of lines by their beginning up to `NCCL INFO`, if nothing stands in front of the
    host.
    """
    _last_prefixed: tuple[str, Writer] | None = None
    """The last beginning with text in front of the host. Time stamps make too many to keep all."""
    _torn: TornLines = field(default_factory=TornLines)
    _unwrapping: LineUnwrapper = field(default_factory=LineUnwrapper)
    _unsure: dict[int, int] = field(default_factory=dict)
    """The positions of Init records that may consist of two halves, and how much their commId
    counts.
    """
    _line: int = 0
    """The number of the current line. A wrapped line counts once."""
    _warnings: int = 0
    """The number of warnings so far."""
    _last_warning: int = -1
    """The position of the last warning that was kept."""
    _mangled: bool = False
    """True if lines were torn, or written into one another."""

    def feed(self, line: str) -> None:
        """Read a line, with or without a newline at its end. A carriage return ends a line, too,
        since progress bars use it.
        """
        line = line.rstrip("\r\n")
        for part in line.split("\r") if "\r" in line else (line,):
            self.counts.lines += 1
            for whole in self._unwrapping.feed(part):
                self._read(whole)

    def records(self) -> list[Record]:
        """Return the records of all lines, the oldest first. Call this once, after the last
        line.
        """
        for line in self._unwrapping.flush():
            self._read(line)
        if self._warnings > MAX_WARNINGS:
            last = self._records[self._last_warning]
            if isinstance(last, Warn):
                more = self._warnings - MAX_WARNINGS
                self._records[self._last_warning] = replace(last, more=more)
        writers = list(self._writers.values())
        settled = resolve_records(self._records, writers, self._unsure, self._mangled)
        self.counts.damaged += settled.left_out
        self._records, self._writers = [], {}
        return settled.records

    def _read(self, line: str) -> None:
        """Read a line that is no longer wrapped. It may have several headers, or none."""
        self._line += 1
        at = line.find(_INFO)
        if at > 0 and (known := self._known_writer(line, line[:at])) is not None:
            text = line[at + len(_INFO) :]
            if "NCCL " not in text and "\x1b" not in text and text.isascii():
                self._read_known_beginning(known, text)
                return
        named = "CCL" in line or "- Init " in line or "[FATAL ERROR]" in line
        if not (named or self._torn.heads or self._torn.doubted):
            return
        if not line.isascii():
            line = line.translate(_COPY_PASTE_FIXES)
        if "\x1b" in line:
            line = _ANSI_ESCAPES.sub("", line)
        before, headers = headers_in(line) if named else (line, [])
        if not headers:
            self._read_without_header(line, named)
            return
        self.counts.nccl_lines += len(headers)
        self._mangled = self._mangled or len(headers) > 1
        if (folded := _RAY_REPEAT_NOTE.search(headers[-1].text)) is not None:
            self.counts.folded += int(folded[1]) - 1
        self._join_tail(before)
        for header in headers:
            self._read_with_header(header)
        if at > 0 and len(headers) == 1:
            writer = self._writers[headers[0].spelling]
            if not before:
                self._writer_by_beginning[line[:at]] = writer
            elif headers[0].level == "INFO":
                self._last_prefixed = line[:at], writer

    def _known_writer(self, line: str, beginning: str) -> Writer | None:
        """Return the writer of a line that begins like an earlier one. Text in front of the host
        may be a torn line's tail, or show that Ray has added a note.
        """
        if self._last_prefixed is None or self._last_prefixed[0] != beginning:
            return self._writer_by_beginning.get(beginning)
        is_plain = not (self._torn.heads or self._torn.doubted or "[repeated " in line)
        return self._last_prefixed[1] if is_plain else None

    def _read_known_beginning(self, writer: Writer, text: str) -> None:
        """Read a line that begins like an earlier one. Most lines do, and need no search for a
        header.
        """
        self.counts.nccl_lines += 1
        writer.lines += 1
        self._read_info(writer, text, own=text)

    def _read_with_header(self, header: Header) -> None:
        """Read NCCL's text after one header."""
        writer = self._writers.get(header.spelling)
        if writer is None:
            writer = self._writers[header.spelling] = new_writer(header.spelling)
            self._records.append(ProcessSeen(writer.origin))
        writer.lines += 1
        if header.level == "INFO":
            self._read_info(writer, header.text, header.own_text)
        elif header.level != "OTHER":
            self._warnings += 1
            if self._warnings <= MAX_WARNINGS:
                self._last_warning = len(self._records)
                text = header.text.strip()
                self._records.append(Warn(writer.origin, header.where, text, header.level))

    def _read_without_header(self, line: str, named: bool) -> None:
        """Read a line that has no complete header: a version, an Init line that lost its beginning,
        or a piece of a torn line.
        """
        text = without_tags(line)
        if named and (version := parse_bare_version(text)) is not None:
            self.counts.nccl_lines += 1
            self._records.append(version)
        elif named and self._read_bare_init_line(text):
            return
        elif named and (cut := _BARE_HEADER.search(text)) is not None:
            self._mangled = True
            record = parse(UNKNOWN_ORIGIN, cut[1])
            if cut[1].startswith(TIMINGS_PREFIXES) if record is None else not is_complete(record):
                self._torn.add(Head(UNKNOWN_ORIGIN, cut[1], self._line, -1, record))
        else:
            self._join_tail(text)

    def _read_bare_init_line(self, text: str) -> bool:
        """Read a complete Init START or COMPLETE that follows other text, and return whether there
        is one. Its content shows later which thread wrote it.
        """
        line = parse_bare_init_line(UNKNOWN_ORIGIN, text) if "- Init " in text else None
        if line is not None:
            self._mangled = True
            self._count(line)
            self._records.append(line)
        return line is not None

    def _read_info(self, writer: Writer, text: str, own: str) -> None:
        """Read NCCL's text. `own` is the part of `text` that surely belongs to this line; after it,
        the host's name of the next line may have begun.
        """
        if text.startswith(("Channel ", "Connected all")) and "- Init " not in text:
            self._add_step(writer, text)
            return
        if (version := parse_version(writer.origin, own)) is not None:
            self._records.append(version)
            return
        record = parse(writer.origin, text)
        if record is None and self._read_bare_init_line(text):
            return
        if isinstance(record, Topology):
            self._records.append(record)
        elif record is None or not is_complete(record):
            if record is not None or text.startswith(TIMINGS_PREFIXES):
                self.counts.torn += 1
                self._mangled = True
                self._keep_torn(writer, text, record)
        elif isinstance(record, InitLine):
            self._add_init_line(writer, record)
        else:
            self._add_timings(writer, text, record)

    def _add_step(self, writer: Writer, text: str) -> None:
        """Record a step of an initialization once, since there is a line for every channel."""
        step: Literal["connecting", "connected"] = "connected"
        if text.startswith("Channel"):
            # Lines about channels without `via` only list a ring.
            if writer.step is not None or " via " not in text:
                return
            step = "connecting"
        if writer.step != step:
            writer.step = step
            self._records.append(StepReached(writer.origin, step))

    def _add_init_line(self, writer: Writer, line: InitLine) -> None:
        """Add a complete Init START or COMPLETE. It is not sure if a torn Init line is near."""
        self._count(line)
        torn = self._torn.heads_near(self._line)
        sure = all(head.text.startswith(TIMINGS_PREFIXES) for head in torn)
        if not sure:
            self._unsure[len(self._records)] = WEIGHT_DOUBTFUL
        if line.stage == "START":
            writer.step = None
        writer.record_claim(line, sure)
        self._records.append(line)

    def _add_timings(self, writer: Writer, text: str, line: InitTimings | BootstrapTimings) -> None:
        """Add a timings line that looks complete. If it may consist of two halves, keep only what
        surely belongs to it.
        """
        self._count(line)
        consistent = is_consistent(line)
        rivals = self._torn.competing_heads(line, text, self._line) if consistent else []
        if consistent and not rivals:
            self._records.append(line)
            return
        self.counts.damaged += 1
        self._mangled = True
        with_total = consistent and all(_has_total(head.record) for head in rivals)
        own = replace(line, total=line.total if with_total else None, parts={}, whole=False)
        # Even without numbers, Init timings show that the rank has finished.
        says_something = with_total or isinstance(own, InitTimings)
        self._keep_torn(writer, text, own if says_something else None, doubted=True)

    def _keep_torn(
        self, writer: Writer, text: str, own: TimedLine | None, *, doubted: bool = False
    ) -> None:
        """Keep `own`, the part of a torn line that surely belongs to it, until the line's end is
        found.
        """
        if isinstance(own, InitLine):
            writer.record_claim(own, sure=False)
        place = len(self._records)
        self._records.append(own)
        self._torn.add(Head(writer.origin, text, self._line, place, own), doubted)

    def _join_tail(self, text: str) -> None:
        """Join `text` to the torn line that it ends, if there is one."""
        if (joined := self._torn.join(text)) is None:
            return
        head, record = joined
        if head.place >= 0:
            self.counts.rejoined += 1
            self._count(record)
            self._records[head.place] = record
            self._unsure[head.place] = WEIGHT_JOINED

    def _count(self, record: TimedLine) -> None:
        """Count a record by its kind."""
        counts = self.counts
        counts.init_lines += isinstance(record, InitLine)
        counts.init_timings += isinstance(record, InitTimings)
        counts.bootstrap_timings += isinstance(record, BootstrapTimings)


def _has_total(record: TimedLine | None) -> bool:
    """Return whether the record has timings with a total."""
    return isinstance(record, InitTimings | BootstrapTimings) and record.total is not None
