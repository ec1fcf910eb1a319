"""Decides whether one set of runs is better or worse than another: the ratio must be large enough
to matter, and statistically significant.

Values without noise are compared directly. Any other metric is worse only if its median is higher
by more than a threshold and if a test says that this is no chance (Mann-Whitney's test, or
Wilcoxon's for runs that were made in pairs). It is the same only if the ratio's whole confidence
interval is within the threshold. Otherwise it is too noisy to tell. Pure: the random generator is
an argument.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

import numpy as np

from emucoll.harness.results.metrics import Kind

Verdict: TypeAlias = Literal["same", "better", "worse", "noise"]
MIN_RATIO: dict[Kind, float] = {"exact": 1.0, "cpu": 1.1, "memory": 1.05, "time": 1.15}
"""The lowest ratio that counts as a difference, by kind of metric."""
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


def difference(
    base: Sequence[float],
    candidate: Sequence[float],
    kind: Kind,
    draws: np.random.Generator,
    in_pairs: bool = False,
) -> Difference:
    """Compare the values of one metric. `base` and `candidate` have one value for each run, and
    neither is empty.

    `in_pairs` says that values at the same index were measured at the same time, so that anything
    that slowed the one slowed the other, too.
    """
    in_pairs = in_pairs and len(base) == len(candidate) and min(*base, *candidate) > 0
    before, after = float(np.median(base)), float(np.median(candidate))
    ratio = after / before if before else None
    if len({*base}) == len({*candidate}) == 1 and (kind == "exact" or before == after):
        if before == after:
            return Difference(before, after, ratio, ratio, ratio, None, "same")
        verdict: Verdict = "worse" if after > before else "better"
        return Difference(before, after, ratio, ratio, ratio, None, verdict)
    if ratio is None or min(len(base), len(candidate)) < (MIN_PAIRS if in_pairs else MIN_RUNS):
        return Difference(before, after, ratio, None, None, None, "noise")
    if in_pairs:
        ratios = np.array(candidate) / np.array(base)
        ratio = float(np.median(ratios))
        low, high = _interval_of_pairs(ratios, draws)
        odds = _p_value_of_pairs(ratios)
    else:
        low, high = _interval(base, candidate, draws)
        odds = _p_value(base, candidate)
    threshold = MIN_RATIO[kind]
    if odds < SIGNIFICANCE_LEVEL and not 1 / threshold <= ratio <= threshold:
        verdict = "worse" if ratio > 1 else "better"
    else:
        verdict = "same" if 1 / threshold <= low <= high <= threshold else "noise"
    return Difference(before, after, ratio, low, high, odds, verdict)


def _interval(
    base: Sequence[float], candidate: Sequence[float], draws: np.random.Generator
) -> tuple[float, float]:
    """Return the confidence interval of the ratio of medians, by drawing random samples from the
    runs (bootstrapping).
    """
    medians = [
        np.median(draws.choice(np.array(each), (_RESAMPLES, len(each))), axis=1)
        for each in (base, candidate)
    ]
    with np.errstate(divide="ignore"):
        low, high = np.percentile(medians[1] / medians[0], _INTERVAL_PERCENTILES)
    return float(low), float(high)


def _interval_of_pairs(
    ratios: "np.typing.NDArray[np.float64]", draws: np.random.Generator
) -> tuple[float, float]:
    """Return the confidence interval of the median ratio of pairs, by drawing random samples from
    them.
    """
    medians = np.median(draws.choice(ratios, (_RESAMPLES, len(ratios))), axis=1)
    low, high = np.percentile(medians, _INTERVAL_PERCENTILES)
    return float(low), float(high)


def _p_value_of_pairs(ratios: "np.typing.NDArray[np.float64]") -> float:
    """Return the p-value of Wilcoxon's test for the ratios of pairs."""
    from scipy.stats import wilcoxon

    logs = np.log(ratios)
    return float(wilcoxon(logs).pvalue) if logs.any() else 1.0


def _p_value(base: Sequence[float], candidate: Sequence[float]) -> float:
    """Return the p-value of Mann-Whitney's test for two sets of runs."""
    from scipy.stats import mannwhitneyu  # takes 60 MiB: imported where needed

    return float(mannwhitneyu(base, candidate, alternative="two-sided").pvalue)
