"""Lets a function have one form for the interpreter and another for the compiler.

A loop that is fast as machine code can be very slow in the interpreter, where numpy or `heapq` does
the same at once. Both forms must give the same results to the last digit.
"""

from collections.abc import Callable
from typing import Any

_compiled_forms: dict[Callable[..., Any], Callable[..., Any]] = {}


def replaces_when_compiled[Function: Callable[..., Any]](
    interpreted: Callable[..., Any],
) -> Callable[[Function], Function]:
    """Return a decorator for the function that compiled code calls in place of `interpreted`."""

    def register(function: Function) -> Function:
        _compiled_forms[interpreted] = function
        return function

    return register


def compiled_form(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function that is compiled for calls of `function`, which is mostly itself."""
    return _compiled_forms.get(function, function)
