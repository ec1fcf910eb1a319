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

from emucoll.harness.results.analysis.exact_growth import ALL_ZERO, fit_exact_growth
from emucoll.harness.results.analysis.growth import (
    TERMS,
    Floats,
    effective_exponent,
    fit_growth,
)
from emucoll.harness.results.metrics import COUNTS
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import Gate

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


def judge(gate: Gate, series: MetricSeries) -> GateResult:
    """Return whether `gate` passes for one metric's values, and the numbers that decided it."""
    result = GateResult(
        name=f"{series.metric} of {series.name}",
        kind=gate.kind,
        verdict="inconclusive",
        metric=series.metric,
        of=series.name,
        unit=series.unit,
    )
    sizes = series.sizes
    if gate.per_rank:
        result = replace(result, name=f"{result.name}, per rank")
        sizes = {
            n: Values(
                [value / n for value in values.base], [value / n for value in values.candidate]
            )
            for n, values in sizes.items()
        }
    if gate.kind == "law":
        return _judge_growth(gate, sizes, result)
    if gate.kind == "time":
        return _judge_measured(gate, sizes, result, series.in_pairs)
    return _judge_counted(gate, sizes, result)


def _highest_allowed(gate: Gate, base: float | None) -> float:
    """Return the highest value that the gate allows: the lower one of its two bounds. `base` is the
    base's value.
    """
    bounds = [] if gate.at_most is None else [gate.at_most]
    if gate.above_base is not None:
        assert base is not None
        bounds.append(base * (1 + gate.above_base))
    return min(bounds)


def _judge_counted(gate: Gate, sizes: Mapping[int, Values], result: GateResult) -> GateResult:
    """Fill in `result` for a metric that has no noise except for retries, which only add to it: the
    lowest of several runs counts. Report the size that exceeds its bound furthest, or else the one
    closest to it.
    """
    by_excess = {}
    for nranks, values in sizes.items():
        base, candidate = min(values.base, default=None), min(values.candidate)
        bound = _highest_allowed(gate, base)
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
    ranks = sorted(sizes)
    values = [sizes[n].candidate for n in ranks]
    at_largest = float(np.median(values[-1]))
    result = replace(result, bound=gate.grows, nranks=ranks[-1], candidate=at_largest)
    forbidden = list(TERMS)[list(TERMS).index(gate.grows) + 1 :]  # TERMS go from slow to fast

    if result.metric.rpartition(".")[2] in COUNTS:
        exact = fit_exact_growth(ranks, [min(repeats) for repeats in values])
        if exact.shares or exact.text == ALL_ZERO:
            fails = any(term in forbidden for term in exact.shares)
            return replace(
                result, verdict="fail" if fails else "pass", note=f"grows as {exact.text}"
            )

    growth = fit_growth(ranks, values)
    if growth.answer == "nothing":
        return replace(result, verdict="pass", note="there is none")
    classes, exponent = [fit.law for fit in growth.fits], growth.exponent
    if classes:
        result = replace(result, note=f"grows as {' or '.join(classes)}")
        if not any(name in forbidden for name in classes):
            return replace(result, verdict="pass")
        if all(name in forbidden for name in classes):
            result = replace(result, verdict="fail")  # unless the exponent is low enough
    if exponent is None:
        return result
    power = f"n to the power of {exponent.value:.2f} ({exponent.low:.2f}-{exponent.high:.2f})"
    result = replace(result, note=f"{result.note}; {power}" if classes else f"grows as {power}")
    limit = effective_exponent(gate.grows, ranks) + _EXPONENT_TOLERANCE
    if exponent.high <= limit:
        return replace(result, verdict="pass")
    return replace(result, verdict="fail") if exponent.low > limit else result


def _judge_measured(
    gate: Gate, sizes: Mapping[int, Values], result: GateResult, in_pairs: bool
) -> GateResult:
    """Fill in `result`, which is inconclusive so far, for a noisy metric at the largest size. The
    gate passes or fails only if the whole confidence interval is on one side of the bound.
    """
    nranks = max(sizes)
    base, candidate = (np.array(side, dtype=float) for side in sizes[nranks])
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
    if base_median == 0:  # there is no ratio to it, so it is judged like a count
        return _judge_counted(gate, {nranks: sizes[nranks]}, result)
    # The means of these samples add up to log(candidate / base), or log(candidate / bound).
    if base_median is None:
        log_samples, log_limit = [np.log(candidate / bound)], 0.0
    else:
        log_samples = [np.log(candidate / base)] if in_pairs else [np.log(candidate), -np.log(base)]
        log_limit = float(np.log(bound / base_median))
    if min(map(len, log_samples)) < MIN_PAIRS:
        return replace(result, note=f"at least {MIN_PAIRS} runs are needed to tell")
    low, mean, high = _confidence_interval(log_samples)
    if base_median is not None:
        ratio, lowest, highest = np.exp([mean, low, high]).tolist()
        result = replace(result, ratio=ratio, low=lowest, high=highest)
    if low > log_limit:
        return replace(result, verdict="fail")
    return replace(result, verdict="pass") if high <= log_limit else result


def _confidence_interval(samples: Sequence[Floats]) -> tuple[float, float, float]:
    """Return (low, estimate, high) for the sum of independent samples' means, by Student's t."""
    from scipy.special import stdtrit  # takes 60 MiB: imported where needed

    estimate = sum(float(np.mean(sample)) for sample in samples)
    standard_error = float(np.sqrt(sum(np.var(sample, ddof=1) / len(sample) for sample in samples)))
    margin = standard_error * float(stdtrit(min(map(len, samples)) - 1, (1 + CONFIDENCE) / 2))
    return estimate - margin, estimate, estimate + margin
