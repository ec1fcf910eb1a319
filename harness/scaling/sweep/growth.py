"""Summarizes the growth of one metric in the form that JSON results have."""

from collections.abc import Mapping, Sequence
from statistics import median

from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.scaling.sweep.schema import Law


def fit_metric(series: str, metric: str, unit: str, by_size: Mapping[int, Sequence[float]]) -> Law:
    """Fit how a metric grows with the number of ranks, and return its complexity class and
    exponent. `by_size` has one or several values for each number of ranks; `series` names the runs.
    """
    sizes = sorted(by_size)
    growth = fit_growth(sizes, [by_size[n] for n in sizes])
    if not growth.fits and not unit and sizes and sizes[0] > 2:
        # A count of all ranks but one, such as a server's clients, fits no term at small sizes.
        of_others = fit_growth([n - 1 for n in sizes], [by_size[n] for n in sizes])
        growth = of_others if of_others.fits else growth
    exponent = growth.exponent
    return Law(
        of=series,
        metric=metric,
        # The best fit comes first. If nothing fits, `answer` gives the reason.
        law=growth.fits[0].law if growth.fits else growth.answer,
        laws=[fit.law for fit in growth.fits],
        exponent=None if exponent is None else exponent.value,
        low=None if exponent is None else exponent.low,
        high=None if exponent is None else exponent.high,
        unit=unit,
        sizes=sizes,
        values=[median(by_size[n]) for n in sizes],
    )
