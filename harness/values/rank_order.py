"""The host of each rank, read from a file.

The file has a host for every rank, in the order of ranks, separated by white space, commas or
semicolons, or as a JSON list. A host is its number, or its name as `srun hostname` prints it. The
file may also have lines `RANK: HOST` in any order, like the output of `srun -l hostname` and like
rank files. Hosts with names are numbered in the natural order of the names, node2 before node10,
which is usually the order of their racks.
"""

import re
from typing import Any

import numpy as np

from emucoll.errors import UsageError
from emucoll.harness.spec.files import parse_json, read_text
from emucoll.harness.spec.typed import normalize_text, quoted
from emucoll.harness.values.clusters import Cluster, Hosts

_HEADER_WORDS = {"rank", "host", "hostname", "node", "nodename"}
"""The titles that a spreadsheet may have above its columns."""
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
    where = f"--rank-order {path}"
    text = normalize_text(read_text(path, where)).strip()
    found = parse_json(text, where) if text.startswith("[") else _parse_host_lines(where, text)
    numbers = _to_host_numbers(where, found)[:nranks]
    if len(numbers) < nranks:
        raise UsageError(f"{where}: it has hosts for {len(numbers)} ranks: expected {nranks}")
    if min(numbers) < 0 or max(numbers) >= cluster.hosts:
        raise UsageError(f"{where}: expected hosts from 0 to {cluster.hosts - 1}")
    hosts = np.array(numbers, dtype=np.int64)
    counts = np.bincount(hosts)
    if counts.max() > cluster.gpus_per_host:
        raise UsageError(
            f"{where}: host {counts.argmax()} has {counts.max()} ranks: expected at most "
            f"{cluster.gpus_per_host}"
        )
    return hosts


def _parse_host_lines(where: str, text: str) -> list[int | str]:
    """Return the hosts in these lines of text, in the order of their ranks."""
    lines = [each.partition("#")[0].strip() for each in text.splitlines()]
    lines = [line for line in lines if line]
    if lines and _HEADER_WORDS.issuperset(_cells(lines[0].lower())):
        del lines[0]
    pairs = [pair for pair in map(_LABELLED.fullmatch, lines) if pair is not None]
    if not pairs or len(pairs) < len(lines):
        return [_host(cell) for line in lines for cell in _cells(line)]
    by_rank = {int(pair["rank"]): pair["host"] or pair["name"] for pair in pairs}
    if len(by_rank) < len(pairs) or max(by_rank) >= len(pairs):
        raise UsageError(f"{where}: expected a line for each rank from 0 to {len(pairs) - 1}")
    return [_host(by_rank[rank]) for rank in range(len(pairs))]


def _cells(line: str) -> list[str]:
    return [cell for cell in re.split(r"[\s,;\"']+", line) if cell]


def _host(cell: str) -> int | str:
    return int(cell) if _NUMBER.fullmatch(cell) else cell


def _to_host_numbers(where: str, hosts: list[Any]) -> list[int]:
    """Return the hosts as numbers. Raises UsageError unless either all have a number or all have a
    name.
    """
    expected = "expected the number of each rank's host, or the name of each"
    if not hosts:
        raise UsageError(f"{where}: it is empty: {expected}")
    is_number = [type(host) is int for host in hosts]
    if all(is_number):
        return hosts
    is_name = [isinstance(host, str) and _NAME.fullmatch(host) is not None for host in hosts]
    if not all(is_name):
        odd = hosts[(is_number if is_number[0] else is_name).index(False)]
        raise UsageError(f"{where}: {quoted(odd)}: {expected}")
    names = [host.lower() for host in hosts]
    by_name = {
        name: number for number, name in enumerate(sorted(set(names), key=_natural_sort_key))
    }
    return [by_name[name] for name in names]


def _natural_sort_key(name: str) -> list[int | str]:
    """Return a sort key by which node2 comes before node10."""
    return [int(part) if part.isdigit() else part for part in re.split(r"(\d+)", name)]
