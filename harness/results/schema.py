"""The fields that every command's JSON has, and the schemas that no command's folder defines:
emucoll.run/1, emucoll.doctor/1, emucoll.names/1, emucoll.stacks/1 and emucoll.export/1.

Every key is always present, with null where there is no value; unknown keys, of later versions, are
ignored. Times are in seconds and sizes in bytes; `algbw` and `busbw` are defined as in nccl-tests,
in its GB/s (10^9 bytes per second).
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.results.barriers import Order
from emucoll.harness.results.environment import Environment
from emucoll.harness.results.files import FileChanges
from emucoll.harness.results.library import Library
from emucoll.harness.results.program import ProgramCall, ProgramResult
from emucoll.harness.results.recovery import Recovery
from emucoll.harness.results.script import ScriptResult
from emucoll.harness.results.stacks import Stacks
from emucoll.harness.results.work import Work
from emucoll.harness.spec.run import Spec

Kind: TypeAlias = Literal["measured", "charged", "simulated", "projected"]


GLOO_WARNING = "gloo-left-out"
"""The code of the warning that a layout lacks the gloo groups of its framework."""
NAMES_WARNING = "group-names-differ"
"""The code of the warning that the real job would hang with `--group-callers members`."""
MetricKind: TypeAlias = Literal["exact", "cpu", "memory", "time"]
MIN_RATIO: dict[MetricKind, float] = {"exact": 1.0, "cpu": 1.1, "memory": 1.05, "time": 1.15}
"""The lowest ratio that counts as a difference, by kind of metric."""


class RunWarning(msgspec.Struct, frozen=True, kw_only=True):
    """Something that you should know before you rely on the result."""

    code: str
    """A short name for scripts to check. It stays the same in later releases."""
    text: str
    """The warning in words."""


class Waiting(msgspec.Struct, frozen=True, kw_only=True):
    """A rank that was still waiting when the run ended."""

    rank: int
    phase: str | None = None
    """The phase in which the rank was waiting."""
    for_: int | str | None = msgspec.field(name="for", default=None)
    """What the rank was waiting for: another rank, `root` or `store`. It is None if this is not
    known.
    """


class RunError(msgspec.Struct, frozen=True, kw_only=True):
    """The reason why a command failed."""

    code: str | None = None
    """A short name for scripts to check, such as `unknown-plan`. It is None in results that version
    0.3.0 or earlier saved.
    """
    what: str
    """What happened."""
    evidence: str | None = None
    """The observations that show it."""
    cause: str | None = None
    """The likely cause."""
    next: str | None = None
    """What to do next."""
    rank: int | None = None
    """The rank that failed, or that kept the other ranks waiting."""
    phase: str | None = None
    """The phase in which the failure happened."""
    peer: int | str | None = None
    """The other side of the failed exchange. It is a rank, an address, `root`, `store` or `all
    ranks`.
    """
    worker: int | None = None
    """The number of the worker process that is involved."""
    waiting: list[Waiting] = []
    """Up to 1,000 ranks that were still waiting. Ranks that were waiting for the faulty rank are
    listed first.
    """
    ranks: list[int] = []
    """All ranks that caused the failure, if there are several. `rank` is the first of them."""
    host: str | None = None
    """In a run on several hosts, the host on which the failure happened."""
    stacks: Stacks | None = None
    """Where the unfinished ranks were, if the run hung or a program timed out."""
    traceback: list[str] = []
    """The lines of the traceback, if your own code raised an exception. emucoll's own frames are
    left out.
    """
    function: str | None = None
    """The function of a real library that warned of the failure, or in which it crashed or hung."""
    copied_because: str | None = None
    """If the ranks' copies of your modules have used up the memory, the reason for the copies."""
    shared_globals: list[str] = []
    """Only in the results of 0.9.0, whose ranks shared the globals of your modules."""


