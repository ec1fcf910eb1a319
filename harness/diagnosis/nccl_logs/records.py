"""The records into which the lines of an NCCL log are parsed. The analysis sees only these.

A record holds only what is in the log. Its origin is the thread that wrote the line: a thread has a
single origin, even if its host name was torn or joined to other text in some lines.
"""

from dataclasses import dataclass
from typing import Literal, TypeAlias

import msgspec

INIT_RESOLUTION_S = 0.005
"""The rounding error of `Init timings` in seconds, since they have two decimals."""
BOOTSTRAP_RESOLUTION_S = 0.0000005
"""The rounding error of `Bootstrap timings` in seconds, since they have six decimals."""

INIT_PARTS = ("kernels", "bootstrap", "allgathers", "topo", "graphs", "connections", "rest")
"""The parts that `Init timings` have in every version. NCCL 2.23 added `alloc` after `kernels`."""
BOOTSTRAP_PARTS = ("create", "send", "recv", "ring", "delay")
"""The parts of `Bootstrap timings`."""


class Origin(msgspec.Struct, frozen=True, gc=False):
    """The thread that wrote a line."""

    tag: str
    """How the launcher labels the process, such as `[rank3]`."""
    host: str
    """The host's name; empty where the launcher cuts it off."""
    pid: int
    tid: int
    """The thread id; 0 where a line names no thread."""


UNKNOWN_ORIGIN = Origin("", "", 0, 0)
"""Stands for the thread of a line whose beginning was lost."""


class Version(msgspec.Struct, frozen=True, gc=False):
    """The library's version as a process prints it. `origin` is None for the line without a prefix
    that NCCL up to 2.22 writes.
    """

    origin: Origin | None
    library: Literal["NCCL", "RCCL"]
    version: str


class InitLine(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A line Init START or Init COMPLETE."""

    origin: Origin
    stage: Literal["START", "COMPLETE"] | None
    """None if the line was torn before this word."""
    function: str | None
    comm: str
    """The address of the communicator in the process's memory."""
    rank: int
    nranks: int
    comm_id: str | None = None
    """The communicator's id, which is the same on all ranks."""
    cuda_dev: int | None = None
    nvml_dev: int | None = None
    parent: str | None = None
    """The address of the communicator that this one was split, shrunk or grown from. The fields
    that follow only exist in this case.
    """
    child_count: int | None = None
    color: int | None = None
    key: int | None = None
    description: str | None = None
    """The communicator's name, which only NCCLX prints."""
    bus_id: int | None = None
    """The GPU's PCI address, whose hexadecimal digits are domain, bus, device and function."""


class Topology(msgspec.Struct, frozen=True, gc=False):
    """The number of nodes that NCCL counts, which may differ from the number of host names."""

    origin: Origin
    comm: str
    rank: int
    nranks: int
    nodes: int


class InitTimings(msgspec.Struct, frozen=True, gc=False):
    """The durations of an initialization's parts, in seconds."""

    origin: Origin
    function: str | None
    rank: int
    nranks: int
    total: float | None
    """The whole duration; None if the line was torn before it."""
    parts: dict[str, float]
    """The durations by name; incomplete if the line was torn."""
    intact: bool = True
    """False if the line was torn."""


class BootstrapTimings(msgspec.Struct, frozen=True, gc=False):
    """The durations of a bootstrap's parts, in seconds. The line names no rank, so only its thread
    shows which rank it belongs to.
    """

    origin: Origin
    total: float | None
    """The whole duration; None if the line was torn before it."""
    parts: dict[str, float]
    """The durations by name; incomplete if the line was torn."""
    intact: bool = True
    """False if the line was torn."""


class Warn(msgspec.Struct, frozen=True, gc=False):
    """A warning or an error that NCCL prints.

    ATTN (since 2.32) deserves a look but is no error. DIAG (since 2.31) is a result of
    NCCL_RUN_DIAGNOSTICS; harmless ones begin with [OK] or [INFO]. FATAL is RCCL's [FATAL ERROR],
    and what NCCLX calls ERROR, CRITICAL or FATAL.
    """

    origin: Origin
    where: str | None
    """The file and line in NCCL's source."""
    text: str
    level: Literal["WARN", "ATTN", "DIAG", "FATAL"] = "WARN"
    more: int = 0
    """The number of further warnings of the same source that were only counted."""
    line: int = 0
    """The number of its line in the log."""


class ProcessSeen(msgspec.Struct, frozen=True, gc=False):
    """Marks the first line of a process, of whatever kind: it proves that the process exists."""

    origin: Origin


class StepReached(msgspec.Struct, frozen=True, gc=False):
    """A step that an initialization reached after its topology was known: its thread is connecting,
    or has connected.
    """

    origin: Origin
    step: Literal["connecting", "connected"]


class ChannelCount(msgspec.Struct, frozen=True, gc=False):
    """The number of channels for collectives of the communicator that a thread initializes."""

    origin: Origin
    count: int


class InitCalled(msgspec.Struct, frozen=True, gc=False):
    """A line `Comm config …` or `Using network …`, which show that NCCL was asked for a
    communicator. They can be the only trace of a wait: in a split Init START follows once all ranks
    have given a color, and up to NCCL 2.22 it always follows the bootstrap.
    """

    origin: Origin
    line: int


class StartPlace(msgspec.Struct, frozen=True, gc=False):
    """Where an Init START stands in its log."""

    line: int
    stamp: str
    """Its date and time as they are printed; empty if it has none."""


class LoggedCalls(msgspec.Struct, gc=False):
    """The collectives that a rank has called on a communicator, which NCCL_DEBUG_SUBSYS=COLL logs.
    The lines are counted, since in some releases their `opCount` stays 0 within a host.
    """

    counts: dict[str, int]
    """The number of calls by operation, such as `AllReduce`."""
    last_line: int = 0


Timings: TypeAlias = InitTimings | BootstrapTimings
InitRecord: TypeAlias = InitLine | Topology | Timings
"""A record with the numbers of an initialization."""
Record: TypeAlias = (
    Version | InitRecord | Warn | ProcessSeen | StepReached | InitCalled | ChannelCount
)


@dataclass(slots=True)
class LineCounts:
    """The numbers of lines that a source held, by kind."""

    lines: int = 0
    nccl_lines: int = 0
    init_lines: int = 0
    """Lines Init START and Init COMPLETE."""
    init_timings: int = 0
    bootstrap_timings: int = 0
    torn: int = 0
    """Lines of these kinds that were cut off."""
    rejoined: int = 0
    """Torn lines whose end was found and joined to them."""
    damaged: int = 0
    """Timings lines that were dropped: their parts contradict their total, they may belong to
    another line, or their thread is unknown.
    """
    folded: int = 0
    """Lines that Ray's log deduplication left out."""
