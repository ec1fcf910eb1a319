"""Reads how processes ended, from the reports of torchrun, srun, mpirun, jsrun, mp.spawn,
DeepSpeed, Lightning, the shell, and the mpiexec of Cray's PALS, which is common under PBS.
"""

import re
import signal
from contextlib import suppress

from emucoll.harness.diagnosis.diagnose.clock import find_time
from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.diagnosis.diagnose.stderr.attempts import Attempts
from emucoll.harness.diagnosis.diagnose.stderr.file_events import FileEvents
from emucoll.harness.diagnosis.diagnose.stderr.messages import Message, Writer
from emucoll.harness.diagnosis.diagnose.stderr.progress import Progress

_MAX_TASKS = 100_000
"""The most tasks that are taken from one line of srun."""
_REPORT_LINES = 40
"""Lines of launchers that are at most this far apart belong to the same failure."""
_SIGNAL_BY_NAME = {
    "Killed": signal.SIGKILL,
    "Out Of Memory": signal.SIGKILL,
    "Segmentation fault": signal.SIGSEGV,
    "Bus error": signal.SIGBUS,
    "Aborted": signal.SIGABRT,
    "Illegal instruction": signal.SIGILL,
    "Floating point exception": signal.SIGFPE,
    "Terminated": signal.SIGTERM,
    "Hangup": signal.SIGHUP,
    "Interrupt": signal.SIGINT,
}
STOP_CODES = (-signal.SIGTERM, -signal.SIGINT, -signal.SIGHUP)
"""The exit codes after the signals that ask a process to stop. No fault of a program raises one."""
_SIGNAL_NAME = rf"(?P<signal_name>{'|'.join(_SIGNAL_BY_NAME)})"
_CODE = r"(?P<code>-?\d{1,3})"
_EXITS = [
    re.compile(pattern)
    for pattern in (
        rf"failed \(exitcode: {_CODE}\) local_rank: (?P<local_rank>\d{{1,3}}) "
        r"\(pid: (?P<pid>\d{1,9})",
        r"srun: error: (?P<host>[\w.-]+): tasks? (?P<tasks>[\d,-]{1,9999}): "
        rf"(?:{_SIGNAL_NAME}|Exited with exit code {_CODE})",
        r"noticed that process rank (?P<tasks>\d{1,7}) with PID \d+ on node (?P<host>\S+) exited on"
        r"(?: signal (?P<signal>\d\d?))?",
        # jsrun. Signal 12 is how LSF announces the time limit to all ranks.
        r"first noticed rank (?P<tasks>\d{1,7})\) terminated with signal (?!12)(?P<signal>\d\d?)",
        # PALS. A host name with a digit has already been taken as the line's label.
        r"^(?:(?P<host>[\w.-]+): )?rank (?P<tasks>\d{1,7}) "
        rf"(?:died from signal (?P<signal>\d\d?)|exited with code (?!0){_CODE})",
        r"Process name: \[(?:\[\d+,\d+\]|[^,\]]+),(?P<tasks>\d{1,7})\]",
        r"process (?P<local_rank>\d{1,3}) terminated with "
        rf"(?:signal (?P<signal_symbol>SIG[A-Z]+)|exit code {_CODE})",
        r"\[rank: (?P<rank>\d{1,7})\] Child process with PID (?P<pid>\d{1,9}) terminated with code "
        + _CODE,
        r"MPI_ABORT was invoked on rank (?P<tasks>\d{1,7})",
        r"=   PID (?P<pid>\d{1,9}) RUNNING AT (?P<host>\S+)",  # MPICH
        rf"(?:with return code =|(?:terminated|Exited) with exit code) (?!0){_CODE}",
        r"died with <Signals\.\w+: (?P<signal>\d\d?)>",
        rf": line \d+: +(?P<pid>\d{{1,9}}) {_SIGNAL_NAME}",
        rf"^{_SIGNAL_NAME}(?: \(core dumped\))?\s*$",
    )
]
_EXIT_WORDS = re.compile(
    r"exit|srun|MPI_ABORT|RUNNING AT|Process name|terminated with|died (?:with|from)|: line "
    r"|^[A-Z][a-z ]+(?:\(|$)"
)
_FIELD = re.compile(
    r"\s*(?P<name>time|host|rank|exitcode|error_file|traceback|msg) *: +(?P<value>.*)"
)
_RANKS_FIELD = re.compile(r"(?P<rank>\d{1,7}) \(local_rank: (?P<local_rank>\d{1,3})")
_EXIT_FIELD = re.compile(rf"{_CODE}(?: \(pid: (?P<pid>\d{{1,9}}))?")
_SENT_SIGNAL = re.compile(
    r"(?:Sending|Closing|Unable to shutdown|Terminating) process (?P<pid>\d{1,9})"
    r"|Killing subprocess (?P<any_pid>\d{1,9})"  # DeepSpeed lists the one that failed, too
)
_AGENT_ID = re.compile(r" (?P<id>\d{1,20}) \S*multiprocessing/api\.py:\d+\] failed")
_FAILURE_NOTICE = re.compile(
    r"^\s*(?:[\w./-]+ FAILED\s*$|[\w.]*(?:ChildFailedError|CalledProcessError)\b)"
    r"|ProcessRaisedException|Primary job +terminated normally|Root Cause \(first"
    r"|^Error executing job with overrides|BAD TERMINATION"
    r"| pid \d+: Test failure"  # nccl-tests
)
_SPAWNED_ERROR = re.compile(r"-- Process (?P<local_rank>\d{1,3}) terminated with the following")
_CRASH_ADVICE = (
    "Run with PYTHONFAULTHANDLER=1 or save a core dump, to see which native code crashed."
)
_CRASHES = {
    signal.SIGSEGV: ("segmentation fault (SIGSEGV)", _CRASH_ADVICE),
    signal.SIGILL: (
        "illegal instruction (SIGILL)",
        "Check whether a library was built for a different CPU.",
    ),
    signal.SIGFPE: ("arithmetic error in native code (SIGFPE)", _CRASH_ADVICE),
    signal.SIGBUS: (
        "bus error (SIGBUS)",
        "Check whether /dev/shm is full, or whether a memory-mapped file has changed or become "
        "unreachable.",
    ),
}
_SIGKILL_ADVICE = (
    "SIGKILL usually comes from the OOM killer. Look for `Out of memory` in dmesg on that host, "
    "and in the scheduler's accounting."
)
_STOP_ADVICE = (
    "Find out who sent the signal: a user, a closed terminal, the scheduler, a monitor of the "
    "host's memory, or a launcher after a failure on another host."
)


