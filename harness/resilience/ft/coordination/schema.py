"""The JSON schema emucoll.ft-coordinator/1: the cost of torchft's lighthouse and managers by size,
and the limit that is reached first. Times are in seconds.
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.resilience.ft.coordination.spec import CoordinationSpec
from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.sweep.schema import Law

Limit: TypeAlias = Literal["view", "heartbeat", "time", "process"]
"""The reason why a size fails.

view: the lighthouse's answer is larger than managers accept. heartbeat: heartbeats are answered too
late. time: no view came in time. process: a process failed.
"""


class Round(msgspec.Struct, frozen=True, kw_only=True):
    """The measurement of one round: all replicas get a view, and the ranks with real
    managers vote.
    """

    round_s: float
    """Seconds from the first request to the last answer."""
    lighthouse_cpu_s: float
    """CPU seconds of the lighthouse."""
    manager_cpu_s: float | None = None
    """Mean CPU seconds of a real manager. None: there is none."""
    heartbeat_s: float
    """The longest time that the lighthouse took to answer a heartbeat during the round."""


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """The result for one size. Measured values are medians over its rounds, unless stated
    otherwise.
    """

    replicas: int
    ranks: int
    """The number of ranks in each replica."""
    managers: int
    """The number of replicas with a real manager. The others are emulated."""
    ok: bool
    """True if there was a view."""
    round_s: float | None = None
    """Seconds from the first request to the last answer of a round."""
    cpu_s: float | None = None
    """CPU seconds of the lighthouse and all real managers per round."""
    lighthouse_cpu_s: float | None = None
    """CPU seconds of the lighthouse per round."""
    manager_cpu_s: float | None = None
    """Mean CPU seconds of a real manager per round."""
    heartbeat_s: float | None = None
    """The slowest answer to a heartbeat in any round, in seconds."""
    view_bytes: int
    """The calculated size of the lighthouse's answer to one manager."""
    bytes: int
    """The calculated size of its answers to all managers in one round."""
    rounds: list[Round] = []
    limit: Limit | None = None
    """The limit that this size reached. None: it reached none."""
    error: str | None = None
    """The reason why there was no view. None: there was one."""
    cause: str | None = None
    """An explanation of the error, if there is one."""


class MetricGrowth(Law, frozen=True, kw_only=True):
    """How one metric grows with the replicas, or with the ranks of each replica, while
    the other number stays the same.
    """

    by: Literal["replicas", "ranks"]
    """The number that varies."""
    last_exponent: float | None = None
    """The exponent of growth between the two largest sizes alone. It is known even where no curve
    fits, or where there are too few sizes for one. None: one of the two values was 0.
    """


class BreakingPoint(msgspec.Struct, frozen=True, kw_only=True):
    """The limit that is reached first as a job grows."""

    what: Limit
    replicas: int
    ranks: int
    """The number of ranks in each replica."""
    seen: bool
    """True if it was observed. False: it was calculated for a size that was not tried."""
    text: str
    """An explanation in words."""


class CoordinationResult(Document, kw_only=True, tag="emucoll.ft-coordinator/1"):
    """The results for all sizes."""

    schema: ClassVar[str] = "emucoll.ft-coordinator/1"

    spec: CoordinationSpec | None = None  # type: ignore[assignment]  # each command has its own
    release: str | None = None
    """The release of torchft that was measured."""
    points: list[Point] = msgspec.field(default_factory=list)
    laws: list[MetricGrowth] = msgspec.field(default_factory=list)
    breaks: BreakingPoint | None = None
    """The first limit. None: these sizes show none."""
