"""Reads Python's tracebacks and other error messages, and classifies them by the table of
signatures.

Programs also log errors that they survive. Such an event is marked `may_be_handled`, and names a
culprit only if the launcher's report supports it.
"""

import re
from dataclasses import dataclass

from emucoll.harness.diagnosis.diagnose.clock import find_time
from emucoll.harness.diagnosis.diagnose.events import Event, EventKind, Work
from emucoll.harness.diagnosis.diagnose.stderr.attempts import line_number
from emucoll.harness.diagnosis.diagnose.stderr.file_events import FileEvents
from emucoll.harness.diagnosis.diagnose.stderr.interleaved import TracebackGroup, first_exception
from emucoll.harness.diagnosis.diagnose.stderr.messages import (
    MAX_QUOTED_CHARACTERS,
    Message,
    Writer,
    with_group,
)
from emucoll.harness.diagnosis.diagnose.stderr.progress import Progress
from emucoll.harness.diagnosis.diagnose.stderr.watchdog import parse_ranks
from emucoll.harness.diagnosis.signatures import MAX_SEARCHED_CHARACTERS, Recognized, SignatureTable

CONTINUATION_LINES = 8
"""How many lines after an error may still belong to it, such as NCCL's `Last error:`."""
_MAX_LINES_BETWEEN_FRAMES = 32
"""How many lines of source code and messages may separate the frames of interleaved tracebacks."""
_LINES_OF_A_RUNNING_JOB = 200
"""How many lines of any kind after the last error suggest that the job went on."""
_MIN_SURVIVAL_S = 5.0
"""How long training must go on after an error that does not look caught."""
_MAX_CAUSE_CHARACTERS = 200
_KIND_BY_ROLE = {
    "failed": EventKind.FAILED,
    "killed": EventKind.KILLED,
    "stalled": EventKind.STALLED,
    "mismatch": EventKind.MISMATCH,
    "network": EventKind.LOST_PEER,
    "lost-peer": EventKind.LOST_PEER,
    "timeout": EventKind.TIMED_OUT,
    "stopped": EventKind.STOPPED,
}
_FRAME = re.compile(r'File "(?P<file>[^"]{1,400})", line (?P<line>\d+), in (?P<function>\S+)')
_OUTERMOST_FUNCTIONS = (
    *("<module>", "_run_module_as_main", "_bootstrap", "_wrap", "_main"),
    *("ray._raylet.execute_task", "ray._raylet.task_execution_handler"),
)
"""The functions in which the traceback of an uncaught exception begins."""
_EXCEPTION = re.compile(
    r"(?<![\w./])(?:[A-Za-z_]\w*\.)*(?:[A-Za-z_]\w*)?(?:Error|Exception|Interrupt|StopIteration)"
    r"(?:\([\w.]+\))?(?::(?: .*)?)?$"
)
_ANY_EXCEPTION = re.compile(
    r"(?!Message:|Arguments:)(?:[A-Za-z_]\w*\.)*[A-Z]\w*[a-z]\w*(?<!Warning)(?:: .*)?$"
)
"""Matches an exception of any name, which is recognized only at the end of a traceback."""
_LIBRARY_FILE = re.compile(
    r"(?:site|dist)-packages|/lib(?:64)?/python\d|/bin/[\w-]+$|/torchinductor_|\.(?:pyx|pxi)$"
)
"""Matches installed packages and their commands, the standard library, and generated code."""
_LAUNCHER_COMMAND = re.compile(r"/bin/(?P<name>torchrun|ft_launcher|deepspeed|accelerate)$")
_LAUNCHER_MAIN = ("main", "wrapper")
"""The functions that a launcher enters after its imports. `wrapper` is that of `@record`."""
_GPU_INDEX = re.compile(r"\bGPU (?P<index>\d{1,2})(?:;| has a total capac)")
"""Matches how PyTorch names the GPU whose memory is full."""
_LOGGER_PREFIX = re.compile(r"^(?:ERROR|CRITICAL) [\d-]+ [\d:]+ \[?[\w./]+:\d+\] ?")
"""Matches what vLLM's logger puts in front of each line of a traceback."""
_CHAINED = ("During handling of the above", "The above exception was", "Original Traceback")
_RAISED_AFTER = ", raised after "
_IGNORED_EXCEPTION = re.compile(r"Exception (?:ignored|in thread)|--- Logging error")
_FATAL = re.compile(
    r"what\(\): +(?P<what>.+)|terminated with exception: (?P<reason>.+)"
    r"|(?P<python>Fatal Python error: (?!Aborted).+)"
)
_NCCL_WARNING = re.compile(
    r"NCCL (?:WARN|ERROR|FATAL) +(?P<text>.*)|\[FATAL ERROR\]: ?(?P<fatal>.*)"
)
_MILD = re.compile(
    r"(?<!=)\b(?:INFO|DEBUG|WARN(?:ING)?)\b|\w*Warning:"
    r"|(?:^|[\[: ])[IW](?:\d{3,4} \d\d:| [\w.]+:\d)"
    r"|(?i:\b(?:retry|retrying|skipping|falling back|recovered)\b)"
)
"""Matches the marks of a message that its program goes on after."""
_LOOKS_LIKE_ERROR = re.compile(
    r"\b(?:ERROR|FATAL|CRITICAL|FAILED|Fatal Python)\b|(?:^|[\[: ])[EF](?:\d{3,4} \d\d:| [\w.]+:\d)"
    r"|^[\w./-]+: (?:fatal )?error: |terminate called|core dumped|\b(?:CUDA|HIP|NCCL) [Ee]rror"
    r"|panicked at|soft lockup|blocked for more than|Link down|Status: +Failed|\bjob killed"
    r"|\bTest (?:\w+ )?failure|waiting for remainder of ranks"  # nccl-tests; Horovod
)
KERNEL_MESSAGE = re.compile(
    r"NVRM:|amdgpu |kernel:|^\[ *\d+\.\d+\] |Killed process \d|oom-kill:|INFO: task \S+ blocked"
)
_QUOTED_RANK = re.compile(r"\(RANK (?P<rank>\d{1,7})\)")
"""Matches how PyTorch's checkpoints mark the traceback of another rank."""
_RAY_TASK = re.compile(
    r"(?:RayTaskError(?:\((?P<type>[\w.]+)\))?|ActorDiedError|RayActorError)[^(]{0,200}?"
    r"ray::\S+ \(pid=(?P<pid>\d{1,9}), ip=(?P<address>[\w.:-]+)"
)
"""Matches the line with which Ray's driver begins to quote the traceback of a worker."""
_RAY_REPEATS = re.compile(r" ?\[repeated (?P<count>\d{1,7})x across cluster\].*")
_KERNEL_HOST = re.compile(r"\d\d:\d\d:\d\d\S* (?P<host>[\w.-]+) kernel:")
_SLURM_TIME = re.compile(r"CANCELLED AT (?P<time>\S+)")


