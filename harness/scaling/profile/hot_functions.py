"""Calculates the CPU that each function uses by itself at each size, from samples, and names the
function that a finding about a role refers to.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from emucoll.harness.scaling.profile.folding import OUTSIDE_ALGORITHMS
from emucoll.harness.scaling.profile.samples import RoleSamples

MIN_SHARE = 0.01
"""The share of a role's samples at the largest size below which a function is left out."""
MIN_SAMPLES = 10
"""The number of samples at the largest size below which a function is left out."""
KERNEL_FRAME_SUFFIX = "([kernel.kallsyms])"
"""The end of perf's frames that are in the kernel."""
MAX_FUNCTIONS = 20
"""The most functions of a role that are reported."""
_ALLGATHER_SOURCE_FOLDER = "(emucoll/collectives/"
"""A part of each frame that is in an AllGather's code."""
MIN_LINE_SAMPLES = 3
"""The number of samples at the largest size below which no line is blamed."""


class SelfTime(NamedTuple):
    """The CPU seconds that a function uses by itself, in one rank or server."""

    seconds: dict[int, float]
    """The seconds by size."""
    sample_s: dict[int, float]
    """What one of the samples that were really taken stands for, by size."""


def self_times(sampled: Sequence[RoleSamples]) -> dict[tuple[str, str], SelfTime]:
    """Return the self time at each size of the functions that are hottest at the largest size, by
    role and function.
    """
    times: dict[tuple[str, str], SelfTime] = {}
    for role in dict.fromkeys(samples.role for samples in sampled):
        runs = {samples.n: samples for samples in sampled if samples.role == role}
        # Seconds come from counts that are scaled up to whole AllGathers. What is hot, and how
        # certain its time is, depends on the samples that were really taken.
        counts = {n: self_counts(run, run.counts) for n, run in runs.items()}
        scaled = {n: self_counts(run, counts_for_all_steps(run)) for n, run in runs.items()}
        at_largest = counts[max(runs)]
        min_count = max(MIN_SAMPLES, MIN_SHARE * sum(at_largest.values()))
        hot = [function for function, count in at_largest.items() if count >= min_count]
        for function in sorted(hot, key=lambda function: -at_largest[function])[:MAX_FUNCTIONS]:
            seconds = {n: scaled[n][function] * seconds_per_sample(runs[n]) for n in runs}
            sample_s = {
                n: seconds[n] / counts[n][function] if seconds[n] else seconds_per_sample(runs[n])
                for n in runs
            }
            times[role, function] = SelfTime(seconds, sample_s)
    return times


def seconds_per_sample(sampled: RoleSamples) -> float:
    """Return the CPU seconds that one sample stands for, per bring-up and per rank or server."""
    instances = {"rank": sampled.n, "root": sampled.roots}.get(sampled.role, 1)
    # `every_s` is the CPU per sample of the whole role: all instances, over all bring-ups.
    return sampled.every_s / sampled.bring_ups / instances


def counts_for_all_steps(sampled: RoleSamples) -> list[float]:
    """Return how often each stack would have been seen if all steps of the AllGathers had been run.

    Only stacks in an AllGather's own code are scaled up, not what the event loop takes to wake it.
    """
    in_allgathers = sampled.allgather_counts or [
        count if is_in_allgather(stack) else 0
        for stack, count in zip(sampled.stacks, sampled.counts, strict=True)
    ]
    # `sampled.steps` is a factor: all steps, divided by those that were run.
    return [
        count + in_allgather * (sampled.steps - 1)
        for count, in_allgather in zip(sampled.counts, in_allgathers, strict=True)
    ]


def is_in_allgather(stack: Sequence[str]) -> bool:
    """Return whether a whole stack is in the code of an AllGather."""
    return any(_ALLGATHER_SOURCE_FOLDER in frame for frame in stack)


def self_counts(sampled: RoleSamples, counts: Sequence[float]) -> dict[str, float]:
    """Return how often each function was the innermost, given how often each stack was seen."""
    by_function: dict[str, float] = defaultdict(float)
    for stack, count in zip(sampled.stacks, counts, strict=True):
        by_function[stack[-1]] += count
    return by_function


def hottest_function(sampled: Iterable[RoleSamples], role: str) -> str | None:
    """Return the function of `role` with the most samples at the largest size.

    A stack counts for its innermost function of emucoll's. Where no stack has one, it counts for
    the innermost function outside the kernel.
    """
    runs = [samples for samples in sampled if samples.role == role]
    if not runs:
        return None
    largest = max(runs, key=lambda samples: samples.n)
    emulated_counts: Counter[str] = Counter()
    other_counts: Counter[str] = Counter()
    for stack, count in zip(largest.stacks, largest.counts, strict=True):
        if emulated := [frame for frame in stack if _is_emulated_code(frame)]:
            emulated_counts[emulated[-1]] += count
        elif stack != [OUTSIDE_ALGORITHMS]:
            user_space = [frame for frame in stack if not frame.endswith(KERNEL_FRAME_SUFFIX)]
            other_counts[user_space[-1] if user_space else stack[-1]] += count
    counts = emulated_counts or other_counts
    return max(counts, key=lambda function: counts[function], default=None)


def hottest_line(sampled: Iterable[RoleSamples], is_growing: bool) -> str | None:
    """Return the user's line on which a rank computes longest at the largest size. For CPU that
    `is_growing`, return the line that has gained most since the smallest size.
    """
    runs = sorted((run for run in sampled if run.role == "rank"), key=lambda run: run.n)
    if not runs:
        return None
    seconds = {
        line: count * seconds_per_sample(runs[-1])
        for line, count in runs[-1].lines.items()
        if count >= MIN_LINE_SAMPLES
    }
    if is_growing and len(runs) > 1:
        for line in seconds:
            seconds[line] -= runs[0].lines.get(line, 0) * seconds_per_sample(runs[0])
    return max(seconds, key=lambda line: seconds[line], default=None)


def _is_emulated_code(function: str) -> bool:
    """Return whether ranks and servers run the function, and not the harness around them."""
    return "emucoll/" in function and "emucoll/harness/" not in function
