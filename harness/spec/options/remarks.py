"""Remarks that concern a command as a whole, such as how it understood an ambiguous text.

They are printed on stderr at once, since the command may run for hours, and are among the warnings
of the command's document.
"""

import contextlib
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import NamedTuple

import click

from emucoll.harness.reflow import fit_for

READING = "reading"
"""The code of a remark on how an ambiguous text was read."""
_REMARKS_KEY = __name__
"""The key under which click's context keeps the remarks of the running command."""


class Remark(NamedTuple):
    """A text with its warning code."""

    code: str
    text: str


_collected: ContextVar[list[Remark] | None] = ContextVar("remarks", default=None)


@contextlib.contextmanager
def collecting_remarks() -> Iterator[list[Remark]]:
    """Yield a list that gets the remarks made during the block, also outside a command."""
    collected: list[Remark] = []
    token = _collected.set(collected)
    try:
        yield collected
    finally:
        _collected.reset(token)


def remark(text: str, code: str = READING, is_urgent: bool = False) -> None:
    """Print a warning about the running command on stderr, once, and keep it for the command's
    result. Outside a command, as when called from Python, only `collecting_remarks` gets it, and
    only an urgent one is printed.
    """
    if (collected := _collected.get()) is not None:
        collected.append(Remark(code, text))
    context = click.get_current_context(silent=True)
    if context is None and not is_urgent:
        return
    printed: list[Remark] = [] if context is None else context.meta.setdefault(_REMARKS_KEY, [])
    if Remark(code, text) not in printed:
        printed.append(Remark(code, text))
        with contextlib.suppress(OSError, ValueError):  # stderr may be closed
            click.echo(fit_for(sys.stderr, f"WARNING {code}: {text}"), err=True)


def has_remark(code: str) -> bool:
    """Return whether the running command has made a remark with this warning code."""
    return any(printed.code == code for printed in remarks())


def remarks() -> list[Remark]:
    """Return the remarks that the running command has made."""
    context = click.get_current_context(silent=True)
    return [] if context is None else context.meta.get(_REMARKS_KEY, [])
