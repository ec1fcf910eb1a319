"""Writes what a library was seen to do as a plan file (`--save-plan`)."""

from emucoll.errors import UsageError
from emucoll.harness.results.analysis.growth import CONSTANT
from emucoll.harness.results.analysis.growth_terms import LINEAR, QUADRATIC, fit_terms
from emucoll.harness.scaling.profile.library.measure import Runs
from emucoll.harness.scaling.profile.library.prediction import Series, timer_series
from emucoll.harness.spec.plan_file import Curve, LibraryPlan, describe_library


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
        timers={name: _curve(series) for name, series in timers.items()},
        sizes=runs,
        cpu_model=cpu_model or "unknown",
    )


def _curve(series: Series) -> Curve:
    fit = fit_terms(series.by_size, series.quantum, series.systematic_error, [QUADRATIC])
    factors = fit.best.factors
    return Curve(
        constant_s=factors.get(CONSTANT, 0.0),
        linear_s=factors.get(LINEAR, 0.0),
        quadratic_s=factors.get(QUADRATIC, 0.0),
    )
