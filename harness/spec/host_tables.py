"""Reads the files of `--hosts` and `--rank-order`, which may be tables with a column of hosts."""

import csv
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from emucoll.errors import UsageError

WORD = re.compile(r"""(?:\[[\d,-]*\]|[^\s,;"'])+""")
"""What stands between blanks, commas, semicolons and quotes. A range such as `n[1,3]` is whole."""
_EMPTY_ROW = re.compile(r"""[\s,;"'=-]*""")
_RANK_TITLES = (r"rank(?:s|ids?)?",)
_MAX_HEADER_LINE = 20
"""A title above a table has a few lines, while a list of hosts may have millions to search."""


class Row(NamedTuple):
    """A line of the file. Outside a table of several columns, `hosts` is all of it and `rank` is
    None.
    """

    line_number: int
    hosts: str
    rank: str | None = None


class _Header(NamedTuple):
    line_number: int
    delimiter: str | None = None
    host_column: int | None = None
    """None if there are no other columns."""
    rank_column: int | None = None


def read_rows(text: str, host_titles: Sequence[str], error_prefix: str) -> Iterator[Row]:
    """Yield the rows below the header, without comments, empty rows and rules such as `-----`.
    `host_titles` are patterns for the letters of the hosts' title, the best first. Raises
    UsageError.
    """
    uncommented = enumerate((line.partition("#")[0] for line in text.splitlines()), 1)
    lines = {number: line for number, line in uncommented if not _EMPTY_ROW.fullmatch(line)}
    try:
        header = _find_header(lines, host_titles)
        for number, line in lines.items():
            if number <= header.line_number:
                continue
            if header.host_column is None:
                yield Row(number, line)
                continue
            cells = dict(enumerate(_split_cells(line, header.delimiter)))
            if cells.get(0, "").lower() == "total":  # a spreadsheet's sums
                continue
            if not cells.get(header.host_column):
                raise UsageError(
                    f"{error_prefix}, line {number}: column {header.host_column + 1}, which has "
                    "the hosts, is empty"
                )
            rank = "" if header.rank_column is None else cells.get(header.rank_column, "")
            yield Row(number, cells[header.host_column], rank)
    except csv.Error as error:
        raise UsageError(f"{error_prefix}: {error}") from None


def _find_header(lines: Mapping[int, str], host_titles: Sequence[str]) -> _Header:
    """Return the line with the titles of the columns. If there is none, its number is 0."""
    candidates, is_below_a_host = [], False
    for index, (number, line) in enumerate(islice(lines.items(), _MAX_HEADER_LINE)):
        delimiter = _find_delimiter(line, host_titles)
        titles = _split_cells(line, delimiter)
        host_column = _find_column(titles, host_titles)
        rank_column = _find_column(titles, _RANK_TITLES)
        if host_column is not None and rank_column is not None:
            return _Header(number, delimiter, host_column, rank_column)
        has_digit = re.search(r"\d", line) is not None
        is_below_a_host |= has_digit and len(line.split()) == 1
        if has_digit or is_below_a_host or host_column is None:
            continue
        if _find_column([line], host_titles) is None:  # the line has more than the hosts' title
            candidates.append(_Header(number, delimiter, host_column))
            continue
        # A host may be called `node`, but not `hostname` or `nodelist`.
        is_first_and_unique = index == 0 and list(lines.values()).count(line) == 1
        if is_first_and_unique or re.search("(host|node).?(name|list)", line, re.IGNORECASE):
            candidates.append(_Header(number))
    # A title such as `Host list` may stand above the header, but it has no delimiter.
    return max(candidates, key=lambda header: header.delimiter is not None, default=_Header(0))


def _find_delimiter(line: str, host_titles: Sequence[str]) -> str | None:
    """Return the delimiter that sets a title of hosts apart; None if only blanks can do that."""
    for mark in "\t;,:":
        if mark in line and _find_column(_split_cells(line, mark), host_titles) is not None:
            return mark
    return None


def _find_column(titles: Sequence[str], patterns: Sequence[str]) -> int | None:
    for pattern in patterns:
        for column, title in enumerate(titles):
            if re.fullmatch(pattern, re.sub(r"[\W_]+", "", title.lower())):
                return column
    return None


def _split_cells(line: str, delimiter: str | None) -> list[str]:
    if delimiter is None or delimiter not in line:
        return WORD.findall(line)
    # sinfo does not quote a range such as n[1,3], so its commas are escaped here.
    escaped = re.sub(r"\[[\d,-]*\]", lambda match: match[0].replace(",", "\0,"), line)
    [cells] = csv.reader([escaped], delimiter=delimiter, escapechar="\0", skipinitialspace=True)
    return [cell.strip().strip("'") for cell in cells]
