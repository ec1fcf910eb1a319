"""Turns the record of a run into the states of the files that a crash can leave."""

import os
import shutil
import stat
from collections import Counter
from collections.abc import Iterable, Set
from dataclasses import dataclass
from typing import TypeAlias

from emucoll.harness.runtime.layer.names import is_hidden, without_numbers
from emucoll.harness.runtime.layer.observed import HALF_WRITE, WRITE
from emucoll.harness.runtime.layer.view import OPAQUE_ATTRIBUTE, TREE_NAME
from emucoll.harness.runtime.script.save_log import Event, Node
from emucoll.harness.scaling.check.checkouts.job_files import has_log_name

Tree: TypeAlias = dict[str, Node]
Contents: TypeAlias = dict[str, tuple[str, int]]
NATIVE_CODE = Event(kind="after", rank=0, location="native", place="a call of native code")
"""Stands for the unknown cause of a change that has come through an overlay."""


@dataclass(eq=False)
class State:
    """The files between two changes."""

    tree: Tree
    operation: str
    """The change that has led to it."""
    path: str
    cause: Event
    """The call that has made this change, or that has opened the file for it."""
    steps: int
    """The number of steps that rank 0 had made."""
    following: Event | None = None
    """What the job does next."""
    is_between_saves: bool = False
    """Whether the job went on to a step with these files, or ended with them."""
    name: str = ""
    """The text of `--crash-after`."""
    repeat: int = 0
    """How many earlier saves have passed through a state like this."""


def contents_of(tree: Tree, read_logs: Set[str] = frozenset()) -> Contents:
    """Return what tells a tree from others. A log counts only if a restart reads it."""
    contents = {}
    for path, node in tree.items():
        if stat.S_ISDIR(node.mode):
            # A tree also has the real folders above its files.
            counts = bool(node.content) or not os.path.isdir(path)
        else:
            is_log = has_log_name(path) and without_numbers(path) not in read_logs
            counts = not is_log and not is_hidden(path)
        if counts:
            contents[path] = node.content, node.size
    return contents


def find_states(events: Iterable[Event], step: str, read_logs: Set[str]) -> list[State]:
    """Return the states in the order of time. `step` is the kind of event that counts as one."""
    states: list[State] = []
    openers: dict[int, Event] = {}
    tree: Tree = {}
    steps = 0
    for event in events:
        if event.tree is None:
            continue
        before, now = contents_of(tree, read_logs), contents_of(event.tree, read_logs)
        changed = [path for path in now if now[path] != before.get(path)]
        if event.kind == "after":
            if event.operation == "open":
                for path in {event.path, *changed} & event.tree.keys():
                    openers[event.tree[path].inode] = event
            if now != before:
                states.append(State(event.tree, event.operation, event.path, event, steps))
        else:
            # The layer does not see writes, so they show only as a difference at the next event.
            for path in changed:
                if (opener := _opener_of(tree.get(path), event.tree[path], openers)) is not None:
                    written = State(tree | {path: event.tree[path]}, WRITE, path, opener, steps)
                    _add_write(states, written, tree[path])
                    tree = written.tree
            # The order of native code's changes is unknown, so they make a single state.
            before = contents_of(tree, read_logs)
            if others := sorted(p for p in before | now if before.get(p) != now.get(p)):
                states.append(State(event.tree, WRITE, others[-1], NATIVE_CODE, steps))
        tree = event.tree
        is_step = event.rank == 0 and event.kind == step
        steps += is_step
        if states:
            states[-1].tree = tree  # with the latest logs, and the listings of absent ranks' files
            states[-1].is_between_saves |= is_step
        if event.kind == "before" or is_step:
            for state in reversed(states):
                if state.following is not None:
                    break
                state.following = event
    if states:
        states[-1].is_between_saves = True
    _name_states(states)
    return states


def _opener_of(old: Node | None, new: Node, openers: dict[int, Event]) -> Event | None:
    """Return the call that has opened a file for this change. The layer leaves an empty file for
    the libraries that it knows, which may then replace it.
    """
    if old is None or (old.inode != new.inode and old.size):
        return None
    return openers.get(old.inode)


def _add_write(states: list[State], written: State, old: Node) -> None:
    """Add the state after a file was written, and the one in the middle of that."""
    path, new = written.path, written.tree[written.path]
    if old.inode != new.inode:
        # Native code has replaced the file in one step. Only emucoll had emptied it before that.
        if states and (states[-1].operation, states[-1].path) == ("open", path):
            states.pop()
    elif new.size > old.size + 1:
        half = written.tree | {path: new._replace(size=(old.size + new.size) // 2)}
        states.append(State(half, HALF_WRITE, path, written.cause, written.steps))
    states.append(written)


def _name_states(states: list[State]) -> None:
    names = Counter[str]()
    saves: dict[tuple[str, str, str], set[int]] = {}
    for state in states:
        name = f"{state.cause.rank}:{state.operation}:{os.path.basename(state.cause.location)}"
        names[name] += 1
        state.name = f"{name}#{names[name]}"
        steps = saves.setdefault((name, state.cause.place, without_numbers(state.path)), set())
        steps.add(state.steps)
        state.repeat = len(steps) - 1


def most_different_first(states: Iterable[State], read_patterns: Set[str]) -> list[State]:
    """Sort states, which come in the order of time, by how much a restart from each would show.

    The kind of a state is its latest change to a file that restarts read, so states that differ
    only in a temporary file or in the rank are of one kind. One state of each kind comes first.
    """
    earlier = Counter[tuple[object, ...]]()
    kind: tuple[object, ...] = ()
    before: Contents = {}
    order = {}
    for state in states:
        now = contents_of(state.tree, read_patterns)
        changed = {without_numbers(path) for path, _ in now.items() ^ before.items()}
        if read := frozenset(changed & read_patterns):
            kind = state.operation, read, state.cause.rank == 0, min(state.repeat, 2)
        before = now
        # Most damage comes from half a file, at a time when there is a checkpoint to lose.
        order[state] = earlier[kind], state.repeat != 1, state.operation != HALF_WRITE
        earlier[kind] += 1
    return sorted(order, key=order.__getitem__)


def rebuild(tree: Tree, copies: str, layer_folder: str) -> None:
    """Make a layer with these files. They keep their times, by which a script may choose one."""
    top = f"{layer_folder}/{TREE_NAME}"
    os.makedirs(top)
    for path, node in sorted(tree.items()):
        if stat.S_ISDIR(node.mode):
            os.mkdir(top + path)
            if node.content:
                os.setxattr(top + path, OPAQUE_ATTRIBUTE, node.content.encode())
        elif stat.S_ISLNK(node.mode):
            os.symlink(node.content, top + path)
        elif stat.S_ISREG(node.mode):
            shutil.copyfile(f"{copies}/{node.content}", top + path)
            os.truncate(top + path, node.size)
            os.chmod(top + path, stat.S_IMODE(node.mode))
    for path, node in tree.items():
        if os.path.lexists(top + path):
            os.utime(top + path, ns=(node.mtime_ns, node.mtime_ns), follow_symlinks=False)
