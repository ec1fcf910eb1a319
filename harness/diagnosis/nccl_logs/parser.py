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
    WEIGHT_JOINED,
    WEIGHT_UNCERTAIN,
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
    PrintedName,
    find_headers,
    find_stamp,
    without_tags,
)
from emucoll.harness.diagnosis.nccl_logs.records import (
    UNKNOWN_ORIGIN,
    BootstrapTimings,
    ChannelCount,
    InitCalled,
    InitLine,
    InitRecord,
    InitTimings,
    LineCounts,
    LoggedCalls,
    Origin,
    ProcessSeen,
    Record,
    StartPlace,
    StepReached,
    Timings,
    Topology,
    Warn,
)
from emucoll.harness.diagnosis.nccl_logs.threads import Writer
from emucoll.harness.diagnosis.nccl_logs.torn_lines import Head, TornLines
from emucoll.harness.diagnosis.nccl_logs.wrapped_lines import LineUnwrapper

MAX_WARNINGS = 200
"""The highest number of warnings that are kept from one source. Further ones are only counted,
except for the first few of each thread, since all ranks of a large job may fail alike.
"""
_MIN_WARNINGS_PER_THREAD = 2

_ANSI_ESCAPES = re.compile(r"\x1b\[[0-9;?]*[ -/]*[@-~]")
"""Matches colours and cursor movements that other programs write into a log."""
_COPY_PASTE_FIXES = str.maketrans(
    {"\u00a0": " ", "\u2007": " ", "\u202f": " ", "\u2013": "-", "\u200b": None, "\ufeff": None}
)
"""Undoes how browsers and editors change blanks and dashes."""
_ESCAPE = "\x1b"
_NCCL_INFO = " NCCL INFO "
_OWN_STAMP = re.compile(r"\[\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(?:\.\d{1,9})?\] ")
"""Matches the time stamp that NCCL itself puts in front of the host."""
_RAY_REPEAT_NOTE = re.compile(r"\[repeated (?P<count>\d{1,9})x across cluster\]")
"""Matches Ray's note that it printed only one of several lines that differ in numbers alone."""
_HEADER_WITHOUT_HOST = re.compile(r"NCCL INFO (?P<text>.*)")
"""Matches a header that has lost the host and the process."""
_DEVICE_AND_LEVEL = re.compile(r"\[\d{1,3}\] NCCL INFO ")
_COLLECTIVE_CALL = re.compile(
    r"(?!Send:|Recv:|\w*Signal:)(?P<operation>\w+): opCount .* comm (?P<comm>0x[0-9a-f]+) \["
)
"""Matches the line of a call that all ranks of a communicator must make."""
_CHANNEL_COUNT = re.compile(r"(?P<count>[0-9]{1,3}) coll channels")
_NOTED_BEGINNINGS = (
    *("Bootstrap: Using", "Bootstrap : Using", "cudaDriverVersion"),
    *("Comm config ", "Using network "),
)
"""The beginnings of lines that show which of NCCL's functions a process has called."""


