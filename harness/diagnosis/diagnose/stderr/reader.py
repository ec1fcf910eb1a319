"""Reads one text file line by line, and hands each message to the reader that knows its form."""

import re
from bisect import bisect_right

from emucoll.harness.diagnosis.diagnose.collect_advice import ReleaseHints
from emucoll.harness.diagnosis.diagnose.events import Event
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.schema import FileKind, SourceLine
from emucoll.harness.diagnosis.diagnose.stderr.attempts import START_WORDS, Attempts, line_number
from emucoll.harness.diagnosis.diagnose.stderr.blocked_tasks import BlockedTaskReader
from emucoll.harness.diagnosis.diagnose.stderr.errors import KERNEL_MESSAGE, ErrorReader
from emucoll.harness.diagnosis.diagnose.stderr.exits import assign_hosts_of_launchers, explain_exits
from emucoll.harness.diagnosis.diagnose.stderr.file_events import FileEvents
from emucoll.harness.diagnosis.diagnose.stderr.interleaved import recount_errors
from emucoll.harness.diagnosis.diagnose.stderr.launchers import LauncherReader
from emucoll.harness.diagnosis.diagnose.stderr.messages import (
    MAX_QUOTED_CHARACTERS,
    Message,
    split_line,
)
from emucoll.harness.diagnosis.diagnose.stderr.progress import Progress
from emucoll.harness.diagnosis.diagnose.stderr.store import StoreReader
from emucoll.harness.diagnosis.diagnose.stderr.watchdog import WatchdogReader
from emucoll.harness.diagnosis.signatures import SignatureTable

_KEYWORDS = (
    # Errors and how processes end.
    *("error", "fail", "fatal", "critical", "exception", "traceback", 'file "', "interrupt"),
    *("stopiteration", "kill", "sig", "abort", "fault", "terminat", "cancel", "exit", "died"),
    *("core dumped", "what()", "illegal", "assert", "memory", "no space", "quota", "open files"),
    *(
        "invalid",
        "corrupt",
        "panic",
        "lockup",
        "blocked for",
        "link down",
        "remainder of",
        "(rank ",
        "hangup",
        "ctrl-c",
        "enough slots",
    ),
    # PyTorch and its libraries.
    *("timeout", "timed out", "nccl", "gloo", "torch", "world", "peer", "collective", "barrier"),
    *("] started", "started ranks", "lagging", "watchdog", "ddp", ".cpp:", "]:e0", "]:e1"),
    # The reports of launchers and schedulers.
    *("root cause", "process ", "rank  ", "rank: ", "time  ", "host  ", "=====", "-----"),
    *("due to", "runlimit", "running at", "evicted", *START_WORDS),
    # GPUs and their drivers.
    *("xid", "nvrm", "amdgpu", "gpu hang", "hsa_"),
)
"""Every line that the readers and the shipped signatures understand has one of these, in lower
case. Most lines of a training log have none, and are skipped quickly.
"""
_MAX_READ_CHARACTERS = 4000
_MAX_RELEASE_HINTS = 2000
"""How many lines of a file are searched for signs of PyTorch's release."""
_JOB_SIZE = re.compile(
    r"(?<![\w-])(?:--)?world[_ -]?size['\"]?[ .]*[:= ] *['\"]?(?P<size>\d{1,7})(?![\d.]\d)"
    r"|is connected to (?P<peers>\d{1,7}) peer ranks"
    r"|GLOBAL_RANK: \d+, MEMBER: \d+/(?P<members>\d{1,7})",  # Lightning
    re.IGNORECASE,
)
_DEEPSPEED_HOSTS = re.compile(r"nnodes=(?P<hosts>\d{1,7}), num_local_procs=(?P<ranks>\d{1,3})")
_PYTORCH_MESSAGE = re.compile(
    r"\[(?:c10d|Gloo)\] |torch[./]distributed[\w./]*:|ProcessGroup\w+\.cpp:"
)


