"""The JSON schemas of `emucoll ft`: the result of a job (emucoll.ft/1), of jobs with random faults
(emucoll.ft-fuzz/1) and of a comparison of choices (emucoll.ft-grid/1). Times are in seconds.
"""

import operator
from typing import ClassVar, Literal, TypeAlias

import msgspec
from msgspec.structs import astuple

from emucoll.harness.resilience.ft.search_spec import ScriptSearchSpec, SearchSpec
from emucoll.harness.resilience.ft.spec import FtSpec
from emucoll.harness.results.recovery import Recovery
from emucoll.harness.results.schema import Document, RunError
from emucoll.harness.results.work import Work


class StallParts(msgspec.Struct, frozen=True):
    """The seconds in which the job made no progress, broken down by cause."""

    detect: float = 0.0
    """Waiting until a lost replica was declared dead, or answered again."""
    view: float = 0.0
    """Waiting for the coordinator's next view, and for the members of that view to be ready."""
    reconfigure: float = 0.0
    """Connecting the rings of a new view."""
    heal: float = 0.0
    """Waiting for a returning replica to catch up and receive the model state."""
    repeat: float = 0.0
    """Working on steps that had to be done again."""
    restart: float = 0.0
    """Waiting while no usable replica was running."""

    @property
    def total(self) -> float:
        """The seconds of all causes together."""
        return float(sum(astuple(self)))

    def __add__(self, other: StallParts) -> StallParts:
        """Add two stalls, cause by cause."""
        return StallParts(*map(operator.add, astuple(self), astuple(other), strict=True))


class ReplicaFailure(msgspec.Struct, frozen=True, kw_only=True):
    """The loss of one replica, and what it cost the job."""

    replica: int
    at_s: float
    """When the replica was lost."""
    back_s: float | None = None
    """When the replica was restarted or resumed. It is None if the replica did not return."""
    out_s: float | None = None
    """The time from the loss until the replica's gradients were used again. It is None if that
    never happened.
    """
    stall_s: float
    """The time without progress that this loss caused."""
    parts: StallParts
    """`stall_s`, broken down by cause."""
    degraded_s: float | None = None
    """The part of the job's `parts.degraded` that this loss caused. It is None in results of
    emucoll 0.2.0.
    """


class JobParts(msgspec.Struct, frozen=True, kw_only=True):
    """How the job's time was spent. The values are seconds that add up to `wall_s`."""

    productive: float
    """The time in committed steps, multiplied by the fraction of the replicas that contributed."""
    degraded: float
    """The rest of the time in committed steps, which was lost because replicas were missing."""
    stall: float
    """The time without progress."""


class ViewMembers(msgspec.Struct, frozen=True, kw_only=True):
    """The first view of an epoch."""

    epoch: int
    at_s: float
    """When the coordinator issued the view."""
    replicas: list[int]
    """The members of the view."""
    incarnations: list[int] = msgspec.field(default_factory=list)
    """For each member, the number of times that it had been restarted. The list is empty in results
    of emucoll 0.2.0.
    """


class Evictions(msgspec.Struct, frozen=True, kw_only=True):
    """How often healthy replicas were left out of committed steps."""

    steps: int
    """The number of committed steps that left out a healthy replica."""
    most: int
    """The largest number of healthy replicas that one step left out."""
    lasting_from_step: int | None = None
    """From this step until the end of the job, every step left out healthy replicas. It is None if
    the job recovered.
    """
    lasting_replicas: int | None = None
    """The median number of replicas that were left out of each step during that time."""


Activity: TypeAlias = Literal[
    "train", "repeat", "detect", "view", "reconfigure", "wait", "heal", "start", "lost"
]
"""The activities of a replica, explained at `ActivityPeriod.what`."""


class ActivityPeriod(msgspec.Struct, frozen=True, kw_only=True):
    """A period in which a replica did one thing."""

    what: Activity
    """`train` is work on a committed step, and `repeat` is work that was discarded. In `detect` the
    replica waits for a lost replica, in `view` it waits for the coordinator, and in `wait` it waits
    for another member. In `reconfigure` it connects new rings, and in `heal` it receives the model
    state. In `start` its processes are starting, and in `lost` it is dead or cut off.
    """
    from_s: float
    until_s: float
    first_step: int | None = None
    """The first step that the replica worked on in this period, if any."""
    last_step: int | None = None
    """The last step that the replica worked on in this period, if any."""


class ReplicaTimeline(msgspec.Struct, frozen=True, kw_only=True):
    """The activities of one replica during the job."""

    replica: int
    seconds: dict[Activity, float]
    """The total time of each activity, including periods that are too short to appear in
    `stretches`.
    """
    stretches: list[ActivityPeriod]
    """The periods in order, without gaps."""


class Timeline(msgspec.Struct, frozen=True, kw_only=True):
    """What the replicas did during the job. In a large job, only some replicas are listed. These
    are the replicas that were lost, those that trained least, and the one that trained most.
    """

    until_s: float
    """When the job ended."""
    merged_below_s: float
    """In the timeline, a period shorter than this was merged with the next period. The merged
    period shows the activity that took longest.
    """
    seconds: dict[Activity, float]
    """The total time of each activity in all replicas, including those that are not listed."""
    left_out: int
    """The number of replicas that are not listed."""
    replicas: list[ReplicaTimeline]


