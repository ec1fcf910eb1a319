"""Compares the collectives that the ranks of a communicator have logged."""

from typing import NamedTuple, TypeAlias

from emucoll.harness.diagnosis.init_analysis.communicators import Communicator
from emucoll.harness.formatting import join_words

_Counts: TypeAlias = frozenset[tuple[str, int]]


class Deviation(NamedTuple):
    """Ranks of a communicator that have not made the calls which most have made."""

    ranks: list[int]
    usual_rank: int
    """One of the majority."""
    is_behind: bool
    """True if they only lack calls, and False if they have made others in their place."""
    text: str
    """The calls of the first of them, and the usual ones."""


def find_deviating_ranks(communicator: Communicator) -> Deviation | None:
    """Return the ranks that lack calls of the majority, or None. Ranks that are only ahead do not
    count, since a call returns as soon as it is enqueued.
    """
    members = communicator.members
    if not any(member.calls for member in members.values()):
        return None
    ranks_by_counts: dict[_Counts, list[int]] = {}
    for rank, member in members.items():
        if not (member.started and member.done):
            return None  # its log may lack calls
        # A process without any such line may just have other settings for its log.
        if member.calls or (member.process and any(one.calls for one in member.process.members)):
            counts = frozenset(member.calls.counts.items() if member.calls else ())
            ranks_by_counts.setdefault(counts, []).append(rank)
    usual = max(ranks_by_counts, key=lambda counts: len(ranks_by_counts[counts]))
    lacking = [counts for counts in ranks_by_counts if _exceeds(usual, counts)]
    if not lacking or 2 * len(ranks_by_counts[usual]) < len(members):
        return None
    different = [counts for counts in lacking if _exceeds(counts, usual)]
    if different and 2 * len(ranks_by_counts[usual]) == len(members):
        return None  # either half may be wrong
    deviating = different or lacking
    differences = {operation for operation, _ in deviating[0] ^ usual}
    own_text, usual_text = (_format(counts, differences) for counts in (deviating[0], usual))
    return Deviation(
        ranks=sorted(rank for counts in deviating for rank in ranks_by_counts[counts]),
        usual_rank=ranks_by_counts[usual][0],
        is_behind=not different,
        text=(
            f"{own_text}{' or similar' if len(deviating) > 1 else ''}, while the other ranks "
            f"called {usual_text}"
        ),
    )


def _exceeds(first: _Counts, second: _Counts) -> bool:
    """Return whether `first` has more calls of some operation than `second`."""
    others = dict(second)
    return any(count > others.get(operation, 0) for operation, count in first)


def _format(counts: _Counts, operations: set[str]) -> str:
    known = dict(counts)
    return join_words([f"{known.get(name, 0)} × {name}" for name in sorted(operations)])
