"""The messages between the controller, its workers and its servers: typed, versioned, and encoded
as msgpack, never with pickle.

A process introduces itself with `Hello`, which carries the run's token. Messages of a process that
has not done so are ignored. Bulk data (addresses, times of ranks) is sent as packed bytes. This
module knows nothing of sockets.
"""

import operator
from functools import reduce
from typing import Literal, TypeAlias

import msgspec

from emucoll.block_mismatch import BlockMismatch
from emucoll.faulttolerance.attempt import Attempt
from emucoll.harness.results.escaping import encode_escaped
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.stacks import Place
from emucoll.harness.results.vitals import Vitals
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.rpc.host_messages import HostMessage
from emucoll.harness.spec.run import Spec
from emucoll.hosts import Binding, HostName

PROTOCOL = 16
"""The version of the messages. It rises with every change that an older worker would not
understand.
"""


class Message(msgspec.Struct, frozen=True):
    """The base of the messages in this module. `decode` recognizes each subclass by its tag."""


# -- from any process


class Hello(Message, frozen=True, kw_only=True, tag="hello"):
    """The first message of every process."""

    protocol: int
    token: str
    process: str
    """The name that the controller has given to the process: "worker 3", "root", "store"."""
    host: str
    loop: str


class Broken(Message, frozen=True, kw_only=True, tag="broken"):
    """A process cannot continue. `kind` is "usage" if the user can correct the cause, else
    "harness".
    """

    kind: str
    what: str


class LimitExceeded(Message, frozen=True, kw_only=True, tag="limit-exceeded"):
    """The guard has stopped a worker. These are the arguments of its OverLimit."""

    need: str
    line: str
    limit: str


class RankFailed(Message, frozen=True, kw_only=True, tag="rank-failed"):
    """A rank ended with an exception. `kind` is "raised", "closed" (a peer or server closed the
    connection), "silent" (a peer did not answer in time), "protocol" (a peer sent something
    unexpected), "network", or "blocked" (a program did not let other ranks run).
    """

    rank: int
    phase: str
    peer: int
    kind: str
    what: str
    traceback: list[str] = []
    """The frames of the user's own code, as Python prints them."""


class Printed(Message, frozen=True, kw_only=True, tag="printed"):
    """A rank of a program has printed a line."""

    line: str


# -- to and from servers


class ServerSetup(Message, frozen=True, kw_only=True, tag="server-setup"):
    """What a root or store has to do. `kill_at` is the number of check-ins at which it ends itself
    with SIGKILL (fault injection); None for never.
    """

    kind: str
    nranks: int
    formation: str
    nroots: int
    """The number of roots for all ranks; 0 for a store."""
    group_roots: tuple[tuple[int, int, int], ...]
    """For each root of a process group: the group's ranks, its index, and the group's roots."""
    several_roots: bool
    """True if the formation can use more than one root."""
    check_in_bytes: int
    """The size of the check-in message that emucoll's own root expects."""
    windowed: bool
    """True if not all ranks start together."""
    source: str
    library: str | None
    handshake_s: float
    deadline_s: float
    hop_delay_s: float
    kill_at: int | None
    record: bool
    """True if the server records what it does over time."""
    workers: dict[str, str] = {}
    """The names of the workers by their source addresses; empty if they share one address."""
    external: bool = False
    """True if other programs take part as ranks."""
    live: bool = False
    """True if the server sends its `Vitals`, for a live page."""
    compiled_keys: int = 0
    """The number of keys for which the store's compiled loop has room; 0 for a store without it."""


class ServerReady(Message, frozen=True, kw_only=True, tag="server-ready"):
    """The server is ready. `address` is where it listens: a store's 28-byte address, or the roots'
    128-byte unique ids, one after another. `check_in_bytes` is the size of the roots' check-in
    message.
    """

    address: bytes
    check_in_bytes: int | None = None
    version: str | None = None


class ServerReport(Message, frozen=True, kw_only=True, tag="server-report"):
    """What a server did since it was ready. libnccl and PyTorch's store report only a part."""

    work: Work
    dropped: list[str]
    """Why connections of unexpected clients were rejected: the first few of `dropped_count`."""
    dropped_count: int
    series: dict[str, list[float]] = {}
    """If the run is recorded: the columns of a `TimeSeries`, with one value for each sample."""
    hot_keys: list[tuple[bytes, int]] = []
    """The most used keys of emucoll's own store (`StoreState.hottest`)."""
    spans: Spans | None = None
    """What the roots or the store served since the last start of the ranks."""
    unexpected_clients: list[str] = []
    """The addresses of clients that a store has served though they don't belong to the run: the
    first few of `unexpected_client_count`.
    """
    unexpected_client_count: int = 0
    unexpected_client_requests: int = 0
    compiled_requests: int = 0
    """How many requests the store's compiled loop has handled."""