@dataclass(slots=True)
class _Traceback:
    """A traceback whose exception has not been read yet."""

    may_be_handled: bool
    has_frames: bool = False
    follows_log_message: bool = False
    follows_error: bool = False
    call_site: str = ""
    """The last frame outside PyTorch."""
    own_frame: str = ""
    """The last frame outside all libraries."""
    last_function: str = ""
    launcher: str = ""
    """The launcher that it is of, if that has not got beyond its imports."""
    rank: int | None = None
    """The rank that it is of, if another rank prints it."""
    operation: str = ""
    """The function of torch.distributed that the user's code called."""
    logged_s: float | None = None
    """The time of the logger's line before it."""
    ray_task: tuple[Message, re.Match[str]] | None = None
    """The line that names the innermost Ray task which has raised the exception."""


class ErrorReader:
    """Reads the errors in one file."""

    def __init__(self, events: FileEvents, progress: Progress, signatures: SignatureTable) -> None:
        self._events, self._progress, self._signatures = events, progress, signatures
        self._tracebacks: dict[Writer, _Traceback] = {}
        self._last_errors: dict[Writer, tuple[int, Event]] = {}
        """Each writer's last error, with the number of its last line so far."""
        self._last_writer = Writer()
        self._awaiting_detail: set[Writer] = set()
        """The writers whose last line was NCCL's `Last error:`."""
        self._chained: dict[Writer, Event] = {}
        """The exceptions during whose handling a further one is being printed."""
        self._last_uncertain: list[Event] = []
        """The last run of known errors whose tracebacks do not begin at the top of the stack."""
        self._groups: dict[Writer, TracebackGroup] = {}
        """The latest tracebacks of each writer that may be several processes."""
        self.interleaved_groups: set[TracebackGroup] = set()
        self._ignored_at = -1
        """The line that announced an exception which Python ignores."""
        self._logged_error_at = -1
        """The last line with the level ERROR, as `logger.exception` puts one before a traceback."""
        self._unproven: dict[int, tuple[Event, float | None]] = {}
        """The errors of which nothing shows that they were fatal, by `id`, with their times."""
        self.wants_lines_until = 0
        """Lines up to this number may belong to an error, whatever words they have."""

    def read_traceback_line(self, message: Message) -> bool:
        """Follow the frames of a traceback, and return whether the message was such a line."""
        text, writer = message.text.strip(), message.writer
        frame = _FRAME.search(text)
        self._add_to_group(message, frame)
        if frame:
            traceback = self._tracebacks.setdefault(writer, _Traceback(may_be_handled=False))
            _note_frame(traceback, frame)
        elif text.startswith(_CHAINED):
            if writer in self._last_errors:
                self._chained[writer] = self._last_errors[writer][1]
            self._tracebacks[writer] = _Traceback(
                may_be_handled=False, has_frames="Original" in text
            )
        elif "Traceback (most recent call last)" in text and writer not in self._awaiting_detail:
            is_logged = message.number == self._ignored_at + 1 or bool(_MILD.search(text))
            quoted = _QUOTED_RANK.search(text)
            rank = None if quoted is None else int(quoted["rank"])
            follows_log_message = message.number == self._logged_error_at + 1
            self._tracebacks[writer] = _Traceback(
                is_logged, bool(quoted), follows_log_message, rank=rank
            )
            last_error_line, _ = self._last_errors.get(writer, (-1, None))
            self._tracebacks[writer].follows_error = message.number == last_error_line + 1
            self._tracebacks[writer].logged_s = self._progress.time_of_previous_line()
        elif "ray::" in text and (task := _RAY_TASK.search(text)):
            traceback = self._tracebacks.setdefault(writer, _Traceback(may_be_handled=False))
            # Ray and Hydra leave out frames, so only a logger shows that the driver has caught it.
            is_logged = traceback.follows_log_message or bool(_MILD.search(text[: task.start()]))
            traceback.may_be_handled, traceback.has_frames = is_logged, True
            traceback.ray_task = message, task
            self._events.has_agents = True  # a task of srun is then Ray's driver, and no rank
        elif _IGNORED_EXCEPTION.match(text):
            self._ignored_at = message.number
        else:
            # Under each frame stands its source code, which may well mention errors.
            return writer in self._tracebacks and _is_source_code(message.text)
        self.wants_lines_until = message.number + CONTINUATION_LINES
        return True

    def _add_to_group(self, message: Message, frame: re.Match[str] | None) -> None:
        """Keep a line in or near a traceback, unless its label names a single process."""
        writer = message.writer
        if (writer.rank, writer.local_rank, writer.pid) != (None, None, None):
            return
        group = self._groups.get(writer)
        if group is None or message.number > group.last_line + _MAX_LINES_BETWEEN_FRAMES:
            self._groups.pop(writer, None)
            if "Traceback (most" not in message.text:
                return
            group = self._groups[writer] = TracebackGroup(message.number)
        group.add_line(message.text)
        if group.is_interleaved:
            self.interleaved_groups.add(group)
        group.chained += any(words in message.text for words in _CHAINED)
        if frame or "Error" in message.text or "Traceback" in message.text:
            group.last_line = message.number
        if frame and frame["function"] in _OUTERMOST_FUNCTIONS:
            group.outermost_frames[frame[0]] += 1

    def finish(self, last_line: int) -> list[Event]:
        """Judge the errors by how the file goes on after them. Return those that the job has
        provably survived.
        """
        for traceback in list(self._tracebacks.values()):
            if traceback.ray_task is not None:  # the file ends before the worker's exception
                message, task = traceback.ray_task
                self.read(message._replace(text=task["type"] or "RayTaskError"), is_quoted=False)
        progress, mentions = self._progress, self._progress.last_mentions
        has_many_lines = last_line > self.wants_lines_until + _LINES_OF_A_RUNNING_JOB
        many_steps_from = mentions[0] if len(mentions) == mentions.maxlen else 0
        last_step_s = progress.steps[-1].time_s if progress.steps else None
        survived = []
        for event, logged_s in self._unproven.values():
            goes_on = progress.goes_on_after(line_number(event))
            # Buffered steps can follow a fatal error, so only their times prove anything.
            if progress.has_exited_well and progress.finishes_after(line_number(event)):
                survived.append(event)
            elif goes_on and last_step_s is not None and not event.is_confirmed:
                margin_s = 0.0 if event.may_be_handled else _MIN_SURVIVAL_S
                if event.may_be_handled if logged_s is None else last_step_s > logged_s + margin_s:
                    survived.append(event)
            is_logged = event.may_be_handled or event.work is None or logged_s is not None
            is_followed = has_many_lines or many_steps_from > line_number(event)
            event.seems_survived |= is_followed or (
                goes_on and (is_logged or progress.finish is not None)
            )
        # People paste only the end of a log, so a known error there is taken as fatal although its
        # traceback lacks the outermost frames.
        uncertain = self._last_uncertain
        if uncertain and last_line - line_number(uncertain[-1]) <= CONTINUATION_LINES:
            last_step_line = progress.steps[-1].line if progress.steps else 0
            for event in uncertain:
                if event.cause_key == uncertain[-1].cause_key:
                    event.may_be_handled = last_step_line > line_number(event)
        return survived

    def end_traceback(self, writer: Writer) -> None:
        """Note that another reader has taken the exception at the end of a traceback."""
        self._tracebacks.pop(writer, None)
        self._chained.pop(writer, None)
        if group := self._groups.get(writer):
            group.awaits_exception = False

    def read(self, message: Message, is_quoted: bool) -> bool:
        """Record the error that a message reports, and return whether it is one. `is_quoted` says
        that it stands in a launcher's report of a failed process.
        """
        text = message.text.strip()
        if warning := _NCCL_WARNING.search(text):
            return self._read_nccl_warning(message, warning["text"] or warning["fatal"] or "")
        exception = _EXCEPTION.search(text)
        if exception is None and message.writer in self._tracebacks:
            exception = _ANY_EXCEPTION.match(text)
        if self._continues_error(message, exception):
            return True
        if exception and (exception.start() == 0 or ": " in exception[0]):
            return self._read_exception(message, exception, is_quoted)
        return self._read_other_line(message, text)

    def _continues_error(self, message: Message, exception: re.Match[str] | None) -> bool:
        """If the message is a further line of an error, let it refine that, and return True."""
        writer = message.writer
        if writer.rank is None and writer.pid is None:
            # Of a C++ message, only the first line has PyTorch's prefix.
            same_labels = (
                self._last_writer._replace(rank=None, pid=None, host=writer.host) == writer
            )
            writer = self._last_writer if same_labels else writer
        number, event = self._last_errors.get(writer, (-CONTINUATION_LINES, None))
        is_near = message.number - number <= CONTINUATION_LINES or message.is_uncaught
        if event is None or not is_near or writer in self._tracebacks:
            return False
        text = _LOGGER_PREFIX.sub("", message.text).strip()
        is_nccl_detail = text.startswith(("nccl", "Last error"))
        is_new_exception = exception is not None and exception.start() == 0
        if not (is_nccl_detail or (writer in self._awaiting_detail and not is_new_exception)):
            return False
        self._last_errors[writer] = message.number, event
        is_last_error = writer in self._awaiting_detail and not is_nccl_detail
        if text.endswith("Last error:"):
            self._awaiting_detail.add(writer)
        else:
            self._awaiting_detail.discard(writer)
        known = self._signatures.recognize(text, True)
        is_error = known is not None and known.signature.role != "harmless"
        if known and is_error and known.position <= (event.recognized or known).position:
            _classify(event, known)
            event.line = message.line
        elif known is None and text and is_last_error and event.has_signature("nccl-error"):
            # NCCL's own words say more than its code, even if no signature explains them.
            event.what += f' after the error "{text[:_MAX_CAUSE_CHARACTERS]}"'
            event.line = message.line
        return True

    def _read_exception(self, message: Message, exception: re.Match[str], is_quoted: bool) -> bool:
        """Record the last line of a traceback, or a line that looks like one."""
        writer, text = message.writer, first_exception(exception[0])
        traceback = self._tracebacks.pop(writer, None)
        repeats = _RAY_REPEATS.search(text)
        text = text[: repeats.start()] if repeats else text
        event = message.event(EventKind.FAILED, text[:_MAX_CAUSE_CHARACTERS])
        event.copies = int(repeats["count"]) if repeats else 1
        event.advice, event.is_quoted = "Read the rank's traceback.", is_quoted
        if known := self._signatures.recognize(text, "NCCL" in text):
            if known.signature.role == "harmless":
                return True
            _classify(event, known)
        if event.has_signature("gpu-memory") and (gpu := _GPU_INDEX.search(text)):
            event.gpu_index = int(gpu["index"])
        prefix = message.text.strip()[: exception.start()]
        event.is_confirmed = message.is_uncaught or is_quoted or bool(_FATAL.search(prefix + text))
        if not event.is_confirmed:
            # Behind a logger's prefix, only an error that a signature knows is taken seriously.
            is_logged = bool(prefix) and (known is None or bool(_MILD.search(prefix)))
            event.may_be_handled = is_logged or (traceback is not None and traceback.may_be_handled)
            event.seems_survived = not known and bool(traceback and traceback.follows_log_message)
            logged_s = traceback.logged_s if traceback else None
            self._unproven[id(event)] = event, event.time_s or logged_s
        if event.is_from_terminal:  # a program that catches Ctrl-C does so to shut down
            event.may_be_handled, event.is_confirmed = False, True
        if traceback is not None and traceback.rank is not None:
            event.rank = traceback.rank
        if traceback is not None and traceback.ray_task is not None:
            task = traceback.ray_task[1]
            event.pid, event.host = int(task["pid"]), task["address"]
        if traceback is not None and traceback.call_site:
            event.work = Work(operation=traceback.operation, call_site=traceback.call_site)
            if event.kind is EventKind.TIMED_OUT and traceback.operation and not event.missing:
                event.what = f"{traceback.operation} at {traceback.call_site}"
            elif known is None:
                place = traceback.own_frame or traceback.call_site
                event.advice = f"Look at {place} and at the rest of the traceback."
        if traceback is not None and traceback.launcher:
            event.launcher = traceback.launcher
            self._events.has_agents = True  # a task of srun is then the launcher, and no rank
            if known is None:
                event.advice = "Check the Python environment in which the launcher runs."
        if event.may_be_handled and known is not None and not prefix:
            # A process that catches an error again and again prints something else in between.
            if not (traceback and traceback.follows_error):
                self._last_uncertain.clear()
            self._last_uncertain.append(event)
        if (earlier := self._chained.pop(writer, None)) is not None:
            event = _join_chain(earlier, event)
        self._add(message._replace(text=prefix + text), event, is_new=event is not earlier)
        if _announces_traceback(event):
            self._chained[writer] = event
        return True

    def _read_nccl_warning(self, message: Message, text: str) -> bool:
        known = self._signatures.recognize(text, True)
        if known is None:
            if "magic" not in text:  # NCCL drops an unexpected client, and goes on
                self._events.note_unexplained(message.line)
        elif known.signature.role != "harmless":
            event = message.event(EventKind.FAILED, text)
            _classify(event, known)
            event.is_confirmed = False
            self._unproven[id(event)] = event, event.time_s
            self._add(message, event)
        return True

    def _read_other_line(self, message: Message, text: str) -> bool:
        """Read a line that is no exception: a message of C++ code, of the kernel or of Slurm."""
        fatal = _FATAL.search(text)
        known = self._signatures.recognize(text, fatal is not None and "NCCL" in text)
        if known is None and fatal is None and len(text) > MAX_SEARCHED_CHARACTERS:
            # The message may have been written behind an unfinished line.
            text = text[-MAX_QUOTED_CHARACTERS:]
            message = message._replace(whole_line=text)
            known = self._signatures.recognize(text, False)
        if known is not None and known.signature.role == "harmless":
            return False
        if known is None and fatal is None:
            if _LOOKS_LIKE_ERROR.search(text):
                self._events.note_unexplained(message.line)
                if "ERROR" in text:
                    self._logged_error_at = message.number
                return True
            return False
        what = text if fatal is None else fatal[fatal.lastindex or 0]
        event = message.event(EventKind.FAILED, what[:_MAX_CAUSE_CHARACTERS])
        if known is not None:
            _classify(event, known)
        # A message that no signature knows may be the cut-off beginning of a victim's.
        is_final = fatal is not None or message.is_uncaught or event.pid is not None
        event.is_confirmed = is_final and known is not None
        # Launchers report the signal that ends them as a mere warning.
        is_signal = event.has_signature("hangup") or event.has_signature("cancelled")
        event.may_be_handled = fatal is None and not is_signal and bool(_MILD.search(text))
        event.is_from_kernel = KERNEL_MESSAGE.search(message.whole_line) is not None
        if kernel := _KERNEL_HOST.search(message.whole_line):
            event.host = kernel["host"]
        if cancelled := _SLURM_TIME.search(text):
            event.time_s = find_time(cancelled["time"])
        if event.kind is EventKind.STOPPED:
            event.is_confirmed = True
        elif fatal is None and not (message.is_uncaught or event.is_from_kernel):
            self._unproven[id(event)] = event, event.time_s
        self._add(message, event)
        return True

    def _add(self, message: Message, event: Event, is_new: bool = True) -> None:
        if is_new:
            is_about_job = event.kind is EventKind.STOPPED or (
                event.kind is EventKind.KILLED and event.pid is None
            )
            # What the scheduler says about a job or a host is not about the task that prints it.
            writer = with_group(message)[0]._replace(
                task=None if is_about_job else message.writer.task
            )
            self._unproven.pop(id(self._events.add(writer, event)), None)
        if group := self._groups.get(message.writer):
            group.add_error(event, message.text)
        self._last_errors[message.writer] = message.number, event
        self._last_writer = message.writer
        self.wants_lines_until = message.number + CONTINUATION_LINES


