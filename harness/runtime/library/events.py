"""What is asked of a real rank's process, and what it reports. `standin/` writes most of these
events, as lines of JSON; `processes` adds `Started`, `Exited` and `Log`.
"""

from typing import TypeAlias

import msgspec

ROOT = "root"
"""The name of the process that makes unique ids, and so runs NCCL's root threads."""


def rank_name(rank: int) -> str:
    """Return the name of a rank's process."""
    return f"rank {rank}"


def rank_of(name: str) -> int | None:
    """Return the rank of a process; None for the root."""
    return None if name == ROOT else int(name.removeprefix("rank "))


class _Request(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The base of what the controller asks."""


class Start(_Request, frozen=True, kw_only=True):
    """Start the process, on an emulated host and one of its GPUs."""

    host: str
    device: int
    variables: dict[str, str] = {}
    """Variables that only this process has."""


class LibraryCall(_Request, frozen=True, kw_only=True):
    """Pass one of the requests that `standin/rank.c` lists."""

    line: str


class AskState(_Request, frozen=True, kw_only=True):
    """Have the process answer with `State`, and write its stack to its log."""

    with_stack: bool = True


class ReadLog(_Request, frozen=True, kw_only=True):
    """Answer with `Log`."""


Request: TypeAlias = Start | LibraryCall | AskState | ReadLog


class _Event(msgspec.Struct, frozen=True, kw_only=True, tag_field="event"):
    """The base of what a process reports."""


class Started(_Event, frozen=True, kw_only=True, tag="started"):
    """The process exists."""

    pid: int


class Loaded(_Event, frozen=True, kw_only=True, tag="loaded"):
    """The library is loaded. `version` is that of ncclGetVersion."""

    version: int


class LoadFailed(_Event, frozen=True, kw_only=True, tag="load-failed"):
    """The process could not be started, or the library or one of its functions not be loaded."""

    reason: str


class Returned(_Event, frozen=True, kw_only=True, tag="returned"):
    """A function of NCCL has returned `result`, an ncclResult_t."""

    result: int
    seconds: float = 0.0
    unique_id: str = ""


class Timers(_Event, frozen=True, kw_only=True, tag="timers"):
    """NCCL's line `Init timings`, with six decimals."""

    line: str
    is_cpu: bool


class Usage(_Event, frozen=True, kw_only=True, tag="usage"):
    """What a process has used since its start. Traffic is what it has sent over TCP."""

    cpu_s: float
    peak_rss_bytes: int
    device_bytes: int
    messages: int
    bytes: int
    connections: int
    largest_direct_bytes: int
    """The largest message that has not gone round the ring, but straight to a peer."""
    to_next: list[tuple[int, int]]
    to_previous: list[tuple[int, int]]
    """The messages to each ring neighbour, in order, as pairs of a size and a count."""
    has_lost_framing: bool
    """Whether some messages did not follow their lengths, so that they were miscounted."""
    has_doubling_messages: bool
    """Whether messages have doubled in size, as in a logarithmic AllGather."""
    calls: dict[str, int]
    """The calls of the stand-in, by function."""


class State(_Event, frozen=True, kw_only=True, tag="state"):
    """The answer to `AskState`."""

    waits_for_socket: bool


class SharedMemory(_Event, frozen=True, kw_only=True, tag="shared-memory"):
    """NCCL has created a file in /dev/shm."""

    path: str


class DialedImpersonated(_Event, frozen=True, kw_only=True, tag="dialed-impersonated"):
    """The rank connects to an impersonated rank that is not its ring neighbour."""


class MissingFunction(_Event, frozen=True, kw_only=True, tag="missing-function"):
    """The library has called a function that neither it nor the stand-in defines."""

    function: str


class Exited(_Event, frozen=True, kw_only=True, tag="exited"):
    """The process has ended. A negative code is the number of a signal."""

    code: int


class Log(_Event, frozen=True, kw_only=True, tag="log"):
    """What the process has written to stdout and stderr."""

    text: str


Event: TypeAlias = (
    Started
    | Loaded
    | LoadFailed
    | Returned
    | Timers
    | Usage
    | State
    | SharedMemory
    | DialedImpersonated
    | MissingFunction
    | Exited
    | Log
)
decode_event = msgspec.json.Decoder(Event).decode
decode_request = msgspec.json.Decoder(Request).decode