@dataclass(slots=True)
class LogReader:
    """Parses the lines of one log. Call `feed` for each line, and then `records` once."""

    counts: LineCounts = field(default_factory=LineCounts)
    writers: list[Writer] = field(default_factory=list)
    """The threads as the lines name them. Known after `records`."""
    start_places: dict[tuple[str, int, str, int], StartPlace] = field(default_factory=dict)
    """The last Init START by host, process id, address of the communicator and rank."""
    calls: dict[tuple[str, int, str], LoggedCalls] = field(default_factory=dict)
    """The collectives by host, process id and address of the communicator."""
    _records: list[Record | None] = field(default_factory=list)
    """The records in the order of the lines. None is the placeholder of a torn line that has no
    usable field yet; it is filled if the line's end is found.
    """
    _writers: dict[PrintedName, Writer] = field(default_factory=dict)
    _writer_by_prefix: dict[str, Writer] = field(default_factory=dict)
    """The writers of lines by their beginning up to `NCCL INFO`, if nothing stands in front of the
    host but NCCL's own time stamp, which is left out.
    """
    _last_prefix_with_leading_text: tuple[str, Writer] | None = None
    """The last prefix that had text in front of the host, and its writer. With time stamps there
    are too many such prefixes to keep all.
    """
    _torn_lines: TornLines = field(default_factory=TornLines)
    _unwrapper: LineUnwrapper = field(default_factory=LineUnwrapper)
    _unsure_comm_id_weights: dict[int, int] = field(default_factory=dict)
    """The positions of Init records that may consist of two halves, and how much their commId
    counts.
    """
    _line_number: int = 0
    """The number of the current line. A wrapped line counts once."""
    _line: str = ""
    """The current line."""
    _last_whole_line: int = 0
    """The number of the last line whose form proves that its end is there."""
    _warning_count: int = 0
    _dropped_warnings: int = 0
    _lines_without_host: int = 0
    _last_warning_index: int = -1
    """The position of the last warning that was kept."""
    _has_torn_lines: bool = False
    """True if lines were torn, or written into one another."""

    @property
    def ends_with_whole_line(self) -> bool:
        """True if the last line is certainly complete, even if no line break follows it."""
        return self._last_whole_line == self._line_number

    @property
    def has_exact_line_numbers(self) -> bool:
        """False if wrapped lines were joined, so that the numbers are not those in the file."""
        return self._line_number == self.counts.lines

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
        # The last warning that was kept carries the number of those that were not.
        if self._dropped_warnings:
            last = self._records[self._last_warning_index]
            if isinstance(last, Warn):
                self._records[self._last_warning_index] = replace(last, more=self._dropped_warnings)
        self.writers = list(self._writers.values())
        if not self.writers:
            self.counts.nccl_lines += self._lines_without_host
            return list(map(_with_stand_in_origin, filter(None, self._records)))
        records, dropped = resolve_records(
            self._records, self.writers, self._unsure_comm_id_weights, self._has_torn_lines
        )
        self.counts.damaged += dropped
        self._records, self._writers = [], {}  # free their memory
        return records

    def _read_line(self, line: str) -> None:
        """Parse one unwrapped line into records. A header is NCCL's `HOST:PID:TID [DEVICE] NCCL
        LEVEL`. A line has several if processes wrote into each other's lines, and none if it is
        another program's or the end of a torn line.
        """
        self._line_number += 1
        self._line = line
        # Fast path: most lines are plain ASCII with one header, and begin like an earlier line.
        prefix_end = line.find(_NCCL_INFO)
        if prefix_end > 0 and (writer := self._cached_writer(line, line[:prefix_end])) is not None:
            text = line[prefix_end + len(_NCCL_INFO) :]
            if text.find("NCCL ", 1) < 0 and _ESCAPE not in text and text.isascii():
                self.counts.nccl_lines += 1
                writer.lines += 1
                writer.last_line = self._line_number
                self._read_info(writer, text, own_text=text)
                return
        # "CCL" matches both NCCL and AMD's RCCL.
        may_be_nccl = "CCL" in line or "- Init " in line or "[FATAL ERROR]" in line
        if not (may_be_nccl or self._torn_lines.waiting_heads or self._torn_lines.uncertain_lines):
            return  # no torn line waits for its end, so this line is of no use
        if not line.isascii():
            line = line.translate(_COPY_PASTE_FIXES)
        if _ESCAPE in line:
            line = _ANSI_ESCAPES.sub("", line)
        leading_text, headers = find_headers(line) if may_be_nccl else (line, [])
        if not headers:
            self._read_without_header(line, may_be_nccl)
            return
        self.counts.nccl_lines += len(headers)
        self._has_torn_lines = self._has_torn_lines or len(headers) > 1
        # Ray prints only one of several similar lines, with a note of how many there were.
        if (ray_note := _RAY_REPEAT_NOTE.search(headers[-1].text)) is not None:
            self.counts.folded += int(ray_note["count"]) - 1
        self._join_tail(leading_text)  # text in front of the host may be the end of a torn line
        for header in headers:
            self._read_with_header(header)
        if prefix_end > 0 and len(headers) == 1:  # remember the prefix for the fast path
            writer = self._writers[headers[0].printed_name]
            # Prefixes with leading text, such as time stamps, are too many to keep all.
            if not leading_text or _OWN_STAMP.fullmatch(leading_text):
                self._writer_by_prefix[line[len(leading_text) : prefix_end]] = writer
            elif headers[0].level == "INFO":
                self._last_prefix_with_leading_text = line[:prefix_end], writer

    def _cached_writer(self, line: str, prefix: str) -> Writer | None:
        """Return the writer of an earlier line with the same `prefix` in front of `NCCL INFO`, or
        None if `line` needs a full search for headers.
        """
        last = self._last_prefix_with_leading_text
        writer: Writer | None
        if last is not None and prefix == last[0]:
            writer = last[1]
        elif prefix[0] == "[" and (stamp := _OWN_STAMP.match(prefix)) is not None:
            writer = self._writer_by_prefix.get(prefix[stamp.end() :])
        else:
            return self._writer_by_prefix.get(prefix)
        # Text in front of the host may be a torn line's tail, or come with a note of Ray.
        has_torn_heads = self._torn_lines.waiting_heads or self._torn_lines.uncertain_lines
        return None if has_torn_heads or "[repeated " in line else writer

    def _read_with_header(self, header: Header) -> None:
        """Count a line for the thread that its header names, and parse NCCL's text after the header
        as information or as a warning.
        """
        writer = self._writers.get(header.printed_name)
        if writer is None:
            name = header.printed_name
            origin = Origin(name.tag, name.host, name.pid, name.tid)
            writer = self._writers[name] = Writer(name, origin)
            self._records.append(ProcessSeen(writer.origin))
        writer.lines += 1
        writer.last_line = self._line_number
        if header.level == "INFO":
            self._read_info(writer, header.text, header.own_text)
        elif header.level != "OTHER":  # OTHER stands for levels that are not read, such as TRACE
            self._warning_count += 1
            writer.warnings += 1
            if self._warning_count > MAX_WARNINGS and writer.warnings > _MIN_WARNINGS_PER_THREAD:
                self._dropped_warnings += 1
            else:
                self._last_warning_index = len(self._records)
                text = header.text.strip()
                warn = Warn(writer.origin, header.where, text, header.level, line=self._line_number)
                self._records.append(warn)

    def _read_without_header(self, line: str, may_be_nccl: bool) -> None:
        """Read a line that has no complete header: a version, an Init line that lost its beginning,
        or a piece of a torn line.
        """
        text = without_tags(line)
        self._lines_without_host += may_be_nccl and _DEVICE_AND_LEVEL.search(line) is not None
        if may_be_nccl and (version := parse_bare_version(text)) is not None:
            self.counts.nccl_lines += 1
            self._records.append(version)
        elif may_be_nccl and self._read_bare_init_line(text):
            return
        elif may_be_nccl and (header := _HEADER_WITHOUT_HOST.search(text)) is not None:
            self._has_torn_lines = True
            record = parse(UNKNOWN_ORIGIN, header["text"])
            if _is_torn(header["text"], record):
                # Without a host the line gives no record. It is kept so that its end is not
                # joined to another torn line.
                no_index = None
                head = Head(UNKNOWN_ORIGIN, header["text"], self._line_number, no_index, record)
                self._torn_lines.add(head)
        else:
            self._join_tail(text)

    def _read_bare_init_line(self, text: str) -> bool:
        """Read a complete Init START or COMPLETE that follows other text, and return whether there
        is one. Its content shows later which thread wrote it.
        """
        line = parse_bare_init_line(UNKNOWN_ORIGIN, text) if "- Init " in text else None
        if line is not None:
            self._has_torn_lines = True
            self._count_line(line)
            self._records.append(line)
        return line is not None

    def _read_info(self, writer: Writer, text: str, own_text: str) -> None:
        """Parse the text after `NCCL INFO`. `own_text` is the part of `text` that certainly belongs
        to this line; the rest may be the host name of a line that was written into it.
        """
        # These lines show that a rank is connecting, unless an Init line was written into them.
        if text.startswith(("Channel ", "Connected all")) and "- Init " not in text:
            self._add_step(writer, text)
            return
        if ": opCount " in text and "- Init " not in text:
            self._count_call(writer.origin, text)
            return
        if text.startswith(_NOTED_BEGINNINGS) and "- Init " not in text:
            self._note_call(writer, text)
            return
        if (channels := _CHANNEL_COUNT.match(text)) is not None and "- Init " not in text:
            self._records.append(ChannelCount(writer.origin, int(channels["count"])))
            return
        if (version := parse_version(writer.origin, own_text)) is not None:
            self._records.append(version)
            return
        record = parse(writer.origin, text)
        # The text is of no known kind, but may have an Init line that lost its header.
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

    def _count_call(self, origin: Origin, text: str) -> None:
        if (call := _COLLECTIVE_CALL.match(text)) is not None:
            calls = self.calls.setdefault((origin.host, origin.pid, call["comm"]), LoggedCalls({}))
            calls.counts[call["operation"]] = calls.counts.get(call["operation"], 0) + 1
            calls.last_line = self._line_number

    def _note_call(self, writer: Writer, text: str) -> None:
        """Note what a line with one of `_NOTED_BEGINNINGS` shows about its thread."""
        if text.startswith("Bootstrap"):
            writer.has_found_interface = True
        elif text.startswith("cuda"):
            writer.has_loaded_cuda = True
        else:
            self._records.append(InitCalled(writer.origin, self._line_number))

    def _add_step(self, writer: Writer, text: str) -> None:
        """Record that a thread is connecting (a line `Channel … via …`) or has connected
        (`Connected all …`). Each step is recorded once, although NCCL prints a line for every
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
        uncertain, since it may be the end of that line.
        """
        self._count_line(line)
        nearby_heads = self._torn_lines.heads_near(self._line_number)
        # Torn timings lines do not matter here, since they have no commId.
        sure = all(head.text.startswith(TIMINGS_PREFIXES) for head in nearby_heads)
        if not sure:
            self._unsure_comm_id_weights[len(self._records)] = WEIGHT_UNCERTAIN
        if line.stage == "START":
            writer.step = None  # a new initialization has not begun to connect
            # An earlier communicator may have had the same address.
            self.calls.pop((line.origin.host, line.origin.pid, line.comm), None)
            stamp = find_stamp(self._line.partition(_NCCL_INFO)[0])
            key = line.origin.host, line.origin.pid, line.comm, line.rank
            self.start_places[key] = StartPlace(self._line_number, stamp)
        writer.record_claim(line, sure)
        self._records.append(line)

    def _add_timings(self, writer: Writer, text: str, timings: Timings) -> None:
        """Add a timings line that looks complete. If it may be spliced from two lines, keep only
        the fields that certainly belong to it.
        """
        self._count_line(timings)
        consistent = is_consistent(timings)
        # Rivals are torn lines nearby, whose missing end may be the end of this line.
        rivals = (
            self._torn_lines.competing_heads(timings, text, self._line_number) if consistent else []
        )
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
        self._keep_torn(writer, text, trimmed if is_useful else None, uncertain=True)

    def _keep_torn(
        self, writer: Writer, text: str, partial: InitRecord | None, *, uncertain: bool = False
    ) -> None:
        """Add the `partial` record of a torn line, which is replaced if the line's end is found. A
        `uncertain` line looks complete, but may end with the tail of another one.
        """
        self._has_torn_lines = True
        if isinstance(partial, InitLine):
            writer.record_claim(partial, sure=False)
        head = Head(writer.origin, text, self._line_number, len(self._records), partial)
        self._records.append(partial)
        self._torn_lines.add(head, uncertain)

    def _join_tail(self, text: str) -> None:
        """If `text` is the end (tail) of an earlier torn line (head), replace the partial record of
        that line by the complete one.
        """
        if (joined := self._torn_lines.join(text)) is None:
            return
        head, record = joined
        if head.record_index is not None:  # a head that has lost its host has no record
            self.counts.rejoined += 1
            self._count_line(record)
            self._records[head.record_index] = record
            # A joined line counts least in the later vote on commIds.
            self._unsure_comm_id_weights[head.record_index] = WEIGHT_JOINED

    def _count_line(self, record: InitRecord) -> None:
        """Add a record to the count of lines of its kind."""
        counts = self.counts
        self._last_whole_line = self._line_number
        counts.init_lines += isinstance(record, InitLine)
        counts.init_timings += isinstance(record, InitTimings)
        counts.bootstrap_timings += isinstance(record, BootstrapTimings)


def _with_stand_in_origin(record: Record) -> Record:
    """Give an Init line a process by its GPU, for a log from which all hosts and process ids were
    removed before it was shared.
    """
    if not isinstance(record, InitLine):
        return record
    return replace(record, origin=Origin(f"{record.cuda_dev} {record.bus_id}", "", 0, record.rank))


def _is_torn(text: str, record: InitRecord | None) -> bool:
    """Return whether `text`, which parsed as `record`, is the beginning of a known kind of line
    whose end is missing.
    """
    return text.startswith(TIMINGS_PREFIXES) if record is None else not is_complete(record)