def exit_event(message: Message, code: int) -> Event:
    """Return what an exit code says about a process. A signal is negative."""
    code = 128 - code if 128 < code <= 128 + signal.SIGSYS else code  # as shells report signals
    if -code in _CRASHES:
        what, advice = _CRASHES[signal.Signals(-code)]
        event = message.event(EventKind.FAILED, what)
        event.advice = advice
    elif code == -signal.SIGKILL:
        event = message.event(EventKind.KILLED, "killed by SIGKILL")
        event.advice = _SIGKILL_ADVICE
    elif code in STOP_CODES:
        event = message.event(EventKind.STOPPED, f"stopped by {_signal_name(-code)}")
        event.advice = _STOP_ADVICE
    elif code < 0:
        event = message.event(EventKind.EXITED, f"ended by {_signal_name(-code)}")
    else:
        event = message.event(EventKind.EXITED, f"exited with code {code}")
    event.exit_code = code
    return event


def _signal_name(number: int) -> str:
    with suppress(ValueError):
        return signal.Signals(number).name
    return f"signal {number}"


class LauncherReader:
    """Reads the launchers' lines in one file."""

    def __init__(self, events: FileEvents, attempts: Attempts, progress: Progress) -> None:
        self._events, self._attempts, self._progress = events, attempts, progress
        self._fields: dict[str, str] = {}
        """The fields of the entry of torchrun's report that is being read."""
        self._is_root_cause = False
        self._signalled_pids: set[int] = set()
        self._first_to_fail: dict[int, Event] = {}
        """The events of torchrun's lines `failed (exitcode: …)` by process id."""
        self.notices: list[SourceLine] = []
        """The lines which say that the job has failed."""
        self.step_termination: SourceLine | None = None
        """The last line in which srun says that it ends a step, because a task has failed."""
        self._last_message: SourceLine | None = None
        """The ranks' last output before the current failure."""
        self._ended_pids: dict[int, int] = {}
        """The last line about each process that has failed or was signalled."""
        self.quoted_writer: Writer | None = None
        """The process whose traceback the launcher is quoting."""

    def read(self, message: Message) -> bool:
        """Record what a launcher's message says, and return whether it was one."""
        text = message.text
        if "distributed/elastic" in text or "distributed.elastic" in text or "launch.py" in text:
            self._events.has_agents = True
        if field := _FIELD.match(text):
            return self._read_field(message, field["name"], field["value"])
        if text.startswith(("=====", "-----")):
            self.quoted_writer = None
        elif "process " in text and (sent := _SENT_SIGNAL.search(text)):
            self._ended_pids[int(sent["pid"] or sent["any_pid"])] = message.number
            if sent["pid"]:
                self._signalled_pids.add(int(sent["pid"]))
        elif "srun: Terminating " in text:
            self.step_termination = message.line
        elif "will restart worker group" in text:
            pass  # `Attempts` has read it
        elif _FAILURE_NOTICE.search(text):
            self._note_failure(message)
            self._is_root_cause = "Root Cause" in text
            if "CalledProcessError" in text:
                self._read_exit(message)
        elif "-- Process" in text and (spawned := _SPAWNED_ERROR.search(text)):
            self.quoted_writer = Writer(local_rank=int(spawned["local_rank"]))
        else:
            return bool(_EXIT_WORDS.search(text)) and self._read_exit(message)
        return True

    def count_processes_from(self, line: int) -> int:
        """Return how many processes have failed or were signalled, from this line on."""
        return sum(number >= line for number in self._ended_pids.values())

    def _note_failure(self, message: Message, pid: int | None = None) -> None:
        if not self.notices or message.number - (self.notices[-1].line or 0) > _REPORT_LINES:
            self._last_message = self._progress.last_message()
        self.notices.append(message.line)
        if pid is not None:
            self._ended_pids[pid] = message.number

    def _read_field(self, message: Message, name: str, value: str) -> bool:
        """Read a line of torchrun's report. An entry is complete with its exit code."""
        if name in ("time", "host", "rank"):
            self._fields[name], self.quoted_writer = value.strip(), None
            return name == "rank" and "local_rank" in value
        ranks = _RANKS_FIELD.match(self._fields.get("rank", ""))
        if name != "exitcode" or not ranks or not (ended := _EXIT_FIELD.match(value)):
            return name == "error_file" or "elastic/errors" in value or "received by PID" in value
        fields, self._fields = self._fields, {}
        pid = int(ended["pid"]) if ended["pid"] else None
        host, time_s = fields.get("host", ""), find_time(fields.get("time", ""))
        writer = Writer(
            int(ranks["rank"]), int(ranks["local_rank"]), message.writer.task, host, pid
        )
        self._events.has_agents, self.quoted_writer = True, writer
        self._events.learn(writer)
        self._note_failure(message, pid)
        if (event := self._first_to_fail.pop(pid or -1, None)) is not None:
            event.rank, event.host = writer.rank, host
            event.time_s = event.time_s or time_s  # that line has the more exact time
        else:
            event = exit_event(message, int(ended["code"]))
            event.time_s = event.time_s or time_s
            self._events.add(writer, event)
        event.is_first_of_host = event.is_first_of_host or self._is_root_cause
        if pid in self._signalled_pids and not event.is_first_of_host:
            event.kind, event.what = EventKind.STOPPED, "stopped by its launcher"
        elif event.kind is EventKind.STOPPED and event.is_first_of_host:
            event.kind = EventKind.EXITED  # the signal was not torchrun's
        self._attempts.note_report(message.number, writer)
        if self._is_root_cause:  # each agent has one, and is known by its host and first rank
            first_rank = int(ranks["rank"]) - int(ranks["local_rank"])
            self._attempts.note_exit(message.number, ("agent", host, first_rank))
        self._is_root_cause = False
        return True

    def _read_exit(self, message: Message) -> bool:
        """Read a line that says how one or several processes ended."""
        if (match := next(filter(None, (p.search(message.text) for p in _EXITS)), None)) is None:
            return False
        fields = {name: text for name, text in match.groupdict().items() if text}
        writer = Writer(host=fields.get("host", message.writer.host), task=message.writer.task)
        numbers = {
            name: int(fields[name]) for name in ("rank", "local_rank", "pid") if name in fields
        }
        writer = writer._replace(
            rank=numbers.get("rank"), local_rank=numbers.get("local_rank"), pid=numbers.get("pid")
        )
        self._note_failure(message, writer.pid)
        tasks = _parse_tasks(fields["tasks"]) if "tasks" in fields else [writer.task]
        for task in tasks:
            event = exit_event(message, _exit_code(fields))
            event.last_message = self._last_message
            if not fields.keys() & {"code", "signal", "signal_name", "signal_symbol"}:
                event.what = "exited with an error"
            elif fields.get("signal_name") == "Out Of Memory":
                event.what = "killed by the OOM killer, because the job's cgroup ran out of memory"
            self._events.add(writer._replace(task=task), event)
            if "exitcode" in message.text and writer.pid is not None:
                self._events.has_agents = event.is_first_of_host = True
                self._first_to_fail[writer.pid] = event
        if "exitcode" in message.text:
            agent = _AGENT_ID.search(message.text)
            process = agent and (message.writer.task, message.writer.host, agent["id"])
            self._attempts.note_exit(message.number, process, unreported_pid=writer.pid)
        elif tasks and ("tasks" in fields or "rank" in fields):
            # The pattern is part of the name, since mpirun and srun may both report one process.
            self._attempts.note_exit(message.number, (match.re, writer.rank, tasks[0]))
        return True


def _exit_code(fields: dict[str, str]) -> int:
    """Return the exit code in the named groups of a match. It is 1 if they have none."""
    if "signal_name" in fields:
        return -_SIGNAL_BY_NAME[fields["signal_name"]]
    if "signal_symbol" in fields:
        return -getattr(signal.Signals, fields["signal_symbol"], signal.SIGABRT)
    return -int(fields["signal"]) if "signal" in fields else int(fields.get("code", 1))


def _parse_tasks(text: str) -> list[int | None]:
    """Return the tasks in one of Slurm's lists, such as `0-3,8`."""
    tasks: list[int | None] = []
    for first, last in re.findall(r"(\d{1,7})(?:-(\d{1,7}))?", text):
        tasks += range(int(first), int(last or first) + 1)[: _MAX_TASKS - len(tasks)]
    return tasks
