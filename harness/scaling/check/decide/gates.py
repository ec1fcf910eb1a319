"""Decides from a metric's values whether a gate passes.

Measured values come in pairs: base and candidate ran at the same time, so that the machine's
current speed hardly affects their ratio. A gate on measured values passes or fails only if the
whole confidence interval of the ratio is on one side of the bound. Otherwise it is inconclusive.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from emucoll.harness.results.analysis.curves import (
    ALL_ZERO,
    LINEAR,
    MIN_TERM_SHARE,
    ORDERS,
    Order,
    exponent_between,
)
from emucoll.harness.results.analysis.growth import MEASURED, USUAL_TARGET, fit_growth
from emucoll.harness.results.analysis.growth_models import Floats
from emucoll.harness.results.metrics import COUNTS, LIBRARY_COUNTS, SCRIPT_COUNTS
from emucoll.harness.scaling.check.schema import CheckVerdict, GateResult
from emucoll.harness.scaling.check.spec import BASE_GROWTH, Gate

MIN_PAIRS = 4
"""The lowest number of pairs for which a confidence interval is calculated."""
CONFIDENCE = 0.99
"""The confidence level of the ratio's interval."""
_ROUNDING_TOLERANCE = 1e-9
"""The relative difference that rounding may cause, which is never a failure."""
_EXPONENT_TOLERANCE = 0.1
"""An exponent may exceed the allowed one by this much, since the fixed costs of small sizes distort
it.
"""
CERTAIN_FACTOR = 3.0
"""Neither a retry nor the machine's load takes a value to this multiple of its bound."""
_MEMORY_OF_SCRIPTS = ("script.peak_rss_bytes", "job.typical_rss_bytes")


class Values(NamedTuple):
    """One metric's values at one size, with one value for each run. In paired runs, values at the
    same index belong together.
    """

    base: Sequence[float]
    candidate: Sequence[float]


@dataclass(frozen=True)
class MetricSeries:
    """One metric's values in a group of runs that differ only in their number of ranks."""

    metric: str
    unit: str
    name: str
    """The name of the group of runs."""
    sizes: Mapping[int, Values]
    """The values by number of ranks."""
    in_pairs: bool = True
    """True if base and candidate ran at the same time."""


def judge(gate: Gate, series: MetricSeries, trusts_clear_value: bool = False) -> GateResult:
    """Return whether `gate` passes for one metric's values, and the numbers that decided it. With
    `trusts_clear_value`, a measured value that is far from its bound needs no repeats.
    """
    # The function for the gate's kind, below, fills in the verdict and the numbers.
    result = GateResult(
        name=f"{series.metric} of {series.name}",
        kind=gate.kind,
        verdict="inconclusive",
        rule={"law": "growth", "time": "measured"}.get(gate.kind, "bound"),
        metric=series.metric,
        of=series.name,
        unit=series.unit,
    )
    sizes = series.sizes  # the values by number of ranks
    if gate.per_rank:
        result = replace(result, name=f"{result.name}, per rank")
        sizes = {
            nranks: Values(
                [value / nranks for value in values.base],
                [value / nranks for value in values.candidate],
            )
            for nranks, values in sizes.items()
        }
    if gate.kind == "law":  # a bound on the growth with the number of ranks
        return _judge_growth(gate, sizes, result)
    if gate.kind == "time":
        return _judge_measured(gate, sizes, result, series.in_pairs, trusts_clear_value)
    # The other kinds bound counts or simulated times, which have no noise.
    return _judge_counted(gate, sizes, result)


def _highest_allowed(gate: Gate, base: float | None) -> float:
    """Return the highest value that the gate allows. It has an absolute bound (`at_most`), a bound
    relative to the base's value `base` (`above_base`: 0.01 is 1 % more, to which `slack` is
    added), or both; the lower applies.
    """
    bounds = [] if gate.at_most is None else [gate.at_most]
    if gate.above_base is not None:
        assert base is not None
        bounds.append(base * (1 + gate.above_base) + gate.slack)
    return min(bounds)


def _judge_counted(gate: Gate, sizes: Mapping[int, Values], result: GateResult) -> GateResult:
    """Fill in `result` for a metric without noise, such as a count of messages. Only retries can
    add to it, so the lowest value of several runs is judged.

    `sizes` has the values by number of ranks. The result is that of the size which exceeds its
    bound furthest or, if all pass, comes closest to it.
    """
    by_excess = {}
    for nranks, values in sizes.items():
        base, candidate = min(values.base, default=None), min(values.candidate)
        bound = _highest_allowed(gate, base)
        # The excess is relative to the bound (unless that is 0), so that sizes can be compared.
        excess = (candidate - bound * (1 + _ROUNDING_TOLERANCE)) / (abs(bound) or 1.0)
        by_excess[excess, nranks] = replace(
            result,
            verdict="fail" if excess > 0 else "pass",
            nranks=nranks,
            base=base,
            candidate=candidate,
            bound=bound,
            ratio=candidate / base if base else None,
        )
    return by_excess[max(by_excess)]


