"""What the real ranks and the coordinator send to each other. Both sides are emucoll's own
processes, so the messages are pickled.
"""

import signal
from array import array
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Literal, NamedTuple, TypeAlias

from emucoll.harness.runtime.script.fit.objects import ObjectModel
from emucoll.harness.runtime.script.fit.tensors import Array, TensorModel
from emucoll.harness.runtime.script.fit.terms import Integers

DUMP_SIGNAL = signal.SIGRTMIN + 3
"""Makes a rank write its stack, even in the middle of a long call into C++."""
LINE_BYTES = 256
"""The start of the file for these stacks, where a rank keeps the user's line that it is at."""
SAMPLE_INTERVAL_S = 0.004


class Trust(IntEnum):
    """How far a value can be trusted. What is computed from several values gets the highest."""

    EXACT = 0
    FITTED = 1
    GUESSED = 2


class Frame(NamedTuple):
    """A line on a rank's stack."""

    file: str
    line: int
    function: str


Stack: TypeAlias = tuple[Frame, ...]
"""The innermost frame comes first. emucoll's own frames are left out."""
Payload: TypeAlias = Array | bytes
"""A flat tensor, or a pickled object."""
Model: TypeAlias = TensorModel | ObjectModel
GroupInit: TypeAlias = Literal["new_group", "first_use", "split_group"]


class Job(NamedTuple):
    """What all ranks of a run have in common."""

    script: str
    arguments: tuple[str, ...]
    until: str | None
    nranks: int
    ranks_per_host: int
    uses_gloo: bool
    """True with `--real all`, where the real gloo carries the collectives."""
    locates_memory: bool = False
    """True if the ranks spend some time on finding the lines that allocate."""


class KindKey(NamedTuple):
    """Identifies, on all ranks alike, groups that one line created and that do not overlap."""

    stack: Stack
    backend: str
    description: str | None
    occurrence: int


class GroupKey(NamedTuple):
    """Identifies a process group on all its members."""

    digest: bytes
    """A hash of the members and the backend."""
    occurrence: int


@dataclass
class CreatedGroups:
    """The groups of one kind, as one rank saw them being created. Rank 0 keeps the members of all
    groups that it saw, and any other rank only those of its own group.
    """

    init: GroupInit
    is_called_by_all: bool
    """False if only the members make the call, so that a rank sees only its own group."""
    sizes: "array[int]" = field(default_factory=lambda: array("i"))
    members: "array[int]" = field(default_factory=lambda: array("i"))
    """The ranks of one group after the other. `sizes` says where each ends."""
    count: int = 0
    """The number of groups that the rank saw, including those whose members it has not kept."""
    may_split: bool = True
    """False if PyTorch leaves the default group's communicator alone when it creates them."""


@dataclass
class Joined:
    """The rank has become a member of a group."""

    group: GroupKey
    kind: KindKey
    members: Integers


@dataclass(kw_only=True)
class Request:
    """A call of the script that involves other ranks."""

    stack: Stack
    trust: Trust
    """That of the data that the rank contributes."""
    serial: int = 0
    """The number of requests that the rank has made before. The reply repeats it."""
    cpu_s: float = 0.0
    """The script's CPU time so far."""
    awaits_reply: bool = True
    blocks_main_thread: bool = True
    heavy_imports: tuple[str, ...] = ()
    """The slow parts of PyTorch that the rank has imported, and that later ranks will need."""


@dataclass(kw_only=True)
class Call(Request):
    """A collective, a `send` or a `recv`. A function such as `broadcast_object_list` makes several
    calls, which have the same `label` and `event`.
    """

    group: GroupKey
    index: int
    """The number of earlier collectives in the group, or of messages with the same peer and tag."""
    op: str
    label: str
    event: int
    backend: str
    nbytes: int
    signature: str = ""
    """The type and size of the data, on which all ranks must agree."""
    peer: int | None = None
    """The root of the collective, or the other end of a message, as a global rank."""
    tag: int = 0
    is_async: bool = False
    payload: Payload | None = None
    is_bulk: bool = False
    """True for weights or gradients, for which no rule is looked for."""
    splits: list[int] | None = None
    """For an uneven collective, the number of elements that belong to each member."""
    columns: slice | None = None
    """The part of each contribution that this rank needs, if not all."""
    predicted: list[bytes] | None = None
    """What each member will contribute, if the rank can work that out."""


@dataclass
class Grew:
    """The size of a gather of objects, which is known only when it has been answered."""

    event: int
    nbytes: int


@dataclass(kw_only=True)
class StoreRequest(Request):
    """A request to a store."""

    store: str
    op: str
    keys: tuple[str, ...]
    values: tuple[bytes, ...] = ()
    amount: int = 0
    is_scripts: bool = True
    """False for the requests with which the real gloo connects."""


@dataclass
class Reply:
    """The answer to a request."""

    serial: int
    trust: Trust = Trust.EXACT
    known: dict[int, Payload] = field(default_factory=dict)
    """The contributions of the real ranks."""
    model: Model | None = None
    """Those of the other ranks. Without a model, the rank has to guess them from its own."""
    value: object = None
    """What a store returns."""
    has_timed_out: bool = False
    should_stop: bool = False
    """True if `--until` has stopped a rank that this call waits for."""


@dataclass(slots=True)
class Sample:
    """What a rank has spent with one stack."""

    cpu_s: float = 0.0
    """Full garbage collections are left out."""
    grown_bytes: int = 0
    """The growth of its resident memory beyond the earlier peak, without mapped files."""
    grown_gpu_bytes: int = 0
    """The same for the emulated GPU."""


@dataclass(kw_only=True)
class Finished:
    """The script has ended well, or `--until` has stopped it."""

    cpu_s: float
    import_cpu_s: float
    emulation_cpu_s: float
    peak_rss_bytes: int
    peak_gpu_bytes: int
    samples: dict[Stack, Sample]
    groups: dict[KindKey, CreatedGroups]
    module_files: tuple[str, ...] = ()
    stopped_at: Stack | None
    trust: Trust
    started_processes: int


@dataclass(kw_only=True)
class Failed:
    """The script has raised an exception, or has exited with an error."""

    blame: Literal["script", "emulation", "environment", "memory"]
    what: str
    stack: Stack
    traceback: list[str]
    trust: Trust
    """That of the least reliable answer that the rank has read."""
    doubt: str | None = None
    """Another reason why the emulation may have caused the failure."""
    groups: dict[KindKey, CreatedGroups] = field(default_factory=dict)


class Fork(NamedTuple):
    """Asks the fork server for a rank. It comes with the rank's descriptors."""

    rank: int
    imports: tuple[str, ...]


class Reap(NamedTuple):
    """Asks the fork server for the exit status of a rank that has died."""

    pid: int


Message: TypeAlias = Joined | Call | Grew | StoreRequest | Finished | Failed