class Document(msgspec.Struct, kw_only=True, tag_field="schema"):
    """Every document that a command prints has these keys, and so does a baseline."""

    schema: ClassVar[str]
    """The type of the document and the version of its format, such as `emucoll.run/1`."""

    kind: Literal["measured", "simulated", "projected"] | None = None
    """How the times in the document were obtained. It is None if no single label applies, or if the
    command failed before anything ran.
    """
    spec: Spec | None = None
    """The options of the command, with defaults filled in. It is None if the command line was not
    understood, and for commands that only list or read files.
    """
    environment: Environment | None = None
    """The software and the machine that produced the result."""
    seed: int | None = None
    """The seed of the random choices, such as the content of records."""
    ok: bool
    """True if the command succeeded."""
    warnings: list[RunWarning] = []
    error: RunError | None = None
    """The reason for the failure. It is None if the command succeeded."""


class Formation(msgspec.Struct, frozen=True, kw_only=True):
    """How the ranks formed the ring."""

    name: str
    """The name of the formation."""
    seconds: float | None = None
    """The time from the start of the ranks until the last rank had joined the ring."""
    ranks_per_s: float | None = None
    """`nranks` divided by `seconds`."""
    roots: int | None = None
    """The number of roots. It is None if the formation uses a store."""
    compiled_requests: int | None = None
    """The number of requests that the store handled in compiled code rather than in Python. It is
    None without a store.
    """


class AllGather(msgspec.Struct, frozen=True, kw_only=True):
    """One AllGather over all ranks."""

    name: str
    """The name of the algorithm."""
    record_bytes: int
    """The size of the record that each rank contributes."""
    phase: str | None = None
    """The phase in which the AllGather ran."""
    seconds: float | None = None
    """The time from when the first rank began until the last rank finished. There is no barrier
    between two AllGathers, so their times can overlap.
    """
    steps: int | None = None
    """The number of steps that ran."""
    of_steps: int | None = None
    """The number of steps in the whole AllGather."""
    transfers: int | None = None
    """The number of blocks that all ranks together received."""
    transfers_per_s: float | None = None
    """`transfers` divided by `seconds`."""
    algbw: float | None = None
    """The size of one rank's gathered blocks, divided by `seconds`. The unit is 10⁹ bytes per
    second, as in nccl-tests.
    """
    busbw: float | None = None
    """Like `algbw`, but without the rank's own record. For a whole AllGather it equals `algbw` × (n
    − 1) / n.
    """
    wrong: int | None = None
    """The number of blocks that arrived with wrong content. It is None if no block was verified."""
    flow: Literal["lockstep", "cut-through"] | None = None
    """With `lockstep`, ranks exchange blocks one step at a time. With `cut-through`, a rank
    forwards blocks as soon as they arrive.
    """
    frames: Literal["sized", "bare"] | None = None
    """With `sized`, each block is preceded by its size in 4 bytes. With `bare`, blocks have no
    header.
    """
    reads: int | None = None
    """The number of socket reads in all ranks, including reads that found no data. It is counted
    only if this AllGather is the only work after the formation.
    """
    writes: int | None = None
    """The number of socket writes in all ranks. It is counted under the same condition as
    `reads`.
    """
    blocks_per_read: float | None = None
    """`transfers` divided by `reads`."""
    note: str | None = None
    """A caveat about what this AllGather cannot show."""
    sends: list[ProgramCall] = []
    """For a coroutine, the messages that each call in its code sends, apart from empty ones."""
    driver: Literal["compiled", "python", "both"] | None = None
    """Whether compiled code or Python ran the steps. It is None in virtual time."""
    compiled_ranks: int | None = None
    """The number of ranks that ran all their steps in compiled code."""


class WrongBlock(msgspec.Struct, frozen=True, kw_only=True):
    """A block that arrived with wrong content."""

    rank: int
    """The rank that received the block."""
    block: int | None
    """The rank whose record the block should have contained."""
    what: str
    """How the block was wrong."""
    peer: int | None = None
    """The rank that sent the block."""
    step: int | None = None
    """The step of the AllGather in which the block arrived."""
    phase: str | None = None
    """The phase of that AllGather."""


