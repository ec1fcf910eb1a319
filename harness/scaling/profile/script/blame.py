"""Decides which line stands for each call stack.

That is the innermost line, unless the cost belongs to a loop. The samples of a tight loop are
spread over its lines and over the helpers that it calls, although each call is cheap and only their
number grows. Such a loop is recognized by the time that its own lines take.
"""

import ast
import linecache
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple, TypeAlias

from emucoll.harness.runtime.script.lines import is_worth_naming
from emucoll.harness.runtime.script.messages import Frame, Stack

Parts: TypeAlias = dict[Frame, list[Stack]]
"""The stacks that each line stands for."""
_GENERATOR = "<genexpr>"
_MIN_OWN_SHARE = 0.05
"""The share of a tight loop's time at the target that its own lines take at least."""
_MIN_PART_SHARE = 0.25
"""A loop in which no line has this share is named as a whole."""


class Scales(NamedTuple):
    """Two ways to weigh some stacks together."""

    measured: Callable[[Collection[Stack]], float]
    """Their amount at the largest size."""
    projected: Callable[[Collection[Stack]], float] | None
    """Their amount at the target. None for a resource that loops do not use by themselves."""


@dataclass
class _Node:
    """A line or a loop, as it was reached through one chain of calls."""

    frame: Frame
    is_loop: bool
    children: dict[tuple[Frame, bool], _Node] = field(default_factory=dict)
    stacks: list[Stack] = field(default_factory=list)
    """Those that pass through it."""
    ending: list[Stack] = field(default_factory=list)
    """Those that have no line worth naming below it."""


def blame_lines(stacks: Iterable[Stack], scales: Scales) -> Parts:
    """Return the lines to name. Stacks without any line worth naming are left out."""
    root = _Node(Frame("", 0, ""), is_loop=False)
    for stack in stacks:
        node = root
        for key in _steps(stack):
            if key not in node.children:
                node.children[key] = _Node(*key)
            node = node.children[key]
            node.stacks.append(stack)
        node.ending.append(stack)
    return _merge(_divide(child, scales) for child in root.children.values())


def nameable_lines(stack: Stack) -> list[Frame]:
    """Return the lines that a verdict may name, the outermost first. A comprehension counts as part
    of its statement, and a recursion appears once.
    """
    frames = (frame for frame in reversed(stack) if frame.function != _GENERATOR)
    return list(filter(_is_worth_naming, dict.fromkeys(frames)))


_is_worth_naming = cache(is_worth_naming)


def _steps(stack: Stack) -> Iterator[tuple[Frame, bool]]:
    for frame in nameable_lines(stack):
        for header in _loops_by_line(frame.file).get(frame.line, ()):
            yield frame._replace(line=header), True
        yield frame, False


@cache
def _loops_by_line(file: str) -> dict[int, tuple[int, ...]]:
    """Return for each line the first lines of the loops around it in its function, the outermost
    first.
    """
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError, ValueError:
        return {}
    loops: dict[int, tuple[int, ...]] = {}
    for node in ast.walk(tree):  # outer statements come first
        if isinstance(node, ast.For | ast.AsyncFor | ast.While):
            for line in range(node.lineno, (node.end_lineno or 0) + 1):
                loops[line] = (*loops.get(line, ()), node.lineno)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            for line in range(node.body[0].lineno, (node.end_lineno or 0) + 1):
                loops.pop(line, None)
    return loops


def _merge(all_parts: Iterable[Parts]) -> Parts:
    merged: Parts = {}
    for parts in all_parts:
        for frame, stacks in parts.items():
            merged.setdefault(frame, []).extend(stacks)
    return merged


def _divide(node: _Node, scales: Scales) -> Parts:
    lines = [child for child in node.children.values() if not child.is_loop]
    if _is_tight(node, lines if node.is_loop else [node], scales):
        if node.is_loop:
            busiest = max(lines, key=lambda line: scales.measured(line.stacks))
            if 2 * scales.measured(busiest.stacks) > scales.measured(node.stacks):
                return {busiest.frame: node.stacks}
        return {node.frame: node.stacks}
    own = {node.frame: node.ending} if node.ending else {}
    parts = _merge([own, *(_divide(child, scales) for child in node.children.values())])
    if node.is_loop:
        largest = max(map(scales.measured, parts.values()))
        if largest < _MIN_PART_SHARE * scales.measured(node.stacks):
            return {node.frame: node.stacks}
    return parts


def _is_tight(node: _Node, lines: list[_Node], scales: Scales) -> bool:
    """Return whether `lines` themselves run so often that they stand for all that `node` calls."""
    if scales.projected is None or not node.children:
        return False
    own = [stack for line in lines for stack in line.ending if _is_innermost(line.frame, stack)]
    if not own or not (own_at_target := scales.projected(own)):
        return False
    return own_at_target >= _MIN_OWN_SHARE * scales.projected(node.stacks)


def _is_innermost(line: Frame, stack: Stack) -> bool:
    """A line that waits for a long call into a library says nothing about how often it runs."""
    return next(frame for frame in stack if frame.function != _GENERATOR) == line
