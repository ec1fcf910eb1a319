"""Describes the growth of one metric in the form that documents have."""

from collections.abc import Mapping, Sequence
from statistics import median

from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.scaling.sweep.schema import Law


def law_of(of: str, metric: str, unit: str, by_size: Mapping[int, Sequence[float]]) -> Law:
    """Return the law by which a metric grows. `by_size` has the values that were measured at each
    number of ranks, one or several; `of` names the runs.
    """
    sizes = sorted(by_size)
    grown = fit_growth(sizes, [by_size[n] for n in sizes])
    exponent = grown.exponent
    return Law(
        of=of,
        metric=metric,
        law=grown.fits[0].law if grown.fits else grown.answer,
        laws=[fit.law for fit in grown.fits],
        exponent=None if exponent is None else exponent.value,
        low=None if exponent is None else exponent.low,
        high=None if exponent is None else exponent.high,
        unit=unit,
        sizes=sizes,
        values=[median(by_size[n]) for n in sizes],
    )
