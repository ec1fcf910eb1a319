"""What the real ranks and the coordinator send to each other. Both sides are emucoll's own
processes, so the messages are pickled.
"""

import re
import signal
from array import array
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Literal, NamedTuple, TypeAlias

from emucoll.harness.runtime.layer.view import Confinement
from emucoll.harness.runtime.script.fit.objects import ObjectModel
from emucoll.harness.runtime.script.fit.tensors import Array, TensorModel
from emucoll.harness.runtime.script.fit.terms import Integers
from emucoll.harness.runtime.script.save_log import SaveLogSpec

DUMP_SIGNAL = signal.SIGRTMIN + 3
"""Makes a rank write its stack, even in the middle of a long call into C++."""
LINE_BYTES = 256
"""The start of the file for these stacks, where a rank keeps the line at which it computes."""
SAMPLE_INTERVAL_S = 0.004
TIME_ERROR = 3.0
"""The factor by which a measured or a simulated time may differ from that on a cluster."""
CONNECT_OP = "connect"
"""The `op` of a call in which the members of a new group wait for each other."""
MESSAGE_OPS = ("send", "recv")


class Trust(IntEnum):
    """How far a value can be trusted. What is computed from several values gets the highest."""

    EXACT = 0
    FITTED = 1
    GUESSED = 2
    PLACEHOLDER = 3
    """The values were not computed. Only tensors have this level; outside, it counts as a guess."""


@dataclass(frozen=True, slots=True)
class Elapsed:
    """Time of the script, by what has taken it. Instances are ordered by their totals."""

    cpu_s: float = 0.0
    child_s: float = 0.0
    """The waits for child processes."""
    sleep_s: float = 0.0

    @property
    def total_s(self) -> float:
        """The sum of the parts."""
        return self.cpu_s + self.child_s + self.sleep_s

    def bounds_s(self, simulated_s: float = 0.0) -> tuple[float, float]:
        """Return the least and the most that this and a simulated time take together on a cluster.
        Only sleeps take as long there as here.
        """
        inexact_s = self.cpu_s + self.child_s + simulated_s
        low_s, high_s = sorted((inexact_s / TIME_ERROR, inexact_s * TIME_ERROR))
        return self.sleep_s + low_s, self.sleep_s + high_s

    def __add__(self, other: Elapsed) -> Elapsed:
        return Elapsed(
            self.cpu_s + other.cpu_s, self.child_s + other.child_s, self.sleep_s + other.sleep_s
        )

    def __sub__(self, other: Elapsed) -> Elapsed:
        return self + Elapsed(-other.cpu_s, -other.child_s, -other.sleep_s)

    def __lt__(self, other: Elapsed) -> bool:
        return self.total_s < other.total_s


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


class LayerSpec(NamedTuple):
    """How the ranks open the layer of their files."""

    folder: str
    below: str | None
    direct: re.Pattern[str]
    mark: str
    """A random text, by which `direct` knows the names of the run's temporary files."""
    confinement: Confinement = Confinement()


class JobSettings(NamedTuple):
    """What all ranks of a run have in common."""

    script: str
    arguments: tuple[str, ...]
    until: str | None
    nranks: int
    ranks_per_host: int
    uses_gloo: bool
    """True with `--real all`, where the real gloo carries the collectives."""
    gpu_memory_bytes: int
    began_at: float
    """The time at which the run began, by which its listings are known."""
    layer: LayerSpec
    locates_memory: bool = False
    """True if the ranks spend some time on finding the lines that allocate."""
    save_log: SaveLogSpec | None = None
    hash_seeds: tuple[int, ...] = ()
    """The first is for rank 0, and the last for all others. With none, the environment decides."""

    @property
    def command(self) -> str:
        """A text that is the same for runs whose ranks import the same modules."""
        return ascii((self.script, self.arguments, self.until))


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
    sizes: array[int] = field(default_factory=lambda: array("i"))
    members: array[int] = field(default_factory=lambda: array("i"))
    """The ranks of one group after the other. `sizes` says where each ends."""
    count: int = 0
    """The number of groups that the rank saw, including those whose members it has not kept."""
    may_split: bool = True
    """False if PyTorch leaves the default group's communicator alone when it creates them."""
    timeout_s: float | None = None


@dataclass
class Joined:
    """The rank has become a member of a group."""

    group: GroupKey
    kind: KindKey
    members: Integers


class NewFile(NamedTuple):
    """A file with a number in its path, which a rank has written."""

    path: str
    occurrence: int
    """The number of the rank's earlier files whose paths differ from it only in their numbers."""
    made_after: int
    """The `answered_at` of the latest reply that the rank had got."""


