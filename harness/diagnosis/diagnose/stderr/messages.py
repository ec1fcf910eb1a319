"""Splits a line into its message and what launchers and loggers put in front of it."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from emucoll.harness.diagnosis.diagnose.clock import find_time
from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.flight_recorder import DEFAULT_GROUP
from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.spec.user_text import normalize_text

MAX_QUOTED_CHARACTERS = 400
"""The most characters of a line that are kept for the answer."""
TIME_WINDOW = 160
"""How far into a line its time stamp may stand. A later time is part of the message."""
_ANSI_ESCAPES = re.compile(r"\x1b\[[0-9;]*[mKA]")
"""Matches colours, and the cursor movements of progress bars."""
_GLUED_MESSAGE = re.compile(r"(?<![\s:])(?=\[rank\d{1,7}\]:|\[E ProcessGroupNCCL)")
"""Matches where a rank began to write in the middle of another line, such as a progress bar."""
_GLUED_TO_EXCEPTION = re.compile(
    r"(\[rank\d{1,7}\]: [\w.]*(?:Error|Exception): .*?)(?=\[rank\d+\]: )"
)
"""Matches a rank's exception if another rank's follows it. A blank may stand between them."""
_SLURM_MESSAGE = re.compile(r"(?:slurmstepd[\w.-]{0,80}:|srun:|\[[\d-]{10}T[\d:.]{8,15}\]) error: ")
_LABEL = re.compile(
    r" ?\[rank ?(?P<rank>\d{1,7})\]:"  # PyTorch; torchrun's --tee too, if the role is `rank`
    # torchrun's --tee: `[default3]:`, or with a template `[gpu7:3]:`
    r"|\[(?:[a-z_]{1,30}|(?P<agent_host>[\w.-]{1,80}):)(?P<local_rank>\d{1,3})\]:"
    r"|\[(?:[\w.@-]*\d,)?(?P<task>\d{1,7})\]<std(?:out|err)>:"  # mpirun
    r"| {0,6}(?P<srun_task>\d{1,7}):(?: |$)"
    r"|\([^()]{0,80}pid=(?P<pid>\d{1,9})(?:, ip=(?P<address>[\d.]+))?[^()]{0,40}\) "  # Ray, vLLM
    r"|\(raylet[^()]{0,40}\) "  # Ray labels only the first line of such a message
    r"|(?P<host>(?=[\w.-]*\d)[a-z\d][\w.-]{1,80})(?:: | +\| )"  # pdsh, docker compose
    r"|\[(?:pod/)?(?P<pod>[\w.-]+)[/ ][a-z][\w-]*\] "  # kubectl
    r"|\[?\d{4}[-/]\d\d[-/]\d\d[T ]\d\d:\d\d:\d\d[\d.,]*(?:Z|[+-]\d\d:?\d\d)?\]?:?\s"
    r"(?:std\w+ [FP] )?"  # a time, and what containerd adds to it
)
_NCCL_WRITER = re.compile(r"(?<![\w.-])(?P<host>[\w.-]{0,255}):(?P<pid>\d{1,9}):\d{1,9} \[-?\d+\]")
_LIBRARY_WRITER = re.compile(
    r"\[(?P<host>[\w.-]{1,255}):(?P<pid>\d{1,9})(?: *:\d+:\d+\]|\] (?=Signal: ))"
    r"|:\d:[^\[]{1,120}\[pid:(?P<hsa_pid>\d{1,9}) tid:"
)
"""Matches how UCX, Open MPI and ROCm's runtime name a process."""
_GROUP_RANK = re.compile(
    r"\[(?:PG (?:ID \d+ PG GUID )?(?P<group>[^\s(\]]{1,80}) ?"
    r"(?:\((?P<description>[^)]{0,200})\))? )?Rank (?P<rank>\d{1,7})\]"
)


class Writer(NamedTuple):
    """What a line says about the process that wrote it. Only `rank` is known to be global."""

    rank: int | None = None
    local_rank: int | None = None
    task: int | None = None
    """The number that srun or mpirun gave it. With torchrun in between, a task has many ranks."""
    host: str = ""
    pid: int | None = None
    group_rank: int | None = None
    """The rank in a process group that may be the default one."""


NOBODY = Writer()