class Phase(msgspec.Struct, frozen=True, kw_only=True):
    """The time that the ranks spent in one phase. The mean, the median, the 99th percentile and the
    maximum are taken over all ranks that emucoll ran itself.
    """

    name: str
    mean_s: float | None = None
    p50_s: float | None = None
    p99_s: float | None = None
    max_s: float | None = None
    cpu_s: float | None = None
    """The CPU time of all ranks together, including the phases inside this phase. Charged time
    counts as CPU time here.
    """
    kind: Kind = "measured"
    """How the time was obtained. It is `charged` if the phase contains any charged work. In virtual
    time it is always `simulated`.
    """
    within: str | None = None
    """The phase that contains this phase. It is None for the top-level phases, whose means add
    up to `mean_total_s`. The special value `"run"` marks phases that are not part of that total,
    such as a rank's wait before it starts.
    """


class WorkByRole(msgspec.Struct, frozen=True, kw_only=True):
    """The work of a run, broken down by role. A role that the run did not have is None."""

    ranks: Work | None = None
    """All ranks together."""
    root: Work | None = None
    """All roots together."""
    store: Work | None = None
    controller: Work | None = None


class FullQueue(msgspec.Struct, frozen=True, kw_only=True):
    """A listening socket whose accept queue was full when a client tried to connect."""

    who: str
    """The owner of the socket, such as `store`, `root 0` or `rank 7`. It is `root or store` if the
    kernel's counters cannot tell the two apart.
    """
    backlog: int
    """The number of connections that fit in the queue."""
    dropped_syns: int
    """The number of connection requests that were dropped, including retransmissions."""


class HotKey(msgspec.Struct, frozen=True, kw_only=True):
    """A key that was requested from the built-in store more than once."""

    key: str
    requests: int
    """The number of GET and ADD requests for the key, plus the MULTI_GET requests that begin
    with this key.
    """


class Memory(msgspec.Struct, frozen=True, kw_only=True):
    """The memory that a run used."""

    rss_bytes_per_rank: float | None = None
    """The peak resident memory of all workers, divided by the number of ranks. It includes the
    Python interpreters.
    """
    peak_rss_bytes: int | None = None
    """The sum of the peak resident memory of all processes. A shared page counts once for each
    process.
    """
    kernel_socket_bytes: int | None = None
    """How much the kernel's memory for TCP grew on the whole machine. It is None unless emucoll
    runs as the root user.
    """


class Descriptors(msgspec.Struct, frozen=True, kw_only=True):
    """The file descriptors that a run used."""

    held_per_rank: float | None = None
    """The number of sockets that were open in the workers at the end, divided by the number of
    ranks.
    """
    peak_per_worker: int | None = None
    """The most descriptors that any worker had open. In virtual time, it is the most that any rank
    had open.
    """


class Group(msgspec.Struct, frozen=True, kw_only=True):
    """The initialization of one kind of process group, such as all tensor-parallel groups."""

    kind: str
    """The name of the kind, such as `tp`."""
    count: int
    """The number of groups of this kind."""
    size: int
    """The number of ranks in the largest group."""
    seconds: float | None = None
    """The time from when the first rank began until the last rank finished."""
    connections: int | None = None
    """The number of connections that the members opened."""
    requests: int | None = None
    """The number of requests that were sent to the store."""
    wrong: int | None = None
    """The number of blocks that arrived with wrong content. It is None if virtual time calculated
    the AllGathers without sending their blocks.
    """
    descriptors: int | None = None
    """The number of file descriptors that all members together keep open for these groups."""


