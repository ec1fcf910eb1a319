"""Shortens a critical path for a result."""

from collections.abc import Sequence

import msgspec

from emucoll.harness.scaling.estimate.schema import PathSegment

_MIN_UNMERGED_SHARE = 0.005
"""The share of the whole path below which a segment is short."""


def merge_short_segments(segments: Sequence[PathSegment]) -> list[PathSegment]:
    """Return the critical path with each series of short segments merged into one, whose activity
    is "short".
    """
    total_s = segments[-1].until_s if segments else 0.0
    merged: list[PathSegment] = []
    for segment in segments:
        if segment.until_s - segment.from_s >= _MIN_UNMERGED_SHARE * total_s:
            merged.append(segment)
        elif not merged or merged[-1].what != "short":  # it begins a series of short segments
            merged.append(msgspec.structs.replace(segment, what="short"))
        else:  # it continues the series
            last = merged[-1]
            who = last.who if last.who == segment.who else "several"
            phase = last.phase if last.phase == segment.phase else "several"
            merged[-1] = msgspec.structs.replace(
                last, who=who, phase=phase, until_s=segment.until_s
            )
    return merged
