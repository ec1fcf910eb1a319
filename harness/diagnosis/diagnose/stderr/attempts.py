"""Finds where a new attempt of the job begins in one file.

Launchers restart their ranks, and schedulers append a requeued job's output to the same file. A
file may also be the logs of several hosts, one after another, which looks much the same. So a new
attempt needs a sign that one attempt cannot give.
"""

import re
from bisect import bisect_left
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.evidence import short_host
from emucoll.harness.diagnosis.diagnose.stderr.messages import Message, Writer
from emucoll.harness.diagnosis.diagnose.stderr.progress import Progress, Step

START_WORDS = (
    *("restart", "omp_num_threads", "cmd = ", "accelerate launch", "global_rank", "ray in"),
    *("nohup: ", "gpu available", "api server version", "# nthread", "num_local_procs"),
    "test starting",
)
"""Every line that `_START` matches has one of these, in lower case."""
_START = re.compile(
    r"(?P<restart>will restart worker group|\b[Rr]estarting (?:the )?(?:job|training|worker))"
    r"|(?P<torchrun>Setting OMP_NUM_THREADS environment)|runner\.py:\d+:main\] cmd = "
    r"|were not passed to `accelerate launch`|Initializing distributed: GLOBAL_RANK: 0,"
    r"|Started a local Ray instance|^nohup: ignoring input|^GPU available: |vLLM API server version"
    r"|^# Collective test starting: (?P<test>\S+)|^# nThread (?P<test_options>\d+ nGpus.*)"
    r"|nnodes=(?P<hosts>\d+), num_local_procs=\d+, node_rank=(?P<host_number>\d+)"  # DeepSpeed
)
_MIN_PAUSE_S = 5.0
"""How long after an exit a step must be, since the surviving ranks may still log their last."""
_MAX_GRACE_S = 300.0
"""How long a job may go on training after the scheduler has signalled it, or a rank has failed."""


class Restart(NamedTuple):
    """The beginning of an attempt."""

    line: int
    time_s: float | None = None
    unless_reported: int | None = None
    """A process id. If torchrun's final report lists it, torchrun did not restart its ranks."""
    may_be_other_host: bool = False
    """True if the log of another host of the same attempt would begin like this."""
    ended_process: Hashable = None
    """The process whose end it follows, if a second end of that process proves it."""


class _Failure(NamedTuple):
    line: int
    time_s: float | None
    is_exit: bool
    """Whether a launcher reports it, and so is about to end all other ranks."""
    step_before: Step | None
    is_fatal: bool
    ends_launcher: bool
    """Whether it is an exit or a user's signal, after which that launcher trains no further."""
    precedes_training: bool
    """Whether the ranks failed to meet, so that this attempt cannot have made any step."""
    unreported_pid: int | None = None


