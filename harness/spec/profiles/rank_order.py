"""The host of each rank, read from a file.

The file has a host for every rank, in the order of ranks, separated by white space, commas or
semicolons, or as a JSON list. A host is its number, or its name as `srun hostname` prints it. The
file may also have lines `RANK: HOST` in any order, like the output of `srun -l hostname` and like
rank files, or be a table with the titles of its rank and host columns.

Hosts with names are numbered in the natural order of the names, node2 before node10, which is
usually the order of their racks.
"""

import re
from collections import Counter
from typing import Any

import numpy as np

from emucoll.errors import UsageError
from emucoll.harness.spec.profiles.clusters import Cluster, Hosts
from emucoll.harness.spec.text_files import parse_json, read_text
from emucoll.harness.spec.user_text import normalize_text, quoted

_TITLES = re.compile(r"(?:(?:rank|host|node|machine|server)s?(?:name|list|id)?s?|names?)+")
"""The letters of the titles that a spreadsheet or Slurm prints above its columns."""
_RANK_AND_HOST = re.compile(
    r"(?:rank\s*)?(?P<rank>\d{1,9})\s*"
    r"(?:[:=]\s*(?P<host>[^\s:=]+)|[\s,;]+(?P<name>[^\s:=,;]*[a-z][^\s:=,;]*))(?:\s+slot=\S+)?",
    re.ASCII | re.IGNORECASE,
)
"""A line with a rank and its host. Without a colon, the host must be a name: two numbers would be
the hosts of two ranks.
"""
_MAX_HEADER_LINE = 20
"""A title above a table has a few lines, while a list of hosts may have millions to search."""
_ZERO_DECIMALS = re.compile(r"^(\d+)[.,]0{1,2}$", re.ASCII)
"""A whole number as a spreadsheet prints it. With three zeros, it could mean thousands."""
_NUMBER = re.compile(r"-?\d{1,18}", re.ASCII)
_HOST_NAME = re.compile(r"(?=.*[a-z]|\d+\.\d+\.\d+\.\d+$)[\w.-]{1,255}", re.ASCII | re.IGNORECASE)
"""A host's name or IPv4 address, but no number with decimals."""


def read_rank_order(path: str, nranks: int, cluster: Cluster) -> Hosts:
    """Return the hosts of ranks 0 to `nranks` - 1, all of them in `cluster`. Raises UsageError."""
    error_prefix = f"--rank-order {path}"
    host_numbers = _to_host_numbers(error_prefix, _read_hosts(path, error_prefix))[:nranks]
    if len(host_numbers) < nranks:
        raise UsageError(
            f"{error_prefix}: it has hosts for {len(host_numbers)} ranks: expected {nranks}"
        )
    if min(host_numbers) < 0 or max(host_numbers) >= cluster.hosts:
        raise UsageError(f"{error_prefix}: expected hosts from 0 to {cluster.hosts - 1}")
    hosts = np.array(host_numbers, dtype=np.int64)
    counts = np.bincount(hosts)  # the number of ranks on each host
    if counts.max() > cluster.gpus_per_host:
        raise UsageError(
            f"{error_prefix}: host {counts.argmax()} has {counts.max()} ranks: expected at most "
            f"{cluster.gpus_per_host}"
        )
    return hosts


def describe_surplus(path: str, nranks: int) -> str | None:
    """Return a warning if the rank-order file lists more hosts than the job has ranks; else None.

    Such a surplus is allowed, since one file may serve several sizes. But it may also be a title,
    which would be taken for a host and shift every rank, so this raises UsageError if the file
    seems to begin with one.
    """
    error_prefix = f"--rank-order {path}"
    hosts = _read_hosts(path, error_prefix)
    if len(hosts) <= nranks:
        return None
    mismatch = f"{error_prefix}: it has {len(hosts)} hosts for {nranks} ranks"
    if _begins_with_title([str(host).lower() for host in hosts], surplus=len(hosts) - nranks):
        raise UsageError(
            f"{mismatch}, and the first, {quoted(hosts[0])}, looks like a title\n"
            f"If it is a title, put # before it. If it is a host, list exactly {nranks} hosts."
        )
    return f"{mismatch}. The first {nranks} are used, beginning with {quoted(hosts[0])}."


def _begins_with_title(names: list[str], surplus: int) -> bool:
    """Return whether the first `surplus` words of a list of host names seem to be a title.

    They do if the first has no digit while all the rest have one, or if each occurs once while all
    the rest recur, as the names of hosts with several ranks do.
    """
    counts, rest = Counter(names), names[surplus:]
    if counts[names[0]] > 1 or _NUMBER.fullmatch(names[0]):  # a title is a word that occurs once
        return False
    has_digit = re.compile(r"\d").search
    if not has_digit(names[0]) and all(map(has_digit, rest)):
        return True
    surplus_is_unique = all(counts[name] == 1 for name in names[:surplus])
    return surplus_is_unique and all(counts[name] > 1 for name in rest)


def _read_hosts(path: str, error_prefix: str) -> list[Any]:
    """Return each rank's host, as the number or name that the file has for it, in rank order."""
    text = normalize_text(read_text(path, error_prefix)).strip()
    if text.startswith("["):  # a JSON list
        return list(parse_json(text, error_prefix))
    return _parse_host_lines(error_prefix, text)


