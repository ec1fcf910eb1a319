"""Summarizes the growth of one metric, for JSON results and for reports."""

from collections.abc import Mapping, Sequence
from statistics import median

from msgspec.structs import replace

from emucoll.harness.results.analysis.curves import ALL_ZERO, CONSTANT
from emucoll.harness.results.analysis.growth import (
    CPU_TIME,
    MEASURED,
    MIN_SIZES,
    Noise,
    fit_growth,
    noise_of_count,
)
from emucoll.harness.results.schema import MetricKind
from emucoll.harness.scaling.sweep.schema import Law


def fit_metric(
    series: str,
    metric: str,
    unit: str,
    by_size: Mapping[int, Sequence[float]],
    kind: MetricKind | None = None,
) -> Law:
    """Fit how a metric grows with the number of ranks, and return its law and its exponent.
    `by_size` has one or several values for each number of ranks; `series` names the runs.
    `kind` says how noisy the values are, if they are a metric of runs.
    """
    sizes = sorted(by_size)
    medians = [median(by_size[n]) for n in sizes]
    unfitted = Law(
        of=series, metric=metric, law="not enough evidence", unit=unit, sizes=sizes, values=medians
    )
    noise: Noise | None = MEASURED
    if kind == "exact":
        noise = noise_of_count(by_size)
    elif kind in ("time", "cpu"):
        # Ranks share a few cores, so the time of a run scatters and drifts like CPU time.
        noise = CPU_TIME
    growth = fit_growth(by_size, noise)
    if sizes and growth.law == ALL_ZERO:
        return replace(unfitted, law="nothing")
    if len(sizes) < MIN_SIZES:
        return unfitted
    exponent, low, high = growth.exponent or (None, None, None)
    laws = [order.law for order in growth.orders]
    return replace(unfitted, law=growth.law, laws=laws, exponent=exponent, low=low, high=high)


def format_growth(fit: Law) -> str:
    """Return the two laws that fit a metric best. A metric that shows no growth is called constant,
    though slow growth may hide in it.
    """
    if fit.law == CONSTANT or not fit.laws:  # without `laws`, `law` says why none fits
        return fit.law
    return " or ".join(fit.laws[:2])
