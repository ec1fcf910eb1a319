"""Finds the barriers in the recorded events of a job, with vector clocks. This module is pure.

Knowledge flows between nodes, which are ranks, messages, connections and keys. A node's clock has,
for each rank, the index of the latest event of that rank which has led to the node.
"""

from bisect import bisect
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.harness.results.barriers import EarlyReturn, FunctionOrder, Order, StrandedRank

Clock: TypeAlias = npt.NDArray[np.int32]
Activity: TypeAlias = Literal["waits", "fetches", "uses files"]


class Function(NamedTuple):
    """A function of the user's code."""

    name: str
    location: str
    strings_hash: int = 0


@dataclass(eq=False, slots=True)
class Call:
    """One call of a function by one rank. As an event, it is the call's beginning."""

    rank: int
    function: Function
    location: str
    is_outermost: bool = False


class Leave(NamedTuple):
    """A call has returned or is suspended, so only the last of these events counts."""

    call: Call


class Flow(NamedTuple):
    """One node learns all that another one knows. An integer stands for a rank."""

    source: Hashable
    target: Hashable


class Does(NamedTuple):
    """A rank does something that tells what its running calls are for."""

    rank: int
    activity: Activity


class StoreRequest(NamedTuple):
    """A rank is about to send a request to the store."""

    rank: int
    location: str


class StoreEnds(NamedTuple):
    """The rank that serves the store has returned, or has let go of it."""

    rank: int


Event: TypeAlias = Call | Leave | Flow | Does | StoreRequest | StoreEnds


class _Span(NamedTuple):
    call: Call
    entered: int
    left: int
    known: Clock
    """The rank's clock when it has left."""


@dataclass
class _History:
    spans: dict[Call, _Span] = field(default_factory=dict)
    activities: dict[Does, list[int]] = field(default_factory=lambda: defaultdict(list))
    last_requests: dict[int, tuple[int, str]] = field(default_factory=dict)
    store_end: tuple[int, Clock] | None = None

    def has(self, span: _Span, activity: Activity) -> bool:
        indices = self.activities.get(Does(span.call.rank, activity), [])
        return bisect(indices, span.entered) < bisect(indices, span.left)


def find_order(events: Sequence[Event], nranks: int) -> Order:
    """Return which calls are barriers, and whether the store outlasts the requests to it."""
    history = _replay(events, nranks)
    by_function: dict[Function, list[_Span]] = defaultdict(list)
    for span in history.spans.values():
        by_function[span.call.function].append(span)
    fetching = {
        function
        for function, spans in by_function.items()
        if any(history.has(span, "fetches") for span in spans)
    }
    for function in fetching:  # it may have kept the data of an earlier call
        by_function[function] = [s for s in by_function[function] if history.has(s, "waits")]

    matched = {function: _match(spans, nranks) for function, spans in by_function.items()}
    all_barriers = [span for barriers, _ in matched.values() for span in barriers]
    functions = [
        FunctionOrder(
            function=function.name,
            location=function.location,
            strings_hash=function.strings_hash,
            barriers=len(barriers),
            early_return=next((early for _, early in leaks), None),
            has_partial_wait=any(history.has(span, "waits") for span, _ in leaks),
            is_innermost=bool(barriers) and not _contain_others(barriers, all_barriers),
            is_outermost=any(span.call.is_outermost for span in by_function[function]),
            fetches_data=function in fetching,
            uses_files=any(history.has(span, "uses files") for span in by_function[function]),
        )
        for function, (barriers, leaks) in matched.items()
    ]
    return Order(
        functions=functions,
        has_store_owner=history.store_end is not None,
        stranded=next(_stranded_ranks(history), None),
    )


def _replay(events: Sequence[Event], nranks: int) -> _History:
    """No clock is changed in place, so nodes and spans can share one."""
    history, nothing = _History(), np.full(nranks, -1, np.int32)
    clocks: dict[Hashable, Clock] = defaultdict(lambda: nothing)

    def tick(rank: int, index: int) -> Clock:
        clock = clocks[rank] = clocks[rank].copy()
        clock[rank] = index
        return clock

    for index, event in enumerate(events):
        match event:
            case Flow(source, target):
                known, news = clocks[target], clocks[source]
                clocks[target] = news if known is nothing else np.maximum(known, news)
            case Call():
                history.spans[event] = _Span(event, index, len(events), tick(event.rank, index))
            case Leave(call):
                span = history.spans[call]
                history.spans[call] = span._replace(left=index, known=clocks[call.rank])
            case Does():
                history.activities[event].append(index)
            case StoreRequest(rank, location):
                tick(rank, index)
                history.last_requests[rank] = index, location
            case StoreEnds(rank):
                history.store_end = rank, clocks[rank]
    return history


def _match(spans: list[_Span], nranks: int) -> tuple[list[_Span], list[tuple[_Span, EarlyReturn]]]:
    """Return rank 0's call in each barrier of a function, and all calls that are in none.

    Ranks may make further calls with a part of the job, so calls are not matched by their number.
    A call that has missed another rank's next one has missed its later ones too, and is passed over
    (Garg and Waldecker, "Detection of strong unstable predicates in distributed programs", 1996).
    """
    by_rank: list[list[_Span]] = [[] for _ in range(nranks)]
    for span in spans:
        by_rank[span.call.rank].append(span)
    barriers, leaks = [], []
    positions = [0] * nranks
    while any(position < len(own) for position, own in zip(positions, by_rank, strict=True)):
        heads = {r: own[positions[r]] for r, own in enumerate(by_rank) if positions[r] < len(own)}
        entered = np.full(nranks, np.iinfo(np.int32).max)
        entered[list(heads)] = [span.entered for span in heads.values()]
        missing = {rank: np.flatnonzero(span.known < entered) for rank, span in heads.items()}
        early = [rank for rank in heads if len(missing[rank])]
        if not early:
            barriers.append(heads[0])
        for rank in early or heads:
            positions[rank] += 1
        for rank in early:
            location, other = heads[rank].call.location, int(missing[rank][-1])
            what = EarlyReturn(
                location=location, nth=positions[rank], rank=rank, missing_rank=other
            )
            leaks.append((heads[rank], what))
    return barriers, leaks


def _contain_others(spans: Sequence[_Span], others: Sequence[_Span]) -> bool:
    return any(a.entered < b.entered and b.left < a.left for a in spans for b in others)


def _stranded_ranks(history: _History) -> Iterator[StrandedRank]:
    if history.store_end is not None:
        owner, known = history.store_end
        for rank, (index, location) in sorted(history.last_requests.items()):
            if rank != owner and known[rank] < index:
                yield StrandedRank(rank=rank, location=location, owner=owner)
