"""Lays out blocks as text in the style of nccl-tests: lines for people begin with `#`, and every
other line is a row of data. Control characters are escaped, so that none reaches the terminal.

A pipe gets a layout that never changes, and a terminal gets one that fits its width. Below, `width`
is the terminal's number of columns, or None for a pipe.
"""

from collections.abc import Container, Sequence

from emucoll.harness.formatting import one_line, printable
from emucoll.harness.reflow import Reflowable, fit_command, fit_line, fit_words, wrap
from emucoll.harness.report.model import (
    Block,
    Chart,
    Flame,
    Folded,
    Indented,
    Labelled,
    Legend,
    Line,
    Notes,
    Table,
    Text,
)
from emucoll.harness.report.narrow_tables import GAP, divide_columns, wrap_cells

WIDTH = 100
"""The number of columns to which paragraphs are wrapped in a pipe."""


def render_text(*parts: Block) -> Reflowable:
    """Return the parts as text for stdout, separated by `#` lines. Empty parts are left out."""

    def lay_out(width: int | None) -> str:
        blocks = (text_lines(part, width) for part in parts)
        return "\n#\n".join("\n".join(lines) for lines in blocks if lines) + "\n"

    return Reflowable(lay_out)


def render_note(part: Block) -> Reflowable:
    """Return a part without a final line break, for `Progress.note`."""
    return Reflowable(lambda width: "\n".join(text_lines(part, width)))


def render_listing(rows: Sequence[Sequence[str]]) -> Reflowable:
    """Return rows of words as columns that have no headings and no `#`."""

    def lay_out(width: int | None) -> str:
        lines = _column_lines([], rows, range(len(rows[0])), width, "", "")
        return "".join(f"{line}\n" for line in lines)

    return Reflowable(lay_out)


def text_lines(part: Block, width: int | None = None) -> list[str]:
    """Return the lines of text output that show `part`. A string is a paragraph."""
    match part:
        case None | Chart() | Flame() | Legend() | Folded() | Labelled():
            return []
        case str():
            return _paragraph_lines(part, width)
        case Line():
            text, command = part.prefix + printable(part.text), printable(part.command)
            if width is None:
                return [text + command]
            return fit_command(command, width, text) if command else fit_line(text, width)
        case Indented():
            return _indented_lines(part, width)
        case Text() if part.look in ("code", "lines"):
            return text_lines([Line(line) for line in part.text.splitlines()], width)
        case Text():
            return _paragraph_lines(part.text, width)
        case Notes():
            notes = [f"{part.prefix}{name}: {text}" for name, text in part.entries]
            return text_lines(notes, width)
        case Table() if not part.rows and not part.is_data:
            return []
        case Table():
            table = part if width is None else part.for_people()
            return _paragraph_lines(part.caption, width) + table_lines(table, width)
        case _:  # a sequence of parts
            return [line for element in part for line in text_lines(element, width)]


def table_lines(table: Table, width: int | None, prefix: str = "# ") -> list[str]:
    """Return a table's one or two lines of headings, followed by its rows."""
    # A heading may have its unit after a line break. The units get a line of their own.
    titles, line_breaks, units = zip(
        *(heading.partition("\n") for heading in table.head), strict=True
    )
    head = [titles, units] if any(line_breaks) else [titles]
    flush_left = [column for column in range(len(titles)) if table.holds_words(column)]
    # As in nccl-tests, rows that programs read do not begin with `#`.
    row_prefix = prefix.replace("#", " ") if table.is_data else prefix
    return _column_lines(head, table.cells, flush_left, width, prefix, row_prefix)


def _column_lines(
    head: Sequence[Sequence[str]],
    rows: Sequence[Sequence[str]],
    left: Container[int],
    width: int | None,
    head_prefix: str,
    row_prefix: str,
) -> list[str]:
    """Return lines of headings and rows, as several tables if one would be too wide."""

    def aligned(
        head: Sequence[Sequence[str]], rows: Sequence[Sequence[str]], left: Container[int]
    ) -> list[str]:
        prefixes = [head_prefix] * len(head) + [row_prefix] * len(rows)
        lines = align([*head, *rows], left, prefix="")
        return [(prefix + line).rstrip() for prefix, line in zip(prefixes, lines, strict=True)]

    lines = aligned(head, rows, left)
    if width is None or max(map(len, lines)) <= width:
        return lines
    head, rows = ([list(map(printable, row)) for row in part] for part in (head, rows))
    tables = divide_columns(head, rows, left, width - len(head_prefix))
    blocks = []
    if tables is None:
        blocks = [_record_lines(head, row, width, row_prefix) for row in rows or [head[0]]]
    for widths in tables or ():
        head_lines, row_lines = (
            [line for row in part for line in wrap_cells(row, widths)] for part in (head, rows)
        )
        flush_left = [place for place, column in enumerate(widths) if column in left]
        blocks.append(aligned(list(filter(any, head_lines)), row_lines, flush_left))
    return [line for block in blocks for line in (head_prefix.rstrip(), *block)][1:]


def _record_lines(
    head: Sequence[Sequence[str]], row: Sequence[str], width: int, prefix: str
) -> list[str]:
    """Return a row as a line for each cell, after its heading."""
    lines = []
    for *heading, cell in zip(*head, row, strict=True):
        if text := GAP.join(filter(None, (" ".join(heading).strip(), cell.strip()))):
            lines += fit_line(prefix + text, width)
    return lines


def align(
    rows: Sequence[Sequence[str]], left: Container[int] = (0,), prefix: str = "# "
) -> list[str]:
    """Return the rows as lines, with each column as wide as its widest cell. The columns whose
    indices are in `left` are flush left, and the others flush right.
    """
    rows = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = [
            cell.ljust(width) if column in left else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append((prefix + GAP.join(cells)).rstrip())
    return lines


def _paragraph_lines(text: str, width: int | None) -> list[str]:
    """Return `text` as comment lines, with all lines after the first indented."""
    # In a pipe, the first line has no more text than the indented ones.
    if width is None:
        lines = _indented_lines(Indented(one_line(text), "", "", WIDTH - len("#   ")), None)
        return [f"# {line}" if number == 0 else f"#   {line}" for number, line in enumerate(lines)]
    return _indented_lines(Indented(one_line(text), "# ", "#   "), width)


def _indented_lines(part: Indented, width: int | None) -> list[str]:
    text = printable(part.text)
    if width is not None:
        return fit_words(text, width, part.first_indent, part.next_indent) if text.strip() else []
    if part.pipe_width is None:
        return [part.first_indent + text]
    return wrap(text, part.pipe_width, part.first_indent, part.next_indent)
