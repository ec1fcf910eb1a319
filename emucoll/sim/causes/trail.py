"""The steps of a trail, and the costs that they are charged to."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, Protocol, TypeAlias

Kind: TypeAlias = Literal[
    "store-cpu", "store-bytes", "cpu", "bytes", "latency", "backlog", "sleep", "computation"
]
"""What time is spent on. `cpu` and `bytes` are a rank's system calls and its network interface,
`backlog` is the wait after a full accept queue, and `computation` is the user's own code.
"""


class Line(NamedTuple):
    """A line of the user's code."""

    file: str
    number: int
    function: str


class Site(NamedTuple):
    """One operation at one line, such as the store's `get`."""

    line: Line
    operation: str


class Call(NamedTuple):
    """One execution of a site."""

    site: Site
    rank: int
    callers: tuple[Line, ...] = ()
    """The user's lines that led to it, the outermost first."""


class Cost(NamedTuple):
    """One kind of time that a site causes, in whichever process."""

    kind: Kind
    site: Site


class Work(NamedTuple):
    """What a device has done for one call."""

    from_s: float
    until_s: float
    kind: Kind
    call: Call | None


class Device(Protocol):
    """A CPU or a network interface that remembers for whom it has worked."""

    process: int

    def work_between(self, from_s: float, until_s: float) -> Iterator[Work]:
        """Yield the work that was done in this interval, in order."""


class Step(NamedTuple):
    """The last step of a trail. It begins where the previous one ends."""

    previous: "Step | None"
    until_s: float
    call: Call | None
    """The call that was waiting; None for emucoll's own work."""
    kind: Kind
    device: Device | None = None
    """The device that was waited for. The time then belongs to the calls that kept it busy."""


class Piece(NamedTuple):
    """A part of the critical path."""

    seconds: float
    kind: Kind
    call: Call | None
    """The call that caused this time."""
    process: int | None
    """The process whose device was busy, if any."""
    waiter: Call | None
    """The call that was waiting. It is another than `call` while it is queued behind that."""


def pieces_of(trail: Step | None) -> Iterator[Piece]:
    """Yield the pieces of a trail from time 0 on. Their seconds add up to its length."""
    steps = []
    while trail is not None:
        steps.append(trail)
        trail = trail.previous
    from_s = 0.0
    for step in reversed(steps):
        if step.device is None:
            yield Piece(step.until_s - from_s, step.kind, step.call, None, step.call)
        else:
            for work in step.device.work_between(from_s, step.until_s):
                seconds = min(work.until_s, step.until_s) - max(work.from_s, from_s)
                yield Piece(seconds, work.kind, work.call, step.device.process, step.call)
        from_s = step.until_s


def graft(trail: Step | None, cause: Step | None) -> Step | None:
    """Return a trail that leads through `cause`, and has the later steps of `trail` after it."""
    since_s = 0.0 if cause is None else cause.until_s
    later = []
    while trail is not None and trail.until_s > since_s:
        later.append(trail)
        trail = trail.previous
    for step in reversed(later):
        cause = step._replace(previous=cause)
    return cause


@dataclass(frozen=True)
class Scaling:
    """How the costs of an experiment differ from those of the real job."""

    factors: Mapping[Cost, float] = field(default_factory=dict)
    """With a factor of 0, a call does not wait in the device's queue either."""
    default: float = 1.0
    """The factor of all other costs, except timeouts."""
    fixed_s: Mapping[Cost, float] = field(default_factory=dict)
    """Sleeps and latencies that take this long, whatever they were asked to take."""
    has_backlogs: bool = True
    """Whether an accept queue can be full."""

    def factor(self, cost: Cost) -> float:
        """Return the factor of a device's work."""
        return self.factors.get(cost, self.default)

    def scale(self, cost: Cost, seconds: float) -> float:
        """Return how long a sleep or a latency takes that would take `seconds`."""
        if cost in self.fixed_s:
            return self.fixed_s[cost]
        return seconds * self.factor(cost)

    def scale_timeout(self, cost: Cost, seconds: float) -> float:
        """Return when a timeout expires. Most never do, and shortening those would fail the run."""
        is_listed = cost in self.factors or cost in self.fixed_s
        return self.scale(cost, seconds) if is_listed else seconds
