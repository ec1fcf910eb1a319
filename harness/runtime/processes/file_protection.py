"""Declares that a process is emucoll's own, so that it may be confined once it loads users' code.

Most processes never do, so this module imports nothing of what confines them.
"""

import os
import pickle
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pkgutil import resolve_name

from emucoll import private_files

SHARED_LAYER_VARIABLE = "_EMUCOLL_SHARED_LAYER"
"""Names the file that describes the layer of a run to its workers."""


@dataclass
class Protection:
    """What a command knows before it loads any code."""

    keeps_changes: bool = False
    """See `Workspace`."""
    avoids_user_namespace: bool = False
    """Whether the process starts programs that would fail in one. A launcher such as ssh distrusts
    its files there, and a fork server may not open this process's descriptors.
    """


protection: Protection | None = None
"""It is None in the process of another program, which must stay as it is."""


def protect_files() -> Protection:
    """Give the user's code a private layer of files in this process, if it ever runs here."""
    global protection
    protection = Protection()
    private_files.enclose = _enclose
    return protection


def _enclose(is_dry_run: bool) -> AbstractContextManager[object]:
    enclose = resolve_name("emucoll.harness.runtime.private_files.process:outside_of_run")
    context: AbstractContextManager[object] = enclose(is_dry_run)
    return context


def join_shared_layer() -> None:
    """Enter the namespace of the run, if it has one. The process must not have threads yet."""
    if path := os.environ.get(SHARED_LAYER_VARIABLE):
        with open(path, "rb") as file:
            pickle.load(file).join()