def _is_source_code(text: str) -> bool:
    """Return whether a line within a traceback is code, and not its exception. Launchers indent the
    tracebacks that they quote, so indentation alone does not tell.
    """
    return text.startswith(("  ", "\t")) and not _EXCEPTION.match(text.strip())


def _note_frame(traceback: _Traceback, frame: re.Match[str]) -> None:
    if not traceback.has_frames and frame["function"] not in _OUTERMOST_FUNCTIONS:
        traceback.may_be_handled = True  # it was caught before it reached the top of the stack
    traceback.has_frames = True
    file = frame["file"]
    _note_launcher(traceback, file, frame["function"])
    if "/torch/" not in file and not file.startswith("<"):
        traceback.call_site, traceback.operation = f"{file}:{frame['line']}", ""
        if not _LIBRARY_FILE.search(file):
            traceback.own_frame = traceback.call_site
    elif file.endswith("distributed_c10d.py") and not traceback.operation:
        traceback.operation = frame["function"]


def _note_launcher(traceback: _Traceback, file: str, function: str) -> None:
    if command := _LAUNCHER_COMMAND.search(file):
        traceback.launcher = command["name"]
    elif traceback.last_function == "_get_module_details" and file.endswith("/torch/__init__.py"):
        traceback.launcher = "torchrun"  # as `python -m torch.distributed.run`
    elif function in _LAUNCHER_MAIN:
        traceback.launcher = ""
    traceback.last_function = function


