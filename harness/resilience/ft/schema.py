"""The JSON schemas of `emucoll ft`: the result of a job (emucoll.ft/1), of jobs with random faults
(emucoll.ft-fuzz/1) and of a comparison of choices (emucoll.ft-grid/1). Times are in seconds.
"""

import operator
from typing import ClassVar, Literal, TypeAlias

import msgspec
from msgspec.structs import astuple

from emucoll.harness.resilience.ft.spec import FtSpec
from emucoll.harness.results.schema import Document
from emucoll.harness.results.work import Work


class StallParts(msgspec.Struct, frozen=True):
    """Seconds in which the job made no progress, by cause."""

    detect: float = 0.0
    """Waiting until a lost replica counted as dead, or answered again."""
    view: float = 0.0
    """Waiting for the coordinator's next view, and for its members to be ready."""
    reconfigure: float = 0.0
    """Connecting the rings of a new view."""
    heal: float = 0.0
    """Waiting for a replica that is behind to be ready and to receive the state."""
    repeat: float = 0.0
    """Work on steps that were not committed, or that were lost with every replica that had the
    state.
    """
    restart: float = 0.0
    """Waiting while no replica was running that the job could continue with."""

    @property
    def total(self) -> float:
        """The seconds of all causes together."""
        return float(sum(astuple(self)))

    def __add__(self, other: "StallParts") -> "StallParts":
        """Add two stalls, cause by cause."""
        return StallParts(*map(operator.add, astuple(self), astuple(other)))


class ReplicaFailure(msgspec.Struct, frozen=True, kw_only=True):
    """The loss of one replica, and what it cost the job."""

    replica: int
    at_s: float
    """The time of the loss, counted from the start of the first step."""
    back_s: float | None = None
    """The time at which the replica was started again, or resumed. None: it did not return."""
    out_s: float | None = None
    """Seconds from the loss until the replica's gradients counted again. None: they never did."""
    stall_s: float
    """Seconds without progress that are attributed to this loss."""
    parts: StallParts
    """The seconds in `stall_s`, by cause."""
    degraded_s: float | None = None
    """The part of `JobParts.degraded` that is attributed to this loss. None: the result was written
    by emucoll 0.2.0.
    """


class JobParts(msgspec.Struct, frozen=True, kw_only=True):
    """The job's time by what it was used for. The parts add up to `wall_s`."""

    productive: float
    """Time in committed steps, multiplied by the share of the replicas that contributed."""
    degraded: float
    """The rest of the time in committed steps: capacity that was missing."""
    stall: float
    """Time in which no step was under way that was committed later."""


class ViewMembers(msgspec.Struct, frozen=True, kw_only=True):
    """A view whose epoch differs from that of the view before it."""

    epoch: int
    at_s: float
    """The time at which it was issued, counted from the start of the first step."""
    replicas: list[int]
    """The numbers of its members."""
    incarnations: list[int] = msgspec.field(default_factory=list)
    """For each member, the number of times that the replica had been started before. Empty in
    results of emucoll 0.2.0.
    """


class Evictions(msgspec.Struct, frozen=True, kw_only=True):
    """How often committed steps left out replicas that were healthy."""

    steps: int
    """The number of committed steps that left out a healthy replica."""
    most: int
    """The most replicas that one step left out."""
    lasting_from_step: int | None = None
    """The step from which on every step left some out, until the job ended. None: the job
    recovered.
    """
    lasting_replicas: int | None = None
    """The median number of replicas that each of those steps left out."""


Activity: TypeAlias = Literal[
    "train", "repeat", "detect", "view", "reconfigure", "wait", "heal", "start", "lost"
]
"""The activities of a replica.

train: it works on a step that is committed. repeat: its work does not count, since the step has to
be done again or the replica has yet to heal. detect: it waits for a lost replica to count as dead.
view: it waits for the coordinator. reconfigure: it connects new rings. wait: it waits for members
of its view that heal or are not ready. heal: it receives the state from another replica. start: its
processes start. lost: it is dead, or cut off from the others.
"""


class ActivityPeriod(msgspec.Struct, frozen=True, kw_only=True):
    """A period in which a replica did one thing."""

    what: Activity
    from_s: float
    until_s: float
    first_step: int | None = None
    """The first of the steps that the replica worked on in this period. None: it worked on
    no step.
    """
    last_step: int | None = None
    """The last of these steps."""


class ReplicaTimeline(msgspec.Struct, frozen=True, kw_only=True):
    """The activities of one replica during the job."""

    replica: int
    seconds: dict[Activity, float]
    """The total time of each activity, including periods too short for `stretches`."""
    stretches: list[ActivityPeriod]
    """Consecutive periods without gaps, from the start of the first step."""


class Timeline(msgspec.Struct, frozen=True, kw_only=True):
    """The activities of all replicas during the job. If there are many replicas, only
    those are shown that were lost, those that trained least, and the one that trained most.
    """

    until_s: float
    """The time at which the job ended, counted from the start of the first step."""
    merged_below_s: float
    """Periods shorter than this were merged with the next one. A merged period is named after its
    longest activity.
    """
    seconds: dict[Activity, float]
    """The total time of each activity over all replicas, including those that are not shown."""
    left_out: int
    """The number of replicas that are not shown."""
    replicas: list[ReplicaTimeline]


