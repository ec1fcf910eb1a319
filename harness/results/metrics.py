"""The metrics by which runs are compared, each with a name. Their values are taken from results
almost as they are.

Metrics of kind "exact" count the protocol's own work and have no noise; all others are measured.
"""

from collections.abc import Iterable
from difflib import get_close_matches
from typing import Literal, NamedTuple, TypeAlias

from emucoll.errors import UsageError
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.work import Work
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted

Kind: TypeAlias = Literal["exact", "cpu", "memory", "time"]
COUNTS = ("messages", "bytes", "connections", "requests")
"""Counts that every role (ranks, root, store) has."""
_OTHER_COUNTS = ("transfers", "rounds", "wrong", "descriptors_per_rank")
"""Counts that belong to the whole run."""
_ROLES = ("ranks", "root", "store")
_RUN_METRICS = (
    *("total_s", "formation_s", "transfers", "rounds", "wrong"),
    *("rss_bytes_per_rank", "peak_rss_bytes", "descriptors_per_rank"),
)
"""Metrics of the whole run, for all its roles together."""
_ROLE_METRICS = tuple(f"{role}.{what}" for role in _ROLES for what in (*COUNTS, "cpu_s"))
"""Metrics of one role, such as `store.requests`."""


class Metric(NamedTuple):
    """The value of one metric in one run."""

    value: float
    unit: str
    kind: Kind


def metrics_of(result: RunResult) -> dict[str, Metric]:
    """Return the metrics that a run has, by names such as `ranks.messages`, `store.cpu_s` or
    `bootstrap.ring.cpu_s`.
    """
    formation = result.formation
    found: dict[str, Metric | None] = {
        "total_s": _metric_or_none(result.total_s, "s", "time"),
        "formation_s": _metric_or_none(
            None if formation is None else formation.seconds, "s", "time"
        ),
        "transfers": _metric_or_none(
            _sum_known(each.transfers for each in result.allgathers), "", "exact"
        ),
        "rounds": _metric_or_none(
            _sum_known(each.steps for each in result.allgathers), "", "exact"
        ),
        "wrong": _metric_or_none(result.wrong, "", "exact"),
        "rss_bytes_per_rank": _metric_or_none(result.memory.rss_bytes_per_rank, "B", "memory"),
        "peak_rss_bytes": _metric_or_none(result.memory.peak_rss_bytes, "B", "memory"),
        "descriptors_per_rank": _metric_or_none(result.descriptors.held_per_rank, "", "exact"),
    }
    roles = {"ranks": result.work.ranks, "root": result.work.root, "store": result.work.store}
    for role, work in roles.items():
        if work is not None:
            found |= _metrics_of_role(role, work)
    for phase in result.phases:
        found[f"{phase.name}.cpu_s"] = _metric_or_none(phase.cpu_s, "s", "cpu")
        if result.kind == "simulated":
            found[f"{phase.name}.mean_s"] = _metric_or_none(phase.mean_s, "s", "time")
    there = {name: metric for name, metric in found.items() if metric is not None}
    if result.kind == "simulated":  # simulated values have no noise
        return {name: metric._replace(kind="exact") for name, metric in there.items()}
    return there


def _metrics_of_role(role: str, work: Work) -> dict[str, Metric | None]:
    """Return the metrics of one role's work, by name."""
    counts = {
        f"{role}.{name}": _metric_or_none(getattr(work, name), "", "exact") for name in COUNTS
    }
    return {**counts, f"{role}.cpu_s": _metric_or_none(work.cpu_s, "s", "cpu")}


def _metric_or_none(value: float | None, unit: str, kind: Kind) -> Metric | None:
    """Return a metric, or None if its value is not known."""
    return None if value is None else Metric(float(value), unit, kind)


def _sum_known(values: Iterable[int | None]) -> int | None:
    """Return the sum of the values that are known, or None if none is."""
    known = [each for each in values if each is not None]
    return sum(known) if known else None


def is_count(name: str) -> bool:
    """Return whether a metric is a count, which has no noise."""
    return name.rpartition(".")[2] in (*COUNTS, *_OTHER_COUNTS)


def is_zero_if_absent(name: str) -> bool:
    """Return whether a run lacks this metric only if it does no such work: a run without a store
    makes no requests to one. Any other metric that a run lacks is unknown.
    """
    return name.rpartition(".")[2] in (*COUNTS, "transfers", "rounds")


def is_common_metric(name: str) -> bool:
    """Return whether any run can have this metric, independent of the names of its phases."""
    return name in _RUN_METRICS or name in _ROLE_METRICS


def expand_metric_name(name: str) -> list[str]:
    """Return the names of all metrics that `name` stands for. `messages` stands for that metric of
    every role; a phase's metric, or a pattern such as `*.mean_s`, is returned unchanged. Raises
    UsageError if no metric has this name.
    """
    begin = name.partition(".")[0]
    is_misspelt = begin not in _ROLES and get_close_matches(begin, _ROLES, cutoff=0.8)
    of_phase = name.endswith((".cpu_s", ".mean_s")) and begin not in _ROLES and not is_misspelt
    if is_common_metric(name) or of_phase or "*" in name:
        return [name]
    if name in (*COUNTS, "cpu_s"):
        return [f"{role}.{name}" for role in _ROLES]
    known = (*_RUN_METRICS, *COUNTS, *_ROLE_METRICS)
    raise UsageError(f"no metric is called {quoted(name)}: {suggest_name(name, known, '.cpu_s')}")
