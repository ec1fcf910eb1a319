"""Finds the line of code where a phase begins: the one that opens its span, its loop or its
schedule.
"""

import inspect
import os
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from emucoll.plans.steps import Plan


def plan_locations(plan: Plan) -> dict[str, str]:
    """Return by phase the code that a plan only names: its loops, formation and AllGathers."""
    found = {each.phase: code_location(each.work.code) for each in plan.locals}
    found["bootstrap"] = code_location(type(plan.formation).form)
    for gather in plan.gathers:
        found[gather.phase] = code_location(type(gather.schedule).exchanges)
    return {phase: place for phase, place in found.items() if place is not None}


def code_location(code: Callable[..., Any]) -> str | None:
    """Return where `code` is defined, as `file:line in name`; None where it has no source."""
    try:
        code = inspect.unwrap(code)
        file, line = inspect.getsourcefile(code), inspect.getsourcelines(code)[1]
    except (OSError, TypeError):
        return None
    return None if file is None else _format_location(file, line, code.__qualname__)


def span_location(inside: FrameType | None) -> str | None:
    """Return the place of the `with` statement whose span is being entered.

    `inside` is a frame that the span's `__enter__` has called. Returns None where a span is being
    left.
    """
    while inside is not None and inside.f_code.co_name not in ("__enter__", "__exit__"):
        inside = inside.f_back
    if inside is None or inside.f_code.co_name == "__exit__" or inside.f_back is None:
        return None
    frame = inside.f_back
    return _format_location(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_qualname)


def _format_location(file: str, line: int, name: str) -> str:
    """Format a place as `file:line in name`."""
    return f"{_short_path(file)}:{line} in {name}"


def _short_path(file: str) -> str:
    """Return the path relative to the folder in which Python found the file, as users know it."""
    folders = [os.path.abspath(folder) for folder in (*sys.path, os.getcwd())]
    inside = [folder for folder in folders if file.startswith(folder + os.sep)]
    return os.path.relpath(file, max(inside, key=len)) if inside else file
