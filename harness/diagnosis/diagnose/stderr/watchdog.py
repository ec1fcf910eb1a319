"""Reads the messages of PyTorch's NCCL watchdog: timeouts, the last enqueued and completed calls,
dump signals, and the desync report. Source: ProcessGroupNCCL.cpp and TraceUtils.h of PyTorch.
"""

import re

from msgspec.structs import replace

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind, Work
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.stderr.file_events import FileEvents
from emucoll.harness.diagnosis.diagnose.stderr.messages import Message, Writer, with_group

UNKNOWN_SUBGROUP = "a subgroup"
_TIMEOUT = re.compile(
    r"(?:[Cc]aught collective operation|Work (?=WorkNCCL.* timed out))(?: timeout)?:? ?"
    r"(?:WorkNCCL\((?:SeqNum=(?P<number>\d{1,18}), ?)?"
    r"(?:OpType=(?P<operation>\w+))?(?:, NumelIn=(?P<input>\d{1,18}))?"
    r"(?:, NumelOut=(?P<output>\d{1,18}))?(?:.{0,200} ran for (?P<ms>\d{1,12}) milli)?)?"
)
_STATUS = re.compile(
    r"ast enqueued (?:NCCL )?work: (?P<enqueued>-?\d{1,20}), "
    r"last completed (?:NCCL )?work: (?P<completed>-?\d{1,20})"
)
_FAILED_WORK = re.compile(r"at (?:NCCL )?work(?: sequence id)?: (?P<number>\d{1,18})")
_SIGNAL_ORIGIN = re.compile(r"dump signal .{0,40}from +rank (?P<rank>\d{1,7})")
_OWN_TIMEOUT = re.compile(r"from this local rank|First PG on this rank")
_DUMP_SIGNAL = re.compile(r"dump signal|global timeout from another rank|timeout signal")
_DESYNC_ABSENT = re.compile(
    r"\[(?P<ranks>\d[\d, ]*)\] (?:finished collective #\d+, but didn't join collective "
    r"#(?P<number>\d+)|are the lagging ranks that caused this timeout)"
)
_DESYNC_STUCK = re.compile(
    r"\[(?P<ranks>\d[\d, ]*)\] (?:joined but didn't finish collective #(?P<number>\d{1,18})"
    r"|started (?P<operation>[A-Z_]+))"
)
_DESYNC_HEADING = re.compile(r"#(?P<number>\d{1,18}) started ranks")
_NO_WORK_YET = 2**63
"""Some releases print -1, which stands for no call, as an unsigned number."""


def describe_work(work: Work) -> str:
    """Return a phrase such as `ALLREDUCE #63 of default_pg`."""
    number = "" if work.number is None else f" #{work.number}"
    group = f" of {work.group}" if work.group else ""
    return f"{work.operation or 'collective'}{number}{group}"


