"""The host of each rank, read from a file.

The file has a host for every rank, in the order of ranks, separated by white space, commas or
semicolons, or as a JSON list. A host is its number, or its name as `srun hostname` prints it. The
file may also have lines `RANK: HOST` in any order, like the output of `srun -l hostname` and like
rank files, or be a table with the titles of its rank and host columns in the first line.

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

_HEADER = re.compile(r"(?:(?:rank|host|node|machine|server)s?(?:name|list|id)?s?|names?)+")
"""The letters of the titles that a spreadsheet or Slurm prints above its columns."""
_LABELLED = re.compile(
    r"(?:rank\s*)?(?P<rank>\d{1,9})\s*"
    r"(?:[:=]\s*(?P<host>[^\s:=]+)|[\s,;]+(?P<name>[^\s:=,;]*[a-z][^\s:=,;]*))(?:\s+slot=\S+)?",
    re.ASCII | re.IGNORECASE,
)
"""A line with a rank and its host. Without a colon, the host must be a name: two numbers would be
the hosts of two ranks.
"""
_NUMBER = re.compile(r"-?\d{1,18}", re.ASCII)
_NAME = re.compile(r"(?=.*[a-z]|\d+\.\d+\.\d+\.\d+$)[\w.-]{1,255}", re.ASCII | re.IGNORECASE)
"""A host's name or IPv4 address, but no number with decimals."""


def read_rank_order(path: str, nranks: int, cluster: Cluster) -> Hosts:
    """Return the hosts of ranks 0 to `nranks` - 1, all of them in `cluster`. Raises UsageError."""
    error_prefix = f"--rank-order {path}"
    numbers = _to_host_numbers(error_prefix, _read_hosts(path, error_prefix))[:nranks]
    if len(numbers) < nranks:
        raise UsageError(
            f"{error_prefix}: it has hosts for {len(numbers)} ranks: expected {nranks}"
        )
    if min(numbers) < 0 or max(numbers) >= cluster.hosts:
        raise UsageError(f"{error_prefix}: expected hosts from 0 to {cluster.hosts - 1}")
    hosts = np.array(numbers, dtype=np.int64)
    counts = np.bincount(hosts)
    if counts.max() > cluster.gpus_per_host:
        raise UsageError(
            f"{error_prefix}: host {counts.argmax()} has {counts.max()} ranks: expected at most "
            f"{cluster.gpus_per_host}"
        )
    return hosts


def describe_surplus(path: str, nranks: int) -> str | None:
    """Return a warning if the file has more hosts than the job has ranks. One file may serve
    several sizes, but a title that is taken for a host shifts every rank. Raises UsageError if the
    file seems to begin with one.
    """
    error_prefix = f"--rank-order {path}"
    hosts = _read_hosts(path, error_prefix)
    if len(hosts) <= nranks:
        return None
    counts = f"{error_prefix}: it has {len(hosts)} hosts for {nranks} ranks"
    if _begins_with_title([str(host).lower() for host in hosts], len(hosts) - nranks):
        raise UsageError(
            f"{counts}, and the first, {quoted(hosts[0])}, looks like a title\nput # before a "
            f"title; if it is a host, list exactly {nranks}"
        )
    return f"{counts}: the first {nranks} are used, from {quoted(hosts[0])} on"


def _begins_with_title(names: list[str], surplus: int) -> bool:
    """Return whether the first `surplus` names are unlike the rest: the first has no digit while
    all the rest have one, or each occurs once while all the rest recur.
    """
    counts, rest = Counter(names), names[surplus:]
    if counts[names[0]] > 1 or _NUMBER.fullmatch(names[0]):
        return False
    has_digit = re.compile(r"\d").search
    if not has_digit(names[0]) and all(map(has_digit, rest)):
        return True
    surplus_is_unique = all(counts[name] == 1 for name in names[:surplus])
    return surplus_is_unique and all(counts[name] > 1 for name in rest)


def _read_hosts(path: str, error_prefix: str) -> list[Any]:
    """Return the file's entries in the order of their ranks."""
    text = normalize_text(read_text(path, error_prefix)).strip()
    if text.startswith("["):
        return list(parse_json(text, error_prefix))
    return _parse_host_lines(error_prefix, text)


