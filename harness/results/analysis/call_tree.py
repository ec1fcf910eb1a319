"""Merges sampled stacks into a call tree for flame graphs, and exports them for speedscope.

A tree is a set of parallel lists in which each node comes after its parent. Node 0 is the root.
"""

import re
from collections.abc import Iterable, Sequence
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
    depths: list[int]
    """The number of nodes above each node."""


def build_tree(
    root_name: str, stacks: Iterable[Sequence[str]], seconds: Iterable[float]
) -> CallTree:
    """Merge `stacks` (outermost function first), which took `seconds` each, into a tree."""
    # The tree is a set of parallel lists, with an entry for each node. Node 0 is the root.
    names, parents, depths, self_s = [root_name], [-1], [0], [0.0]
    children: dict[tuple[int, str], int] = {}  # each node, by its parent and its function
    for stack, sampled_s in zip(stacks, seconds, strict=True):
        node = 0
        for function in stack:
            child = children.setdefault((node, function), len(names))
            if child == len(names):  # a new node
                names.append(function)
                parents.append(node)
                depths.append(depths[node] + 1)
                self_s.append(0.0)
            node = child
        self_s[node] += sampled_s
    return CallTree(names, parents, self_s, _subtree_sums(parents, self_s), depths)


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
        depths=[tree.depths[node] for node in kept],
    )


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
