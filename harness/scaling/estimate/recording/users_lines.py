"""Finds the lines of the user's code on a call stack."""

import ast
import asyncio
import dis
import inspect
import linecache
import os
import re
import threading
from collections.abc import Callable
from enum import Enum
from functools import cache, partial
from types import CodeType, FrameType
from typing import Any, NamedTuple, TypeAlias

import emucoll
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.scaling.estimate.recording.source_lines import definition_of
from emucoll.source_files import IMPORT_HOOK_PREFIX, is_users_file

MAX_CALLERS = 24
"""The most calling lines that are kept, so that a recursion cannot make a stack for each depth."""
RESUMERS = frozenset({"_run_rank", "step", "_run_once", "_resume"})
"""The functions of emucoll's that run a rank. What has called them is not that rank's code."""
_GENERATORS = re.compile(r"(\.<locals>)?\.<genexpr>")
_EMULATED_FILES = (
    os.path.dirname(emucoll.__file__) + os.sep,
    os.path.dirname(asyncio.__file__) + os.sep,
    threading.__file__,
    "<frozen importlib",
)


class Line(NamedTuple):
    """A line of the user's code."""

    file: str
    number: int
    function: str


Stack: TypeAlias = tuple[Line, ...]
"""Lines of the user's code, the outermost first."""


class Owner(Enum):
    """Whose code a file has."""

    USER = "the user, or a package that the user has installed"
    LIBRARY = "a library whose work counts for the user's line that calls it"
    EMULATION = "emucoll or Python's event loop, whose work the cluster's costs stand for"


@cache
def owner_of(file: str) -> Owner:
    """Return whose code a file has."""
    if file.startswith(_EMULATED_FILES) or os.sep + IMPORT_HOOK_PREFIX in file:
        return Owner.EMULATION
    # Generated code, such as a dataclass's __init__, has no source to point to.
    is_opaque = file.startswith("<") or f"{os.sep}numpy{os.sep}" in file
    return Owner.USER if is_users_file(file) and not is_opaque else Owner.LIBRARY


@cache
def _function_name(qualified_name: str) -> str:
    return _GENERATORS.sub("", qualified_name)


def line_of(code: CodeType, number: int) -> Line:
    """Return a line of a function. A comprehension counts as part of the function around it."""
    return Line(code.co_filename, number, _function_name(code.co_qualname))


def running_line(frame: FrameType) -> Line:
    """Return the line that a frame executes."""
    number = frame.f_lineno or _line_after(frame.f_code, frame.f_lasti)
    return line_of(frame.f_code, number)


@cache
def _line_after(code: CodeType, offset: int) -> int:
    """The jump at the end of a loop belongs to no line. Return the line that it leads to, since the
    one before it may be in a branch that never runs.
    """
    instructions = dis.get_instructions(code)
    instruction = next(candidate for candidate in instructions if candidate.offset >= offset)
    if instruction.opcode in dis.hasjrel:
        offset = instruction.argval
    later = (line for _, stop, line in code.co_lines() if stop > offset)
    return next(filter(None, later), code.co_firstlineno)


def location_of(line: Line) -> str:
    """Return a line as `file:line`."""
    return f"{short_path(line.file)}:{line.number}"


def defining_line(function: Callable[..., Any]) -> Line:
    """Return the line that defines a function or a class."""
    while isinstance(function, partial):
        function = function.func
    if (code := getattr(inspect.unwrap(function), "__code__", None)) is not None:
        return line_of(code, code.co_firstlineno)
    name = getattr(function, "__name__", type(function).__name__)
    return Line(*(definition_of(function) or (name, 0)), name)


def resumes_rank(code: CodeType) -> bool:
    """Return whether a function lies between the code of a rank and whatever has resumed it."""
    return code.co_name in RESUMERS and code.co_filename.startswith(_EMULATED_FILES[0])


def users_stack(frame: FrameType | None) -> Stack:
    """Return the rank's own lines on the stack that ends at `frame`."""
    lines: list[Line] = []
    while frame is not None and not resumes_rank(frame.f_code) and len(lines) <= MAX_CALLERS:
        if owner_of(frame.f_code.co_filename) is Owner.USER:
            line = running_line(frame)
            if lines and (lines[-1].file, lines[-1].number) == (line.file, line.number):
                lines.pop()  # a lambda is a part of the line that it is written and called in
            if line not in lines:
                lines.append(line)
        frame = frame.f_back
    return tuple(reversed(lines))


def loops_around(line: Line) -> list[ast.stmt | ast.expr]:
    """Return the loops and the comprehensions that contain a line, the outermost first."""
    loops = _find_loops("".join(linecache.getlines(line.file)))
    return [loop for loop in loops if spans(loop, line)]


def spans(node: ast.stmt | ast.expr, line: Line) -> bool:
    """Return whether a part of a line's file contains that line."""
    return node.lineno <= line.number <= (node.end_lineno or node.lineno)


def waits_for_change(line: Line) -> bool:
    """Return whether a line is directly in a `while` loop whose body assigns nothing that its
    condition reads. Such a loop usually goes on until another rank or thread has done something.
    """
    loop = next(reversed(loops_around(line)), None)
    if not isinstance(loop, ast.While):
        return False
    names = [node for part in loop.body for node in ast.walk(part) if isinstance(node, ast.Name)]
    assigned = {name.id for name in names if isinstance(name.ctx, ast.Store)}
    return all(getattr(node, "id", None) not in assigned for node in ast.walk(loop.test))


@cache
def _find_loops(source: str) -> list[ast.stmt | ast.expr]:
    try:
        tree = ast.parse(source)
    except SyntaxError, ValueError:  # the file has changed since it was imported
        return []
    loops = ast.For | ast.AsyncFor | ast.While
    comprehensions = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
    return [node for node in ast.walk(tree) if isinstance(node, loops | comprehensions)]