class Divergence(msgspec.Struct, frozen=True, kw_only=True):
    """A silent error, in which replicas with different model states trained together."""

    epoch: int
    """The first epoch in which this happened."""
    step: int
    """The number of steps that were complete when the states first differed."""
    replicas: list[list[int]]
    """The replicas, in groups that have the same state."""
    disjoint_epoch: int | None = None
    """The first epoch whose view shares no member with the view before it, if there is one."""


class Restore(msgspec.Struct, frozen=True, kw_only=True):
    """A return to a checkpoint, after all replicas that had the model state were lost."""

    at_s: float
    """When the job returned to the checkpoint."""
    to_step: int
    """The number of steps that had been committed when the checkpoint was written."""
    lost_steps: int
    """The number of steps that had to be done again."""


class JobWork(msgspec.Struct, frozen=True, kw_only=True):
    """The work of a job, broken down by role."""

    ranks: Work | None = None
    """The ranks of the replicas that were present at the end."""
    coordinator: Work | None = None


class FtResult(Document, kw_only=True, tag="emucoll.ft/1"):
    """The result of one fault-tolerant job. In such a job, a coordinator issues views, which list
    the replicas that train the next step together. A step is committed when its result is kept.
    Points in time are counted from the start of the first step.
    """

    schema: ClassVar[str] = "emucoll.ft/1"

    spec: FtSpec | None = None  # type: ignore[assignment]  # each command has its own
    steps: int | None = None
    """The number of committed steps."""
    wall_s: float | None = None
    """The time until the last step ended, or until the job failed."""
    ett: float | None = None
    """The effective training time, which is `parts.productive` divided by `wall_s`."""
    epochs: int | None = None
    """The number of epochs. The coordinator begins a new epoch when the members of the view change,
    and after a failed step.
    """
    states_equal: bool | None = None
    """True if replicas that trained together always had the same model state. It is None if no step
    was committed.
    """
    wrong: int | None = None
    """The number of reductions whose result was not the sum of the gradients."""
    broken: list[str] = msgspec.field(default_factory=list)
    """The correctness rules that the job violated, in words."""
    parts: JobParts | None = None
    stall: StallParts | None = None
    """The time without progress, summed over all failures."""
    failures: list[ReplicaFailure] = msgspec.field(default_factory=list)
    """The losses of replicas, in order of time."""
    views: list[ViewMembers] = msgspec.field(default_factory=list)
    evictions: Evictions | None = None
    """How often healthy replicas were left out. It is None if that never happened."""
    timeline: Timeline | None = None
    divergence: Divergence | None = None
    """How the model states diverged. It is None if they never did."""
    restores: list[Restore] = msgspec.field(default_factory=list)
    work: JobWork = JobWork()


class Crash(msgspec.Struct, frozen=True, kw_only=True):
    """The moment at which a script was killed."""

    steps: int
    """The number of steps that it had made."""
    what: str
    """Its last change to a file, in words."""
    after: str
    """The line that had made this change, or had opened the file for it."""
    before: str | None
    """The line of its next change or step. It is None at the script's end."""
    files: dict[str, str]
    """What the job had done to each path, such as `512 bytes` or `removed`. Logs are left out."""


class Violation(msgspec.Struct, frozen=True, kw_only=True):
    """A correctness rule that was violated in a job with random faults."""

    what: str
    """The rule, in words."""
    seed: int
    """The seed from which the faults were sampled."""
    faults: int
    """The number of faults that remain after the unnecessary ones were removed."""
    command: str
    """The command that reproduces the violation."""
    schedules: int | None = None
    """With `--program`, the number of schedules that failed in this way."""
    calls: list[str] = []
    """With `--program`, the lines before whose calls a single fault causes this violation."""
    error: RunError | None = None
    """With `--program`, the error that `command` ends with."""
    recovery: Recovery | None = None
    """With `--program`, the faults of `command` and the last calls of each rank."""
    crash: Crash | None = None
    """With `--script`, when the job was killed. `schedules`, `calls` and `error` are set, too."""
    id: str | None = None
    """What `--accept` takes. It stays the same when lines move."""
    earlier_schedules: int | None = None
    """With `--compare`, the number of schedules that failed in this way before."""


