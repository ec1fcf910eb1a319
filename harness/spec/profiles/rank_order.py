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
from emucoll.harness.spec.host_tables import WORD, Row, read_rows
from emucoll.harness.spec.profiles.clusters import Cluster, Hosts
from emucoll.harness.spec.text_files import parse_json, read_text
from emucoll.harness.spec.user_text import normalize_text, quoted

_HOST_TITLES = (r"(?:host|node|machine|server)s?(?:name|list|id)?s?|names?",)
_RANK_AND_HOST = re.compile(
    r"(?:rank\s*)?(?P<rank>\d{1,9})\s*"
    r"(?:[:=]\s*(?P<host>[^\s:=]+)|[\s,;]+(?P<name>[^\s:=,;]*[a-z][^\s:=,;]*))(?:\s+slot=\S+)?",
    re.ASCII | re.IGNORECASE,
)
"""A line with a rank and its host. Without a colon, the host must be a name: two numbers would be
the hosts of two ranks.
"""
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
    text = normalize_text(read_text(path, error_prefix))
    if text.lstrip().startswith("["):  # a JSON list
        return list(parse_json(text.strip(), error_prefix))
    return _parse_host_lines(error_prefix, text)


def _parse_host_lines(error_prefix: str, text: str) -> list[int | str]:
    """Return the hosts in these lines of text, in the order of their ranks."""
    lines = [_as_line(error_prefix, row) for row in read_rows(text, _HOST_TITLES, error_prefix)]
    # Unless every line pairs a rank with a host, the text is a plain list of hosts.
    pairs = [pair for pair in map(_RANK_AND_HOST.fullmatch, lines) if pair is not None]
    if not pairs or len(pairs) < len(lines):
        return [_parse_host(cell) for line in lines for cell in WORD.findall(line)]
    # The pattern calls the host `host` after a colon or equals sign, and `name` without one.
    host_by_rank = {int(pair["rank"]): pair["host"] or pair["name"] for pair in pairs}
    is_rank_repeated = len(host_by_rank) < len(pairs)
    is_rank_missing = max(host_by_rank) >= len(pairs)
    if is_rank_repeated or is_rank_missing:
        raise UsageError(
            f"{error_prefix}: expected a line for each rank from 0 to {len(pairs) - 1}"
        )
    return [_parse_host(host_by_rank[rank]) for rank in range(len(pairs))]


def _as_line(error_prefix: str, row: Row) -> str:
    """Return a row with a rank as `RANK: HOST`, and any other as it is. Raises UsageError."""
    if row.rank is None:
        return row.hosts.strip()
    rank, host = (_ZERO_DECIMALS.sub(r"\1", cell.rstrip(":")) for cell in (row.rank, row.hosts))
    if not _RANK_AND_HOST.fullmatch(f"{rank}: {host}"):
        raise UsageError(
            f"{error_prefix}, line {row.line_number}: expected a rank and its host, not "
            f"{quoted(rank)} and {quoted(host)}"
        )
    return f"{rank}: {host}"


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