@dataclass(kw_only=True)
class Request:
    """A call of the script that involves other ranks."""

    stack: Stack
    trust: Trust
    """That of the data that the rank contributes."""
    serial: int = 0
    """The number of requests that the rank has made before. The reply repeats it."""
    read_trust: Trust = Trust.EXACT
    """That of the least reliable answer that the rank has read, and that may have led it here."""
    elapsed: Elapsed = Elapsed()
    """The rank's own time so far."""
    awaits_reply: bool = True
    blocks_main_thread: bool = True
    shared_imports: tuple[str, ...] = ()
    """The rank's slow modules that the fork server can import for later ranks."""
    new_files: list[NewFile] = field(default_factory=list)
    """Those since the rank's previous request."""


@dataclass(kw_only=True)
class CollectiveCall(Request):
    """A collective, a `send` or a `recv`. A function such as `broadcast_object_list` makes several
    calls, which have the same `label` and `event`. A message is first posted, and is repeated when
    the script waits for it.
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
    is_skipped: bool = False
    """True if the rank's tensors are too large to compute, so that it has sent no payload."""
    splits: list[int] | None = None
    """For an uneven collective, the number of elements that belong to each member."""
    columns: slice | None = None
    """The part of each contribution that this rank needs, if not all."""
    predicted: list[bytes] | None = None
    """What each member will contribute, if the rank can work that out."""
    needs_no_rule: bool = False
    """True if a rule for the absent ranks is not worth starting further ranks."""
    sent_bytes: list[int] | None = None
    expected_bytes: list[int] | None = None
    """For an all-to-all, the bytes for and from each member. One number stands for all members."""
    timeout_s: float
    gpu: int | None = None
    """The GPU of the host on which NCCL would run the call, if that is known."""
    store_prefix: str | None = None
    """The prefix of the keys with which the group connects, if this call makes it connect."""
    creates_communicator: bool = False
    connects_peers: bool = False
    """True if NCCL has to open a connection to every member first."""
    guards_files: bool = False
    """True for a barrier before which the script has looked for files, or made some."""
    is_carried: bool = False
    """True if the real gloo carries the data."""
    is_repeated: bool = False
    is_poll: bool = False
    """True if the script only asks whether the message has arrived."""


@dataclass(kw_only=True)
class Sleep(Request):
    """The main thread sleeps. The reply ends the sleep, usually early."""

    seconds: float
    is_polling: bool
    """True if the script seems to wait in a loop for something to change."""
    has_helpers: bool
    """True if it has other threads or child processes, which need real time."""


@dataclass
class Grew:
    """The size of a gather of objects, which is known only when it has been answered."""

    event: int
    nbytes: int
    connects_peers: bool


@dataclass(kw_only=True)
class StoreRequest(Request):
    """A request to a store."""

    store: str
    op: str
    keys: tuple[str, ...]
    values: tuple[bytes, ...] = ()
    amount: int = 0
    is_scripts: bool = True
    """False for the requests with which the real gloo connects, or a client finds its server."""
    timeout_s: float
    server_host: int | None = None
    """The host on which the client looks for its server, if that is what this request does."""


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
    """For a poll, this means that the message has not arrived yet."""
    nccl_error: str | None = None
    is_skipped: bool = False
    """True if a contributor has sent no payload, because its tensors are too large."""
    answered_at: int = 0
    """The Lamport time of this collective or message. Unlike the order of the answers, it is about
    the same for a late rank's own group as for the other groups at that line.
    """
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
    gathered_bytes: int = 0
    """The size of the objects that it has received in its largest gather."""


@dataclass(slots=True)
class FileUse:
    """What a rank has done with files from one stack. Bytes count where their file was opened."""

    read_bytes: int = 0
    written_bytes: int = 0
    mapped_bytes: int = 0
    opens: int = 0
    creates: int = 0
    listings: int = 0
    metadata_calls: int = 0
    first_path: str | None = None
    """The first file or folder that it has used in any way."""
    first_read: str | None = None
    """The first file that it has opened for reading."""
    first_folder: str | None = None
    """The first folder in which it has created a file."""
    changes: dict[str, int] = field(default_factory=dict)
    """How often it has created, written, renamed or removed each path."""
    job_written_bytes: int | None = None
    """What all ranks have written there, if this one knows it."""


