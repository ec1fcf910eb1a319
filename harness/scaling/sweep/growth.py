"""Summarizes the growth of one metric, for JSON results and for reports."""

from collections.abc import Mapping, Sequence
from statistics import median

from emucoll.harness.results.analysis.growth import CONSTANT, TERMS, fit_growth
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


def format_growth(fit: Law) -> str:
    """Return the complexities that fit a metric. Of more than two, only the slowest and the fastest
    are named. A metric that shows no growth is called constant, though slow growth may hide in it.
    """
    # `laws` are all complexity classes that fit. `law` is the best, or the reason why none fits.
    if fit.law == CONSTANT:
        return fit.law
    if len(fit.laws) <= 2:
        return " or ".join(fit.laws) or fit.law
    # TERMS lists the classes from the slowest growth to the fastest.
    slowest, *_, fastest = sorted(fit.laws, key=list(TERMS).index)
    return f"{slowest} to {fastest}"
