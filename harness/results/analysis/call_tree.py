"""Merge sampled stacks into a tree of calls, predict the tree at another size function by function,
remove what is too small to be seen, and export stacks in speedscope's file format.

A tree is a set of arrays in which each node comes after its parent. Node 0 is the whole. Pure.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

SPEEDSCOPE_SCHEMA = "https://www.speedscope.app/file-format-schema.json"
"""The schema of speedscope's file format."""
_FRAME = re.compile(r"(?P<name>.*) \((?P<file>.*):(?P<line>\d+)\)", re.DOTALL)
"""A sampled function as `name (file:line)`."""


@dataclass(frozen=True)
class Flame:
    """CPU time as a tree of calls. Each list has one entry per node."""

    names: list[str]
    """The name of the function."""
    parents: list[int]
    """The index of each node's parent, which is smaller than its own. The root has -1."""
    own_s: list[float]
    """Seconds in the function itself."""
    total_s: list[float]
    """Seconds in the function and in all that it called."""
    exponents: list[float | None]
    """The exponent with which `total_s` grows with the ranks: the mean over the functions in it,
    weighted by their time. None: it is unknown for most of that time.
    """
    depths: list[int]
    """The number of nodes above each node."""


class FunctionGrowth(NamedTuple):
    """The growth of a function's own time from the largest measured size to the target."""

    factor: float
    """The ratio of its time at the target to that at the largest measured size."""
    exponent: float | None
    """The exponent of this growth. None: unknown."""


UNKNOWN_GROWTH = FunctionGrowth(1.0, None)
"""The growth of a function without a known law: its time is taken to stay the same."""


def merge(
    whole: str,
    stacks: Iterable[Sequence[str]],
    seconds: Iterable[float],
    laws: Mapping[str, FunctionGrowth] | None = None,
    other: FunctionGrowth = UNKNOWN_GROWTH,
) -> Flame:
    """Return the tree of `stacks`, whose outermost function comes first, with `seconds` for each
    stack.

    `whole` is the name of the root. With `laws`, which are given by function, times are predicted
    for the target, and functions without a law grow as `other`.
    """
    names, parents, own_s, known_s, weighed, depths = [whole], [-1], [0.0], [0.0], [0.0], [0]
    places: dict[tuple[int, str], int] = {}
    for stack, spent_s in zip(stacks, seconds, strict=True):
        at = 0
        for function in stack:
            below = places.setdefault((at, function), len(names))
            if below == len(names):
                names.append(function)
                parents.append(at)
                depths.append(depths[at] + 1)
                for column in (own_s, known_s, weighed):
                    column.append(0.0)
            at = below
        law = other if laws is None else laws.get(names[at], other)
        own_s[at] += spent_s * law.factor
        if law.exponent is not None:
            known_s[at] += spent_s * law.factor
            weighed[at] += spent_s * law.factor * law.exponent
    total_s = _subtree_sums(parents, own_s)
    known_s, weighed = _subtree_sums(parents, known_s), _subtree_sums(parents, weighed)
    exponents = [
        exponent / of_s if of_s > 0 and of_s >= spent_s / 2 else None
        for exponent, of_s, spent_s in zip(weighed, known_s, total_s, strict=True)
    ]
    return Flame(names, parents, own_s, total_s, exponents, depths)


def _subtree_sums(parents: Sequence[int], values: Sequence[float]) -> list[float]:
    """Return for each node the sum of its value and those of all nodes below it."""
    sums = list(values)
    for at in range(len(parents) - 1, 0, -1):
        sums[parents[at]] += sums[at]
    return sums


def prune(flame: Flame, least_share: float = 0.001, most: int = 3000) -> Flame:
    """Return the tree without nodes below `least_share` of the whole, and with at most `most`
    nodes, the largest ones. The time of removed nodes stays in the totals of their parents.
    """
    whole_s = flame.total_s[0]
    large = [at for at in range(1, len(flame.names)) if flame.total_s[at] >= least_share * whole_s]
    # A parent is never smaller than its children, and comes before them: it is kept if they are.
    large.sort(key=lambda at: (-flame.total_s[at], at))
    kept = [0, *sorted(large[: most - 1])]
    places = {old: new for new, old in enumerate(kept)}
    return Flame(
        [flame.names[at] for at in kept],
        [-1, *(places[flame.parents[at]] for at in kept[1:])],
        [flame.own_s[at] for at in kept],
        [flame.total_s[at] for at in kept],
        [flame.exponents[at] for at in kept],
        [flame.depths[at] for at in kept],
    )


def unknown_share(
    stacks: Iterable[Sequence[str]], counts: Iterable[float], laws: Mapping[str, FunctionGrowth]
) -> float:
    """Return the share of the samples whose innermost function has no law."""
    known, whole = 0.0, 0.0
    for stack, count in zip(stacks, counts, strict=True):
        whole += count
        known += count if stack and stack[-1] in laws else 0
    return 1 - known / whole if whole else 0.0


class Profile(NamedTuple):
    """One profile of a speedscope file."""

    name: str
    stacks: Sequence[Sequence[str]]
    """Sampled stacks, each with its outermost function first."""
    seconds: Sequence[float]
    """The time that each stack stands for."""


def speedscope(name: str, profiles: Sequence[Profile], exporter: str) -> dict[str, Any]:
    """Return a document in speedscope's format, with a profile of type "sampled" for each of
    `profiles`. The last one is shown when the file is opened.
    """
    frames: dict[str, int] = {}
    told = []
    for profile in profiles:
        samples = [
            [frames.setdefault(function, len(frames)) for function in stack]
            for stack in profile.stacks
        ]
        told.append(
            {
                "type": "sampled",
                "name": profile.name,
                "unit": "seconds",
                "startValue": 0,
                "endValue": sum(profile.seconds),
                "samples": samples,
                "weights": list(profile.seconds),
            }
        )
    return {
        "$schema": SPEEDSCOPE_SCHEMA,
        "shared": {"frames": [_frame(function) for function in frames]},
        "profiles": told,
        "name": name,
        "activeProfileIndex": max(0, len(told) - 1),
        "exporter": exporter,
    }


def _frame(function: str) -> dict[str, Any]:
    """Return a speedscope frame. The file and line are left out if `function` does not name
    them.
    """
    parts = _FRAME.fullmatch(function)
    if parts is None:
        return {"name": function}
    return {"name": parts["name"], "file": parts["file"], "line": int(parts["line"])}