class Message(NamedTuple):
    """One process's part of a line."""

    writer: Writer
    text: str
    """The line without the labels of launchers."""
    whole_line: str
    file: str
    number: int
    is_uncaught: bool
    """Whether it has the prefix `[rank3]: `, which PyTorch gives to uncaught exceptions."""

    @property
    def time_s(self) -> float | None:
        """The time that the line prints."""
        return find_time(self.whole_line[:TIME_WINDOW])

    @property
    def line(self) -> SourceLine:
        """The line, for quoting."""
        return SourceLine(self.file, self.number, self.whole_line[:MAX_QUOTED_CHARACTERS].strip())

    def event(self, kind: EventKind, what: str) -> Event:
        """Return an event with this message's line and time."""
        event = Event(kind=kind, what=what, time_s=self.time_s, line=self.line)
        event.has_local_rank = self.writer.local_rank is not None
        return event


def split_line(file: str, number: int, line: str) -> Iterator[Message]:
    """Yield the messages in a line. There are several if processes wrote at the same time."""
    if "\x1b" in line:
        line = _ANSI_ESCAPES.sub("", line)
    line = normalize_text(line)
    for part in _split_glued(line) if _may_be_glued(line) else (line,):
        if not part:
            continue
        message = _parse_labels(file, number, part)
        # Slurm writes its own messages behind a line that a rank has not finished.
        if " error: " in part and (slurm := _SLURM_MESSAGE.search(message.text, 1)):
            yield _parse_labels(file, number, part[: slurm.start() - len(message.text)])
            message = _parse_labels(file, number, message.text[slurm.start() :])
        yield message


def _split_glued(line: str) -> list[str]:
    broken = _GLUED_TO_EXCEPTION.sub("\\1\0", line)
    return [part for piece in broken.split("\0") for part in _GLUED_MESSAGE.split(piece)]


def _may_be_glued(line: str) -> bool:
    return line.find("[rank", 1) > 0 or line.count("[E ProcessGroupNCCL") > 1


def _parse_labels(file: str, number: int, line: str) -> Message:
    rank = local_rank = task = pid = None
    host, position, is_uncaught = "", 0, False
    while label := _LABEL.match(line, position) or _label_behind_unknown_prefix(line, position):
        position = label.end()
        if label["rank"]:
            # In `[rank0]:[rank8]:` the first is torchrun's label, which has the local rank.
            local_rank, rank = local_rank if rank is None else rank, int(label["rank"])
            is_uncaught = line.startswith(" ", position)
        elif label["local_rank"]:
            local_rank, host = int(label["local_rank"]), label["agent_host"] or host
        elif digits := label["task"] or label["srun_task"]:
            task = int(digits)
        elif label["pid"]:
            pid, host = int(label["pid"]), label["address"] or host
        else:
            host = label["host"] or label["pod"] or host
    text = line[position + is_uncaught :]
    is_from_nccl = " NCCL WARN" in text or " NCCL INFO" in text or " NCCL ERROR" in text
    if is_from_nccl and (nccl := _NCCL_WRITER.search(text)):
        host, pid = nccl["host"], int(nccl["pid"])
    elif library := _LIBRARY_WRITER.match(text):
        host, pid = library["host"] or host, int(library["pid"] or library["hsa_pid"])
    return Message(Writer(rank, local_rank, task, host, pid), text, line, file, number, is_uncaught)


def _label_behind_unknown_prefix(line: str, position: int) -> re.Match[str] | None:
    """Find PyTorch's `[rank3]:` behind a prefix of a form that is not known here."""
    start = line.find("[rank", position, position + TIME_WINDOW)
    label = _LABEL.match(line, start) if start >= 0 else None
    return label if label and label["rank"] else None


def with_group(message: Message) -> tuple[Writer, str]:
    """Read the prefix of PyTorch's NCCL backend, such as `[PG ID 2 PG GUID 7(tp) Rank 1]`. Return
    the writer with what that adds, and the group's name, which is empty if the prefix has none.
    """
    writer = message.writer
    if "Rank " not in message.text or not (prefix := _GROUP_RANK.search(message.text)):
        return writer, ""
    name, description, group_rank = (
        prefix["group"] or "",
        prefix["description"],
        int(prefix["rank"]),
    )
    if name == "0" or description == DEFAULT_GROUP:
        # This outranks a single `[rank0]:`, which may be torchrun's label.
        return writer._replace(rank=group_rank), DEFAULT_GROUP
    if name:
        suffix = f" ({description})" if description not in (None, "", "undefined") else ""
        return writer, f"process group {name}{suffix}"
    return writer._replace(group_rank=group_rank), ""
