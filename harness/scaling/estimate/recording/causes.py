"""Gives each second of a critical path to a line, and recognizes why the job waits for it."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias

from emucoll.harness.scaling.estimate.recording.calls import Call, Kind, Site
from emucoll.harness.scaling.estimate.recording.users_lines import Stack

Activity: TypeAlias = Literal["traffic", "sleep", "computation", "backlog"]
_ACTIVITIES: dict[Kind, Activity] = {
    "sleep": "sleep",
    "computation": "computation",
    "backlog": "backlog",
}
_ROUNDING_S = 1e-12
"""Less time than this is only the rounding error of a difference of two times."""
_MIN_HANDOVERS = 3
"""The number of ranks that the path has to reach at one site, for them to wait for each other."""
_MAX_MESSAGES_OF_HANDOVER = 6
"""A site with more messages than this in one rank's part of a chain is itself what takes long."""


class Cause(NamedTuple):
    """One way in which a site takes time. Each can become a finding."""

    site: Site
    activity: Activity


class Part(NamedTuple):
    """The time of a cause that has the same callers, and is of the same kind."""

    callers: Stack
    kind: Kind
    seconds: float


class CauseTime(NamedTuple):
    """The part of one run's critical path that belongs to one cause."""

    cause: Cause
    parts: list[Part]
    ranks: int = 1
    """The number of ranks that spend this time one after another."""
    repeats: int = 1
    """How often the path comes to it."""
    only_rank: int | None = None
    """The rank that makes its calls, if no other does."""
    waiting_site: Site | None = None
    """Where the next rank on the path has waited for this time to pass."""
    is_polling: bool = False
    """Whether it is a poll, or the pause between two."""

    @property
    def seconds(self) -> float:
        """The time on the path."""
        return sum(part.seconds for part in self.parts)

    @property
    def callers(self) -> Stack:
        """The calls that lead to the largest part."""
        return max(self.parts, key=lambda part: part.seconds).callers

    @property
    def kind(self) -> Kind:
        """What most of the time is spent on."""
        return max((part.kind for part in self.parts), key=self.seconds_of)

    @property
    def has_many_pollers(self) -> bool:
        """Whether more than one rank polls here."""
        return self.is_polling and self.only_rank is None

    def seconds_of(self, kind: Kind) -> float:
        """Return the time of one kind."""
        return sum(part.seconds for part in self.parts if part.kind == kind)

    def is_chain(self, n: int) -> bool:
        """Return whether more of `n` ranks spend it in turn than on the way through a tree."""
        return self.ranks >= max(_MIN_HANDOVERS, min(n - 1, 2 * math.log2(n) + 1))


class Step(NamedTuple):
    """A stretch of the path in one process and call."""

    rank: int | None
    """None for a server."""
    call: Call
    kind: Kind
    seconds: float


class _Visit(NamedTuple):
    """A stretch of the path that stays with one rank, and the servers' work after it."""

    rank: int
    entry: Call
    """The call in which the rank was waiting when the path reached it."""
    steps: list[Step]


@dataclass
class _Sum:
    seconds: dict[tuple[Stack, Kind], float] = field(default_factory=lambda: defaultdict(float))
    ranks: set[int] = field(default_factory=set)
    repeats: int = 0
    waiting_sites: Counter[Site] = field(default_factory=Counter)


def sum_by_cause(
    steps: Sequence[Step], polls: Set[Site], only_ranks: dict[Site, int | None]
) -> list[CauseTime]:
    """Return the causes on a critical path, the one with the most time first."""
    visits = _visits(steps, polls)
    ranks_waiting_at: dict[Site, set[int]] = defaultdict(set)
    for visit in visits[1:]:
        ranks_waiting_at[visit.entry.site].add(visit.rank)
    sums: dict[Cause, _Sum] = defaultdict(_Sum)
    for visit, following in zip(visits, [*visits[1:], None], strict=False):
        waiter = None if following is None else following.entry
        is_handover = waiter is not None and len(ranks_waiting_at[waiter.site]) >= _MIN_HANDOVERS
        for step in _with_handover(visit.steps, waiter) if waiter and is_handover else visit.steps:
            total = sums[Cause(step.call.site, _ACTIVITIES.get(step.kind, "traffic"))]
            total.seconds[step.call.stack[:-1], step.kind] += step.seconds
            total.ranks.add(visit.rank)
            total.repeats += 1
            if waiter is not None:
                total.waiting_sites[waiter.site] += 1
    causes = [
        CauseTime(
            cause,
            [Part(*key, seconds) for key, seconds in total.seconds.items()],
            len(total.ranks),
            total.repeats,
            only_ranks.get(cause.site),
            max(total.waiting_sites, key=total.waiting_sites.__getitem__, default=None),
            is_polling=cause.site in polls,
        )
        for cause, total in sums.items()
        if sum(total.seconds.values()) > _ROUNDING_S
    ]
    return sorted(causes, key=lambda time: -time.seconds)


def _visits(steps: Iterable[Step], polls: Set[Site]) -> list[_Visit]:
    """Divide a path wherever it passes from one rank to another."""
    visits: list[_Visit] = []
    previous, is_in_pause = None, False
    for step in steps:
        if not visits or step.rank not in (None, visits[-1].rank):
            # A server's reply belongs to the call that has waited for it.
            is_reply = previous is not None and previous.rank is None and step.kind != "sleep"
            entry = previous.call if previous is not None and is_reply else step.call
            visits.append(_Visit(step.rank or 0, entry, []))
            is_in_pause = step.kind == "sleep" and step.call.site in polls
        elif is_in_pause and step.call.site in polls:  # the poll after it is the real wait
            visits[-1], is_in_pause = visits[-1]._replace(entry=step.call), False
        visits[-1].steps.append(previous := step)
    return visits


def _with_handover(steps: Sequence[Step], waiter: Call) -> Iterator[Step]:
    """The few messages with which a rank hands over to the next add up only because that waits for
    them. Yield the steps with those messages at its call.
    """
    messages = Counter(step.call.site for step in steps if step.kind == "latency")
    for step in steps:
        is_few = step.kind == "latency" and messages[step.call.site] <= _MAX_MESSAGES_OF_HANDOVER
        yield step._replace(call=waiter) if is_few else step