class Attempts:
    """The signs of failures and of new starts in one file."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._failure: _Failure | None = None
        """The last failure of the current attempt."""
        self._first_step: Step | None = None
        """The first step after that failure."""
        self._has_trained_since = False
        """Whether a different step has followed that one."""
        self._last_error_line = 0
        self._last_exits: dict[Hashable, Restart] = {}
        """For each process that has ended, the restart that a second end would prove."""
        self._seen_starts: set[tuple[int | None, str, str]] = set()
        self.restarts: list[Restart] = []
        self._reported_pids: set[int | None] = set()
        """The processes in torchrun's final reports."""
        self._reported_ranks: set[int] = set()
        """The ranks of the current attempt that these reports list."""
        self._last_report_line = 0
        self._causes: set[str] = set()
        """The causes of the current attempt's exceptions."""
        self._test_name = self._current_test = ""
        """The program of nccl-tests that was named last, and the running one with its options."""
        self.failed_tests: set[str] = set()
        """The tests of the current attempt after whose failure another one began."""

    @property
    def has_failed(self) -> bool:
        """Whether the current attempt has had a fatal error, so that further steps matter."""
        return self._failure is not None and self._failure.is_fatal

    def note_error(self, event: Event, rank: int | None) -> None:
        """Note an event that may have ended the attempt. `rank` is the label of its line."""
        if event.line is None or event.may_be_handled or event.is_from_kernel:
            return
        if event.exit_code is None:
            self._last_error_line = line_number(event)
        is_exception = event.kind is EventKind.FAILED and event.work is not None
        if event.is_from_terminal or (is_exception and event.cause_key not in self._causes):
            self._note_new_cause(None if event.is_quoted else rank)
        if is_exception:
            self._causes.add(event.cause_key)
        if event.is_confirmed or self._failure is None:
            self._note_failure(event)

    def note_exit(self, line: int, process: Hashable, unreported_pid: int | None = None) -> None:
        """Note a launcher's line about the end of a process, which can end only once in an attempt.
        `unreported_pid` is given for torchrun, which reports the process again if it gives up.
        """
        if process is not None:
            previous = self._last_exits.get(process)
            # Without an error in between, the line is only a copy.
            if previous is not None and previous.line <= self._last_error_line:
                self.restarts.append(previous)
            self._last_exits[process] = Restart(
                line + 1, unless_reported=unreported_pid, ended_process=process
            )
        if unreported_pid is not None and self._failure is not None:
            self._failure = self._failure._replace(unreported_pid=unreported_pid)

    def note_report(self, line: int, writer: Writer) -> None:
        """Note that torchrun's final report lists a process, so that torchrun has given up."""
        if writer.pid is not None:
            self._reported_pids.add(writer.pid)
        # A report without any error before it may be followed by the ranks' own log files.
        if self._causes and writer.rank is not None:
            self._reported_ranks.add(writer.rank)
            self._last_report_line = line
        if self._failure is not None:
            self._failure = self._failure._replace(unreported_pid=None)

    def read_start(self, message: Message) -> bool:
        """Return whether the message is a launcher's first, which may begin a new attempt."""
        if start := _START.search(message.text):
            self._note_start(message, start)
        return start is not None and not start["restart"]

    def _note_start(self, message: Message, start: re.Match[str]) -> None:
        self._progress.note_start(is_torchrun=bool(start["torchrun"]))
        if start["test"]:
            self._test_name = start["test"]
            return
        if start["test_options"] and not self._repeats_failed_test(start["test_options"]):
            return
        # Each host of a DeepSpeed job prints the line once, with its own number.
        words = start[0] if start["host_number"] else re.sub(r"\d", "", start[0])
        key = message.writer.task, message.writer.host, words
        is_repeated, failure, time_s = key in self._seen_starts, self._failure, message.time_s
        # All hosts of one attempt run the same command, so none is the first with such a line.
        is_other_command = not is_repeated and all(key[2] != seen[2] for seen in self._seen_starts)
        self._seen_starts.add(key)
        may_be_late_host = start["hosts"] not in (None, "1") and not is_repeated
        if start["test_options"]:
            self._restart(Restart(message.number, time_s))
        elif failure is None or may_be_late_host:
            return
        elif start["restart"]:
            self._restart(Restart(message.number, time_s))
        elif time_s is not None and failure.time_s is not None:
            if time_s >= int(failure.time_s) and (is_repeated or failure.is_fatal):
                self._restart(Restart(message.number, time_s))
        elif is_repeated or (is_other_command and failure.ends_launcher):
            self._restart(Restart(message.number, time_s, may_be_other_host=True))

    def _repeats_failed_test(self, options: str) -> bool:
        """Note that a program of nccl-tests begins, and return whether it is the only one that has
        failed so far. A script that goes on to a different test does not make up for a failure.
        """
        if self._failure is not None:
            self.failed_tests.add(self._current_test)
        self._current_test, self._failure = f"{self._test_name} {options}", None
        self._last_exits.clear()
        return self.failed_tests == {self._current_test}

    def note_step(self, step: Step) -> None:
        """Begin an attempt if two steps follow a failure, and cannot have been buffered."""
        if (failure := self._failure) is None or not failure.is_fatal:
            return
        if (first := self._first_step) is None:
            self._first_step = step
            return
        if step.repeats(first):
            return
        self._has_trained_since = True
        before, time_s = failure.step_before, step.time_s
        pause_s = _MIN_PAUSE_S if failure.is_exit else _MAX_GRACE_S
        elapsed_s = None if time_s is None or failure.time_s is None else time_s - failure.time_s
        if failure.unreported_pid is not None and (elapsed_s is None or elapsed_s > 0):
            self._restart(Restart(first.line, first.time_s, failure.unreported_pid))
        elif (
            failure.precedes_training
            or (elapsed_s or 0.0) > pause_s
            or (before is not None and _is_rewound(before, first))
        ):
            self._restart(Restart(first.line, first.time_s))

    def boundaries(self, events: Sequence[Event]) -> list[Restart]:
        """Return the restarts that the whole file bears out, in order. `events` are all of its."""
        failure, first, finish = self._failure, self._first_step, self._progress.finish
        # Training that was under way has failed, and yet it finishes further down.
        was_training = failure and failure.is_exit and failure.step_before
        if was_training and first and finish and (finish.line or 0) > first.line:
            self.restarts.append(Restart(first.line, first.time_s))
        steps = self._progress.steps
        last_line = max(map(line_number, events), default=0)
        last_line = max(last_line, steps[-1].line if steps else 0, (finish and finish.line) or 0)
        restarts = [
            restart
            for restart in sorted(self.restarts, key=lambda restart: restart.line)
            if restart.line <= last_line
            and restart.unless_reported not in self._reported_pids
            and not (restart.may_be_other_host and _changes_hosts(events, restart.line))
        ]
        return _merge_exits(restarts, events)

    def _note_new_cause(self, rank: int | None) -> None:
        """Begin an attempt if a new cause comes from a rank that has ended, or follows further
        steps. These alone may be buffered output.
        """
        failure, step = self._failure, self._first_step
        if rank in self._reported_ranks:
            self._restart(Restart(self._last_report_line + 1))
        elif failure and failure.ends_launcher and step and self._has_trained_since:
            self._restart(Restart(step.line, step.time_s, may_be_other_host=True))

    def _note_failure(self, event: Event) -> None:
        line, time_s, earlier = line_number(event), event.time_s, self._failure
        step = self._progress.steps[-1] if self._progress.steps else None
        if time_s is None and earlier and earlier.is_fatal and earlier.step_before == step:
            time_s = earlier.time_s  # a launcher's last lines often have no time
        is_exit = event.exit_code is not None
        is_port_taken = event.has_signature("address-in-use")
        self._failure = _Failure(
            line,
            time_s,
            is_exit,
            step,
            is_fatal=event.is_confirmed,
            ends_launcher=is_exit or event.is_from_terminal or event.is_quoted,
            precedes_training=is_port_taken
            or bool(is_exit and earlier and earlier.precedes_training),
        )
        self._first_step, self._has_trained_since = None, False

    def _restart(self, restart: Restart) -> None:
        self.restarts.append(restart)
        self._failure = self._first_step = None
        self._has_trained_since = False
        self._last_exits.clear()
        self._reported_ranks.clear()
        self._causes.clear()
        self.failed_tests.clear()


