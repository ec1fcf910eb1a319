"""Formats ranks, processes and hosts for sentences: by name if they are few, otherwise as ranges
and counts.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from emucoll.harness.diagnosis.init_analysis.communicators import Process
from emucoll.harness.formatting import as_sentence, join_words, pluralize

_MAX_RANGES = 6
"""The highest number of ranges that a text names; further ranges are only counted."""
_MAX_NAMED = 4
"""The most processes, or hosts, that a text names one by one; more are counted."""


def rank_ranges(ranks: Iterable[int]) -> list[list[int]]:
    """Sort ranks, and combine them into ranges of consecutive ranks, each as [first, last]."""
    ranges: list[list[int]] = []
    for rank in sorted(ranks):
        if ranges and ranges[-1][1] == rank - 1:
            ranges[-1][1] = rank
        else:
            ranges.append([rank, rank])
    return ranges


def format_ranges(ranges: Sequence[Sequence[int]]) -> str:
    """Return ranges of [first, last] as short text, such as `4-15, 20`."""
    words = [str(low) if low == high else f"{low}-{high}" for low, high in ranges[:_MAX_RANGES]]
    more = len(ranges) - _MAX_RANGES
    return ", ".join(words) + (f" and {more} more ranges" if more > 0 else "")


def format_ranks(ranks: Collection[int]) -> str:
    """Return ranks as text for a sentence, such as `rank 2`, `ranks 0, 1 and 3` or `ranks 0 to 5
    and 8`.
    """
    words: list[str] = []
    for low, high in rank_ranges(ranks):
        # Two consecutive ranks are named singly, three or more as a range.
        words += [f"{low} to {high}"] if high > low + 1 else map(str, range(low, high + 1))
    if len(words) > _MAX_RANGES:
        words = [*words[:_MAX_RANGES], f"{len(words) - _MAX_RANGES} more ranges"]
    return f"rank{'s' if len(ranks) > 1 else ''} {join_words(words)}"


def format_ranks_are(ranks: Collection[int]) -> str:
    """Return the beginning of a sentence, such as `rank 2 is` or `ranks 0 to 5 are`."""
    return f"{format_ranks(ranks)} {'is' if len(ranks) == 1 else 'are'}"


def format_processes(processes: Iterable[Process]) -> str:
    """Return processes as text for a sentence, such as `process n1:32` or `8 processes on host
    gpu-07`.
    """
    named = list(dict.fromkeys((process.host, process.pid) for process in processes))
    if len(named) <= _MAX_NAMED:
        words = [f"{host or 'pid'}:{pid}" for host, pid in named]
        return f"process{'es' if len(words) > 1 else ''} {join_words(words)}"
    return f"{len(named)} processes on {format_hosts(host for host, _ in named)}"


def format_hosts(hosts: Iterable[str]) -> str:
    """Return host names as text for a sentence, such as `host a`, `hosts a and b` or `9 hosts (a,
    b, c, …)`.
    """
    names = list(dict.fromkeys(host or "an unnamed one" for host in hosts))
    if len(names) > _MAX_NAMED:
        return f"{len(names)} hosts ({', '.join(names[:3])}, …)"
    return f"host{'s' if len(names) > 1 else ''} {join_words(names)}"


def format_versions(versions: Mapping[str, int]) -> str:
    """Return NCCL's versions as text, each with the number of processes that logged it."""
    return ", ".join(f"{name} ({pluralize(count, 'process')})" for name, count in versions.items())


def join_sentences(*clauses: str | None) -> str:
    """Return the clauses that are not empty as sentences, each with a capital and a full stop."""
    return " ".join(map(as_sentence, filter(None, clauses)))
