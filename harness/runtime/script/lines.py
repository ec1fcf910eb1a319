"""Names the line to which a stack is attributed, and the user's own line that led there."""

import importlib.util
import linecache
import os
import re
from functools import cache
from pathlib import Path
from typing import TypedDict

from emucoll.harness.results.script import ScriptLine
from emucoll.harness.runtime.script.messages import Frame, Stack
from emucoll.source_files import installed_path, is_own_file, is_users_file

_RUNTIME = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
OWN_FOLDERS = f"{_RUNTIME}/script/", f"{_RUNTIME}/layer/"
"""The folders with emucoll's code that runs in a rank."""
_PLUMBING = (
    *("torch/distributed/distributed_c10d.py", "torch/distributed/c10d_logger.py"),
    *("torch/distributed/_functional_collectives.py", "torch/distributed/checkpoint/utils.py"),
    *("torch/_ops.py", "torch/_compile.py", "torch/_dynamo/eval_frame.py", "torch/overrides.py"),
    *("torch/utils/_python_dispatch.py", "torch/utils/_device.py", "torch/autograd/graph.py"),
    *("torch/autograd/__init__.py", "torch/_tensor.py", "torch/serialization.py"),
    "torch/_weights_only_unpickler.py",
)
"""The files that only pass a collective or a file on."""
_PASSES_ON = re.compile(r"\w\((\w+, )?\*\w+, \*\*\w+\)")
"""Matches the line with which a decorator calls its function."""


class LineFields(TypedDict):
    """The fields of a `ScriptLine`."""

    location: str
    function: str
    code: str | None
    user_location: str | None


@cache
def _path_in_package(file: str) -> str | None:
    """Return the file of an installed package as it would be imported, and None for other files.
    PyTorch counts as installed even in a checkout of its source.
    """
    torch = _torch_folder()
    if torch is not None and Path(file).is_relative_to(torch):
        return os.path.relpath(file, torch.parent)
    return installed_path(file)


@cache
def _torch_folder() -> Path | None:
    spec = importlib.util.find_spec("torch")
    return Path(spec.origin).parent if spec and spec.origin else None


@cache
def is_users_own(file: str) -> bool:
    """Return whether a file is neither Python's, nor PyTorch's, nor an installed package's."""
    # Cython gives its frames a relative path, which would seem to be in the working folder.
    return not file.endswith(".pyx") and is_own_file(file) and not _path_in_package(file)


def _is_source(file: str) -> bool:
    """Return False for Python's own library, generated code, and PyTorch's call of an operator."""
    is_generated = file.startswith("<") or file.endswith(".pyx")
    return is_users_file(file) and not is_generated and not file.endswith("torch/_ops.py")


def is_worth_naming(frame: Frame) -> bool:
    """Return False for Python's own library, and for the code that only passes a call on."""
    return _is_source(frame.file) and not frame.file.endswith(_PLUMBING) and not _is_wrapper(frame)


@cache
def _is_wrapper(frame: Frame) -> bool:
    return _PASSES_ON.search(linecache.getline(frame.file, frame.line)) is not None


def short_path(file: str) -> str:
    """Return a package's file as it would be imported, and the user's from the working folder."""
    if path := _path_in_package(file):
        return path
    relative = os.path.relpath(file) if os.path.isabs(file) else file
    return file if relative.startswith("..") else relative


def location_of(frame: Frame) -> str:
    """Return `file:line`."""
    return f"{short_path(frame.file)}:{frame.line}"


def describe_line(stack: Stack) -> LineFields:
    """Return the innermost line that is not in Python's own library, and not a decorator's."""
    stack = tuple(frame for frame in stack if not _is_wrapper(frame)) or stack
    sources = (frame for frame in stack if _is_source(frame.file))
    frame = next(sources, None) or next(iter(stack), Frame("(unknown)", 0, ""))
    users = next((caller for caller in stack if is_users_own(caller.file)), None)
    return LineFields(
        location=location_of(frame),
        function=frame.function,
        code=linecache.getline(frame.file, frame.line).strip() or None,
        user_location=users and location_of(users),
    )


def describe_caller(stack: Stack) -> LineFields:
    """Return the line that has called a function of `torch.distributed`."""
    return describe_line(tuple(frame for frame in stack if not frame.file.endswith(_PLUMBING)))


def own_location(line: LineFields) -> str:
    """Return the user's own line, or else the line of a package."""
    return line["user_location"] or line["location"]


def name_own_and_innermost(stack: Stack) -> str:
    """Return the user's line, and a package's if that is running for it, as in `train.py:7 in
    fsdp.py:20`. This reads no source, so a signal handler may call it.
    """
    sources = [frame for frame in stack if _is_source(frame.file)]
    users = [frame for frame in sources if is_users_own(frame.file)]
    return " in ".join(map(location_of, dict.fromkeys([*users[:1], *sources[:1]])))


def name_place(line: LineFields) -> str:
    """Return a line for a sentence, such as `fsdp.py:20 (from train.py:7)`."""
    return ScriptLine(**line).full_location


def name_caller(stack: Stack) -> str:
    """Return the line that has called a function of `torch.distributed`, for a sentence."""
    return name_place(describe_caller(stack))