def _is_header(line: str, others: list[str]) -> bool:
    """Return whether a line holds the titles of columns. A name that recurs is a host's."""
    letters = re.sub(r"[\W_]+", "", line.lower())
    return len(letters) < 64 and _HEADER.fullmatch(letters) is not None and line not in others


def _parse_host_lines(error_prefix: str, text: str) -> list[int | str]:
    """Return the hosts in these lines of text, in the order of their ranks."""
    lines = [line.partition("#")[0].strip() for line in text.splitlines()]
    lines = [line for line in lines if _cells(line)]
    if lines and (table := _table_as_labelled_lines(error_prefix, lines)) is not None:
        lines = table
    elif lines and _is_header(lines[0], lines[1:]):
        del lines[0]
    pairs = [pair for pair in map(_LABELLED.fullmatch, lines) if pair is not None]
    if not pairs or len(pairs) < len(lines):
        return [_parse_host(cell) for line in lines for cell in _cells(line)]
    by_rank = {int(pair["rank"]): pair["host"] or pair["name"] for pair in pairs}
    if len(by_rank) < len(pairs) or max(by_rank) >= len(pairs):
        raise UsageError(
            f"{error_prefix}: expected a line for each rank from 0 to {len(pairs) - 1}"
        )
    return [_parse_host(by_rank[rank]) for rank in range(len(pairs))]


def _table_as_labelled_lines(error_prefix: str, lines: list[str]) -> list[str] | None:
    """Return a line `RANK: HOST` for each row if the first line has the titles of a rank column and
    a host column, and None otherwise. Raises UsageError for a row that lacks either.
    """
    delimiter = next((mark for mark in ",;\t" if mark in lines[0]), None)

    def split(line: str) -> list[str]:
        return [cell.strip(" \"'") for cell in line.split(delimiter)]

    titles = [title.lower() if _is_header(title, []) else "" for title in split(lines[0])]
    rank_column = next((i for i, title in enumerate(titles) if title.startswith("rank")), None)
    host_column = next((i for i, title in enumerate(titles) if title and "rank" not in title), None)
    if rank_column is None or host_column is None:
        return None
    labelled = []
    for line in lines[1:]:
        cells = split(line) if delimiter and delimiter in line else _cells(line.replace(":", " "))
        text = (
            f"{cells[rank_column]}: {cells[host_column]}"
            if len(cells) > max(rank_column, host_column)
            else ""
        )
        if _LABELLED.fullmatch(text) is None:
            raise UsageError(f"{error_prefix}: {quoted(line)}: expected a rank and its host")
        labelled.append(text)
    return labelled


def _cells(line: str) -> list[str]:
    return [cell for cell in re.split(r"[\s,;\"']+", line) if cell]


def _parse_host(cell: str) -> int | str:
    return int(cell) if _NUMBER.fullmatch(cell) else cell


def _to_host_numbers(error_prefix: str, hosts: list[Any]) -> list[int]:
    """Return the hosts as numbers. Raises UsageError unless either all have a number or all have a
    name.
    """
    expected = "expected the number of each rank's host, or the name of each"
    if not hosts:
        raise UsageError(f"{error_prefix}: it is empty: {expected}")
    is_number = [type(host) is int for host in hosts]
    if all(is_number):
        return hosts
    is_name = [isinstance(host, str) and _NAME.fullmatch(host) is not None for host in hosts]
    if not all(is_name):
        is_valid = is_number if is_number[0] else is_name  # the first host decides
        first_invalid = hosts[is_valid.index(False)]
        raise UsageError(f"{error_prefix}: {quoted(first_invalid)}: {expected}")
    names = [host.lower() for host in hosts]
    by_name = {
        name: number for number, name in enumerate(sorted(set(names), key=_natural_sort_key))
    }
    return [by_name[name] for name in names]


def _natural_sort_key(name: str) -> list[int | str]:
    """Return a sort key by which node2 comes before node10."""
    return [int(part) if part.isdigit() else part for part in re.split(r"(\d+)", name)]