def line_number(event: Event) -> int:
    """Return the number of an event's line, or 0 if it has none."""
    return (event.line and event.line.line) or 0


def _merge_exits(restarts: Sequence[Restart], events: Sequence[Event]) -> list[Restart]:
    """Every process that ends twice proves a restart. Of those that prove the same one, keep the
    last, so that the whole shutdown stays with the attempt that it ends.
    """
    errors = (event for event in events if event.kind is not EventKind.STOPPED)
    error_lines = sorted(line_number(event) for event in errors if event.exit_code is None)
    merged: list[Restart] = []
    ended: set[Hashable] = set()
    for restart in restarts:
        process = restart.ended_process
        is_same_shutdown = (
            merged
            and None not in (process, merged[-1].ended_process)
            and process not in ended
            and bisect_left(error_lines, merged[-1].line) == bisect_left(error_lines, restart.line)
        )
        if is_same_shutdown:
            merged.pop()
        else:
            ended.clear()
        merged.append(restart)
        ended.add(process)
    return merged


def _is_rewound(before: Step, after: Step) -> bool:
    """Return whether the clock has advanced between two steps, although the counters have not."""
    before_s, after_s = before.time_s, after.time_s
    if before_s is None or after_s is None or not before.counters:
        return False
    return after_s > before_s + _MIN_PAUSE_S and () < after.counters <= before.counters


def _changes_hosts(events: Sequence[Event], line: int) -> bool:
    before = {short_host(event.host) for event in events if line_number(event) < line} - {""}
    after = {short_host(event.host) for event in events if line_number(event) >= line} - {""}
    return bool(before and after) and before.isdisjoint(after)
