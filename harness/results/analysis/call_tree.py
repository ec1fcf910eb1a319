"""Merges sampled stacks into a call tree for flame graphs, extrapolates the tree to another number
of ranks, and exports stacks in speedscope's file format.

A tree is a set of parallel lists in which each node comes after its parent. Node 0 is the root.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

SPEEDSCOPE_SCHEMA = "https://www.speedscope.app/file-format-schema.json"
"""The schema of speedscope's file format."""
FRAME = re.compile(r"(?P<name>.*) \((?P<file>.*):(?P<line>\d+)\)", re.DOTALL)
"""A sampled function as `name (file:line)`."""


@dataclass(frozen=True)
class CallTree:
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
"""The growth of a function for which none was fitted: its time is taken to stay the same."""


def build_tree(
    root_name: str,
    stacks: Iterable[Sequence[str]],
    seconds: Iterable[float],
    growths: Mapping[str, FunctionGrowth] | None = None,
    default_growth: FunctionGrowth = UNKNOWN_GROWTH,
) -> CallTree:
    """Merge sampled `stacks` (outermost function first), which took `seconds` each, into a tree.

    `growths` says, by function name, how a function's time grows towards a larger number of ranks:
    by which factor, and with which exponent. Each stack's time is multiplied by the factor of its
    innermost function, or by that of `default_growth` if that function has none.
    """
    # The tree is a set of parallel lists, with an entry for each node. Node 0 is the root.
    names, parents, depths, self_s = [root_name], [-1], [0], [0.0]
    # For the mean exponents: the time whose exponent is known, and that time × its exponent.
    known_s, weighted_exponents = [0.0], [0.0]
    children: dict[tuple[int, str], int] = {}  # each node, by its parent and its function
    for stack, sampled_s in zip(stacks, seconds, strict=True):
        node = 0
        for function in stack:
            child = children.setdefault((node, function), len(names))
            if child == len(names):  # a new node
                names.append(function)
                parents.append(node)
                depths.append(depths[node] + 1)
                for column in (self_s, known_s, weighted_exponents):
                    column.append(0.0)
            node = child
        growth = growths.get(names[node], default_growth) if growths else default_growth
        scaled_s = sampled_s * growth.factor
        self_s[node] += scaled_s
        if growth.exponent is not None:
            known_s[node] += scaled_s
            weighted_exponents[node] += scaled_s * growth.exponent
    total_s = _subtree_sums(parents, self_s)
    known_s = _subtree_sums(parents, known_s)
    weighted_exponents = _subtree_sums(parents, weighted_exponents)
    # A node's exponent is the mean over its subtree, weighted by time. It is given only if the
    # exponents of at least half of that time are known.
    exponents = [
        weighted / known if known > 0 and known >= total / 2 else None
        for weighted, known, total in zip(weighted_exponents, known_s, total_s, strict=True)
    ]
    return CallTree(names, parents, self_s, total_s, exponents, depths)


def _subtree_sums(parents: Sequence[int], values: Sequence[float]) -> list[float]:
    """Return for each node the sum of its value and those of all nodes below it."""
    sums = list(values)
    # Children come after their parents, so backwards a node is complete before it is added.
    for node in range(len(parents) - 1, 0, -1):
        sums[parents[node]] += sums[node]
    return sums


def prune_tree(tree: CallTree, least_share: float = 0.001, max_nodes: int = 3000) -> CallTree:
    """Return the tree without nodes below `least_share` of the total time, and with only the
    `max_nodes` largest. The time of removed nodes stays in the totals of their parents.
    """
    min_s = least_share * tree.total_s[0]  # node 0 is the root, which has no parent (-1)
    large = [node for node in range(1, len(tree.names)) if tree.total_s[node] >= min_s]
    # A parent is never smaller than its children, and comes before them: it is kept if they are.
    large.sort(key=lambda node: (-tree.total_s[node], node))
    kept = [0, *sorted(large[: max_nodes - 1])]
    new_index = {old: new for new, old in enumerate(kept)}
    return CallTree(
        names=[tree.names[node] for node in kept],
        parents=[-1, *(new_index[tree.parents[node]] for node in kept[1:])],
        own_s=[tree.own_s[node] for node in kept],
        total_s=[tree.total_s[node] for node in kept],
        exponents=[tree.exponents[node] for node in kept],
        depths=[tree.depths[node] for node in kept],
    )


def unknown_growth_share(
    stacks: Iterable[Sequence[str]], counts: Iterable[float], growths: Mapping[str, FunctionGrowth]
) -> float:
    """Return the share of the samples whose innermost function is not in `growths`. `counts` has
    the number of samples of each stack.
    """
    known, total = 0.0, 0.0
    for stack, count in zip(stacks, counts, strict=True):
        total += count
        known += count if stack and stack[-1] in growths else 0
    return 1 - known / total if total else 0.0


class Profile(NamedTuple):
    """One profile of a speedscope file."""

    name: str
    stacks: Sequence[Sequence[str]]
    """Sampled stacks, each with its outermost function first."""
    seconds: Sequence[float]
    """The time that each stack stands for."""


def to_speedscope(name: str, profiles: Sequence[Profile], exporter: str) -> dict[str, Any]:
    """Return the JSON of a speedscope file, with a profile of type "sampled" for each of
    `profiles`. The last one is shown when the file is opened.
    """
    # All profiles share one list of frames, and their stacks hold indices into it.
    frame_indices: dict[str, int] = {}
    exported = []
    for profile in profiles:
        samples = [
            [frame_indices.setdefault(function, len(frame_indices)) for function in stack]
            for stack in profile.stacks
        ]
        exported.append(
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
        "shared": {"frames": [_speedscope_frame(function) for function in frame_indices]},
        "profiles": exported,
        "name": name,
        "activeProfileIndex": max(0, len(exported) - 1),
        "exporter": exporter,
    }


def _speedscope_frame(function: str) -> dict[str, Any]:
    """Convert `name (file:line)`, or a bare function name, to a speedscope frame."""
    parts = FRAME.fullmatch(function)
    if parts is None:
        return {"name": function}
    return {"name": parts["name"], "file": parts["file"], "line": int(parts["line"])}
