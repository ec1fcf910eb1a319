"""Adapts the standard library to a module that one process imports thousands of times.

Dataclasses and named tuples generate source and compile it, which takes longer than all else that a
simulated rank does. The changes stay in place, and show only in the copies.
"""

import collections
import dataclasses
import typing
from collections.abc import Callable
from functools import lru_cache
from typing import Any

_compile = lru_cache(maxsize=4096)(compile)


def prepare_for_repeated_imports(is_copying: Callable[[], bool]) -> None:
    """Call this once. `is_copying` returns whether the copy of a module is being made."""
    # These globals come before the built-in functions of the same names.
    vars(dataclasses)["exec"] = lambda text, *names: exec(_code(text, "exec"), *names)
    vars(collections)["eval"] = lambda text, *names: eval(_code(text, "eval"), *names)
    vars(typing)["compile"] = _compile
    process_class = vars(dataclasses)["_process_class"]
    docstrings: dict[tuple[str, str], str | None] = {}

    def process_class_again(cls: type, *options: object) -> Any:
        """The docstring that a dataclass gets by default takes half of the remaining time."""
        if cls.__doc__ or not is_copying():
            return process_class(cls, *options)
        key = cls.__module__, cls.__qualname__
        cls.__doc__ = docstrings.get(key)
        made = process_class(cls, *options)
        docstrings[key] = made.__doc__
        return made

    vars(dataclasses)["_process_class"] = process_class_again


def _code(text: str, mode: str) -> Any:
    return _compile(text, "<string>", mode)