class BringUp(msgspec.Struct, frozen=True, kw_only=True):
    """One of the initializations in a run with `--restarts`. The times and `wrong` mean the same as
    in the run's own keys.
    """

    total_s: float
    formation_s: float | None
    """The time that the ring took to form."""
    mean_total_s: float
    connections: int | None
    """The number of connections that the ranks tried to open."""
    retries: int | None
    """The number of times that a rank had to repeat a connection attempt or a handshake."""
    wrong: int


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """One of the real hosts of a run with `--launcher`. Ranks and workers are numbered
    consecutively, host after host.
    """

    name: str
    addresses: list[str]
    ranks: int
    """The number of ranks on this host."""
    workers: int
    """The number of workers on this host."""
    start_window: int | None
    """The most ranks in each worker that were allowed to form the ring at the same time."""
    has_servers: bool
    """True if the root or the store ran on this host."""
    clock_uncertainty_s: float
    """How far this host's times may be off, relative to the controller's clock."""


class Repeat(msgspec.Struct, frozen=True, kw_only=True):
    """The times of one of the runs that `--repeat` asks for."""

    total_s: float
    """The time until the last rank had finished."""
    formation_s: float | None
    """The time that the ring took to form."""
    library_cpu_s: float | None = None
    """With `--library`, the mean CPU time of a real rank."""


class StoreContent(msgspec.Struct, frozen=True, kw_only=True):
    """What the store held at the end of a run."""

    keys: int
    """The number of keys."""
    keys_hash: int
    values_hash: int
    """A hash of the values, which does not depend on which key has which."""


class Simulation(msgspec.Struct, frozen=True, kw_only=True):
    """What a run in virtual time cost on this machine. These numbers are measured, not
    simulated.
    """

    seconds: float
    """The wall time that the simulation took."""
    cpu_s: float
    peak_rss_bytes: int
    events: int
    """The number of events that the simulator processed."""
    cluster_revision: int = 1
    """The revision of the built-in clusters. In the first, a host's ranks shared no link, and only
    `h100-roce-98k` had the measured cost of the store.
    """


class JobFailure(msgspec.Struct, frozen=True, kw_only=True):
    """A reason why the job would not start, such as a timeout that expires."""

    what: str
    location: str | None = None
    """The line of your code, as `file:line`."""
    is_projected: bool = False
    """True if it follows from smaller sizes, and was not seen in a run."""