def _is_header(line: str, below: list[str]) -> bool:
    """Return whether a line holds only titles of columns, such as `Rank, Hostname`. A line that
    recurs among the lines `below` it is a host that happens to have such a name.
    """
    letters = re.sub(r"[\W_]+", "", line.lower())
    # Titles are short, and the limit bounds the time that the pattern takes.
    return len(letters) < 64 and _TITLES.fullmatch(letters) is not None and line not in below


def _parse_host_lines(error_prefix: str, text: str) -> list[int | str]:
    """Return the hosts in these lines of text, in the order of their ranks."""
    # Drop comments, empty lines and the header; a table's rows become lines `RANK: HOST`.
    lines = [line.partition("#")[0].strip() for line in text.splitlines()]
    lines = [line for line in lines if _cells(line)]
    if lines and (table := _table_as_labelled_lines(error_prefix, lines)) is not None:
        lines = table
    elif lines and _is_header(lines[0], lines[1:]):
        del lines[0]

    # Unless every line pairs a rank with a host, the text is a plain list of hosts.
    pairs = [pair for pair in map(_RANK_AND_HOST.fullmatch, lines) if pair is not None]
    if not pairs or len(pairs) < len(lines):
        return [_parse_host(cell) for line in lines for cell in _cells(line)]
    # The pattern calls the host `host` after a colon or equals sign, and `name` without one.
    host_by_rank = {int(pair["rank"]): pair["host"] or pair["name"] for pair in pairs}
    is_rank_repeated = len(host_by_rank) < len(pairs)
    is_rank_missing = max(host_by_rank) >= len(pairs)
    if is_rank_repeated or is_rank_missing:
        raise UsageError(
            f"{error_prefix}: expected a line for each rank from 0 to {len(pairs) - 1}"
        )
    return [_parse_host(host_by_rank[rank]) for rank in range(len(pairs))]


def _table_as_labelled_lines(error_prefix: str, lines: list[str]) -> list[str] | None:
    """Return a line `RANK: HOST` for each row below the titles of a rank column and a host column,
    and None if there are no such titles. Raises UsageError for a row that lacks either.
    """
    for index, header in enumerate(lines[:_MAX_HEADER_LINE]):
        delimiter = next((mark for mark in ",;\t" if mark in header), None)  # None: blanks
        # Titles that are not about ranks or hosts become "".
        titles = [c.lower() if _is_header(c, below=[]) else "" for c in _split(header, delimiter)]
        ranks = [i for i, title in enumerate(titles) if title.startswith("rank")]
        hosts = [i for i, title in enumerate(titles) if title and "rank" not in title]
        if ranks and hosts:
            rank_column, host_column, rows = ranks[0], hosts[0], lines[index + 1 :]
            break
    else:
        return None
    labelled = []
    for line in rows:
        # A row without the header's delimiter is split at any separator, also at a colon.
        is_delimited = delimiter is not None and delimiter in line
        cells = _split(line, delimiter) if is_delimited else _cells(line.replace(":", " "))
        cells = [_ZERO_DECIMALS.sub(r"\1", cell) for cell in cells]
        labelled_line = (
            f"{cells[rank_column]}: {cells[host_column]}"
            if len(cells) > max(rank_column, host_column)
            else ""  # the row is too short, and is rejected below
        )
        if _RANK_AND_HOST.fullmatch(labelled_line) is None:
            raise UsageError(f"{error_prefix}: {quoted(line)}: expected a rank and its host")
        labelled.append(labelled_line)
    return labelled


def _split(line: str, delimiter: str | None) -> list[str]:
    return [cell.strip(" \"'") for cell in line.split(delimiter)]


def _cells(line: str) -> list[str]:
    """Split a line at blanks, commas, semicolons and quotes."""
    return [cell for cell in re.split(r"[\s,;\"']+", line) if cell]


def _parse_host(cell: str) -> int | str:
    return int(cell) if _NUMBER.fullmatch(cell) else cell


def _to_host_numbers(error_prefix: str, hosts: list[Any]) -> list[int]:
    """Return the hosts as numbers. Names are numbered in their natural order, node2 before node10.
    Raises UsageError unless either all hosts are numbers or all are names.
    """
    expected = "expected the number of each rank's host, or the name of each"
    if not hosts:
        raise UsageError(f"{error_prefix}: it is empty: {expected}")
    is_number = [type(host) is int for host in hosts]  # unlike isinstance, excludes bools
    if all(is_number):
        return hosts
    is_name = [isinstance(host, str) and _HOST_NAME.fullmatch(host) is not None for host in hosts]
    if not all(is_name):
        is_valid = is_number if is_number[0] else is_name  # the first host decides
        first_invalid = hosts[is_valid.index(False)]
        raise UsageError(f"{error_prefix}: {quoted(first_invalid)}: {expected}")
    names = [host.lower() for host in hosts]
    number_by_name = {
        name: number for number, name in enumerate(sorted(set(names), key=_natural_sort_key))
    }
    return [number_by_name[name] for name in names]


def _natural_sort_key(name: str) -> list[int | str]:
    """Return a sort key by which node2 comes before node10."""
    return [int(part) if part.isdigit() else part for part in re.split(r"(\d+)", name)]
