"""Remarks that concern a command as a whole, such as how it understood an ambiguous text.

They are printed on stderr at once, since the command may run for hours, and are among the warnings
of the command's document.
"""

import contextlib

import click

from emucoll.harness.results.schema import Document, RunWarning

_KEY = __name__
"""The key under which click's context keeps the remarks of the running command."""


def remark(text: str, code: str = "reading") -> None:
    """Print a remark with its warning code, once per command. Outside a command, as when called
    from Python, this does nothing.
    """
    context = click.get_current_context(silent=True)
    if context is None:
        return
    said: list[RunWarning] = context.meta.setdefault(_KEY, [])
    if (warning := RunWarning(code=code, text=text)) not in said:
        said.append(warning)
        with contextlib.suppress(OSError, ValueError):  # stderr may be closed
            click.echo(f"WARNING {code}: {text}", err=True)


def has_remark(code: str) -> bool:
    """Return whether the running command has made a remark with this warning code."""
    return any(warning.code == code for warning in _remarks())


def add_remarks(result: Document) -> None:
    """Put the running command's remarks before the other warnings of `result`, unless they are
    already among them.
    """
    missing = [warning for warning in _remarks() if warning not in result.warnings]
    result.warnings = [*missing, *result.warnings]


def _remarks() -> list[RunWarning]:
    context = click.get_current_context(silent=True)
    return [] if context is None else context.meta.get(_KEY, [])
