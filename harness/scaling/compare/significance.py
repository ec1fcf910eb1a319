"""Decides whether one set of runs is better or worse than another: the ratio must be large enough
to matter, and statistically significant.

Values without noise are compared directly. Any other metric is worse only if its median is higher
by more than a threshold and if a test says that this is no chance (Mann-Whitney's test, or
Wilcoxon's for runs that were made in pairs). It is the same only if the ratio's whole confidence
interval is within the threshold. Otherwise it is too noisy to tell.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import numpy as np

from emucoll.harness.results.schema import MIN_RATIO, MetricKind
from emucoll.harness.scaling.compare.schema import Verdict

SIGNIFICANCE_LEVEL = 0.05
"""The significance level: a difference counts if chance alone would cause one as large with a lower
probability than this.
"""
MIN_RUNS = 4
"""The lowest number of runs on each side for a verdict. With three runs on each side, even the
clearest order comes by chance in one case of ten.
"""
MIN_PAIRS = 6
"""The lowest number of pairs for a verdict, for the same reason."""
_RESAMPLES = 2000
"""The number of random samples that a confidence interval is calculated from."""
_INTERVAL_PERCENTILES = (2.5, 97.5)
"""The percentiles at the ends of a confidence interval."""
_Floats: TypeAlias = "np.typing.NDArray[np.float64]"


@dataclass(frozen=True)
class Difference:
    """One metric's medians of base and candidate, their ratio, and the verdict. Lower values are
    better.
    """

    base: float
    candidate: float
    ratio: float | None
    """The candidate's median divided by the base's; None if the base's is 0."""
    low: float | None
    """The lower end of the ratio's 95 % confidence interval."""
    high: float | None
    """The upper end of this interval."""
    odds: float | None
    """The probability of a difference at least this large by chance alone (p-value)."""
    verdict: Verdict


def compare_samples(
    base: Sequence[float],
    candidate: Sequence[float],
    kind: MetricKind,
    rng: np.random.Generator,
    in_pairs: bool = False,
) -> Difference:
    """Compare the values of one metric, for which lower is better. `base` and `candidate` have one
    value for each run, and neither is empty. The candidate is worse or better only if the
    difference is both statistically significant and large enough for this `kind` of metric.

    `in_pairs` means that values at the same index were measured at the same time, so that anything
    that slowed the one slowed the other, too.
    """
    # The paired test takes the logarithm of each pair's ratio, so it needs positive values.
    in_pairs = in_pairs and len(base) == len(candidate) and min(*base, *candidate) > 0
    base_median, candidate_median = float(np.median(base)), float(np.median(candidate))
    ratio = candidate_median / base_median if base_median else None
    difference = partial(Difference, base=base_median, candidate=candidate_median)
    # Exact counts that never vary need no statistics, nor do values that are all equal.
    are_constant = len(set(base)) == len(set(candidate)) == 1
    if are_constant and (kind == "exact" or base_median == candidate_median):
        verdict: Verdict = "same"
        if base_median != candidate_median:
            verdict = "worse" if candidate_median > base_median else "better"
        return difference(ratio=ratio, low=ratio, high=ratio, odds=None, verdict=verdict)
    if ratio is None or min(len(base), len(candidate)) < (MIN_PAIRS if in_pairs else MIN_RUNS):
        return difference(ratio=ratio, low=None, high=None, odds=None, verdict="noise")
    # Resampling gives the ratio's confidence interval, and a rank test the p-value.
    if in_pairs:
        ratios = np.array(candidate) / np.array(base)
        ratio = float(np.median(ratios))
        resampled_ratios = _resample_medians(ratios, rng)
        p_value = _p_value_of_pairs(ratios)
    else:
        base_medians = _resample_medians(np.array(base), rng)
        with np.errstate(divide="ignore"):
            resampled_ratios = _resample_medians(np.array(candidate), rng) / base_medians
        p_value = _p_value(base, candidate)
    low, high = map(float, np.percentile(resampled_ratios, _INTERVAL_PERCENTILES))
    threshold = MIN_RATIO[kind]
    if p_value < SIGNIFICANCE_LEVEL and not 1 / threshold <= ratio <= threshold:
        verdict = "worse" if ratio > 1 else "better"
    else:
        # "Same" needs evidence too: the whole interval must be within the threshold.
        verdict = "same" if 1 / threshold <= low <= high <= threshold else "noise"
    return difference(ratio=ratio, low=low, high=high, odds=p_value, verdict=verdict)


def _resample_medians(values: _Floats, rng: np.random.Generator) -> _Floats:
    """Return the medians of `_RESAMPLES` samples with replacement (the statistical bootstrap)."""
    return np.asarray(np.median(rng.choice(values, (_RESAMPLES, len(values))), axis=1))


def _p_value_of_pairs(ratios: _Floats) -> float:
    """Return the p-value of Wilcoxon's test for the ratios of pairs."""
    from scipy.stats import wilcoxon

    logs = np.log(ratios)
    # The test is undefined if the two values of every pair are equal.
    return float(wilcoxon(logs).pvalue) if logs.any() else 1.0


def _p_value(base: Sequence[float], candidate: Sequence[float]) -> float:
    """Return the p-value of Mann-Whitney's test for two sets of runs."""
    from scipy.stats import mannwhitneyu  # takes 60 MiB: imported where needed

    return float(mannwhitneyu(base, candidate, alternative="two-sided").pvalue)
