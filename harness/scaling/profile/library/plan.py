"""Writes what a library was seen to do as a plan file (`--save-plan`)."""

from dataclasses import replace

from emucoll.errors import UsageError
from emucoll.harness.results.analysis.curves import LINEAR, ONE, QUADRATIC, Order
from emucoll.harness.results.analysis.growth import fit_sum
from emucoll.harness.scaling.profile.library.measure import Runs
from emucoll.harness.scaling.profile.library.prediction import Series, function_series, timer_series
from emucoll.harness.spec.plan_file import Curve, LibraryPlan, describe_library

_TOLERATED_SHARE = 0.25
"""How much of the functions' quadratic time the timers' own fits may miss."""


def library_plan(runs: Runs, ranks_per_host: int, cpu_model: str | None) -> LibraryPlan:
    """Return the plan of the library that has made these runs. Raises UsageError."""
    library, timers = runs[max(runs)][-1].library, timer_series(runs)
    if not timers or library.channels is None:
        raise UsageError(
            "--save-plan needs the lines `Init timings` and `coll channels` in the library's log. "
            "NCCL writes them from version 2.22 on."
        )
    return describe_library(
        version=library.version,
        digest=library.digest,
        channels=library.channels,
        ranks_per_host=ranks_per_host,
        allgathers=[(gather.record_bytes, gather.two_way) for gather in library.allgathers],
        host_record_bytes=library.largest_direct_bytes,
        timers=_timer_curves(runs, timers),
        sizes=runs,
        cpu_model=cpu_model or "unknown",
    )


def _timer_curves(runs: Runs, timers: dict[str, Series]) -> dict[str, Curve]:
    """Return a curve for each timer. Together they grow as fast as the sampled functions do.

    A timer's noisy socket calls can hide a loop over pairs from its own fit, while the samples of
    the loop's function show it clearly.
    """
    curves = {name: _curve(series) for name, series in timers.items()}
    found_s = sum(
        _curve(series).quadratic_s
        for series in function_series(runs).values()
        if series.growth.order > LINEAR
    )
    missing_s = found_s - sum(curve.quadratic_s for curve in curves.values())
    if missing_s <= _TOLERATED_SHARE * found_s:
        return curves
    # Samples do not say under which timer they were taken. It is the one that bends upwards most.
    name = max(timers, key=lambda name: _curvature(timers[name]) - curves[name].quadratic_s)
    return curves | {name: _curve_with(timers[name], curves[name].quadratic_s + missing_s)}


def _curvature(series: Series) -> float:
    """Return the factor of n² in the parabola through the smallest and the two largest sizes."""
    sizes = sorted(series.by_size)
    low, middle, high = sizes[0], sizes[-2], sizes[-1]
    early = (series.median_at(middle) - series.median_at(low)) / (middle - low)
    late = (series.median_at(high) - series.median_at(middle)) / (high - middle)
    return (late - early) / (high - low)


def _curve_with(series: Series, quadratic_s: float) -> Curve:
    """Return the curve with this factor of n², and with the other terms fitted to what remains."""
    remains = {
        n: [max(0.0, value - quadratic_s * n**2) for value in values]
        for n, values in series.by_size.items()
    }
    slower = _curve(replace(series, by_size=remains), orders=(ONE, LINEAR))
    return Curve(constant_s=slower.constant_s, linear_s=slower.linear_s, quadratic_s=quadratic_s)


def _curve(series: Series, orders: tuple[Order, ...] = (ONE, LINEAR, QUADRATIC)) -> Curve:
    factors = fit_sum(series.by_size, series.noise, orders)
    return Curve(
        constant_s=factors.get(ONE, 0.0),
        linear_s=factors.get(LINEAR, 0.0),
        quadratic_s=factors.get(QUADRATIC, 0.0),
    )