class FileLock(NamedTuple):
    """An exclusive lock on a file, and the place that takes it."""

    stack: Stack
    path: str
    extent: tuple[int, ...]
    """The arguments with which `lockf` names a part of the file."""
    is_local: bool


class Steps(NamedTuple):
    """The steps of one rank."""

    total: int
    stack: Stack
    """The place at which they were counted."""
    cpu_s: dict[Stack, float]
    """The CPU time of a typical step."""
    shares: dict[Stack, float]
    """The part of a stack's requests, pauses or use of files that falls to such a step."""


class GpuUse(NamedTuple):
    """The most that a rank has needed of one GPU."""

    tensor_bytes: int
    connection_bytes: int
    """NCCL's buffers for the peers of gathers, scatters and all-to-alls."""
    stack: Stack
    """The line that has added the most."""
    allowed_share: float = 1.0
    """The part of the GPU's memory to which the script has limited its tensors."""


class Operand(NamedTuple):
    """A variable or a call in a condition, when a rank first came to that condition."""

    value: object
    """A plain value, or `...` for any other."""
    is_of_rank: bool
    """True if the source suggests that it is computed from the rank."""


@dataclass
class RankBranch:
    """A condition of the user's code that depends on the rank, or the length of such a sleep, as
    one rank has seen it.
    """

    text: str
    template: str
    """The same with the names `v0`, `v1` and so on for its operands."""
    operands: list[Operand]
    outcomes: set[bool] = field(default_factory=set)
    is_sleep: bool = False


@dataclass(kw_only=True)
class Finished:
    """The script has ended well, or `--until` has stopped it."""

    elapsed: Elapsed
    import_cpu_s: float
    emulation_cpu_s: float
    peak_rss_bytes: int
    peak_gpu_bytes: int
    gpus: dict[int, GpuUse]
    samples: dict[Stack, Sample]
    pauses_s: dict[Stack, float]
    """Its sleeps, and its waits for child processes."""
    branches: dict[tuple[Frame, int], RankBranch]
    """By their line and their column."""
    splits: int
    """Its calls of `new_group` that have split the default group's communicator."""
    overflow: Stack | None
    """The first reduction whose result has not fitted into its type."""
    unnoticed_overflows: set[Stack] = field(default_factory=set)
    """Those that the size of their group has caused, and that the script has not noticed."""
    placeholder_read: Stack | None = None
    """The first place at which the script has read values that were not computed."""
    groups: dict[KindKey, CreatedGroups]
    file_uses: dict[tuple[Stack, bool], FileUse] = field(default_factory=dict)
    """By stack, and by whether the files are local."""
    locks_s: dict[FileLock, float] = field(default_factory=dict)
    """The time for which it has held each lock."""
    new_files: list[NewFile] = field(default_factory=list)
    guessed_file: str | None = None
    """The first file of an absent rank that the script has read."""
    steps: Steps | None = None
    module_files: tuple[str, ...] = ()
    stopped_at: Stack | None
    trust: Trust
    started_processes: int
    commands: dict[Stack, int] = field(default_factory=dict)
    """How often the user's own code has started a program."""


@dataclass(kw_only=True)
class Failed:
    """The script has raised an exception, or has exited with an error."""

    blame: Literal["script", "emulation", "environment", "memory", "disk"]
    what: str
    stack: Stack
    traceback: list[str]
    trust: Trust
    """That of the least reliable answer that the rank has read."""
    undecided_reason: str | None = None
    """Another reason why the emulation may have caused the failure."""
    groups: dict[KindKey, CreatedGroups] = field(default_factory=dict)
    is_refusal: bool = False
    """True if NCCL, gloo or Python would have refused a call, whatever the other ranks do."""
    placeholder_read: Stack | None = None
    new_files: list[NewFile] = field(default_factory=list)
    damage: str | None = None
    """What is wrong with a checkpoint of an earlier run that the rank has used."""
    misses_hosts_file: bool = False
    """True if a file or shared memory is missing, which another rank of the host may create."""
    overflow: Stack | None = None
    lines_with_limits: list[str] = field(default_factory=list)
    """The lines of the error that the namespace may have caused."""


class Fork(NamedTuple):
    """Asks the fork server for a rank. It comes with the rank's descriptors."""

    rank: int
    imports: tuple[str, ...]
    is_late: bool
    """True if other ranks have had replies, and so may have changed files that it must not see."""


class Reap(NamedTuple):
    """Asks the fork server for the exit status of a rank that has died."""

    pid: int


Message: TypeAlias = Joined | CollectiveCall | Grew | StoreRequest | Sleep | Finished | Failed
