"""The names of emucoll's own files in a layer, and the numbers in the names of others."""

import os
import re

HIDDEN_PREFIX = ".emucoll-"
"""The beginning of the names of emucoll's own files, which a script does not see."""
UNFINISHED_PREFIX = f"{HIDDEN_PREFIX}new-"
"""That of a file that is renamed once it is complete."""
NUMBER = re.compile(r"[0-9]+")
TENSOR_SUFFIXES = (".distcp", ".pt", ".pth", ".ckpt", ".bin", ".safetensors")


def without_numbers(name: str) -> str:
    """Return what the names of the files of several ranks or steps have in common."""
    return NUMBER.sub("0", name)


def is_hidden(path: str) -> bool:
    """Return whether a file is emucoll's own."""
    return os.path.basename(path).startswith(HIDDEN_PREFIX)


def shorten(path: str) -> str:
    """Return a path from the working folder, if it is below that."""
    return path.removeprefix(os.getcwd().rstrip("/") + "/")