class RunResult(Document, kw_only=True, tag="emucoll.run/1"):
    """The result of one run. If the run did not finish, the measurements are None or empty. A run
    that finished with wrong data has all its measurements, and also an `error`.
    """

    schema: ClassVar[str] = "emucoll.run/1"

    exit_code: int
    """The exit code of the command."""
    nranks: int | None = None
    """The number of ranks."""
    workers: int | None = None
    """The number of worker processes."""
    servers: dict[str, str] = {}
    """Which server acted as the `root` or the `store`. A value is `built-in`, a real program such
    as `NCCL 2.32.3`, or `at HOST:PORT`.
    """
    start_window: int | None = None
    """The most ranks in each worker that were allowed to form the ring at the same time. It is None
    if all ranks started together.
    """
    total_s: float | None = None
    """The time from the start of the ranks until the last rank had finished. Starting the processes
    is not included.
    """
    mean_total_s: float | None = None
    """The mean time that a rank took from its own start to its own end. It includes
    charged time.
    """
    charged_s: float | None = None
    """The part of each rank's time that was charged instead of run. It is None if nothing was
    charged.
    """
    plan_revision: int | None = None
    """The revision of the built-in plans that ran. It is None if no built-in plan ran, or if the
    result is older than this key.
    """
    formation: Formation | None = None
    """How the ring formed. It is None in a run with `--program` or `--script`."""
    allgathers: list[AllGather] = []
    """The AllGathers, in the order in which they ran."""
    wrong: int | None = None
    """The number of blocks that arrived with wrong content or a wrong size. It is None if nothing
    was verified.
    """
    wrong_blocks: list[WrongBlock] = []
    """Up to 16 wrong blocks. They are sorted by AllGather and by step, the earliest first."""
    phases: list[Phase] = []
    """The time spent in each phase."""
    work: WorkByRole = WorkByRole()
    """The messages, connections, CPU time and memory of the ranks and the servers."""
    hot_keys: list[HotKey] = []
    """The three keys that were requested most often from the built-in store."""
    full_queues: list[FullQueue] = []
    """Up to 16 accept queues that overflowed, the worst first."""
    memory: Memory = Memory()
    descriptors: Descriptors = Descriptors()
    restarts: list[BringUp] = []
    """With `--restarts`, every initialization in order. The run's other keys describe only the last
    initialization. The exceptions are `wrong` and the work of the servers, which cover all of them.
    """
    groups: list[Group] = []
    """With `--groups`, one entry for each kind of process group."""
    saturated: bool | None = None
    """True if this machine's CPU limited the run. Either emucoll used over 85 % of all cores, or a
    built-in server used over 85 % of one core while the ring formed.
    """
    trace_hash: str | None = None
    """In virtual time, a hash of the ranks' phase times and of what they sent. Repeating a run with
    the same seed gives the same hash.
    """
    store_content: StoreContent | None = None
    """In virtual time, what your program or formation has left in the store."""
    order: Order | None = None
    """With `--barriers`, what has waited for what in a run that has finished."""
    simulation: Simulation | None = None
    """In virtual time, what the simulation itself cost."""
    hosts: list[Host] = []
    """With `--launcher`, the hosts in the order of their ranks."""
    resolution_s: float | None = None
    """With `--launcher`, wall times are rounded to a multiple of this value, because the clocks of
    the hosts differ.

    Rates are calculated before the rounding.
    """
    repeats: list[Repeat] = []
    """With `--repeat` or `--warmup`, every run that was not a warm-up. The other keys describe the
    last run.
    """
    library: Library | None = None
    """With `--library`, what the real NCCL did. It is None if the run failed."""
    program: ProgramResult | None = None
    """With `--program`, what your program did. It is None if the run failed."""
    recovery: Recovery | None = None
    """What the crashes and pauses of `--inject` did to your program, also if it failed."""
    script: ScriptResult | None = None
    """With `--script`, what your script did, also if it failed."""
    file_changes: FileChanges | None = None
    """What your program, formation or AllGather has changed in files, if `run` has kept any
    changes. A script has this under `script`.
    """
    fails: list[JobFailure] = []
    """For a script, the timeouts and the limits of the cluster that the job would exceed."""


class RunFailed(Exception):
    """Raised when a run that a command needs for its measurements did not end well."""

    def __init__(self, result: RunResult) -> None:
        """`result` is the failed run, whose `error` has the reason."""
        super().__init__("a run failed")
        self.result = result

    def __reduce__(self) -> tuple[type[RunFailed], tuple[RunResult]]:
        return RunFailed, (self.result,)


class Limit(msgspec.Struct, frozen=True, kw_only=True):
    """One limit of the machine, compared with what the run needs."""

    name: str
    have: int | float | str | None = None
    """What the machine allows. It is None if there is no limit, or if emucoll cannot read it."""
    need: int | float | str | None = None
    """What the run needs."""
    because: str
    """How the need was calculated."""
    remedy: str | None = None
    """How to raise the limit or reduce the need."""
    fits: bool | None = None
    """True if the limit is high enough. It is None if `have` is None."""
    severity: Literal["refuse", "warn", "info"] | None = None
    """What happens if the limit is too low. With `refuse` the run does not start, and with `warn`
    it runs with a warning. With `info`, only `emucoll doctor` mentions the limit.
    """


class Estimate(msgspec.Struct, frozen=True, kw_only=True):
    """What the run is expected to cost. These numbers are calculated, not measured."""

    workers: int | None = None
    """The number of worker processes that emucoll would start."""
    start_window: int | None = None
    """The most ranks in each worker that would be allowed to form the ring at the same time."""
    transfers: int | None = None
    """The number of blocks that all ranks would receive."""
    bytes: int | None = None
    """The amount of data that would be sent."""
    seconds: float | None = None
    """The expected duration. Its likely range is from `low_s` to `high_s`."""
    low_s: float | None = None
    high_s: float | None = None
    memory_bytes: int | None = None
    because: str | None = None
    """How the duration was calculated."""


