"""The one model of evidence: what happened to a rank, as any source reports it.

Readers turn stderr, NCCL's logs, dumps and RAS into events. `rules` separates the first cause from
its victims, and the states of the ranks and the timeline come from the same events.
"""

import re
from enum import Enum
from typing import NamedTuple

import msgspec

from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.diagnosis.signatures import Recognized

_COMPARED_CHARACTERS = 80
_TERMINAL_SIGNAL = re.compile(
    r"KeyboardInterrupt|SIGINT|SIGHUP|Hangup|Ctrl-C|signal: (?:[12]\b|Interrupt)|\b[12] death"
)
_VARYING = re.compile(r"0x[\da-f]+|(?<!Xid )\b\d+|(?<=[_a-z])\d+|(?<=/tmp)\w+")


class EventKind(Enum):
    """What a source says about a rank."""

    FAILED = "failed"
    """It had an error of its own, such as an exception or a fault of its GPU."""
    KILLED = "killed"
    """Something outside the job ended it, such as the OOM killer, or it is known to be dead."""
    MISMATCH = "mismatch"
    """It noticed that a peer's call does not fit its own. Either of them may be wrong."""
    STALLED = "stalled"
    """It is alive, and reports that it makes no progress for a reason other than a peer."""
    WAITS = "waits"
    """It was last seen waiting in a collective or an initialization."""
    TIMED_OUT = "timed-out"
    """It waited for others until a timeout. Whatever happens to it afterwards is a consequence."""
    PROGRESS = "progress"
    """It has enqueued and completed so many collectives, and is not known to wait."""
    LOST_PEER = "lost-peer"
    """Its connection to another rank broke, or it gave up because another rank did."""
    EXITED = "exited"
    """Its launcher saw it end with an exit code or SIGABRT, which alone does not tell why."""
    STOPPED = "stopped"
    """Its launcher or the scheduler ended it."""


class Work(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A rank's position among the calls of a process group, from its watchdog or its traceback."""

    group: str = ""
    """The name of the process group. It is empty if the message names none."""
    number: int | None = None
    """The sequence number of the call that timed out."""
    operation: str = ""
    elements: int | None = None
    enqueued: int | None = None
    completed: int | None = None
    group_rank: int | None = None
    """The rank's number in a group that is not the default one."""
    call_site: str = ""
    """The file and line in the user's code."""


class Headcount(NamedTuple):
    """How many ranks had come to a wait at the store when it timed out."""

    arrived: int
    expected: int


class BlockedTask(msgspec.Struct):
    """A task that the kernel has reported as blocked in a system call."""

    name: str
    pid: int
    lines: list[SourceLine]
    place: str | None = None
    """The file system or the driver in its call trace."""


class Event(msgspec.Struct, gc=False, kw_only=True):
    """One thing that happened to a rank. Many messages name only a process or a host; `rank` is
    filled in later if another source knows it.
    """

    kind: EventKind
    what: str
    """A phrase without the rank, such as `CUDA out of memory` or `all_reduce #7 of process group
    0`. It should be equal for ranks in the same situation, since reports group them by it.
    """
    rank: int | None = None
    """The rank in the whole job."""
    host: str = ""
    pid: int | None = None
    bus: str = ""
    """The PCI address of the GPU, by which the kernel's messages name it."""
    gpu_index: int | None = None
    """The number of the GPU among those that the process can see."""
    has_local_rank: bool = False
    """True if the launcher has labelled the line with the process's number on its host."""
    time_s: float | None = None
    """When it happened, as `clock` counts it. For WAITS it is when the wait began."""
    waited_s: float = 0.0
    """For TIMED_OUT, how long the rank had waited."""
    line: SourceLine | None = None
    peer: str = ""
    """The host or address that the rank lost, or the rank whose call does not fit."""
    missing: tuple[int, ...] = ()
    """The ranks that the message says did not come."""
    headcount: Headcount | None = None
    work: Work | None = None
    exit_code: int | None = None
    """As Python reports it: a signal is negative."""
    is_first_of_host: bool = False
    """True if torchrun calls this exit the root cause."""
    recognized: Recognized | None = None
    """The signature that the message has matched."""
    advice: str | None = None
    is_confirmed: bool = True
    """False if nothing proves that the error ended the process, or if its rank is a guess."""
    may_be_handled: bool = False
    """True if the message looks like one that a program logs and survives."""
    seems_survived: bool = False
    """True if a logger announced the error, or ordinary output follows it. It then counts as
    handled unless something else shows that the job has failed.
    """
    copies: int = 1
    """How many processes the line stands for. Ray prints only one of several equal lines."""
    last_message: SourceLine | None = None
    """For an exit, the last output before the launcher's lines that may tell why."""
    launcher: str = ""
    """The launcher, such as `torchrun`, if it had this error itself before it started any rank."""
    is_from_kernel: bool = False
    """True for a line of the kernel's log, which also has other jobs' problems."""
    is_quoted: bool = False
    """True if it stands in a launcher's report of a failed process."""
    is_reported_by_peer: bool = False
    """True if another rank's message reports it, so that this rank's own log may be missing."""

    @property
    def cause_key(self) -> str:
        """What is equal for ranks that fail alike. An exception's text often has the rank's number,
        that of its file or sample, or an address. Its end may be another process's text.
        """
        return self.what if self.exit_code else _VARYING.sub("", self.what)[:_COMPARED_CHARACTERS]

    @property
    def is_from_terminal(self) -> bool:
        """Whether it reports SIGINT or SIGHUP. Launchers clean up after a failure with SIGTERM and
        SIGKILL, so these two signals come from a user.
        """
        if self.kind is not EventKind.STOPPED or self.line is None:
            return False
        return _TERMINAL_SIGNAL.search(f"{self.what} {self.line.text}") is not None

    def has_signature(self, name: str) -> bool:
        """Return whether the message has matched the signature with this name."""
        return self.recognized is not None and self.recognized.signature.name == name

    def precedes(self, other: Event) -> bool:
        """Return whether this event is known to have come first, by time or by place in a file."""
        first_s, second_s = self.time_s, other.time_s
        # Launchers print whole seconds, so closer times prove nothing.
        if first_s is not None and second_s is not None and abs(first_s - second_s) >= 1:
            return first_s < second_s
        if self.line is None or other.line is None or self.line.file != other.line.file:
            return False
        return (self.line.line or 0) < (other.line.line or 0)
