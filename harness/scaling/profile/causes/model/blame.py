"""Gives each second of a critical path to a line, and recognizes why the job waits for it."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, Self, TypeAlias

from emucoll.harness.scaling.profile.causes.measure.traced_run import Trace
from emucoll.sim.causes.trail import Call, Cost, Kind, Line, Piece, Site

Activity: TypeAlias = Literal["traffic", "chain", "sleep", "computation", "backlog"]
_ACTIVITIES: dict[Kind, Activity] = {
    "sleep": "sleep",
    "computation": "computation",
    "backlog": "backlog",
}
MIN_SHARE_OF_MANY = 1 / 16
"""The share of the ranks from which on they are many. One rank of each host is twice as much."""
_MIN_CHAIN_RANKS, _MIN_CHAIN_SHARE = 7, 0.1
"""The number and the share of the ranks that a chain has. A chain of hosts has an eighth of the
ranks, and a tree has fewer than both.
"""
_MAX_MESSAGES_OF_HOP = 6
"""A site with more messages than this in one rank's part of a chain is itself what takes long."""


class Cause(NamedTuple):
    """One way in which a site takes time. Each can become a finding."""

    site: Site
    activity: Activity


def cause_of(cost: Cost) -> Cause:
    """Return the cause that a cost belongs to, unless it is part of a chain."""
    return Cause(cost.site, _ACTIVITIES.get(cost.kind, "traffic"))


@dataclass
class Blame:
    """The part of a critical path that belongs to one cause."""

    costs_s: dict[Cost, float] = field(default_factory=lambda: defaultdict(float))
    stacks_s: dict[tuple[Line, ...], float] = field(default_factory=lambda: defaultdict(float))
    """The seconds by the calls that led to the site."""
    chain_site: Site | None = None
    """Where each rank waits for another, if the ranks spend this time one after another."""
    is_in_groups: bool = False
    """Whether each link of that chain is a large group of ranks."""
    waiting_site: Site | None = None
    """Where the next rank on the path has waited for this time to pass."""

    @classmethod
    def of(cls, cost: Cost, seconds: float, callers: tuple[Line, ...] = ()) -> Self:
        """Return the blame for a cost that is on no simulated path."""
        return cls(defaultdict(float, {cost: seconds}), defaultdict(float, {callers: 1.0}))

    @property
    def seconds(self) -> float:
        """The time on the path."""
        return sum(self.costs_s.values())

    @property
    def main_cost(self) -> Cost:
        """The cost that takes most of that time."""
        return max(self.costs_s, key=self.costs_s.__getitem__)

    @property
    def callers(self) -> tuple[Line, ...]:
        """The calls that lead to most of that time."""
        return max(self.stacks_s, key=self.stacks_s.__getitem__)


class _Visit(NamedTuple):
    """A stretch of the path that stays with one rank."""

    rank: int
    entry: Call
    """The call in which the rank was waiting when the path reached it."""
    pieces: list[Piece]


def blame_path(trace: Trace, known_chains: Set[Site] = frozenset()) -> dict[Cause, Blame]:
    """Return the causes on a trace's critical path, the one with the most time first.
    `known_chains` are the sites at which a larger job has shown a chain.
    """

    def is_chain(site: Site, ranks: Set[int]) -> bool:
        if site in known_chains:
            return len(ranks) > 1
        if trace.n <= _MIN_CHAIN_RANKS:  # it has to pass all ranks, and more than there and back
            return len(ranks) >= max(3, trace.n - 1)
        return len(ranks) >= max(_MIN_CHAIN_RANKS, _MIN_CHAIN_SHARE * trace.n)

    # In a chain, each rank waits for the one before it. So find the sites at which the path passes
    # to many different ranks.
    visits = _visits(trace.path)
    ranks_waiting_at: dict[Site, set[int]] = defaultdict(set)
    for visit in visits[1:]:
        ranks_waiting_at[visit.entry.site].add(visit.rank)
    chain_sites = {site for site, ranks in ranks_waiting_at.items() if is_chain(site, ranks)}

    # Add up each cause's time, and note the ranks in which it delays the next rank of a chain.
    blames: dict[Cause, Blame] = defaultdict(Blame)
    delaying_ranks: dict[tuple[Cause, Site], set[int]] = defaultdict(set)
    for visit, next_visit in zip(visits, [*visits[1:], None], strict=False):
        # A visit is part of a chain only if the next rank waits for it at one of those sites.
        chain_wait = None
        if next_visit is not None and next_visit.entry.site in chain_sites:
            chain_wait = next_visit.entry
        for cause, call, piece in _causes(visit, chain_wait):
            blame = blames[cause]
            assert piece.call is not None
            blame.costs_s[Cost(piece.kind, piece.call.site)] += piece.seconds
            blame.stacks_s[call.callers] += piece.seconds
            if chain_wait is not None and piece.call.rank == visit.rank:
                delaying_ranks[cause, chain_wait.site].add(visit.rank)
            if next_visit is not None and blame.waiting_site is None:
                blame.waiting_site = next_visit.entry.site
    # A cause that does so in many ranks is one that the ranks go through one after another.
    for (cause, site), ranks in delaying_ranks.items():
        if is_chain(site, ranks):
            blames[cause].chain_site = site
    return dict(sorted(blames.items(), key=lambda item: -item[1].seconds))


def _visits(path: Sequence[Piece]) -> list[_Visit]:
    """Divide a path wherever it passes from one rank to another."""
    visits: list[_Visit] = []
    for piece in path:
        if (waiter := piece.waiter) is None:
            continue
        if not visits or visits[-1].rank != waiter.rank:
            visits.append(_Visit(waiter.rank, waiter, []))
        # A rank that polls is reached in its pause, so the call after that becomes the entry.
        elif len(visits[-1].pieces) == 1 and visits[-1].pieces[0].kind == "sleep":
            visits[-1] = visits[-1]._replace(entry=waiter)
        visits[-1].pieces.append(piece)
    return visits


def _causes(visit: _Visit, chain_wait: Call | None) -> Iterator[tuple[Cause, Call, Piece]]:
    """Yield the pieces of a visit, each with its cause and the call that stands for that.
    `chain_wait` is the call in which the next rank of a chain waits for this one.
    """
    messages = Counter(
        piece.call.site for piece in visit.pieces if piece.call and piece.kind == "latency"
    )
    for piece in visit.pieces:
        if (call := piece.call) is None or piece.seconds <= 0:
            continue
        # The few messages of a hop add up only because of the chain, so blame the chain's wait.
        is_hop = (
            piece.kind in ("latency", "cpu", "store-cpu")
            and call.rank == visit.rank
            and messages[call.site] <= _MAX_MESSAGES_OF_HOP
        )
        if chain_wait is not None and is_hop:
            yield Cause(chain_wait.site, "chain"), chain_wait, piece
        else:
            yield cause_of(Cost(piece.kind, call.site)), call, piece


def costs_of(cause: Cause, blame: Blame, costs: Iterable[Cost]) -> frozenset[Cost]:
    """Return those of `costs` that the job would not have without the cause."""
    if cause.activity != "chain":
        return frozenset(cost for cost in costs if cause_of(cost) == cause)
    # The other calls of a hop remain and still load the store, but all ranks make them at once.
    parallel = frozenset(cost for cost in blame.costs_s if cost.kind in ("latency", "cpu"))
    return parallel | costs_of(Cause(cause.site, "traffic"), blame, costs)
