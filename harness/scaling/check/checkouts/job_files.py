"""Tells the files that jobs have left in a working tree from those that may be part of a change.

git knows neither, so their names have to decide.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from emucoll.harness.runtime.layer.names import TENSOR_SUFFIXES
from emucoll.harness.runtime.layer.real_files import search
from emucoll.harness.scaling.check.checkouts.git import list_files

_SOURCE_SUFFIXES = (".py", ".pyc", ".pyi", ".so", ".sh", ".md", ".ipynb")
_STATE_SUFFIXES = (*TENSOR_SUFFIXES, ".pkl", ".pickle", ".npz", ".h5", ".msgpack", ".nemo")
_STATE_WORD = re.compile(
    r"check_?point|ckpt|snapshot|^\.metadata$|(?<![a-z])(latest|last|best)(?![a-z])"
    r"|^(global_?)?(step|iter|iteration|epoch)[-_=]?[0-9]"
)
_LOG = re.compile(
    r"\.(log|out|err|svg|html|png|jpg|gif|pdf|wav|wandb)$|logs/[^/]*\.(txt|csv|tsv|jsonl)$"
    r"|(?<![a-z])(logs?|metrics|tfevents|wandb|stdout|stderr)(?![a-z])[^/]*$"
)


def _has_checkpoint_name(path: str) -> bool:
    name = os.path.basename(path).lower()
    if name.endswith(_SOURCE_SUFFIXES):
        return False
    return name.endswith(_STATE_SUFFIXES) or _STATE_WORD.search(name) is not None


def has_log_name(path: str) -> bool:
    """Return whether a file is named like a log or a picture."""
    return _LOG.search(path.lower()) is not None and not _has_checkpoint_name(path)


def share_job_files(working_tree: Path, base: Path) -> None:
    """Link the checkpoints, the logs and the ignored data of the working tree into the base, so
    that both start from the same files. Any other untracked file may be part of the change.
    """
    untracked = "--others", "--directory"
    ignored = set(list_files(working_tree, *untracked, "--ignored", "--exclude-standard"))
    for name in list_files(working_tree, *untracked):
        files = list(search([str(working_tree / name)]))
        has_checkpoint = any(map(_has_checkpoint_name, [name.rstrip("/"), *files]))
        is_package = (working_tree / name / "__init__.py").exists()
        is_data = name in ignored and not any(file.endswith(_SOURCE_SUFFIXES) for file in files)
        if (has_checkpoint or is_data or all(map(has_log_name, files))) and not is_package:
            with suppress(OSError):  # the base has that path itself, or lacks the folder above it
                (base / name).symlink_to(working_tree / name)
