"""Decides how a table is shown on a terminal that is too narrow for it.

Long cells are wrapped. If that is not enough, the columns are divided among several tables, which
all begin with the columns that name a row.
"""

from collections.abc import Container, Mapping, Sequence
from itertools import zip_longest

from emucoll.harness.reflow import fit_line, fit_words

GAP = "  "
"""What separates two columns."""
_MIN_WRAPPED_WIDTH = 20
"""Cells are not wrapped to fewer columns than these."""


def divide_columns(
    head: Sequence[Sequence[str]], rows: Sequence[Sequence[str]], left: Container[int], room: int
) -> list[dict[int, int]] | None:
    """Return for each table the width of its columns, by their index. Return None if some column
    does not fit beside the first one. The columns in `left` hold words.
    """
    columns = list(zip(*head, *rows, strict=True))
    natural = [max(map(len, column)) for column in columns]
    least = [
        min(width, max([_MIN_WRAPPED_WIDTH, *map(len, " ".join(column).split())]))
        for column, width in zip(columns, natural, strict=True)
    ]
    if _total(least) <= room:
        return [_shrink(dict(enumerate(natural)), least, room)]
    if not (key_count := _count_key_columns(rows, left, least, room)):
        return None
    tables: list[dict[int, int]] = []
    for column in range(key_count, len(columns)):
        if not tables or _total([*tables[-1].values(), natural[column]]) > room:
            tables.append(dict(enumerate(natural[:key_count])))
        tables[-1][column] = natural[column]
    return [_shrink(widths, least, room) for widths in tables]


def wrap_cells(row: Sequence[str], widths: Mapping[int, int]) -> list[tuple[str, ...]]:
    """Return the lines of a row in the table with these columns, each as its cells."""
    cells = [
        # In the first column only the indentation shows that a line is not a new row.
        fit_line(row[column], width) if column == 0 else fit_words(row[column], width)
        for column, width in widths.items()
    ]
    return list(zip_longest(*cells, fillvalue=""))


def _count_key_columns(
    rows: Sequence[Sequence[str]], left: Container[int], least: Sequence[int], room: int
) -> int:
    """Return how many leading columns every table repeats; 0 if not even the first one fits.

    To tell the rows apart, these may be the columns of words and the number after them, such as
    the ranks. They take at most two thirds of the room.
    """
    count = 0
    while count + 1 < len(least):
        keys, others = least[: count + 1], least[count + 1 :]
        if _total([*keys, max(others)]) > room or (count and 3 * _total(keys) > 2 * room):
            break
        count += 1
        if count - 1 not in left or len({tuple(row[:count]) for row in rows}) == len(rows):
            break
    return count


def _shrink(widths: dict[int, int], least: Sequence[int], room: int) -> dict[int, int]:
    """Narrow the widest columns until all fit. They do so at their `least` widths."""
    while _total(list(widths.values())) > room:
        narrowable = (column for column, width in widths.items() if width > least[column])
        widths[max(narrowable, key=widths.__getitem__)] -= 1
    return widths


def _total(widths: Sequence[int]) -> int:
    return sum(widths) + len(GAP) * (len(widths) - 1)
