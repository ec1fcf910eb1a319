"""The JSON schema emucoll.ft-coordinator/1: the cost of torchft's lighthouse and managers by size,
and the limit that is reached first. Times are in seconds.
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.resilience.ft.coordination.spec import CoordinationSpec
from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.sweep.schema import Law

Limit: TypeAlias = Literal["view", "heartbeat", "time", "process"]
"""The reason why a size fails, explained at `Point.limit`."""


class Round(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements of one round. In a round, all replicas ask for a view. In each replica with
    a real manager, the ranks then vote on whether to commit the step.
    """

    round_s: float
    """The time from the first request to the last answer."""
    lighthouse_cpu_s: float
    """The CPU time of the lighthouse."""
    manager_cpu_s: float | None = None
    """The mean CPU time of a real manager. It is None if no manager is real."""
    heartbeat_s: float
    """The longest time that the lighthouse took to answer a heartbeat."""


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """The result for one size. Times are medians over the rounds, except for `heartbeat_s`."""

    replicas: int
    """The number of replicas."""
    ranks: int
    """The number of ranks in each replica."""
    managers: int
    """The number of replicas that have a real manager. The other managers are emulated."""
    ok: bool
    """True if the lighthouse issued a view."""
    round_s: float | None = None
    """The time from the first request to the last answer of a round."""
    cpu_s: float | None = None
    """The CPU time of the lighthouse and all real managers in a round."""
    lighthouse_cpu_s: float | None = None
    """The CPU time of the lighthouse in a round."""
    manager_cpu_s: float | None = None
    """The mean CPU time of a real manager in a round."""
    heartbeat_s: float | None = None
    """The slowest answer to a heartbeat in any round."""
    view_bytes: int
    """The calculated size of the lighthouse's answer to one manager."""
    bytes: int
    """The calculated size of the lighthouse's answers to all managers in one round."""
    rounds: list[Round] = []
    limit: Limit | None = None
    """The limit that this size reached, if any. `view` means that the lighthouse's answer is larger
    than managers accept. `heartbeat` means that a heartbeat was answered after more than 5 s.
    `time` means that no view arrived in time, and `process` that a process failed.
    """
    error: str | None = None
    """The reason why no view was issued."""
    cause: str | None = None
    """The likely cause of the error."""


class MetricGrowth(Law, frozen=True, kw_only=True):
    """How one metric grows with the number of replicas, or with the number of ranks in each
    replica.
    """

    by: Literal["replicas", "ranks"]
    """Whether `sizes` contains numbers of replicas, or numbers of ranks in each replica."""
    last_exponent: float | None = None
    """The exponent of the growth between the two largest sizes. It is None if the metric is 0 at
    either size.

    It is available even if no growth curve fits.
    """


class BreakingPoint(msgspec.Struct, frozen=True, kw_only=True):
    """The first limit that a growing job reaches."""

    what: Limit
    """The limit, with the same meanings as `limit` in `points`."""
    replicas: int
    """The number of replicas at which the limit is reached."""
    ranks: int
    """The number of ranks in each replica."""
    seen: bool
    """True if the limit was observed. False if it was calculated for a size that did not run."""
    text: str
    """An explanation in words."""


class CoordinationResult(Document, kw_only=True, tag="emucoll.ft-coordinator/1"):
    """How torchft's own servers cope with each size. The lighthouse is torchft's coordinator, and
    each replica has a manager that talks to it. The lighthouse issues views, which list the
    replicas that train the next step together.
    """

    schema: ClassVar[str] = "emucoll.ft-coordinator/1"

    spec: CoordinationSpec | None = None  # type: ignore[assignment]  # each command has its own
    release: str | None = None
    """The release of torchft that was measured."""
    points: list[Point] = msgspec.field(default_factory=list)
    laws: list[MetricGrowth] = msgspec.field(default_factory=list)
    breaks: BreakingPoint | None = None
    """The first limit that a growing job reaches. It is None if these sizes reveal no limit."""
