"""Gives an estimate the phases that a plain simulation of the same job has. This module is pure."""

from collections.abc import Mapping

import numpy as np

from emucoll.harness.results.phases import AFTER_LAST, WAIT_FOR_LAST
from emucoll.harness.runtime.simulation.tasks import Times
from emucoll.harness.scaling.estimate.conclude import STAGES, Estimate, Stage
from emucoll.harness.scaling.estimate.projection.uncertainty import (
    Array,
    PhaseFactors,
    exclusive_times,
)
from emucoll.harness.scaling.estimate.size_runs import describe_failure, failure_location
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.harness.scaling.estimate.wording import explain_unfinished
from emucoll.harness.spec.profiles.clusters import Formed
from emucoll.plans.steps import ADDRESSES, REST

_BOOTSTRAP, _ALLGATHER = "bootstrap", "bootstrap.allgather"


def stage_of(phase: str, times: Times) -> Stage:
    """Return the stage that the mean rank waits for in a phase of a formation with an AllGather."""
    if times.allgather_s is None:
        return "formation"
    if phase.startswith(ADDRESSES) or phase.endswith(WAIT_FOR_LAST):
        return "lookup" if times.lookup_s else "allgather"
    return "allgather" if phase.startswith(_ALLGATHER) or phase == REST else "formation"


def sample_stages(times: Times, factors: PhaseFactors) -> dict[Stage, Array]:
    """Return the time of each stage of a formation with an AllGather on each sample."""
    formation_s = times.formation_s or 0.0
    stage_s = formation_s, times.lookup_s, max(0.0, times.total_s - formation_s - times.lookup_s)
    phase_s = {name: s for name, s in exclusive_times(times).items() if name in factors and s > 0}
    sampled = {}
    for stage, seconds in zip(STAGES, stage_s, strict=True):
        names = [name for name in phase_s if stage_of(name, times) == stage] or list(phase_s)
        weights = [phase_s[name] for name in names]
        sampled[stage] = seconds * np.average([factors[name] for name in names], 0, weights)
    return sampled


def times_of(estimate: Estimate) -> Times:
    """Return the times at the target, or why there are none."""
    ladder = estimate.ladder
    if (failed := ladder.failure) is not None and failed.error is not None:
        location = failure_location(failed.error)
        where = f"with {failed.n:,} ranks, it fails{f' at {location}' if location else ''}"
        error = f"{where}. {describe_failure(failed.error)}"
        return Times(0.0, {}, {}, has_failed=True, error=error)
    if not estimate.total.is_supported:
        return Times(0.0, {}, {}, has_failed=True, unfinished=explain_unfinished(estimate))
    largest = ladder.finished()[-1]
    if ladder.has_finished_target:
        return times_of_run(largest)._replace(
            computing_s=estimate.computing_s(), shared=tuple(largest.shared)
        )
    return _extrapolated(estimate, times_of_run(largest))


def times_of_run(run: Trial) -> Times:
    """Return the times of a finished run. Its simulation has left out what the AllGather computes,
    since that follows a list of messages.
    """
    times = run.times
    assert times is not None, "the question needs phases"
    if times.allgather_s is None:
        return times._replace(total_s=run.reached_s)
    computing_s = max(0.0, run.reached_s - times.total_s)
    phase_s = exclusive_times(times)
    phase_s[_last_phase(times)] += computing_s
    return times._replace(
        total_s=run.reached_s,
        phases=_inclusive_times(phase_s, times.within),
        allgather_s=times.allgather_s + computing_s,
    )


def _extrapolated(estimate: Estimate, largest: Times) -> Times:
    """Divide the time of each stage among its phases as the largest run does."""
    ladder, n = estimate.ladder, estimate.ladder.question.target
    phase_s = exclusive_times(largest)
    longest_s = dict(largest.longest_s)
    # Phases are those of the mean rank, which ends before the last one.
    mean_share = min(1.0, sum(phase_s.values()) / largest.total_s) if largest.total_s else 1.0
    for stage in STAGES:
        names = [name for name in phase_s if stage_of(name, largest) == stage]
        factor = estimate.waiting_s(stage) / (sum(phase_s[name] for name in names) or 1.0)
        for name in names:
            phase_s[name] *= mean_share * factor
            longest_s[name] = factor * longest_s.get(name, 0.0)
    if ladder.formation is not None and ladder.formation.times is not None:
        longest_s |= ladder.formation.times.longest_s
    if _BOOTSTRAP in phase_s:  # a program has other phases, which nobody asks for
        phase_s[_BOOTSTRAP] += estimate.computing_s("formation", "lookup")
        phase_s[_last_phase(largest)] += estimate.computing_s("allgather")

    formation_s, lookup_s, allgather_s = (estimate.time_of(stage).value for stage in STAGES)
    formed = None
    if largest.formed is not None:
        share = largest.formed.store_connections / len(largest.formed.ends_s)
        formed = Formed((formation_s,) * n, round(share * n))
    return largest._replace(
        total_s=estimate.total.value,
        phases=_inclusive_times(phase_s, largest.within),
        longest_s=longest_s,
        leads_s=[0.0] * n,
        formation_s=None if largest.formation_s is None else formation_s,
        lookup_s=lookup_s,
        allgather_s=None if largest.allgather_s is None else allgather_s,
        computing_s=estimate.computing_s(),
        formed=formed,
        counts={},
        extrapolated_from=estimate.extrapolated_from,
        unfinished=explain_unfinished(estimate),
    )


def _last_phase(times: Times) -> str:
    """Return the phase that ends the job."""
    candidates = _ALLGATHER + AFTER_LAST, _ALLGATHER
    return next((name for name in candidates if name in times.phases), _BOOTSTRAP)


def _inclusive_times(
    exclusive_s: Mapping[str, float], within: Mapping[str, str | None]
) -> dict[str, float]:
    phases = dict(exclusive_s)
    for name, seconds in exclusive_s.items():
        outer = within[name]
        while outer is not None:
            phases[outer] += seconds
            outer = within[outer]
    return phases
