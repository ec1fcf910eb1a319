"""The changes that `run` has kept for a working folder, from which its next run goes on.

They are a layer, whose file `state` lists its own files and the real ones that these cover.
"""

import json
import os
from typing import Any

from emucoll.harness.runtime.layer.changes import find_changes, move_changes
from emucoll.harness.runtime.layer.copying import remove_tree
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.names import shorten
from emucoll.harness.runtime.layer.real_files import stamp_of
from emucoll.harness.runtime.layer.view import Entry


def keep_changes(layer: Layer, folder: str) -> None:
    """Add the changes of a layer to those in `folder`. Raises OSError."""
    kept = Layer(folder)
    kept.create()
    move_changes(layer, kept)
    with open(f"{folder}/state", "w") as file:
        json.dump(_describe(kept), file)


def set_aside_if_outdated(folder: str) -> str | None:
    """Move the changes away if they would hide newer real files, or are damaged. Return a sentence
    that says so.
    """
    try:
        with open(f"{folder}/state") as file:
            recorded = json.load(file)
        current = _describe(Layer(folder))
        if recorded["own"].keys() - current["own"].keys():
            raise ValueError("some of their files are missing")
        stamps = {path: stamp and tuple(stamp) for path, stamp in recorded["real"].items()}
        newer = [path for path in {*stamps, *current["real"]} if stamps.get(path) != stamp_of(path)]
        if not newer:
            return None
        reason = f"{shorten(min(newer))} has changed since"
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        reason = f"they are damaged: {getattr(error, 'strerror', None) or error}"
    aside = f"{os.path.dirname(folder)}/set-aside"
    remove_tree(aside)
    os.rename(folder, aside)
    return (
        "The run started from the real files, and not from the changes that earlier runs had kept "
        f"apart, because {reason}. Those changes were moved to {aside}."
    )


def _describe(kept: Layer) -> dict[str, Any]:
    own = {}
    for folder, _, names in os.walk(kept.tree):
        for location in (f"{folder}/{name}" for name in names):
            own[location.removeprefix(kept.tree)] = os.lstat(location).st_size
    covered: list[Entry] = []
    for change in find_changes(kept):
        if not change.is_hidden:
            covered += kept.before.files(change.before)
    return {"own": own, "real": {file.path: stamp_of(file.path) for file in covered}}
