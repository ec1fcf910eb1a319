"""Parses one log that NCCL wrote with NCCL_DEBUG=INFO into records.

The text of each line is parsed at once. Which thread wrote it, and whether the newest line comes
first, is known only after the last line (see `complete_records`). Until then the records are kept:
a few for each rank's initialization.
"""

import re
from dataclasses import dataclass, field
from typing import Literal

from msgspec.structs import replace

from emucoll.harness.diagnosis.nccl_logs.complete_records import (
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
from emucoll.harness.diagnosis.nccl_logs.prefixes import (
    Header,
    Spelling,
    find_headers,
    without_tags,
)
from emucoll.harness.diagnosis.nccl_logs.records import (
    UNKNOWN_ORIGIN,
    BootstrapTimings,
    InitLine,
    InitRecord,
    InitTimings,
    LineCounts,
    Origin,
    ProcessSeen,
    Record,
    StepReached,
    Timings,
    Topology,
    Warn,
)
from emucoll.harness.diagnosis.nccl_logs.threads import Writer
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
_RAY_REPEAT_NOTE = re.compile(r"\[repeated (?P<count>\d{1,9})x across cluster\]")
"""Matches Ray's note that it printed only one of several lines that differ in numbers alone."""
_BARE_HEADER = re.compile(r"NCCL INFO (?P<text>.*)")
"""Matches a header that has lost the host and the process."""


@dataclass(slots=True)
class LogReader:
    """Parses the lines of one log. Call `feed` for each line, and then `records` once."""

    counts: LineCounts = field(default_factory=LineCounts)
    _records: list[Record | None] = field(default_factory=list)
    """The records in the order of the lines. None is the placeholder of a torn line that has no
    usable field yet; it is filled if the line's end is found.
    """
    _writers: dict[Spelling, Writer] = field(default_factory=dict)
    _writer_by_prefix: dict[str, Writer] = field(default_factory=dict)
    """The writers of lines by their beginning up to `NCCL INFO`, if nothing stands in front of the
    host.
    """
    _last_prefixed: tuple[str, Writer] | None = None
    """The last prefix that had text in front of the host, and its writer. With time stamps there
    are too many such prefixes to keep all.
    """
    _torn: TornLines = field(default_factory=TornLines)
    _unwrapper: LineUnwrapper = field(default_factory=LineUnwrapper)
    _unsure: dict[int, int] = field(default_factory=dict)
    """The positions of Init records that may consist of two halves, and how much their commId
    counts.
    """
    _line_number: int = 0
    """The number of the current line. A wrapped line counts once."""
    _warning_count: int = 0
    _last_warning_index: int = -1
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
            for unwrapped in self._unwrapper.feed(part):
                self._read_line(unwrapped)

    def records(self) -> list[Record]:
        """Return the records of all lines, the oldest first. Call this once, after the last
        line.
        """
        for line in self._unwrapper.flush():
            self._read_line(line)
        if (dropped_warnings := self._warning_count - MAX_WARNINGS) > 0:
            last = self._records[self._last_warning_index]
            if isinstance(last, Warn):
                self._records[self._last_warning_index] = replace(last, more=dropped_warnings)
        writers = list(self._writers.values())
        records, dropped = resolve_records(self._records, writers, self._unsure, self._mangled)
        self.counts.damaged += dropped
        self._records, self._writers = [], {}
        return records

    def _read_line(self, line: str) -> None:
        """Read a line that is no longer wrapped. It may have several headers, or none."""
        self._line_number += 1
        # Fast path: most lines are plain ASCII with one header, and begin like an earlier line.
        prefix_end = line.find(_INFO)
        if prefix_end > 0 and (writer := self._cached_writer(line, line[:prefix_end])) is not None:
            text = line[prefix_end + len(_INFO) :]
            if "NCCL " not in text and "\x1b" not in text and text.isascii():
                self.counts.nccl_lines += 1
                writer.lines += 1
                self._read_info(writer, text, own_text=text)
                return
        may_be_nccl = "CCL" in line or "- Init " in line or "[FATAL ERROR]" in line
        if not (may_be_nccl or self._torn.heads or self._torn.doubtful):
            return
        if not line.isascii():
            line = line.translate(_COPY_PASTE_FIXES)
        if "\x1b" in line:
            line = _ANSI_ESCAPES.sub("", line)
        leading_text, headers = find_headers(line) if may_be_nccl else (line, [])
        if not headers:
            self._read_without_header(line, may_be_nccl)
            return
        self.counts.nccl_lines += len(headers)
        self._mangled = self._mangled or len(headers) > 1
        if (ray_note := _RAY_REPEAT_NOTE.search(headers[-1].text)) is not None:
            self.counts.folded += int(ray_note["count"]) - 1
        self._join_tail(leading_text)  # text in front of the host may be the end of a torn line
        for header in headers:
            self._read_with_header(header)
        if prefix_end > 0 and len(headers) == 1:  # remember the prefix for the fast path
            writer = self._writers[headers[0].spelling]
            if not leading_text:
                self._writer_by_prefix[line[:prefix_end]] = writer
            elif headers[0].level == "INFO":
                self._last_prefixed = line[:prefix_end], writer

    def _cached_writer(self, line: str, prefix: str) -> Writer | None:
        """Return the writer of an earlier line with the same `prefix` in front of `NCCL INFO`, or
        None if `line` needs a full search for headers.
        """
        if self._last_prefixed is not None:
            last_prefix, writer = self._last_prefixed
            if prefix == last_prefix:
                # Text in front of the host may be a torn line's tail, or come with a note of Ray.
                needs_search = self._torn.heads or self._torn.doubtful or "[repeated " in line
                return None if needs_search else writer
        return self._writer_by_prefix.get(prefix)

    def _read_with_header(self, header: Header) -> None:
        """Read NCCL's text after one header."""
        writer = self._writers.get(header.spelling)
        if writer is None:
            name = header.spelling
            origin = Origin(name.tag, name.host, name.pid, name.tid)
            writer = self._writers[name] = Writer(name, origin)
            self._records.append(ProcessSeen(writer.origin))
        writer.lines += 1
        if header.level == "INFO":
            self._read_info(writer, header.text, header.own_text)
        elif header.level != "OTHER":
            self._warning_count += 1
            if self._warning_count <= MAX_WARNINGS:
                self._last_warning_index = len(self._records)
                text = header.text.strip()
                self._records.append(Warn(writer.origin, header.where, text, header.level))

    def _read_without_header(self, line: str, may_be_nccl: bool) -> None:
        """Read a line that has no complete header: a version, an Init line that lost its beginning,
        or a piece of a torn line.
        """
        text = without_tags(line)
        if may_be_nccl and (version := parse_bare_version(text)) is not None:
            self.counts.nccl_lines += 1
            self._records.append(version)
        elif may_be_nccl and self._read_bare_init_line(text):
            return
        elif may_be_nccl and (header := _BARE_HEADER.search(text)) is not None:
            self._mangled = True
            record = parse(UNKNOWN_ORIGIN, header["text"])
            if _is_torn(header["text"], record):
                # It yields no record, but its tail must not be joined to another head.
                head = Head(UNKNOWN_ORIGIN, header["text"], self._line_number, None, record)
                self._torn.add(head)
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

    def _read_info(self, writer: Writer, text: str, own_text: str) -> None:
        """Parse the text after `NCCL INFO`. `own_text` is the part of `text` that certainly belongs
        to this line; the rest may be the host name of a line that was written into it.
        """
        if text.startswith(("Channel ", "Connected all")) and "- Init " not in text:
            self._add_step(writer, text)
            return
        if (version := parse_version(writer.origin, own_text)) is not None:
            self._records.append(version)
            return
        record = parse(writer.origin, text)
        if record is None and self._read_bare_init_line(text):
            return
        if isinstance(record, Topology):
            self._records.append(record)
        elif _is_torn(text, record):
            self.counts.torn += 1
            self._keep_torn(writer, text, record)
        elif isinstance(record, InitLine):
            self._add_init_line(writer, record)
        elif record is not None:
            self._add_timings(writer, text, record)

    def _add_step(self, writer: Writer, text: str) -> None:
        """Record that a thread is connecting or has connected, once: NCCL prints a line for every
        channel.
        """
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
        """Add a complete Init START or COMPLETE. Shortly after a torn Init line its commId is
        doubtful, since it may be the end of that line.
        """
        self._count(line)
        nearby_heads = self._torn.heads_near(self._line_number)
        sure = all(head.text.startswith(TIMINGS_PREFIXES) for head in nearby_heads)
        if not sure:
            self._unsure[len(self._records)] = WEIGHT_DOUBTFUL
        if line.stage == "START":
            writer.step = None
        writer.record_claim(line, sure)
        self._records.append(line)

    def _add_timings(self, writer: Writer, text: str, timings: Timings) -> None:
        """Add a timings line that looks complete. If it may be spliced from two lines, keep only
        the fields that certainly belong to it.
        """
        self._count(timings)
        consistent = is_consistent(timings)
        rivals = self._torn.competing_heads(timings, text, self._line_number) if consistent else []
        if consistent and not rivals:
            self._records.append(timings)
            return
        self.counts.damaged += 1
        # If every rival was torn after its own total, this total cannot be theirs.
        keeps_total = consistent and all(
            isinstance(head.record, Timings) and head.record.total is not None for head in rivals
        )
        total = timings.total if keeps_total else None
        trimmed = replace(timings, total=total, parts={}, intact=False)
        # Even without numbers, Init timings show that the rank has finished.
        is_useful = keeps_total or isinstance(timings, InitTimings)
        self._keep_torn(writer, text, trimmed if is_useful else None, doubtful=True)

    def _keep_torn(
        self, writer: Writer, text: str, partial: InitRecord | None, *, doubtful: bool = False
    ) -> None:
        """Add the `partial` record of a torn line, which is replaced if the line's end is found. A
        `doubtful` line looks complete, but may end with the tail of another one.
        """
        self._mangled = True
        if isinstance(partial, InitLine):
            writer.record_claim(partial, sure=False)
        head = Head(writer.origin, text, self._line_number, len(self._records), partial)
        self._records.append(partial)
        self._torn.add(head, doubtful)

    def _join_tail(self, text: str) -> None:
        """Join `text` to the torn line that it ends, if there is one."""
        if (joined := self._torn.join(text)) is None:
            return
        head, record = joined
        if head.record_index is not None:
            self.counts.rejoined += 1
            self._count(record)
            self._records[head.record_index] = record
            self._unsure[head.record_index] = WEIGHT_JOINED

    def _count(self, record: InitRecord) -> None:
        counts = self.counts
        counts.init_lines += isinstance(record, InitLine)
        counts.init_timings += isinstance(record, InitTimings)
        counts.bootstrap_timings += isinstance(record, BootstrapTimings)


def _is_torn(text: str, record: InitRecord | None) -> bool:
    """Return whether `text`, which parsed as `record`, is the beginning of a known kind of line
    whose end is missing.
    """
    return text.startswith(TIMINGS_PREFIXES) if record is None else not is_complete(record)