# -- to and from workers


class Setup(Message, frozen=True, kw_only=True, tag="setup"):
    """What a worker has to run: the ranks `first` to `first + count - 1` of `spec`, from its own
    source address.
    """

    spec: Spec
    first: int
    count: int
    source: str
    window: int | None
    magic: int
    comm: str
    report_check_ins: bool
    """True if the worker must report each check-in at once (for fault injection), not only at
    intervals.
    """
    kill_at_first_block: bool
    folder: str
    """The folder that holds the user's own modules, which are found there beside installed ones."""
    search_path: list[str] = []
    """Further folders in which the controller finds a program and its modules."""
    keep_store: bool
    """True if ranks may keep the store connection that the framework's start-up has opened."""
    attempt: int
    """How many times these ranks have been brought up before."""
    charges: dict[str, float]
    """The seconds of local work by phase that each rank waits instead of working. Phases that are
    not in it are run by each rank itself.
    """
    record: bool = False
    """True if the worker records every span of every rank, and what it does over time."""
    live: bool = False
    """True if the worker sends its `Vitals`, for a live page."""
    workers: int = 1
    """The number of all workers. The more there are, the less often each reports its progress."""
    ports_folder: str | None = None
    """Where the workers of a program enter its servers (`emucoll.programs.ports`)."""
    scripts: dict[str, list[bytes]] = {}
    """By phase, for each AllGather that is written as a coroutine, the packed operations of each of
    the worker's ranks (see `emucoll.collectives.script`).
    """


class Prepared(Message, frozen=True, kw_only=True, tag="prepared"):
    """The worker is ready for the next step: for the start, or, once it has its records, for the
    AllGather.
    """


class Start(Message, frozen=True, kw_only=True, tag="start"):
    """The worker's ranks must start. `store` is the store's 28-byte address, `unique_ids` are the
    roots' unique ids of 128 bytes, one after another.
    """

    store: bytes | None
    unique_ids: bytes
    group_ids: bytes
    """The unique ids of process groups' roots, in the same format."""
    check_in_bytes: int | None


class Progress(Message, frozen=True, kw_only=True, tag="progress"):
    """The number of the worker's ranks in each phase, and how far they have come."""

    phases: dict[str, int]
    checked_in: int
    formed: int
    gathered: int
    share: float
    """The share of the AllGathers' work that is done, from 0 to 1."""


RingSide: TypeAlias = Literal["next", "prev"]


class RingEnd(msgspec.Struct, frozen=True, array_like=True):
    """A rank's end of a connection of the ring."""

    rank: int
    side: RingSide
    own: str
    far: str
    """`HOST:PORT` of this end and of the other. Both are empty if the rank has closed it."""
    line: str | None
    """The line of the user's code at which the rank has opened it."""


class RingReport(Message, frozen=True, kw_only=True, tag="ring"):
    """What the controller needs to check the ring. A worker sends it before `Formed`, or else when
    the run hangs. `addresses` are those of each rank's listeners in the plan's order
    (`Plan.published`), 28 bytes each, and zeros for a rank that has not formed.
    """

    addresses: bytes
    unmatched_ends: list[RingEnd]


class Listening(Message, frozen=True, kw_only=True, tag="listening"):
    """A rank listens at a name on an emulated host whose ranks are in several workers. The
    controller passes this on to the others, in place of the kernel that they would share.
    """

    rank: int
    """The rank's number in the whole job. That of `binding` may be one within a process group."""
    name: HostName
    binding: Binding


class Formed(Message, frozen=True, kw_only=True, tag="formed"):
    """All ranks of the worker have formed."""

    seconds: float


class Records(Message, frozen=True, kw_only=True, tag="records"):
    """What the ranks of all workers have published (`RingReport`), in rank order. `addresses` is
    None if no record holds an address.
    """

    addresses: bytes | None
    first_rank: int = 0
    """The rank with which they begin, if a worker gets only those that can reach its ranks. Rank 0
    follows the last one.
    """
    file: str | None = None
    """A file on the worker's host that has the addresses instead."""


class Begin(Message, frozen=True, kw_only=True, tag="begin"):
    """All ranks must begin the AllGather."""


