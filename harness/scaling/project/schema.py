"""The JSON schema emucoll.project/1: how long plans would take at each size, phase by phase, and
what that is based on.

Times are in seconds. Nothing is calculated here.
"""

from typing import ClassVar

import msgspec

from emucoll.harness.results.schema import Document
from emucoll.harness.results.script import ScriptResult
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.profiles.inputs import Input

FAILS_WARNING = "fails"
"""The code of the warning that a requested size is at or above one from which the job fails."""


class ProjectedPhase(msgspec.Struct, frozen=True, kw_only=True):
    """The projected time of one phase."""

    name: str
    seconds: float
    """The mean time over the ranks. For a script, it is what the phase adds to the total."""
    low_s: float | None = None
    """The lower end of the 90 % interval. It is None with `--draws 0`."""
    high_s: float | None = None
    """The upper end of that interval."""
    law: str
    """How the phase grows, as a sum of terms such as `n² + n`. The term `1` is a constant, and
    the term that contributes most comes first. The value can also be `0`, `none fits` or
    `not enough sizes`.
    """
    within: str | None = None
    """The phase that contains this phase. It is None for a top-level phase."""


class ProjectedGroups(msgspec.Struct, frozen=True, kw_only=True):
    """The projection for one kind of process group. Connections, store requests and file
    descriptors are counted for all ranks together.
    """

    kind: str
    """The name of the kind, such as `tp`."""
    count: int
    """The number of groups of this kind."""
    size: int
    """The number of ranks in a group."""
    seconds: float
    """The mean time that a rank spends on these groups."""
    connections: int
    requests: int
    descriptors: int
    laws: dict[str, str]
    """How `seconds`, `connections`, `requests` and `descriptors` grow when data parallelism is
    increased.
    """


class ProjectedPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The projection for one plan at one size."""

    name: str
    """The name of the plan. A formation with an AllGather has a name such as `tcpstore ring`."""
    n: int
    """The number of ranks."""
    total_s: float
    """The time until the last rank has finished."""
    low_s: float | None = None
    """The lower end of the 90 % interval of `total_s`. It is None with `--draws 0`."""
    high_s: float | None = None
    """The upper end of that interval."""
    held_out_error: float | None = None
    """The model's median relative error in validation runs on one machine, which is far smaller
    than its error on real clusters. The formation and each AllGather have their own error, and this
    is the largest of them. It is None if the error is not known.
    """
    largest_phase: str
    """The longest phase, among the phases that contain no other phase."""
    phases: list[ProjectedPhase]
    groups: list[ProjectedGroups] = []
    """With `--groups` or `--script`, one entry for each kind of process group."""
    group_init: str | None = None
    """How the groups are initialized, as in `--group-init`. It is None for a script."""
    dominant_kind: str | None = None
    """The kind of process group that takes longest."""
    left_out: list[str] = []
    """The phases of a real NCCL initialization that this plan lacks."""
    allgather_s: float | None = None
    """For a formation with an AllGather, the AllGather's own time: how long a rank needs for it
    on average, from when the last rank begins it.
    """
    computing_s: float = 0.0
    """The part of `total_s` in which the job waits for what your formation or AllGather computes.
    It is measured on this machine.
    """
    extrapolated_from: list[int] = []
    """If this size was too large to run, the sizes from which its time was extrapolated."""


class SpeedUp(msgspec.Struct, frozen=True, kw_only=True):
    """How much faster `plan` is than the plan `base`, at one size."""

    plan: str
    base: str
    n: int
    """The number of ranks."""
    ratio: float
    """The time of `base` divided by the time of `plan`."""
    low: float | None = None
    """The lower end of the ratio's 90 % interval."""
    high: float | None = None
    """The upper end of that interval."""
    published: float | None = None
    """The ratio of the published times, if both systems have one."""


class Sensitivity(msgspec.Struct, frozen=True, kw_only=True):
    """How strongly one value of the cluster affects the total time of a plan."""

    plan: str
    n: int
    """The number of ranks."""
    value: str
    """The name of the value."""
    elasticity: float
    """The percentage by which the total changes when the value changes by 1 %."""


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """The validation runs in which the model of one formation or AllGather was checked."""

    part: str
    """The name of the formation or the AllGather."""
    points: int
    """The number of times that a prediction was compared with a measurement."""
    largest_n: int
    """The largest number of ranks in these runs."""
    error: float
    """The median relative error of the model."""
    worst: float
    """The largest relative error of the model."""