class DoctorResult(Document, kw_only=True, tag="emucoll.doctor/1"):
    """Whether a run fits this machine, limit by limit."""

    schema: ClassVar[str] = "emucoll.doctor/1"

    fits: bool | None = None
    """False if emucoll would refuse the run. A limit that only causes a warning does not make it
    False.
    """
    limits: list[Limit] = []
    estimate: Estimate | None = None


class Name(msgspec.Struct, frozen=True, kw_only=True):
    """One name that the command line accepts."""

    name: str
    text: str
    """A short description."""
    does: list[str] = []
    """For a plan, its steps in order. For other names the list is empty."""


class NamesResult(Document, kw_only=True, tag="emucoll.names/1"):
    """A list of the formations, AllGathers, plans or clusters that come with emucoll."""

    schema: ClassVar[str] = "emucoll.names/1"

    names: list[Name] = []
    template: str | None = None
    """With `emucoll clusters NAME`, the text of a cluster file that extends that cluster."""


class StacksResult(Document, kw_only=True, tag="emucoll.stacks/1"):
    """Where the ranks of a running command are at this moment."""

    schema: ClassVar[str] = "emucoll.stacks/1"

    pid: int | None = None
    """The process id of the running command."""
    stacks: Stacks | None = None


class ExportedRank(msgspec.Struct, frozen=True, kw_only=True):
    """A rank in an exported trace."""

    rank: int
    name: str
    """The label of the rank, with the reason why it was chosen, such as `rank 57 (slowest)`."""
    spans: int
    """The number of spans that were exported for this rank."""


class ExportedServer(msgspec.Struct, frozen=True, kw_only=True):
    """A root or a store in an exported trace."""

    name: str
    spans: int
    """The number of spans that were exported for this server."""


class ExportResult(Document, kw_only=True, tag="emucoll.export/1"):
    """A description of what was exported, which is either a run's trace or an AllGather's schedule.
    For a trace, `kind`, `spec`, `environment` and `seed` are copied from the run.
    """

    schema: ClassVar[str] = "emucoll.export/1"

    file: str | None = None
    """The file that was written."""
    form: Literal["goal", "perfetto"] | None = None
    """The format, which is `perfetto` for a trace and `goal` for a schedule."""
    nranks: int | None = None
    """The number of ranks in the run or the schedule."""
    allgather: str | None = None
    """For a schedule, the name of the AllGather."""
    steps: int | None = None
    """For a schedule, the number of steps that were exported."""
    messages: int | None = None
    """For a schedule, the number of messages that all ranks together send."""
    bytes: int | None = None
    """For a schedule, the total size of these messages."""
    ranks: list[ExportedRank] = []
    """For a trace, the ranks that it shows."""
    servers: list[ExportedServer] = []
    """For a trace, the servers that it shows."""
    counters: dict[str, list[str]] = {}
    """For a trace, the names of the counters that it shows for each process."""


def bandwidth(
    nranks: int, record_bytes: int, transfers: int, seconds: float
) -> tuple[float | None, float | None]:
    """Return the (algbw, busbw) of an AllGather as nccl-tests defines them, in GB/s. `transfers` is
    the number of blocks that all ranks together received.

    algbw is the size of one rank's result, its own record included, divided by the time; busbw
    leaves that record out, which for a whole AllGather is nccl-tests' algbw * (n - 1) / n. Both
    definitions also hold if only the first steps were run. Both are None if `seconds` is 0.
    """
    if seconds <= 0:
        return None, None
    received_bytes = transfers / nranks * record_bytes  # by one rank; a block is one rank's record
    return (received_bytes + record_bytes) / seconds / 1e9, received_bytes / seconds / 1e9
