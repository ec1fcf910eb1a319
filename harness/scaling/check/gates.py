"""Decides for a gate and a metric's values whether the gate passes. Pure: no run is started here.

Measured values come in pairs: base and candidate ran at the same time, so that the machine's
current speed hardly affects their ratio. A gate on measured values passes or fails only if the
whole confidence interval of the ratio is on one side of the bound. Otherwise it is inconclusive.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from emucoll.harness.results.analysis.exact_growth import ALL_ZERO, law_of
from emucoll.harness.results.analysis.growth import TERMS, effective_exponent, fit_growth
from emucoll.harness.results.metrics import COUNTS
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import Gate

MIN_PAIRS = 4
"""The lowest number of pairs for which a confidence interval is calculated."""
CONFIDENCE = 0.99
"""The confidence level of the ratio's interval."""
_ROUNDING_TOLERANCE = 1e-9
"""The relative difference that rounding may cause, which is never a failure."""
_TERM_NAMES = {"1": "constant"}
"""The names of growth terms that differ between the laws of counts (keys) and those of measured
values.
"""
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
    of: str
    """The name of the group of runs."""
    sizes: Mapping[int, Values]
    """The values by number of ranks."""
    in_pairs: bool = True
    """True if base and candidate ran at the same time."""


def judge(gate: Gate, judged: MetricSeries) -> GateResult:
    """Return whether `gate` passes for these values, and what decided it."""
    result = GateResult(
        name=f"{judged.metric} of {judged.of}",
        kind=gate.kind,
        verdict="inconclusive",
        metric=judged.metric,
        of=judged.of,
        unit=judged.unit,
    )
    sizes = judged.sizes
    if gate.per_rank:
        result = replace(result, name=f"{result.name}, per rank")
        sizes = {
            n: Values([each / n for each in values.base], [each / n for each in values.candidate])
            for n, values in sizes.items()
        }
    if gate.kind == "law":
        return _judge_growth(gate, sizes, result)
    if gate.kind == "time":
        return _judge_measured(gate, sizes, result, judged.in_pairs)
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
    """Judge a metric that has no noise except for retries, which only add to it: the lowest of
    several runs counts. Report the size that exceeds its bound furthest, or else the one closest to
    it.
    """
    outcomes = []
    for n, values in sizes.items():
        base = min(values.base) if values.base else None
        candidate, bound = min(values.candidate), _highest_allowed(gate, base)
        over = candidate - bound * (1 + _ROUNDING_TOLERANCE)
        outcomes.append((over > 0, over / (bound or 1.0), n, base, candidate, bound))
    fails, _, n, base, candidate, bound = max(outcomes, key=lambda each: each[:3])
    return replace(
        result,
        verdict="fail" if fails else "pass",
        nranks=n,
        base=base,
        candidate=candidate,
        bound=bound,
        ratio=candidate / base if base else None,
    )


def _judge_growth(gate: Gate, sizes: Mapping[int, Values], result: GateResult) -> GateResult:
    """Judge whether a metric grows no faster with the number of ranks than the gate allows. Counts
    follow exactly one law. Several laws may fit measured values; in that case the exponent decides.
    """
    assert gate.grows is not None
    ranks = sorted(sizes)
    values = [sizes[n].candidate for n in ranks]
    result = replace(
        result, bound=gate.grows, nranks=ranks[-1], candidate=float(np.median(values[-1]))
    )
    laws = list(TERMS)
    allowed = laws.index(gate.grows)
    if result.metric.rpartition(".")[2] in COUNTS:
        law = law_of(ranks, [min(each) for each in values])
        if law.shares or law.text == ALL_ZERO:
            fastest = max(
                (laws.index(_TERM_NAMES.get(term, term)) for term in law.shares), default=0
            )
            note = f"grows as {law.text}"
            return replace(result, verdict="fail" if fastest > allowed else "pass", note=note)
    grown = fit_growth(ranks, values)
    if grown.answer == "nothing":
        return replace(result, verdict="pass", note="there is none")
    if grown.fits:
        result = replace(result, note=f"grows as {' or '.join(fit.law for fit in grown.fits)}")
    faster = [laws.index(fit.law) > allowed for fit in grown.fits]
    if faster and not any(faster):
        return replace(result, verdict="pass")
    exponent = grown.exponent
    if exponent is None:
        return replace(result, verdict="fail" if faster and all(faster) else "inconclusive")
    growth_text = f"n to the power of {exponent.value:.2f} ({exponent.low:.2f}-{exponent.high:.2f})"
    result = replace(
        result, note=f"{result.note}; {growth_text}" if result.note else f"grows as {growth_text}"
    )
    limit = effective_exponent(gate.grows, ranks) + _EXPONENT_TOLERANCE
    if exponent.high <= limit:
        return replace(result, verdict="pass")
    if exponent.low > limit or (faster and all(faster)):
        return replace(result, verdict="fail")
    return result


def _judge_measured(
    gate: Gate, sizes: Mapping[int, Values], result: GateResult, in_pairs: bool
) -> GateResult:
    """Judge a measured metric at the largest size."""
    n = max(sizes)
    base, candidate = (np.array(side, dtype=float) for side in sizes[n])
    before = float(np.median(base)) if len(base) else None
    bound = _highest_allowed(gate, before)
    result = replace(
        result,
        nranks=n,
        base=before,
        candidate=float(np.median(candidate)),
        bound=bound,
        pairs=len(candidate),
    )
    if before is None:
        logs, limit = [np.log(candidate / bound)], 0.0
    elif in_pairs:
        logs, limit = [np.log(candidate / base)], float(np.log(bound / before))
    else:
        logs, limit = [np.log(candidate), -np.log(base)], float(np.log(bound / before))
    if min(map(len, logs)) < MIN_PAIRS:
        return replace(result, note=f"at least {MIN_PAIRS} runs are needed to tell")
    low, high = _confidence_interval(logs)
    if before is not None:
        middle = sum(float(np.mean(each)) for each in logs)
        ratio, lowest, highest = (float(np.exp(each)) for each in (middle, low, high))
        result = replace(result, ratio=ratio, low=lowest, high=highest)
    if low > limit:
        return replace(result, verdict="fail")
    return replace(result, verdict="pass" if high <= limit else "inconclusive")


def _confidence_interval(samples: Sequence["np.typing.NDArray[np.float64]"]) -> tuple[float, float]:
    """Return the confidence interval of the sum of the samples' means, by Student's t."""
    from scipy.special import stdtrit  # takes 60 MiB: imported where needed

    middle = sum(float(np.mean(each)) for each in samples)
    error = float(np.sqrt(sum(np.var(each, ddof=1) / len(each) for each in samples)))
    off = error * float(stdtrit(min(map(len, samples)) - 1, (1 + CONFIDENCE) / 2))
    return middle - off, middle + off