class PublishedPoint(msgspec.Struct, frozen=True, kw_only=True):
    """An initialization time that others have published."""

    system: str
    """The system whose time was published."""
    plan: str
    """The plan that represents the system."""
    n: int
    """The number of ranks."""
    seconds: float
    source: str
    """Where the time was published."""


class Advice(msgspec.Struct, frozen=True, kw_only=True):
    """A change to your job, and the time that it would save."""

    change: str
    """The change in a few words, such as `raise the accept queue to 65535`."""
    saves_s: float
    """The time that is saved if nothing else changes."""
    setting: str
    """How to make the change in the real job, such as `sysctl net.core.somaxconn=65535`. Several
    instructions have a line each.
    """
    command: str
    """The `emucoll project` command for the changed job."""
    check: str | None = None
    """The `emucoll run` command that simulates the changed job in full. It is None if no such run
    is possible.
    """
    plan: str
    n: int
    """The number of ranks."""


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """A way in which the job fails once it reaches a certain size."""

    what: str
    """What fails."""
    from_n: int
    """The smallest number of ranks at which the job fails. With a `cause`, it is the smallest of
    the requested sizes that fails.
    """
    cause: str = ""
    """Which ranks start too late, if the job fails for that reason and not for its size."""
    setting: str
    """The setting that determines this size, with its current value."""
    remedy: str = ""
    """What to do if raising `setting` does not help. It is empty otherwise."""
    plan: str
    key: str = ""
    """The key for that setting in a cluster file."""
    exact: bool = False
    """True if `from_n` is exact, and False if it is an estimate."""
    basis: str = ""
    """How `from_n` was found, in a few sentences."""
    command: str | None = None
    """The `emucoll run` command that shows the failure in virtual time. It is None if no such run
    is possible.
    """


class CarriedPhase(msgspec.Struct, frozen=True, kw_only=True):
    """A time that was measured in the logs of a smaller job, and is added to the projection."""

    name: str
    """The name of one of NCCL's timers. It can also be `start-skew` for the delay of the last rank,
    or `groups` for the cost of each further communicator.
    """
    measured_s: float
    """The time in the logged job."""
    measured_n: int
    """The number of ranks in the logged job. It is 0 if the cluster file does not state it."""
    how: str
    """How the time was scaled to the largest projected size."""


class ProjectResult(Document, kw_only=True, tag="emucoll.project/1"):
    """How long initializations would take on a cluster."""

    schema: ClassVar[str] = "emucoll.project/1"

    spec: ProjectSpec | None = None  # type: ignore[assignment]

    cluster: str | None = None
    """The description of the cluster."""
    inputs: list[Input] = msgspec.field(default_factory=list)
    """The values of the cluster."""
    plans: list[ProjectedPlan] = msgspec.field(default_factory=list)
    """One entry for each plan at each size."""
    left_out: list[str] = msgspec.field(default_factory=list)
    """The phases of a real NCCL initialization that at least one of the plans lacks."""
    carried: list[CarriedPhase] = msgspec.field(default_factory=list)
    """Times from a real job's logs that were added to the first plan. They come from a cluster file
    that `emucoll calibrate --from-logs` wrote.
    """
    advice: list[Advice] = msgspec.field(default_factory=list)
    """Changes that would speed up the first plan at the largest size. The largest saving comes
    first.
    """
    advice_together: Advice | None = None
    """The best combination of changes. It is None unless it saves more than any single change."""
    fails: list[Failure] = msgspec.field(default_factory=list)
    """The sizes at which the first plan fails, the smallest first."""
    speed_ups: list[SpeedUp] = msgspec.field(default_factory=list)
    sensitivities: list[Sensitivity] = msgspec.field(default_factory=list)
    grounds: list[Evidence] = msgspec.field(default_factory=list)
    """How well the model has been validated for the parts of these plans."""
    published: list[PublishedPoint] = msgspec.field(default_factory=list)
    """Published times for systems that correspond to these plans."""
    assumptions: list[str] = msgspec.field(default_factory=list)
    """The defaults on which the answer for the first plan depends, each in a few words."""
    script: ScriptResult | None = None
    """With `--script`, what the script did at the largest size."""
