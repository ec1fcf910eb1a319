"""Formats Markdown for pull requests on GitHub and GitLab: tables, lists, and text in which no
character acts as markup.
"""

import re
from collections.abc import Sequence

from emucoll.harness.formatting import printable

_MARKUP = re.compile(
    r"[\\`*~\[\]<>&|$]|(?<![^\W_])_|_(?![^\W_])|^[-+#](?=[-+#]*\s)|(?<=^\d)[.)](?!\S)"
)
"""Characters that would act as markup in a table's cell or a list's item. An underscore within a
word does not.
"""
_MENTION = re.compile(r"@(?=\w)")
"""An `@` that would notify the user whose name follows."""


def escape_markdown(text: str) -> str:
    """Return `text` on one line, escaped so that a table's cell or a list's item shows it letter by
    letter.

    Markup is written as character references, since tables and code spans treat backslashes
    differently. An empty comment after `@` keeps `@name` from notifying a user of that name.
    """
    line = printable(" ".join(text.split()))
    line = _MARKUP.sub(lambda found: f"&#{ord(found[0])};", line)
    return _MENTION.sub("@<!-- -->", line)


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table whose cells are plain text."""
    return [
        f"| {' | '.join(head)} |",
        f"|{'---|' * len(head)}",
        *(f"| {' | '.join(map(escape_markdown, row))} |" for row in rows),
    ]


def item(name: str, text: str) -> str:
    """Return a list item: the name of a thing, and a text about it."""
    return f"- {escape_markdown(name)}: {escape_markdown(text)}"
