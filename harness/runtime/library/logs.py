"""Reads from a real rank's log what NCCL says about its communicators, mostly the first."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from emucoll.harness.runtime.library.stacks import STACK_HEADING

_TIMINGS_LINE = re.compile(r"Init timings.*? total [0-9.]+ \(.*\)")
_TIMER = re.compile(r"([a-z][\w-]*) (-?[0-9]+\.[0-9]+)")
_CHANNELS = re.compile(r"([0-9]+) coll channels")
_PLACE = re.compile(r" rank (-?[0-9]+) nRanks (-?[0-9]+) nNodes (-?[0-9]+) ")
_TREES = re.compile(r" Trees( \[0\] .*)")
_TREE_NODE = re.compile(r"\] (?P<children>[-0-9/]+?)->-?[0-9]+->(?P<parent>-?[0-9]+)")
_MAX_TREES_LENGTH = 1022
"""NCCL cuts the line of the trees off here, which may be within a number."""
NO_RANK = -1
LOG_GAP = "bytes are left out here"
"""What stands for the middle of a log that is too long."""
_NETWORK = re.compile(r" Using network (.+)")
_WARNING = re.compile(r" NCCL WARN (.*)")
_FUNCTION_OF_WARNING = re.compile(r":[0-9]+ \((\w+)\) NCCL WARN (.*)")
_SOCKET_HELPER = re.compile(r"ncclOs|ncclSocket|socket(?!Ring)")
_HARMLESS_WARNINGS = ("lib wrapper not initialized",)
"""NCCL 2.29 logs this where InfiniBand is switched off."""
_NUMBER = re.compile(r"0x[0-9a-f]+|[0-9]+")
_MAX_DISTINCT_WARNINGS = 100
_OWN_FRAMES = ("(emucoll-rank)", "(libc.so.6)")
_TAIL_LINES, _MAX_FRAMES, _MAX_LINE_LENGTH = 8, 12, 300


class Place(NamedTuple):
    """A rank's position in a communicator, as NCCL has logged it."""

    rank: int
    nranks: int
    hosts: int


class TreeNode(NamedTuple):
    """A rank's links in the tree of one channel. The parent of the root is NO_RANK."""

    parent: int
    children: list[int]


def timings_line(log: str) -> str | None:
    """Return the line `Init timings`, which NCCL has since 2.22."""
    return match[0] if (match := _TIMINGS_LINE.search(log)) else None


def read_timers(log: str) -> dict[str, float]:
    """Return the seconds of each timer under NCCL's name for it, `total` first."""
    line = timings_line(log) or ""
    # `rest` is a difference, and rounding may leave it below zero.
    return {name: max(0.0, float(seconds)) for name, seconds in _TIMER.findall(line)}


def read_channels(log: str) -> int | None:
    """Return the number of channels for collectives."""
    return int(match[1]) if (match := _CHANNELS.search(log)) else None


def read_network(log: str) -> str | None:
    """Return the name of the network that NCCL has chosen for its data."""
    return match[1].strip() if (match := _NETWORK.search(log)) else None


def read_places(log: str) -> list[Place]:
    """Return the rank's place in each of its communicators, in order. Those after a gap in the log
    are left out, because it is not known how many the gap hides.
    """
    return [Place(*map(int, numbers)) for numbers in _PLACE.findall(log.partition(LOG_GAP)[0])]


def read_trees(log: str) -> list[TreeNode]:
    """Return the rank's links in the tree of each channel."""
    match = _TREES.search(log.partition(LOG_GAP)[0])
    line = match[1] if match else ""
    nodes = []
    for children, parent in _TREE_NODE.findall(line):
        ranks = [int(child) for child in children.split("/")]
        nodes.append(TreeNode(int(parent), [rank for rank in ranks if rank != NO_RANK]))
    return nodes if len(line) < _MAX_TREES_LENGTH else nodes[:-1]


def read_warnings(log: str) -> list[str]:
    """Return the text of NCCL's warnings, in order."""
    texts = (text.strip()[:_MAX_LINE_LENGTH] for text in _WARNING.findall(log))
    return [text for text in texts if not _is_harmless(text)]


def find_failed_function(log: str) -> str | None:
    """Return the function of a log's first warning, or else the telling one on its stack. Older
    releases do not name the function of a warning.
    """
    for function, text in _FUNCTION_OF_WARNING.findall(log):
        if not _is_harmless(text) and not _SOCKET_HELPER.match(function):
            return str(function)
    frames = (line for line in log.partition(STACK_HEADING)[2].splitlines() if "(libnccl" in line)
    return telling_function(frame.strip().rpartition(" (")[0] for frame in frames)


def telling_function(stack: Iterable[str]) -> str | None:
    """Return the innermost function of a stack that does more than use a socket for its caller."""
    names = (name for name in stack if name[:1].isalpha())
    return next((name for name in names if not _SOCKET_HELPER.match(name)), None)


def _is_harmless(warning: str) -> bool:
    return any(known in warning for known in _HARMLESS_WARNINGS)


def distinct_warnings(logs: Iterable[str]) -> list[str]:
    """Return the warnings of all logs without their numbers, which differ from run to run."""
    texts = {_NUMBER.sub("N", text) for log in logs for text in read_warnings(log)}
    return sorted(texts)[:_MAX_DISTINCT_WARNINGS]


def last_lines(log: str) -> list[str]:
    """Return the end of a log, and the library's part of the stack if the log has one."""
    text, heading, stack = log.partition(STACK_HEADING)
    lines = [line[:_MAX_LINE_LENGTH] for line in text.splitlines() if line.strip()][-_TAIL_LINES:]
    frames = [line for line in stack.splitlines() if line.startswith("  ")]
    frames = [frame for frame in frames if not frame.endswith(_OWN_FRAMES)][:_MAX_FRAMES]
    return [*lines, heading, *frames] if frames else lines