class WatchdogReader:
    """Reads the watchdog's lines in one file."""

    def __init__(self, events: FileEvents, evidence: Evidence) -> None:
        self._events, self._evidence = events, evidence
        self._last_timeout: dict[tuple[int | None, str], Event] = {}
        """The last timeout by global rank or host, to which the next status line belongs."""
        self._signal_origins: set[int] = set()
        self._desync_number: int | None = None
        self._is_in_subgroup = False
        """Whether the last timeout was in a group whose ranks differ from the global ones."""

    def read(self, message: Message) -> bool:
        """Record what a message of the watchdog says, and return whether it was one."""
        text = message.text
        if ("WorkNCCL" in text or "aught collective" in text) and (
            timeout := _TIMEOUT.search(text)
        ):
            self._read_timeout(message, timeout)
        elif "ast enqueued" in text and (status := _STATUS.search(text)):
            self._read_status(message, status)
        elif " signal" in text and _DUMP_SIGNAL.search(text):
            self._read_signal(message)
        else:
            return self._read_desync_report(message)
        return True

    def _writer_and_group(self, message: Message) -> tuple[Writer, str]:
        writer, group = with_group(message)
        if message.writer.rank is not None:
            self._events.has_labelled_watchdogs = True
        return writer, group

    def _read_timeout(self, message: Message, timeout: re.Match[str]) -> None:
        writer, group = self._writer_and_group(message)
        self._is_in_subgroup = None not in (writer.rank, writer.group_rank) and (
            writer.rank != writer.group_rank
        )
        operation = timeout["operation"] or ""
        work = Work(
            group=group or (UNKNOWN_SUBGROUP if self._is_in_subgroup else ""),
            number=_optional_int(timeout["number"]),
            operation=operation,
            elements=_optional_int(timeout["input"]),
            group_rank=writer.group_rank if self._is_in_subgroup else None,
        )
        key = writer.rank, writer.host
        earlier = self._last_timeout[key].work if key in self._last_timeout else None
        # The watchdog repeats the message in the exception with which it ends the process.
        is_repeated = earlier and (earlier.number, earlier.operation) == (work.number, operation)
        if is_repeated and writer.rank is not None:
            return
        event = message.event(EventKind.TIMED_OUT, describe_work(work))
        event.work, event.waited_s = work, int(timeout["ms"] or 0) / 1e3
        self._last_timeout[key] = event
        self._events.add(writer, event)
        # The output of an AllGather is as many times its input as the group has ranks.
        if timeout["input"] and timeout["output"] and re.search("GATHER|SCATTER", operation):
            small, large = sorted((int(timeout["input"]), int(timeout["output"])))
            if small and large % small == 0 and ("ALL" in operation or "REDUCE" in operation):
                self._evidence.note_size(large // small)

    def _read_status(self, message: Message, status: re.Match[str]) -> None:
        """Read a line with the last enqueued and completed call of a process group."""
        writer, group = self._writer_and_group(message)
        # The numbers decide, and PyTorch's general advice behind them is not worth quoting.
        message = message._replace(whole_line=message.whole_line.partition("This is most")[0])
        enqueued, completed = (_sequence_number(status[name]) for name in ("enqueued", "completed"))
        failed = _FAILED_WORK.search(message.text)
        self._note_signal_origin(message)
        timeout = self._last_timeout.get((writer.rank, writer.host))
        if failed and timeout and timeout.work and timeout.work.number == int(failed["number"]):
            # The timeout's own line names no group.
            group = group or timeout.work.group
            timeout.work = replace(
                timeout.work, group=group, enqueued=enqueued, completed=completed
            )
            timeout.what = describe_work(timeout.work)
            return
        work = Work(group=group, enqueued=enqueued, completed=completed)
        if failed or enqueued > completed:
            work = replace(work, number=int(failed["number"]) if failed else completed + 1)
            kind = EventKind.TIMED_OUT if failed else EventKind.WAITS
            event = message.event(kind, describe_work(work))
            # The line does not say since when the rank has waited.
            event.time_s = event.time_s if failed else None
        else:
            what = f"had completed all {completed} enqueued calls in {group or 'its group'}"
            event = message.event(EventKind.PROGRESS, what)
        event.work = work
        self._events.add(writer, event)
        if _OWN_TIMEOUT.search(message.text) and timeout is None:
            self._events.add(writer, message.event(EventKind.TIMED_OUT, "a collective"))

    def _read_signal(self, message: Message) -> None:
        """Read a dump signal without a status. It proves a timeout, but not whose."""
        if not (self._note_signal_origin(message) or "Received" in message.text):
            return
        if not self._signal_origins and not self._last_timeout:
            event = message.event(EventKind.TIMED_OUT, "a collective")
            event.is_reported_by_peer = True
            self._events.add(Writer(), event)

    def _note_signal_origin(self, message: Message) -> bool:
        """Record the timeout of the rank that has raised a dump signal, if the message names it."""
        if (origin := _SIGNAL_ORIGIN.search(message.text)) is None:
            return False
        if (rank := int(origin["rank"])) not in self._signal_origins:
            self._signal_origins.add(rank)
            event = message.event(EventKind.TIMED_OUT, "a collective (and raised the dump signal)")
            event.is_reported_by_peer = True
            self._events.add(Writer(rank=rank), event)
        return True

    def _read_desync_report(self, message: Message) -> bool:
        """Read a line of the report of TORCH_NCCL_DESYNC_DEBUG. It numbers ranks within the group,
        so that of a subgroup is left out.
        """
        text = message.text
        if "started ranks" in text and (heading := _DESYNC_HEADING.search(text)):
            self._desync_number = int(heading["number"])
            return True
        if "] " not in text:
            return False
        absent = _DESYNC_ABSENT.search(text)
        if not (report := absent or _DESYNC_STUCK.search(text)):
            return False
        ranks = () if self._is_in_subgroup else parse_ranks(report["ranks"])
        number = _optional_int(report["number"]) or (None if absent else self._desync_number)
        work = Work(number=number, operation=report.groupdict().get("operation") or "")
        if absent:
            event = message.event(EventKind.TIMED_OUT, describe_work(work))
            event.missing, event.is_reported_by_peer = ranks, True
            if not ranks:
                event.what += (
                    f", which the subgroup's ranks [{report['ranks']}] did not join (these are "
                    "not global ranks)"
                )
            self._events.add(Writer(), event)
            return True
        for rank in ranks:
            event = message.event(EventKind.WAITS, describe_work(work))
            event.work, event.time_s = work, None
            self._events.add(Writer(rank=rank), event)
        self._evidence.note_size(max(ranks, default=-1) + 1)
        return True


def parse_ranks(text: str) -> tuple[int, ...]:
    """Return the ranks in a list such as `1, 5-7`."""
    ranges = re.findall(r"\b(\d{1,7})(?:-(\d{1,6}))?\b", text)
    return tuple(
        rank for first, last in ranges for rank in range(int(first), int(last or first) + 1)
    )


def _optional_int(digits: str | None) -> int | None:
    return None if digits is None else int(digits)


def _sequence_number(digits: str) -> int:
    return max(0, int(digits)) if int(digits) < _NO_WORK_YET else 0