class Divergence(msgspec.Struct, frozen=True, kw_only=True):
    """A silent error: replicas with different states trained together."""

    epoch: int
    """The first view in which they did."""
    step: int
    """The number of steps after which their states differed."""
    replicas: list[list[int]]
    """The replicas, grouped by equal state."""
    disjoint_epoch: int | None = None
    """The first view that shares no member with the view before it. None: there is no such view."""


class Restore(msgspec.Struct, frozen=True, kw_only=True):
    """A return to a checkpoint, after no replica had the job's state any more."""

    at_s: float
    to_step: int
    """The number of steps that the checkpoint holds."""
    lost_steps: int
    """The number of steps that had to be done again."""


class JobWork(msgspec.Struct, frozen=True, kw_only=True):
    """Messages, bytes and connections, by role."""

    ranks: Work | None = None
    """The work of the replicas that were present at the end."""
    coordinator: Work | None = None


class FtResult(Document, kw_only=True, tag="emucoll.ft/1"):
    """The result of a fault-tolerant job."""

    schema: ClassVar[str] = "emucoll.ft/1"

    spec: FtSpec | None = None  # type: ignore[assignment]  # each command has its own
    steps: int | None = None
    """The number of committed steps."""
    wall_s: float | None = None
    """Seconds from the start of the first step to the end of the last one, or to the end of a job
    that did not complete.
    """
    ett: float | None = None
    """Effective training time: the productive share of `wall_s`."""
    epochs: int | None = None
    """The number of different epochs. The coordinator begins a new one when the members change, or
    after a failed step.
    """
    states_equal: bool | None = None
    """True if replicas that trained together always had equal states. None: no step was
    committed.
    """
    wrong: int | None = None
    """The number of reductions that did not yield the sum of the gradients."""
    broken: list[str] = msgspec.field(default_factory=list)
    """The invariants of every job that this one violates, in words."""
    parts: JobParts | None = None
    stall: StallParts | None = None
    """The time without progress, by cause, summed over all failures."""
    failures: list[ReplicaFailure] = msgspec.field(default_factory=list)
    """The losses of replicas, in order of time."""
    views: list[ViewMembers] = msgspec.field(default_factory=list)
    evictions: Evictions | None = None
    """None: no committed step left out a healthy replica."""
    timeline: Timeline | None = None
    divergence: Divergence | None = None
    restores: list[Restore] = msgspec.field(default_factory=list)
    work: JobWork = JobWork()


class Violation(msgspec.Struct, frozen=True, kw_only=True):
    """An invariant that was violated in a job with random faults."""

    what: str
    """The violated invariant, in words."""
    seed: int
    """The seed from which the faults were sampled."""
    faults: int
    """The number of faults left after all that are not needed for the violation were removed."""
    command: str
    """The command line that reproduces the violation."""


class FuzzResult(Document, kw_only=True, tag="emucoll.ft-fuzz/1"):
    """The result of many jobs with random faults."""

    schema: ClassVar[str] = "emucoll.ft-fuzz/1"

    spec: FtSpec | None = None  # type: ignore[assignment]  # of the job without faults
    schedules: int | None = None
    """The number of jobs, each with faults of its own."""
    violations: list[Violation] = msgspec.field(default_factory=list)
    """One example of each kind of violation. The most frequent kind comes first."""
    violated: int | None = None
    """The number of jobs in which an invariant was violated."""
    seconds: float | None = None
    """How long the simulation of all jobs took."""


class GridRow(msgspec.Struct, frozen=True, kw_only=True):
    """One choice of replicas, spares and timeouts, and its cost."""

    replicas: int
    spares: int
    join_timeout_s: float
    heartbeat_timeout_s: float
    collective_timeout_s: float
    quorum_timeout_s: float | None = None
    """None: replicas wait for a view without a limit."""
    stall_s: float | None = None
    """Seconds without progress per failure. None: no replica failed, or no step was committed."""
    largest: str | None = None
    """The name of the longest part of the stall."""
    thrown_out: int = 0
    """The number of times that a view left out a healthy replica."""
    states_equal: bool | None = None
    """True if replicas that trained together always had equal states. None: no step was
    committed.
    """
    ett: float | None = None
    """Effective training time of the GPUs that train, as a share, at the failure rate of
    `GridResult`.
    """
    gpu_hours: float | None = None
    """GPU-hours, those of spares included, that it takes to do the work of `job_length_s` without
    failures.
    """
    error: str | None = None
    """The reason why the job failed or has no cost to compare. None: neither is the case."""


class TimeoutBound(msgspec.Struct, frozen=True, kw_only=True):
    """A lower bound for a timeout: the longest healthy wait that was observed, which must not
    trigger it.
    """

    timeout: str
    """The option that sets the timeout."""
    exceed_s: float
    """The seconds that the timeout must exceed."""
    because: str
    """An explanation in words."""


class GridResult(Document, kw_only=True, tag="emucoll.ft-grid/1"):
    """A comparison of several choices that meet the same failures."""

    schema: ClassVar[str] = "emucoll.ft-grid/1"

    spec: FtSpec | None = None  # type: ignore[assignment]  # the first choice's
    failures_per_1000_node_days: float | None = None
    gpus_per_node: int | None = None
    job_length_s: float | None = None
    """How long the compared job would take without failures."""
    rows: list[GridRow] = msgspec.field(default_factory=list)
    best: int | None = None
    """The index of the row with the fewest GPU-hours among those whose job completed with equal
    states. A job that had not recovered by its end comes after all others. None: there is none.
    """
    musts: list[TimeoutBound] = msgspec.field(default_factory=list)
