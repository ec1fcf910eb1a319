"""Projects whether a timeout would expire at the target. This module is pure."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from emucoll.harness.formatting import format_duration
from emucoll.harness.results.analysis.curves import exponent_between
from emucoll.harness.results.analysis.growth import fit_growth
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.results.schema import JobFailure, RunWarning
from emucoll.harness.scaling.estimate.fits import fit_largest
from emucoll.harness.scaling.estimate.recording.users_lines import Line, location_of
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.harness.scaling.profile.schema import NEAR_TIMEOUT

_SLOWER_CLUSTER = 2.0
"""The factor by which the simulated times may well be too low."""


class LongWait(NamedTuple):
    """A wait that takes more than half of its timeout at the target."""

    line: Line
    warning: RunWarning
    failure: JobFailure | None
    """Is given if the whole range of the wait lies above the timeout."""


def find_long_waits(runs: Sequence[Trial], target: int, total_s: float) -> Iterator[LongWait]:
    """Compare the fitted wait of each line with its timeout, which some programs compute from the
    size. `runs` have finished, and are in ascending order. `total_s` is the time of the whole job,
    which rests on more evidence than a fit of one wait.
    """
    runs = [run for run in runs if run.waits]
    for line in dict.fromkeys(wait.line for run in runs[-1:] for wait in run.waits):
        waits = {run.n: wait for run in runs for wait in run.waits if wait.line == line}
        growth = fit_largest({n: wait.seconds for n, wait in waits.items()}, target, False)
        # Rounding errors would spoil an exact fit. Its upper bound avoids false alarms.
        lengths_s = {n: round(wait.timeout_s, 6) for n, wait in waits.items()}
        timeout_s = fit_growth(lengths_s, None, target).estimate(target).high
        low_s, seconds, _, is_supported = growth.estimate(target)
        if not is_supported:
            low_s = seconds = _least_s({n: wait.seconds for n, wait in waits.items()}, target)
        seconds, would_fail = min(seconds, total_s), low_s > timeout_s
        if _SLOWER_CLUSTER * seconds <= timeout_s and not would_fail:
            continue
        location = location_of(line)
        risk = (
            "may fail there, but the projection is too uncertain to be sure"
            if seconds > timeout_s
            else "would fail there on a cluster that is slower than the simulated one"
        )
        text = (
            f"With {target:,} ranks, a wait at {location} takes {format_duration(seconds)} "
            f"(projected), and its timeout is {format_duration(timeout_s)}. The job {risk}."
        )
        what = f"A rank waits for longer than its timeout of {format_duration(timeout_s)}."
        failure = JobFailure(what=what, location=location, is_projected=True)
        warning = RunWarning(code=NEAR_TIMEOUT, text=text)
        yield LongWait(line, warning, failure if would_fail else None)


def _least_s(seconds: Mapping[int, float], target: int) -> float:
    """Return the least time at the target, if the growth has sped up over the last sizes."""
    sizes = [n for n in sorted(seconds) if seconds[n]][-MIN_POINTS:]
    if len(sizes) < MIN_POINTS:
        return 0.0
    powers = [exponent_between(a, seconds[a], b, seconds[b]) for a, b in pairwise(sizes)]
    if powers != sorted(powers):
        return 0.0
    return seconds[sizes[-1]] * float((target / sizes[-1]) ** powers[0])