def _classify(event: Event, known: Recognized) -> None:
    """Give an event the meaning of the signature that its message has matched."""
    fields = known.fields
    event.kind, event.what = _KIND_BY_ROLE[known.signature.role], known.cause
    event.recognized, event.advice = known, known.advice
    event.peer, event.bus = fields.get("peer", event.peer), fields.get("bus", "")
    event.host = fields.get("host", event.host)
    event.missing = parse_ranks(fields.get("missing", ""))
    event.pid = _number(fields.get("pid", ""), default=event.pid)
    event.rank = _number(fields.get("rank", ""), default=event.rank)


def _number(text: str, default: int | None) -> int | None:
    return int(text) if re.fullmatch(r"\d{1,9}", text) else default


def _announces_traceback(event: Event) -> bool:
    """Return whether a known error only introduces the traceback that has the details."""
    known = event.recognized
    return known is not None and "traceback" in known.fields and event.what == known.cause


def _join_chain(first: Event, last: Event) -> Event:
    """Return the event for an exception `last` that was raised while `first` was handled. The
    first is kept and updated, unless the process went from an error of its own on to waiting.
    """
    if first.recognized is not None and "traceback" in first.recognized.fields:
        first.what += f" ({last.what})" if _announces_traceback(first) else ""
        return first
    first.is_confirmed, first.may_be_handled = last.is_confirmed, last.may_be_handled
    first.launcher = last.launcher
    first.pid, first.host = last.pid or first.pid, last.host or first.host
    if first.kind is EventKind.FAILED and first.recognized is None:
        if last.kind is not EventKind.FAILED:
            # The first may be an ordinary step of a fallback, or the cause of a wait in `finally`.
            first.is_confirmed = False
            return last
        # The last exception may be a wrapper or a broken handler, so the first one is named too.
        original = first.what.rpartition(_RAISED_AFTER)[2]
        is_new = last.recognized is None and original.partition(": ")[2] not in last.what
        first.what = f"{last.what.rstrip('.')}{_RAISED_AFTER}{original}" if is_new else last.what
        first.advice, first.recognized = last.advice, last.recognized
        first.line = last.line
    return first