def _judge_growth(gate: Gate, sizes: Mapping[int, Values], result: GateResult) -> GateResult:
    """Fill in `result`, which is inconclusive so far, with whether the candidate's metric grows no
    faster with the number of ranks than `gate.grows`, such as `n log n`.

    Counts are fitted exactly. For measured values several complexity classes may fit; unless all of
    them are allowed, the fitted exponent decides.
    """
    assert gate.grows is not None
    rank_counts = sorted(sizes)
    allowed = _growth_of_base(sizes) if gate.grows == BASE_GROWTH else gate.grows
    values = [sizes[n].candidate for n in rank_counts]
    median_at_largest = float(np.median(values[-1]))
    result = replace(result, bound=allowed, nranks=rank_counts[-1], candidate=median_at_largest)

    is_count = result.metric.rpartition(".")[2] in COUNTS  # such as `ranks.messages`
    if is_count or result.metric in (*LIBRARY_COUNTS, *SCRIPT_COUNTS):
        # Retries only add to a count, so the lowest repeat is the true one.
        counts = {n: min(sizes[n].candidate) for n in rank_counts}
        is_allowed, note = _judge_counts(counts, ORDERS[allowed])
        return replace(result, verdict="pass" if is_allowed else "fail", note=note)

    if result.metric == "library.peak_rss_bytes" and median_at_largest < 2 * np.median(values[0]):
        # In small jobs the peak is that of the topologies, whatever the ranks. Where their memory
        # begins to exceed it, the rise looks steeper than any complexity class.
        return replace(result, note="The memory hardly grows at these sizes. Use larger sizes.")

    growth = fit_growth({n: sizes[n].candidate for n in rank_counts}, MEASURED)
    if growth.law == ALL_ZERO:
        return replace(result, verdict="pass", note="It is 0 at every size.")
    classes, exponent = [order.law for order in growth.orders], growth.exponent
    if classes:
        result = replace(result, note=f"It grows as {' or '.join(classes)}.")
        if max(growth.orders) <= ORDERS[allowed]:
            return replace(result, verdict="pass")
        if min(growth.orders) > ORDERS[allowed]:
            result = replace(result, verdict="fail")  # unless the exponent is low enough
    # The classes alone did not pass the gate. The confidence interval of the exponent overrides the
    # verdict so far if it lies wholly on one side of the allowed exponent.
    if exponent is None or growth.threshold == rank_counts[-1]:  # a single jump may be noise
        return result
    power = f"{exponent.value:.2f} ({exponent.low:.2f} to {exponent.high:.2f})"
    note = f"The best fit is n to the power of {power}."
    result = replace(result, note=f"{result.note} {note}" if classes else note)
    max_exponent = ORDERS[allowed].slope(rank_counts[0], rank_counts[-1]) + _EXPONENT_TOLERANCE
    if exponent.high <= max_exponent:
        return replace(result, verdict="pass")
    return replace(result, verdict="fail") if exponent.low > max_exponent else result


def _judge_counts(counts: Mapping[int, float], allowed: Order) -> tuple[bool, str]:
    """Return whether counts, which are by ascending size, grow no faster than `allowed`, and a
    sentence on their growth. There is always an answer, since a repeat would change nothing.
    """
    growth = fit_growth(counts, noise=None)
    if growth.law == ALL_ZERO:
        return True, "It is 0 at every size."
    at_target = growth.estimate(USUAL_TARGET)
    # Counts that follow no formula exactly must not fail for a term that they hardly show.
    is_clear = (
        at_target.low == at_target.high or growth.shares.get(growth.order, 0) > MIN_TERM_SHARE
    )
    is_too_fast = growth.order > allowed and growth.threshold != max(counts)
    if growth.orders and is_clear and (at_target.is_supported or is_too_fast):
        laws = " or ".join(order.law for order in sorted(growth.orders))  # these fit about equally
        return growth.order <= allowed, f"It grows as {laws}."
    # The two largest sizes decide. A count of 0 is taken for 1.
    (smaller, before), (largest, last) = list(counts.items())[-2:]
    exponent = exponent_between(smaller, max(1.0, before), largest, max(1.0, last))
    note = f"From {smaller:,} to {largest:,} ranks, it grows as n^{exponent:z.2f}."
    return exponent <= allowed.slope(smaller, largest) + _EXPONENT_TOLERANCE, note


