"""Initialization times that others have published, from `profiles/published/init-times.toml`."""

import math
from collections.abc import Mapping, Sequence

from emucoll.harness.project.document import PublishedPoint
from emucoll.harness.values.file import Kind, Value, read

SYSTEMS = {"nccl": "nccl-2.22.3", "ncclx": "ncclx-2025"}
"""The published systems, each with the plan that resembles it."""
SIZES = (8192, 32768, 98304)
"""The numbers of ranks for which total times are published."""
TOPOLOGY_SIZES = (49152, 98304)
"""The numbers of ranks for which the time of NCCL's topology work is published. No plan contains
this work.
"""
_TOPOLOGY_KEYS = tuple(f"nccl.topology_{n}" for n in TOPOLOGY_SIZES)
"""The keys of the topology work's times."""
_TOTAL_KEYS = tuple(f"{system}.{n}" for system in SYSTEMS for n in SIZES)
"""The keys of the total times."""
_LAYOUT: dict[str, Kind] = dict.fromkeys((*_TOTAL_KEYS, *_TOPOLOGY_KEYS), "time")
"""The keys that the file must have, all of which are times."""


def published_values() -> dict[str, Value]:
    """Return all published times in seconds: the totals as SYSTEM.N, and the time that topology
    work takes of a total as nccl.topology_N.
    """
    return read("published", "init-times", _LAYOUT, set()).values


def topology_at_largest(values: Mapping[str, Value]) -> Value:
    """Return the time of topology work at the larger of TOPOLOGY_SIZES. Only this one of the two is
    uncertain.
    """
    return values[_TOPOLOGY_KEYS[1]]


def topology_s(values: Mapping[str, Value], at_most_s: float, n: int) -> float:
    """Return the seconds that topology work takes with `n` ranks. They grow as a power of n through
    the published time at the smaller of TOPOLOGY_SIZES and `at_most_s` at the larger.
    """
    smaller, larger = TOPOLOGY_SIZES
    at_smaller_s = values[_TOPOLOGY_KEYS[0]].value
    exponent = math.log(at_most_s / at_smaller_s) / math.log(larger / smaller)
    return float(at_smaller_s * (n / smaller) ** exponent)


def published_points(plans: Sequence[str]) -> list[PublishedPoint]:
    """Return the published total times of the systems that `plans` resemble."""
    values = published_values()
    return [
        PublishedPoint(
            system=system,
            plan=plan,
            n=n,
            seconds=values[f"{system}.{n}"].value,
            source=values[f"{system}.{n}"].why,
        )
        for system, plan in SYSTEMS.items()
        if plan in plans
        for n in SIZES
    ]


def published_ratio(base: str, plan: str, n: int) -> float | None:
    """Return the published time of the plan `base` divided by that of `plan`, or None if one of
    them is unknown.
    """
    seconds = {each.plan: each.seconds for each in published_points((base, plan)) if each.n == n}
    return seconds[base] / seconds[plan] if base in seconds and plan in seconds else None
