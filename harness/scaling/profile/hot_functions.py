"""Calculates the CPU that each function uses by itself at each size, from samples, and names the
function that a finding about a role refers to.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from emucoll.harness.scaling.profile.samples import RoleSamples
from emucoll.harness.scaling.profile.schema import GrowthFigure

MIN_SHARE = 0.01
"""The share of a role's samples at the largest size below which a function is left out."""
MIN_SAMPLES = 10
"""The number of samples at the largest size below which a function is left out."""
KERNEL = "([kernel.kallsyms])"
"""The end of perf's frames that are in the kernel."""
MAX_FUNCTIONS = 20
"""The most functions of a role that are reported."""
MIN_KNOWN_SHARE = 0.9
"""The share of a role's CPU whose growth has to be known to extrapolate the whole."""
_ALLGATHER_CODE = "(emucoll/collectives/"
"""A part of each frame that is in an AllGather's code."""


class SelfTime(NamedTuple):
    """The CPU seconds that a function uses by itself, in one rank or server."""

    seconds: dict[int, float]
    """The seconds by size."""
    relative_error: dict[int, float]
    """The relative error by size that is due to the number of samples alone."""


def self_times(sampled: Sequence[RoleSamples]) -> dict[tuple[str, str], SelfTime]:
    """Return the own CPU of the functions that matter at the largest size, by role and function."""
    found: dict[tuple[str, str], SelfTime] = {}
    for role in dict.fromkeys(each.role for each in sampled):
        of_role = [each for each in sampled if each.role == role]
        largest = max(of_role, key=lambda each: each.n)
        counts = {each.n: self_counts(each, each.counts) for each in of_role}
        whole = {each.n: self_counts(each, counts_for_all_steps(each)) for each in of_role}
        least = max(MIN_SAMPLES, MIN_SHARE * sum(largest.counts))
        often = sorted(counts[largest.n].items(), key=lambda item: -item[1])[:MAX_FUNCTIONS]
        for function in (name for name, count in often if count >= least):
            own = found[role, function] = SelfTime({}, {})
            for each in of_role:
                own.seconds[each.n] = whole[each.n][function] * seconds_per_sample(each)
                own.relative_error[each.n] = 1 / math.sqrt(max(counts[each.n][function], 1))
    return found


def seconds_per_sample(sampled: RoleSamples) -> float:
    """Return the CPU seconds that one sample stands for, per bring-up and per rank or server."""
    together = {"rank": sampled.n, "root": sampled.roots}.get(sampled.role, 1)
    return sampled.every_s / sampled.bring_ups / together


def counts_for_all_steps(sampled: RoleSamples) -> list[float]:
    """Return how often each stack would have been seen if all steps of the AllGathers had been run.

    Only stacks in an AllGather's own code are scaled up, not what the event loop takes to wake it.
    """
    return [
        count * (sampled.steps if any(_ALLGATHER_CODE in each for each in stack) else 1.0)
        for stack, count in zip(sampled.stacks, sampled.counts, strict=True)
    ]


def self_counts(sampled: RoleSamples, counts: Sequence[float]) -> dict[str, float]:
    """Return how often each function was the innermost, given how often each stack was seen."""
    found: dict[str, float] = defaultdict(float)
    for stack, count in zip(sampled.stacks, counts, strict=True):
        found[stack[-1]] += count
    return found


def role_cpu_s(figures: Iterable[GrowthFigure], role: str, n: int) -> tuple[float, float] | None:
    """Return the CPU of one rank or server at `n` ranks and at the target.

    Both are sums over the measured phases that a law extrapolates. None where these are less than
    MIN_KNOWN_SHARE of all.
    """
    phases = [
        (value, each.at_target)
        for each in figures
        if (each.entity, each.resource, each.kind) == (role, "cpu", "measured")
        and each.function is None
        and (value := each.at(n)) is not None
    ]
    whole = sum(value for value, _ in phases)
    at_n = sum(value for value, there in phases if there is not None)
    there = sum(there for _, there in phases if there is not None)
    return (at_n, there) if at_n >= MIN_KNOWN_SHARE * whole and at_n and there else None


def hottest_function(sampled: Iterable[RoleSamples], role: str) -> str | None:
    """Return the function of `role` with the most samples at the largest size.

    A stack counts for its innermost function of emucoll's. Where no stack has one, it counts for
    the innermost function outside the kernel.
    """
    of_role = [each for each in sampled if each.role == role]
    if not of_role:
        return None
    largest = max(of_role, key=lambda each: each.n)
    ours: Counter[str] = Counter()
    counts: Counter[str] = Counter()
    for stack, count in zip(largest.stacks, largest.counts, strict=True):
        if own := [each for each in stack if _is_emulated_code(each)]:
            ours[own[-1]] += count
        else:
            known = [each for each in stack if not each.endswith(KERNEL)]
            counts[known[-1] if known else stack[-1]] += count
    counts = ours or counts
    return counts.most_common(1)[0][0] if counts else None


def _is_emulated_code(function: str) -> bool:
    """Return whether ranks and servers run the function, and not the harness around them."""
    return "emucoll/" in function and "emucoll/harness/" not in function
