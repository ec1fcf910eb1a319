"""What the name of a file suggests that it is.

A name only decides whether a new file may appear among the user's. No earlier file is ever changed
or removed because of its name.
"""

import os
import re

from emucoll.harness.results.file_names import RANKS_FILE, RECORDING_FILE

HIDDEN_PREFIX = ".emucoll-"
"""The beginning of the names of emucoll's own files, which a script does not see."""
UNFINISHED_PREFIX = f"{HIDDEN_PREFIX}new-"
"""That of a file that is renamed once it is complete."""
NUMBER = re.compile(r"[0-9]+")
TENSOR_SUFFIXES = (".distcp", ".pt", ".pth", ".ckpt", ".bin", ".safetensors")
_STATE_SUFFIXES = (*TENSOR_SUFFIXES, ".pkl", ".pickle", ".npz", ".h5", ".msgpack", ".nemo")
_CHECKPOINT_WORD = re.compile(
    r"check_?point|ckpt|snapshot|^\.metadata$|(?<![a-z])(latest|last|best)(?![a-z])"
    r"|^(global_?)?(step|iter|iteration|epoch)[-_=]?[0-9]"
)
_SOURCE_SUFFIXES = (".py", ".pyc", ".pyi", ".so", ".sh", ".md", ".ipynb")
_BINARY_LOG_SUFFIXES = (".png", ".jpg", ".gif", ".pdf", ".wav", ".wandb")
_LOG_SUFFIXES = (".log", ".out", ".err", ".svg", ".html", *_BINARY_LOG_SUFFIXES)
_LOG_WORD = re.compile(r"(?<![a-z])(logs?|metrics|tfevents|wandb|stdout|stderr)(?![a-z])")
DATABASE_SUFFIXES = (".db", ".sqlite", ".sqlite3", ".mdb", ".hdf5", ".npy", ".dat")
"""C libraries change such files in place, and a job may keep its state in them."""
TABLE_SUFFIXES = (".csv", ".tsv", ".jsonl")
"""Such a file is a log, unless the script reads it."""


def without_numbers(name: str) -> str:
    """Return what the names of the files of several ranks or steps have in common."""
    return NUMBER.sub("0", name)


def is_hidden(path: str) -> bool:
    """Return whether a file is emucoll's own."""
    return os.path.basename(path).startswith(HIDDEN_PREFIX)


def is_source(path: str) -> bool:
    """Return whether a file is code or documentation, such as `checkpoint.py`."""
    return path.endswith(_SOURCE_SUFFIXES)


def has_checkpoint_name(path: str) -> bool:
    """Return whether a file or a folder is named like a checkpoint, or like a pointer to one."""
    name = os.path.basename(path).lower()
    if is_source(name) or name.endswith(_LOG_SUFFIXES) or name in (RANKS_FILE, RECORDING_FILE):
        return False
    return name.endswith(_STATE_SUFFIXES) or _CHECKPOINT_WORD.search(name) is not None


def has_binary_log_name(path: str) -> bool:
    """Return whether a file is named like a picture, or like one of the logs that are no text."""
    return path.lower().endswith(_BINARY_LOG_SUFFIXES) or ".tfevents." in os.path.basename(path)


def has_log_name(path: str) -> bool:
    """Return whether a file is named like a log or a picture, from which no job resumes."""
    folder, name = os.path.split(path.lower())
    if has_checkpoint_name(name) or name.endswith(DATABASE_SUFFIXES):
        return False
    is_text_among_logs = name.endswith((".txt", *TABLE_SUFFIXES)) and folder.endswith("logs")
    return name.endswith(_LOG_SUFFIXES) or is_text_among_logs or bool(_LOG_WORD.search(name))