class StderrReader:
    """Reads the stderr of ranks or launchers, a scheduler's output, or the kernel's log."""

    def __init__(
        self, name: str, evidence: Evidence, signatures: SignatureTable, release: ReleaseHints
    ) -> None:
        self._name, self._evidence, self._signatures = name, evidence, signatures
        self._release, self._release_hints = release, 0
        self._progress = Progress(name)
        self._attempts = Attempts(self._progress)
        self._events = FileEvents(name, self._attempts)
        self._watchdog = WatchdogReader(self._events, evidence)
        self._launcher = LauncherReader(self._events, self._attempts, self._progress)
        self._errors = ErrorReader(self._events, self._progress, signatures)
        self._store = StoreReader(self._events, evidence)
        self._blocked_tasks = BlockedTaskReader(name)
        self._last_line = 0
        self.kind: FileKind = "other"
        """What the lines so far show the file to be."""

    @property
    def restart_count(self) -> int:
        """How many signs of a new attempt the lines so far have."""
        return len(self._attempts.restarts)

    def feed(self, number: int, line: str) -> None:
        """Read the line with this number."""
        self._last_line = number
        if len(line) > _MAX_READ_CHARACTERS:
            # A message may stand at the end, behind a progress bar or another unfinished line.
            head = 0 if "%|" in line else _MAX_READ_CHARACTERS // 2
            line = line[:head] + line[head - _MAX_READ_CHARACTERS :]
        self._blocked_tasks.feed(number, line)
        lowered = line.lower()
        if step := self._progress.feed(number, line, lowered, self._attempts.has_failed):
            self._attempts.note_step(step)
        if not (
            any(map(lowered.__contains__, _KEYWORDS))
            or number <= self._errors.wants_lines_until
            or (self._signatures.has_user_signatures and self._is_known_to_users(line))
        ):
            return
        is_hint = "torch" in lowered or "gloo" in lowered or "processgroupnccl" in lowered
        if is_hint and self._release_hints < _MAX_RELEASE_HINTS:
            self._release_hints += 1
            self._release.note_line(line)
        for message in split_line(self._name, number, line):
            self._events.learn(message.writer)
            if "world" in lowered or "peer ranks" in lowered or "member: " in lowered:
                self._note_size(message.text)
            if "nnodes=" in line and (layout := _DEEPSPEED_HOSTS.search(line)):
                is_one_host = layout["hosts"] == "1"
                self._evidence.ranks_of_only_host = int(layout["ranks"]) if is_one_host else 0
            is_start = any(map(lowered.__contains__, START_WORDS))
            is_start = is_start and self._attempts.read_start(message)
            is_understood = self._read_message(message) or message.writer.rank is not None
            if is_understood or (
                self.kind == "other" and (is_start or _PYTORCH_MESSAGE.search(line))
            ):
                is_kernel = self.kind != "pytorch-log" and KERNEL_MESSAGE.search(line)
                self.kind = "system-log" if is_kernel else "pytorch-log"

    def finish(self, ends_within_line: bool) -> None:
        """Add the file's events to the evidence."""
        survived = self._errors.finish(self._last_line)
        self._store.finish()
        survived_ids = set(map(id, survived))
        events = [event for event in self._events.finish() if id(event) not in survived_ids]
        for event in events if ends_within_line else ():
            # An unknown error in a line that may be cut off may be the beginning of a victim's.
            if event.line and event.line.line == self._last_line and event.recognized is None:
                event.is_confirmed = event.is_confirmed and event.exit_code is not None
        evidence = self._evidence
        events = recount_errors(events, self._errors.interleaved_groups)
        events, start = self._keep_last_attempt(events)
        notices = [line for line in self._launcher.notices if (line.line or 0) >= start]
        explain_exits(events, has_failed=bool(notices))
        self._events.assign_hosts(start)
        assign_hosts_of_launchers(events)
        evidence.events += events
        evidence.blocked_tasks += self._blocked_tasks.still_blocked(self._last_line)
        if (termination := self._launcher.step_termination) and (termination.line or 0) >= start:
            evidence.step_termination = termination
        evidence.ended_processes += self._launcher.count_processes_from(start)
        if notices:
            evidence.failure_notice = evidence.failure_notice or notices[0]
            evidence.has_steps_after_failure |= self._progress.goes_on_after(notices[-1].line or 0)
        recent = (event for event in survived if line_number(event) >= start)
        evidence.survived += (event.line for event in recent if event.line)
        if events and self.kind == "other":
            self.kind = "pytorch-log"
        self._note_ending(start)

    def _note_ending(self, start: int) -> None:
        """Note whether the attempt that begins at this line has finished its training. If so, it
        has survived the errors before that.
        """
        evidence, finish = self._evidence, self._progress.finish
        has_finished = finish is not None and (finish.line or 0) >= start
        if self._attempts.failed_tests:  # only a later, different test has finished
            has_finished = False
        elif has_finished:
            evidence.finish_notice, self.kind = finish, "pytorch-log"
        elif (steps := self._progress.steps) and steps[-1].line >= start:
            evidence.last_step = SourceLine(
                self._name, steps[-1].line, steps[-1].text.strip()[:MAX_QUOTED_CHARACTERS]
            )
        for line in self._events.unexplained:
            number = line.line or 0
            if number >= start and has_finished and self._progress.finishes_after(number):
                evidence.survived = evidence.survived or [line]
            elif number >= start:
                evidence.note_unexplained(line)

    def _keep_last_attempt(self, events: list[Event]) -> tuple[list[Event], int]:
        """Hand the events of earlier attempts to the evidence. Return the others, and the line at
        which the last attempt begins.
        """
        if not (restarts := self._attempts.boundaries(events)):
            return events, 0
        starts = [restart.line for restart in restarts]
        attempts: list[list[Event]] = [[] for _ in range(len(starts) + 1)]
        for event in events:
            attempts[bisect_right(starts, line_number(event))].append(event)
        *earlier, last = attempts
        for attempt in earlier:
            explain_exits(attempt, has_failed=True)
        self._evidence.note_restart(
            self._name, starts[-1], restarts[-1].time_s, [attempt for attempt in earlier if attempt]
        )
        return last, starts[-1]

    def _read_message(self, message: Message) -> bool:
        """Return whether some reader understood the message."""
        if message.text.lstrip().startswith("frame #"):  # a stack of C++ names many errors
            return False
        # Every rank of a large job prints the watchdog's lines, so these come first.
        if "ProcessGroupNCCL.cpp" in message.text and self._watchdog.read(message):
            return True
        if self._launcher.read(message):
            self._errors.end_traceback(message.writer)
            return True
        quoted_writer = self._launcher.quoted_writer
        if quoted_writer is not None and message.writer.rank is None:
            message = message._replace(writer=quoted_writer)
        if self._errors.read_traceback_line(message):
            return False  # source code and documentation have tracebacks too
        if self._watchdog.read(message) or self._store.read(message):
            self._errors.end_traceback(message.writer)
            return True
        return self._errors.read(message, is_quoted=message.writer is quoted_writer)

    def _is_known_to_users(self, line: str) -> bool:
        texts = (message.text.strip() for message in split_line(self._name, 0, line))
        return any(map(self._signatures.is_known_to_users, texts))

    def _note_size(self, text: str) -> None:
        for stated in _JOB_SIZE.finditer(text):
            self._evidence.note_size(
                int(stated["size"] or stated["members"] or int(stated["peers"]) + 1)
            )
