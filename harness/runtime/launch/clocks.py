"""Brings the times of several hosts onto the controller's clock. This module is pure.

A host's clock is read between the two ends of a round trip, so its offset is known to half of that
trip. It is measured before and after the run, and half of the difference is uncertain, too.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.rpc import messages


class Offset(NamedTuple):
    """The seconds by which a host's two clocks are ahead of the controller's monotonic one."""

    monotonic_s: float
    time_of_day_s: float
    uncertainty_s: float


def combine(before: Offset, after: Offset) -> Offset:
    """Average the offsets measured before and after a run. Their drift adds to the uncertainty."""
    drift_s = abs(after.monotonic_s - before.monotonic_s)
    return Offset(
        (before.monotonic_s + after.monotonic_s) / 2,
        (before.time_of_day_s + after.time_of_day_s) / 2,
        max(before.uncertainty_s, after.uncertainty_s) + drift_s / 2,
    )


def align(outcome: Outcome, offsets: Mapping[str, Offset]) -> None:
    """Put the times in a completed run's `outcome` on one clock. `offsets` has the offset of each
    process's clock from the controller's.

    Each worker has counted durations from its own start. Afterwards they count from the start of
    the earliest worker, and timestamps are those of the controller's clock.
    """
    began = {
        name: report.began - offsets[name].monotonic_s for name, report in outcome.finished.items()
    }
    earliest = min(began.values())
    start_lag_s = {name: began_at - earliest for name, began_at in began.items()}
    outcome.formation_s = max(
        seconds + start_lag_s[name] for name, seconds in outcome.formed_s.items()
    )
    for name, report in outcome.finished.items():
        outcome.finished[name] = replace(
            _shift_recording(report, offsets[name]),
            started_at=report.started_at - offsets[name].time_of_day_s,
            total_s=report.total_s + start_lag_s[name],
            gathers=[_delay_gather(gather, start_lag_s[name]) for gather in report.gathers],
            groups=[_delay_groups(kind, start_lag_s[name]) for kind in report.groups],
        )
    for name, server_report in outcome.servers.items():
        outcome.servers[name] = _shift_recording(server_report, offsets[name])


def _delay_groups(groups: messages.GroupResults, late_s: float) -> messages.GroupResults:
    """Return the report of a kind of groups with its times `late_s` later."""
    stages_s = [(began + late_s, ended + late_s) for began, ended in groups.stages_s]
    return replace(groups, stages_s=stages_s)


def _delay_gather(gather: messages.AllGatherResults, late_s: float) -> messages.AllGatherResults:
    """Return the report of an AllGather with its times `late_s` later."""
    if gather.began_s is None:  # no rank of this worker took part
        return gather
    return replace(gather, began_s=gather.began_s + late_s, ended_s=gather.ended_s + late_s)


def _shift_recording[Report: (messages.Finished, messages.ServerReport)](
    report: Report, offset: Offset
) -> Report:
    """Return a report whose spans and samples are on the controller's clock."""
    spans, series = report.spans, dict(report.series)
    if spans is not None:
        # The times at which the spans begin and end are packed as arrays of float64.
        begins, ends = (
            np.frombuffer(packed) - offset.monotonic_s for packed in (spans.begins, spans.ends)
        )
        spans = replace(
            spans,
            began=spans.began - offset.monotonic_s,
            begins=begins.tobytes(),
            ends=ends.tobytes(),
        )
    if "t" in series:  # the time of day of each sample
        series["t"] = [time_s - offset.time_of_day_s for time_s in series["t"]]
    return replace(report, spans=spans, series=series)


def round_up_resolution_s(uncertainty_s: float) -> float:
    """Return the least of 1, 2, 5, 10, 20 … µs that is not below the uncertainty, in seconds."""
    power = math.floor(math.log10(max(uncertainty_s, 1e-6)))
    # Parsing "5e-6" gives the float nearest to it, which 5 * 10**-6 does not.
    steps = (float(f"{digit}e{power}") for digit in (1, 2, 5, 10))
    return next(step for step in steps if step >= uncertainty_s)


def coarsen(result: RunResult, resolution_s: float) -> None:
    """Round the wall times of a completed run to multiples of `resolution_s`. The phases still add
    up, and the run and its stages keep at least one step, since rates are calculated from them.
    """

    def rounded(seconds: float | None, min_steps: int = 0) -> float | None:
        """Round to a multiple of the resolution, at least `min_steps` times it; 0 and None stay."""
        if not seconds:
            return seconds
        steps = max(min_steps, round(seconds / resolution_s))
        return round(steps * resolution_s, 9)  # drops floating-point noise

    times = ("mean_s", "p50_s", "p99_s", "max_s")
    result.phases = [
        replace(phase, **{name: rounded(getattr(phase, name)) for name in times})
        for phase in result.phases
    ]
    # Nested phases are left out of the total, since their time is part of their parent's.
    top_level = [phase for phase in result.phases if phase.within is None]
    result.mean_total_s = rounded(sum(phase.mean_s or 0.0 for phase in top_level))
    result.total_s, result.resolution_s = rounded(result.total_s, min_steps=1), resolution_s
    if result.formation is not None:
        formation_s = rounded(result.formation.seconds, min_steps=1)
        result.formation = replace(result.formation, seconds=formation_s)
    result.allgathers = [
        replace(gather, seconds=rounded(gather.seconds, min_steps=1))
        for gather in result.allgathers
    ]
    result.groups = [
        replace(kind, seconds=rounded(kind.seconds, min_steps=1)) for kind in result.groups
    ]
