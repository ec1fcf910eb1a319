"""Finds the line of code where a phase begins: the one that opens its span, its loop or its
schedule. Also finds the user's functions that ranks run.
"""

import inspect
import linecache
import os
import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

from emucoll.collectives import CoroutineAllGather
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.spec.resolved import Resolved
from emucoll.plans.steps import Plan
from emucoll.source_files import is_users_file

_EXCERPT_LINES = 3


def plan_locations(plan: Plan) -> dict[str, str]:
    """Return by phase the source location of a plan's local loops, ring formation (bootstrap) and
    AllGather schedules.
    """
    locations = {loop.phase: code_location(loop.work.code) for loop in plan.locals}
    locations["bootstrap"] = code_location(type(plan.formation).form)
    for gather in plan.gathers:
        if isinstance(gather.schedule, CoroutineAllGather):
            locations[gather.phase] = code_location(gather.schedule.function)
        else:
            locations[gather.phase] = code_location(type(gather.schedule).exchanges)
    return {phase: location for phase, location in locations.items() if location is not None}


def code_location(code: Callable[..., Any]) -> str | None:
    """Return where `code` is defined, as `file:line in name`; None where it has no source."""
    try:
        code = inspect.unwrap(code)
        file = inspect.getsourcefile(code)
        _, line = inspect.getsourcelines(code)
    except OSError, TypeError:
        return None
    return None if file is None else _format_location(file, line, code.__qualname__)


def users_functions(resolved: Resolved) -> list[Callable[..., Any]]:
    """Return the user's own code that ranks run: a program, a formation, or AllGathers."""
    if resolved.program is not None:
        return [resolved.program.function]
    formation = type(resolved.plan.formation)
    candidates: list[Callable[..., Any]] = [formation.form, formation]
    for gather in resolved.plan.gathers:
        allgather = gather.schedule
        if isinstance(allgather, CoroutineAllGather):
            candidates.append(allgather.function)
        else:
            candidates.append(type(allgather))
    return [code for code in candidates if definition_of(code) is not None]


def definition_of(code: Callable[..., Any]) -> tuple[str, int] | None:
    """Return the file and line that define a function or class; None unless it is the user's."""
    while isinstance(code, partial):
        code = code.func
    try:
        code = inspect.unwrap(code)
        file, (_, line) = inspect.getfile(code), inspect.getsourcelines(code)
    except OSError, TypeError:
        return None
    return (short_path(file), line) if is_users_file(file) else None


def span_location(frame: FrameType | None) -> str | None:
    """Return the source location of the `with` statement that is entering a trace span.

    `frame` is any frame below the span's `__enter__` on the call stack. Returns None if the span is
    being left instead.
    """
    while frame is not None and frame.f_code.co_name not in ("__enter__", "__exit__"):
        frame = frame.f_back
    if frame is None or frame.f_code.co_name == "__exit__" or frame.f_back is None:
        return None
    caller = frame.f_back
    return _format_location(caller.f_code.co_filename, caller.f_lineno, caller.f_code.co_qualname)


def excerpt(file: str, line: int) -> str | None:
    """Return the source around a line, which is marked with an arrow."""
    numbers = range(max(1, line - _EXCERPT_LINES), line + _EXCERPT_LINES + 1)
    rows = [
        f"{'→' if number == line else ' '} {number:>4}  {text.rstrip()}"
        for number in numbers
        if (text := linecache.getline(file, number))
    ]
    return "\n".join(rows) or None


def _format_location(file: str, line: int, name: str) -> str:
    return f"{import_path(file)}:{line} in {name}"


def import_path(file: str) -> str:
    """Return the path of `file` relative to the deepest folder that contains it, among sys.path and
    the current folder. If none does, return it unchanged.
    """
    folders = [os.path.abspath(folder) for folder in (*sys.path, os.getcwd())]
    containing = [folder for folder in folders if file.startswith(folder + os.sep)]
    return os.path.relpath(file, max(containing, key=len)) if containing else file
