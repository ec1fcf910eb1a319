"""Arranges a rank's spans as trees, so that a trace viewer can stack them.

Spans are given in the order in which they ended, with times in any unit. Most of them nest. Spans
of tasks that a rank runs concurrently may overlap, and are put into different lanes.
"""

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SpanTree:
    """A span with the spans inside it, which are in the order of time."""

    index: int
    """The span's position among those that were given."""
    name: str
    begin: int
    end: int
    within: list[SpanTree]


def nest_spans(spans: Iterable[tuple[str, int, int]]) -> list[list[SpanTree]]:
    """Return one rank's spans as lanes of trees.

    Spans are given as (name, begin, end), in the order of their ends. A lane lists its outermost
    spans in the order of time, and these never overlap. Each span goes into the first lane in which
    it overlaps no other span only partly.
    """
    lanes: list[list[SpanTree]] = []
    for index, (name, begin, end) in enumerate(spans):
        for lane in lanes:
            enclosed = _count_enclosed(lane, name, begin)
            if enclosed is not None:
                break
        else:  # it overlaps a span in every lane
            lane, enclosed = [], 0
            lanes.append(lane)
        # The lane's last spans, which this one encloses, become its children.
        split = len(lane) - enclosed
        children = lane[split:]
        del lane[split:]
        lane.append(SpanTree(index, name, begin, end, children))
    return lanes


def _count_enclosed(lane: list[SpanTree], name: str, begin: int) -> int | None:
    """Return how many of the lane's last spans lie within the span `name`, which starts at `begin`
    and ends after all of them; None if one of them overlaps it only partly.
    """
    count = 0
    for other in reversed(lane):
        # A span of no length right at `begin` is enclosed only if its dotted name says so: `a.b`
        # belongs into `a`.
        is_child_at_start = other.begin == begin and other.name.startswith(f"{name}.")
        if other.end < begin or (other.end == begin and not is_child_at_start):
            break  # this span and all earlier ones were over before `begin`
        if other.begin < begin:
            return None
        count += 1
    return count
