"""What the ranks of a script record for `ft fuzz --script`: their steps, and their files around
each change. The log is a folder with a file of events, and a copy of each version of each file.
"""

from typing import Literal, NamedTuple

import msgspec

EVENTS_FILE = "events"
MAX_BYTES = 1 << 30
"""The most that a rank copies. Each restart copies its state again, and keeps it in memory."""


class SaveLogSpec(NamedTuple):
    """Says where the ranks record their saves, and what they record."""

    folder: str
    copies_files: bool
    """False for a restart, of which only the steps and the reads matter."""


class Node(NamedTuple):
    """A file, a folder or a link in the tree of a layer."""

    mode: int
    content: str
    """The name of a file's copy, the target of a link, or a folder's `opacity_of`."""
    size: int
    mtime_ns: int
    inode: int


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line of the log."""

    kind: Literal["before", "after", "step", "pass", "read", "end", "too-large"]
    """`before` and `after` enclose a change. `step` is an optimizer's, and `pass` a loop's."""
    rank: int
    operation: str = ""
    path: str = ""
    location: str = ""
    """The `file:line` of the call."""
    place: str = ""
    """That line for a sentence, with the user's own line that has led to it."""
    tree: dict[str, Node] | None = None
    """All that the layer holds, by absolute path."""
    hashes: dict[str, str] = {}
    """Before a step, a hash of each part of the training's state, by the part's name."""
