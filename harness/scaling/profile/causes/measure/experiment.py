"""Runs a job again without its bottleneck, to show what removing that would save."""

from collections.abc import Sequence
from typing import NamedTuple

from emucoll.harness.runtime.ranks.state import DOWNTIME, START_SKEW
from emucoll.harness.scaling.profile.causes.measure.calls import STEPS_OF_EMUCOLL
from emucoll.harness.scaling.profile.causes.measure.ladder import observe_sampled
from emucoll.harness.scaling.profile.causes.measure.observation import Observation
from emucoll.harness.scaling.profile.causes.measure.path_times import Cause, CauseTime
from emucoll.harness.scaling.profile.causes.measure.sampled.process import START_S
from emucoll.harness.scaling.profile.spec import ProfileSpec

_MAX_RUN_S = 3.0
"""The CPU time of the largest job that is repeated."""
_MIN_SHARE = 0.1
"""The share of that job's time below which removing a cost would show nothing."""
_SLOWDOWN = 4
"""The requests of that job are encoded and parsed, which an ordinary run avoids."""
_FIXED_OPERATIONS = (*STEPS_OF_EMUCOLL, START_SKEW, DOWNTIME)


class Removal(NamedTuple):
    """Two runs of the same size."""

    cause: Cause
    whole: Observation
    without: Observation


def _can_remove(time: CauseTime) -> bool:
    site, activity = time.cause
    # Polls that take no time would never end.
    return not (site.operation in _FIXED_OPERATIONS or activity == "backlog" or time.is_polling)


def run_without(
    spec: ProfileSpec, runs: Sequence[Observation], times: Sequence[CauseTime]
) -> Removal | None:
    """Return the largest quick one of these runs, and the same without the first of the causes that
    can be removed. Changed times may break what the code rightly assumes, so a failure there is not
    its own.
    """
    cause = next((time.cause for time in times if _can_remove(time)), None)
    quick = [run for run in runs if run.kind == "sampled" and run.running_s < _MAX_RUN_S]
    if cause is None or not quick:
        return None
    whole = quick[-1]
    if whole.seconds_of(cause) < _MIN_SHARE * whole.reached_s:
        return None
    max_cpu_s = 2 * START_S + _SLOWDOWN * whole.running_s
    without = observe_sampled(spec, whole.n, max_cpu_s, lambda *_: None, without=cause.site)
    return Removal(cause, whole, without) if without.is_finished else None