class ProgramSearch(msgspec.Struct, frozen=True, kw_only=True):
    """Which faults were tried on your program."""

    spec: SearchSpec
    points: int
    """The number of places at which a fault can strike in the run without faults. These are the
    calls that are no idle polls, and the return of each rank.
    """
    covered_points: int
    """The number of points at which every chosen kind of fault was tried and judged."""
    singles: int
    """The number of schedules with one fault."""
    pairs: int
    """The number of schedules with two faults."""
    triples: int
    """The number of schedules with three faults."""
    undecided: int
    """The number of schedules that a limit of emucoll has ended."""
    store_owner: int | None = None
    """The rank that has opened the store with `is_master=True`, if any."""
    cpu_s: float
    """The CPU time that simulating the schedules took on this machine."""
    tried_faults: list[str] = []
    """The kinds of fault that have struck. `term`, for example, needs a handler."""
    long_pauses_s: list[float] = []
    """The pauses that were added because of the program's own sleeps and timeouts."""
    timed_out: int = 0
    """The number of schedules that a timeout ended during such a pause, which is no violation."""
    uses_store: bool = False
    uses_streams: bool = False
    only_server: int | None = None
    """The one rank to which the others connect their streams, if there is one."""


class ScriptSearch(msgspec.Struct, frozen=True, kw_only=True):
    """Which crashes were tried on your script."""

    spec: ScriptSearchSpec
    steps: int
    """The number of steps in the run without faults."""
    states: int
    """The number of states through which its files passed. `schedules` of them were tried."""
    restarts: int
    """How often the script was restarted. One restart stands for all states that differ only in
    the content of files that it has not read.
    """
    undecided: int
    compared: list[str]
    """The parts of the training's state that were compared, such as `weights`."""


class FuzzResult(Document, kw_only=True, tag="emucoll.ft-fuzz/1"):
    """The result of simulating many fault-tolerant jobs with random faults. `spec` describes the
    job without any faults. With `--program` it is None, and `search` has the options.
    """

    schema: ClassVar[str] = "emucoll.ft-fuzz/1"

    spec: FtSpec | None = None  # type: ignore[assignment]  # of the job without faults
    schedules: int | None = None
    """The number of jobs that were simulated."""
    violations: list[Violation] = msgspec.field(default_factory=list)
    """One example of each kind of violation. The most frequent kind comes first."""
    violated: int | None = None
    """The number of jobs that violated a correctness rule."""
    seconds: float | None = None
    """How long the simulation of all jobs took."""
    search: ProgramSearch | None = None
    """With `--program`, what the search has covered."""
    script_search: ScriptSearch | None = None
    """The same with `--script`."""
    accepted: list[Violation] = msgspec.field(default_factory=list)
    """The violations that `--accept` names. They are not in `violations`."""
    no_longer_found: list[Violation] = msgspec.field(default_factory=list)
    """The violations that only the search of `--compare` had."""
    not_checked: list[str] = msgspec.field(default_factory=list)
    """A sentence for each thing that the search has not tested in this program or script."""


class GridRow(msgspec.Struct, frozen=True, kw_only=True):
    """One combination of replicas, spares and timeouts, and what failures cost with it."""

    replicas: int
    spares: int
    join_timeout_s: float
    heartbeat_timeout_s: float
    collective_timeout_s: float
    quorum_timeout_s: float | None = None
    """How long a replica waits for a view. It is None if there is no limit."""
    stall_s: float | None = None
    """The time without progress for each failure. It is None if no replica failed, or if no step
    was committed.
    """
    largest: str | None = None
    """The cause that contributes most to the stall, such as `detect`."""
    thrown_out: int = 0
    """The number of times that a view left out a healthy replica."""
    states_equal: bool | None = None
    """True if replicas that trained together always had the same model state. It is None if no step
    was committed.
    """
    ett: float | None = None
    """The effective training time at the given failure rate. It ignores the cost of spares. For
    example, with 12 replicas and 1 spare, `ett` counts the GPUs of 12 replicas, and `gpu_hours`
    counts those of all 13.
    """
    gpu_hours: float | None = None
    """The GPU-hours that the whole job needs at the given failure rate, including the spares."""
    error: str | None = None
    """The reason why the job failed, or why its cost could not be calculated."""


class TimeoutBound(msgspec.Struct, frozen=True, kw_only=True):
    """A lower bound for one timeout. With a shorter timeout, a healthy replica could have timed out
    in the simulated jobs.
    """

    timeout: str
    """The option that sets the timeout."""
    exceed_s: float
    """The timeout must be longer than this."""
    because: str
    """An explanation in words."""


class GridResult(Document, kw_only=True, tag="emucoll.ft-grid/1"):
    """A comparison of several configurations of a fault-tolerant job under the same failures.
    `emucoll ft run` prints it instead of `emucoll.ft/1` when options have lists of values. `spec`
    describes the first configuration.
    """

    schema: ClassVar[str] = "emucoll.ft-grid/1"

    spec: FtSpec | None = None  # type: ignore[assignment]  # the first choice's
    failures_per_1000_node_days: float | None = None
    """The failure rate for which the costs are calculated."""
    gpus_per_node: int | None = None
    job_length_s: float | None = None
    """How long the whole job would take without failures."""
    rows: list[GridRow] = msgspec.field(default_factory=list)
    best: int | None = None
    """The index of the recommended row, if there is one. Only jobs that completed without
    diverging can be recommended. Among these, the job with the fewest GPU-hours is chosen. A job
    that keeps dropping healthy replicas is recommended only as a last resort.
    """
    musts: list[TimeoutBound] = msgspec.field(default_factory=list)
    """The lower bounds for the timeouts."""
