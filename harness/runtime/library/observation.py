"""Everything that the controller has seen of a run with a real library."""

from typing import Literal, TypeAlias

import msgspec

from emucoll.harness.results.library import LibraryAllGather
from emucoll.harness.runtime.library import events

FailureKind: TypeAlias = Literal[
    "not-loaded",
    "missing-function",
    "error",
    "exit",
    "deadline",
    "idle",
    "not-impersonated",
    "wrong-data",
    "wrong-result",
    "cut-off-rank",
    "host-lost",
    "impersonator",
    "interrupted",
]


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """What has ended a run early."""

    kind: FailureKind
    process: str | None = None
    detail: str = ""
    code: int = 0
    """The ncclResult_t of an `error`, or the code of an `exit`."""


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """The creation of the first communicator, or of one kind of groups."""

    seconds: float
    """From the first request to the last answer."""
    rank_seconds: dict[str, float]
    usage: dict[str, events.Usage]
    """What each process has used by the end of the stage."""


class Observation(msgspec.Struct, kw_only=True):
    """All dictionaries are by the name of a process."""

    version: int | None = None
    pids: dict[str, int] = {}
    idle_usage: dict[str, events.Usage] = {}
    """What each process has used with the library loaded, before any call."""
    stages: list[Stage] = []
    timers: dict[str, events.Timers] = {}
    """The timers of the first communicator."""
    logs: dict[str, str] = {}
    streamed: list[LibraryAllGather] = []
    """With `--real one`, the AllGathers of the first communicator as the impersonator saw them."""
    has_gathered: bool = False
    """With `--real one`, whether the first AllGather was complete. The library has then formed its
    ring, so a failure may lie in code that `--real bootstrap` does not reach.
    """
    is_gathering: bool = False
    """With `--real one`, whether the run ended within an AllGather."""
    irregular_fields: set[tuple[int, int]] = set()
    """With `--real one`, the counts and indexes that the real rank's host has otherwise than the
    sample hosts suggest. Each is the number of an AllGather and an offset in its record.
    """
    has_other_trees: bool = False
    """With `--real one`, whether the library links its hosts otherwise than NCCL's releases."""
    isolation_failure: str | None = None
    """Why the processes had no network of their own."""

    failure: Failure | None = None
    doing: str = "loading the library"
    """What the processes were last asked to do."""
    unfinished: list[str] = []
    """Those that had not done it when the run ended."""
    states: dict[str, events.State] = {}
    """After a hang or an interruption, the answers of the unfinished."""
