"""Writes tables and lists as Markdown, for pull requests on GitHub and GitLab."""

import re

from emucoll.harness.formatting import one_line
from emucoll.harness.report.model import Notes, Table

_MARKUP = re.compile(
    r"[\\`*~\[\]<>&|$]|(?<![^\W_])_|_(?![^\W_])|^[-+#](?=[-+#]*\s)|(?<=^\d)[.)](?!\S)"
)
"""Characters that would act as markup in a table's cell or a list's item. An underscore within a
word does not.
"""
_MENTION = re.compile(r"@(?=\w)")
"""An `@` that would notify the user whose name follows."""


def escape_markdown(text: str) -> str:
    """Return `text` on one line, escaped so that a table's cell or a list's item shows it
    literally.

    Markup is written as character references, since tables and code spans treat backslashes
    differently. An empty comment after `@` keeps `@name` from notifying a user of that name.
    """
    line = _MARKUP.sub(lambda match: f"&#{ord(match[0])};", one_line(text))
    return _MENTION.sub("@<!-- -->", line)


def render_blocks(*blocks: Table | Notes | None) -> str:
    """Return tables and lists as Markdown, with cells and list items escaped. None is skipped."""
    lines = []
    for block in blocks:
        if isinstance(block, Notes):
            for name, text in block.entries:
                lines.append(f"- {escape_markdown(name)}: {escape_markdown(text)}")
        elif isinstance(block, Table):
            lines += [f"| {' | '.join(block.head)} |", f"|{'---|' * len(block.head)}"]
            lines += [f"| {' | '.join(map(escape_markdown, row))} |" for row in block.cells]
            lines.append("")  # a table ends at an empty line
    return "".join(f"{line}\n" for line in lines)


def render_summary(headline: str, *blocks: Table | Notes | None) -> str:
    """Return a comment for a pull request: `headline`, which is Markdown, and then the blocks."""
    return f"{headline}\n\n{render_blocks(*blocks)}".rstrip() + "\n"