def _growth_of_base(sizes: Mapping[int, Values]) -> str:
    """Return the slowest growth that allows the base's values, and at least linear growth."""
    counts = {n: min(sizes[n].base, default=0.0) for n in sorted(sizes)}
    laws = [law for law, order in ORDERS.items() if order >= LINEAR]
    return next((law for law in laws if _judge_counts(counts, ORDERS[law])[0]), laws[-1])


def _judge_measured(
    gate: Gate,
    sizes: Mapping[int, Values],
    result: GateResult,
    in_pairs: bool,
    trusts_clear_value: bool,
) -> GateResult:
    """Fill in `result`, which is inconclusive so far, for a noisy metric at the largest number of
    ranks. The gate passes or fails only if the whole confidence interval is on one side of the
    bound. `in_pairs` means that the i-th runs of base and candidate were made at the same time.
    """
    nranks = max(sizes)
    base, candidate = (np.array(side, dtype=float) for side in sizes[nranks])
    # A gate with only an absolute bound may have no values of a base.
    base_median = float(np.median(base)) if len(base) else None
    bound = _highest_allowed(gate, base_median)
    result = replace(
        result,
        nranks=nranks,
        base=base_median,
        candidate=float(np.median(candidate)),
        bound=bound,
        pairs=len(candidate),
    )
    if trusts_clear_value and (_is_far_below_bound(result) or is_far_above_bound(result)):
        verdict: CheckVerdict = "pass" if _is_far_below_bound(result) else "fail"
        ratio = float(np.median(candidate)) / base_median if base_median else None
        return replace(result, verdict=verdict, rule="clear-value", ratio=ratio)
    # Values far below the slack may be 0, or differ by any factor. Adding it to all of them keeps
    # such noise from widening the interval.
    slack = gate.slack
    base, candidate, bound = base + slack, candidate + slack, bound + slack
    if base_median == 0 and not slack:  # there is no ratio to it, so it is judged like a count
        return _judge_counted(gate, {nranks: sizes[nranks]}, result)
    # Estimate log(candidate / base), or log(candidate / bound) if there is no base, as the sum of
    # the means of `log_samples`. Unpaired runs are two independent samples.
    if base_median is None:
        log_samples, log_limit = [np.log(candidate / bound)], 0.0
    else:
        log_samples = [np.log(candidate / base)] if in_pairs else [np.log(candidate), -np.log(base)]
        log_limit = float(np.log(bound / (base_median + slack)))
    if min(map(len, log_samples)) < MIN_PAIRS:
        return replace(result, note=f"A decision needs at least {MIN_PAIRS} repeats.")
    low, mean, high = _confidence_interval(log_samples)
    if base_median:
        ratios = np.exp([mean, low, high])
        if slack:
            ratios = np.maximum(0, ratios * (base_median + slack) - slack) / base_median
        ratio, lowest, highest = ratios.tolist()
        result = replace(result, ratio=ratio, low=lowest, high=highest)
    if low > log_limit:
        return replace(result, verdict="fail")
    return replace(result, verdict="pass") if high <= log_limit else result


def _confidence_interval(samples: Sequence[Floats]) -> tuple[float, float, float]:
    """Return (low, estimate, high) for the sum of independent samples' means, by Student's t."""
    from scipy.special import stdtrit  # takes 60 MiB: imported where needed

    estimate = sum(float(np.mean(sample)) for sample in samples)
    standard_error = float(np.sqrt(sum(np.var(sample, ddof=1) / len(sample) for sample in samples)))
    degrees_of_freedom = min(map(len, samples)) - 1  # the conservative choice
    t_quantile = float(stdtrit(degrees_of_freedom, (1 + CONFIDENCE) / 2))
    margin = standard_error * t_quantile
    return estimate - margin, estimate, estimate + margin


def is_far_above_bound(result: GateResult) -> bool:
    """Return whether a value exceeds its bound so far that a single run proves it."""
    if not isinstance(result.bound, float) or result.candidate is None:
        return False
    if result.metric == "job.same_path_changes":
        return False  # a race for a lock file decides whether it counts for all ranks or for none
    # Most of a rank's memory is PyTorch itself, which does not vary with the machine's load.
    steady = (result.base or 0.0) if result.metric in _MEMORY_OF_SCRIPTS else 0.0
    return result.candidate - steady > CERTAIN_FACTOR * (result.bound - steady) > 0


def _is_far_below_bound(result: GateResult) -> bool:
    """Return whether the candidate is no nearer to a gate's bound than to the base."""
    return 2 * (result.candidate or 0.0) <= (result.base or 0.0) + float(result.bound or 0.0)


def agrees_with_base(result: GateResult) -> bool:
    """Return whether a gate passes even if its base was measured on another day. A candidate far
    below such a base does not, because the machine or an input may have changed in the meantime.
    """
    if result.verdict != "pass" or result.base is None or result.candidate is None:
        return False
    return 2 * abs(result.candidate - result.base) <= float(result.bound or 0.0) - result.base