class AllGatherResults(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one AllGather on the ranks of one worker."""

    began_s: float | None
    """The seconds from the start until the first rank began; None if no rank of the worker took
    part.
    """
    ended_s: float
    """The seconds from the start until the last rank had finished."""
    wrong: int
    wrong_blocks: list[BlockMismatch]
    blocks: int
    """The number of blocks that were delivered."""
    learned: dict[int, bytes]
    """The records of external ranks by rank, as they were received first."""
    compiled_ranks: int = 0
    """The number of ranks that never needed the Python driver."""


class GroupResults(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one kind of process group on the ranks of one worker."""

    stages_s: list[tuple[float, float]]
    """When the ranks began and ended. Groups that are initialized at first use have two stages."""
    connections: int
    requests: int
    retries: int
    descriptors: int
    wrong: int
    wrong_blocks: list[BlockMismatch]
    is_vectorized: bool = False
    """Whether any of the AllGathers was vectorized, and so not verified."""


class Done(Message, frozen=True, kw_only=True, tag="done"):
    """All ranks of a worker on another host have finished. It holds its `Finished` back until
    `Collect`, so that no megabytes cross the network while other ranks are still being timed.
    """


class Collect(Message, frozen=True, kw_only=True, tag="collect"):
    """All workers are `Done`, and may send their results."""


class ProgramReport(msgspec.Struct, frozen=True, kw_only=True):
    """What the ranks of one worker have done in a user's program."""

    calls: list[ProgramCall]
    cpu_s: dict[int, float]
    """The CPU time of the program's own code, by rank."""
    greetings: int
    pings: int
    """emucoll's own traffic with the store (see `emucoll.programs.process.Shared`)."""
    exits: dict[str, int]
    """The number of ranks that have exited with status 0, by `file:line`."""
    hidden_lines: int
    """The number of printed lines that were not passed on."""
    full_queues: list[tuple[int, int, int]] = []
    """See `emucoll.programs.process.Shared`."""


class Finished(Message, frozen=True, kw_only=True, tag="finished"):
    """All ranks of the worker have finished: what they did, and how long each of them was in each
    phase.
    """

    total_s: float
    """The seconds from the start until the last rank had finished."""
    gathers: list[AllGatherResults]
    """The results of each AllGather of the spec, in its order."""
    groups: list[GroupResults]
    """The results of each kind of process group, in the spec's order."""
    phases: dict[str, bytes]
    """For each phase the wall time of each rank in seconds, as float64."""
    totals: bytes
    """The total time of each rank in seconds, as float64."""
    cpu_s: dict[str, float]
    """The CPU seconds of each phase, summed over the ranks. "loop" is the time that belongs to no
    rank.
    """
    work: Work
    """The work of all ranks and of the event loop."""
    core_wait_s: float = 0.0
    """The seconds for which the worker was ready to run, and another process had the core."""
    reads: int
    """`reads` and `writes` are the system calls of the AllGathers alone."""
    writes: int
    peak_descriptors: int
    held_descriptors: int
    dropped: list[str]
    """Why connections of unexpected clients were rejected: the first few of `dropped_count`."""
    dropped_count: int
    is_ring_checked: bool = True
    """False if a formation has returned objects of its own that hide the connections."""
    program: ProgramReport | None = None
    spans: Spans | None = None
    series: dict[str, list[float]] = {}
    """If the run is recorded: what the worker did over time, as in `ServerReport`."""
    started_at: float = 0.0
    """The time of day when the worker started its ranks."""
    began: float = 0.0
    """The same moment by the ranks' clock."""
    engine_obstacle: str | None = None
    """Why the worker's machine has no compiled engine."""


class Spans(msgspec.Struct, frozen=True, kw_only=True):
    """The arrays of an `emucoll.spans.SpanLog`, and the names of its phases. Times are those of the
    process's clock.
    """

    names: list[str]
    slots: bytes
    phases: bytes
    peers: bytes
    begins: bytes
    ends: bytes
    began: float
    """The time of the process's clock when the ranks started."""


class Dump(Message, frozen=True, kw_only=True, tag="dump"):
    """A request to report what is waited for: workers report which peer each rank waits for, a
    store reports keys.
    """


class DumpStacks(Message, frozen=True, kw_only=True, tag="dump-stacks"):
    """A request to a worker for `RankStacks`."""


class RankStacks(Message, frozen=True, kw_only=True, tag="stacks"):
    """The places at which a worker's ranks wait, with the peers of those in the user's code."""

    places: list[Place] = []
    peers: dict[int, int] = {}
    """For ranks that wait at the store, the rank that their span names."""
    accepting: dict[int, int] = {}
    """For ranks that wait at a listener, the rank that their span names. Callers come in any order,
    so it may have come already.
    """
    connected: dict[int, int] = {}
    """For ranks that wait on a connection in virtual time, the rank at its other end."""
    variables: dict[int, dict[str, str]] = {}
    """The local variables of each rank, as in `Place`."""
    peers_by_key: dict[int, int] = {}
    """For those without a span that wait at the store, the rank that the key names."""
    far_ends: dict[int, str] = {}
    """For ranks that wait on a connection, the name of its other end in `owners`."""
    owners: dict[str, int | None] = {}
    """The rank that holds each socket; None if that is not clear. A listener is named by its
    address, the end of a connection by its own address and the peer's.
    """


class StuckKeys(Message, frozen=True, kw_only=True, tag="stuck-keys"):
    """The keys of the store that clients wait for, each with the number of these clients, in
    descending order.
    """

    keys: list[tuple[bytes, int]]


class RootStall(Message, frozen=True, kw_only=True, tag="held-up"):
    """A root is reading from a peer that sends nothing, or has done so before. A root reads one
    peer at a time, so all others wait meanwhile.
    """

    peer: str | None
    """The address of the peer that the root is reading from, after the worker's name if it belongs
    to one; None if there is none.
    """
    silent_s: float
    """The seconds since the root began to read from this peer."""
    wasted_s: float
    """The seconds that the root has spent on peers that it rejected in the end."""
    waiting: int
    """The number of connections that wait to be read after this one."""
    checked_in: int


class WaitingRanks(Message, frozen=True, kw_only=True, tag="waiting"):
    """The phase of each rank (an index into `names`, u16), and the peer that it waits for (i64: a
    rank or a constant of `emucoll.spans`).
    """

    first: int
    """The worker's first rank."""
    names: list[str]
    phases: bytes
    peers: bytes


# -- to and from the processes of a fault-tolerant job


class CoordinatorSetup(Message, frozen=True, kw_only=True, tag="coordinator-setup"):
    """What a coordinator has to do. It answers with ServerReady."""

    policy: str
    required: int
    join_timeout_s: float
    heartbeat_timeout_s: float
    magic: bytes
    source: str
    restores: bool
    """True if replicas start from a checkpoint."""


class StateIsLost(Message, frozen=True, kw_only=True, tag="state-lost"):
    """No replica has the job's state any more, and there is no checkpoint."""

    why: str


class ViewIssued(Message, frozen=True, kw_only=True, tag="view-issued"):
    """The coordinator has issued a view."""

    at_s: float
    epoch: int
    members: list[tuple[int, int]]
    """The members as pairs of replica and incarnation."""


class ReplicaSetup(Message, frozen=True, kw_only=True, tag="replica-setup"):
    """What one replica of a job has to do. All of its ranks run in one process."""

    number: int
    incarnation: int
    ranks: int
    magic: bytes
    coordinator: bytes
    """The coordinator's 28-byte address."""
    source: str
    seed: int
    steps: int
    step_s: float
    elements: int
    collective_s: float
    heartbeat_s: float
    """The seconds between two heartbeats."""
    quorum_timeout_s: float | None
    """The seconds for which the manager waits for a view; None for no limit."""
    heal_s: float
    """The seconds that a rank waits to emulate the transfer of a state."""
    lighthouse: bool
    """True if the coordinator is torchft's lighthouse."""
    contributors: int | None
    """The most replicas whose gradients count; None for all."""
    checkpoint: str | None
    """The file for the job's latest checkpoint; None if there are no checkpoints."""
    checkpoint_every: int
    """The number of steps between two checkpoints; 0 for none."""
    kill_at_step: int | None = None
    """The number of completed steps after which the replica ends itself with SIGKILL (fault
    injection); None for never.
    """
    kill_delay_s: float = 0.0
    """The seconds that it still lives then."""


class Attempted(Message, frozen=True, kw_only=True, tag="attempted"):
    """The result of one attempt at a step."""

    attempt: Attempt


class QuorumTimedOut(Message, frozen=True, kw_only=True, tag="quorum-timed-out"):
    """A replica's manager has given up waiting for a view. The controller ends the replica."""


class WrongSum(Message, frozen=True, kw_only=True, tag="wrong-sum"):
    """A rank received a sum that is not the sum of the gradients."""

    position: int
    step: int


class Trained(Message, frozen=True, kw_only=True, tag="trained"):
    """The replica has finished the job's last step."""

    digest: bytes
    """The digest of the replica's state."""
    work: Work


class Stop(Message, frozen=True, kw_only=True, tag="stop"):
    """The process must close everything and exit. Servers send their report first."""


AnyMessage: TypeAlias = Message | Vitals | HostMessage

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyMessage] = msgspec.msgpack.Decoder(
    reduce(operator.or_, [*Message.__subclasses__(), Vitals, HostMessage])
)


def encode(message: AnyMessage) -> bytes:
    """Return the message encoded as one frame."""
    return encode_escaped(_encoder.encode, message)


def decode(data: bytes) -> AnyMessage:
    """Return the message that a frame holds. Raises msgspec.MsgspecError if it holds none."""
    try:
        return _decoder.decode(data)
    except RecursionError as error:  # a foreign frame that is nested too deeply
        raise msgspec.DecodeError(str(error)) from None
