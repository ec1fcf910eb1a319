"""Runs a job again without its bottleneck, to show what removing that would save."""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.harness.runtime.ranks.state import DOWNTIME, START_SKEW
from emucoll.harness.scaling.estimate.child.process import run_trial
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.recording.calls import STEPS_OF_EMUCOLL
from emucoll.harness.scaling.estimate.recording.causes import Cause, CauseTime
from emucoll.harness.scaling.estimate.trial import Request, Trial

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
    whole: Trial
    without: Trial


def _can_remove(time: CauseTime) -> bool:
    site, activity = time.cause
    # Polls that take no time would never end.
    return not (site.operation in _FIXED_OPERATIONS or activity == "backlog" or time.is_polling)


def run_without(
    question: Question, runs: Sequence[Trial], times: Sequence[CauseTime]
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
    request = Request(
        n=whole.n,
        max_cpu_s=2 * max(question.start_s, whole.start_s) + _SLOWDOWN * whole.running_s,
        executed_statements=frozenset(whole.executed_statements),
    )
    if whole.uncharged_lines:
        whole = run_trial(question, request)
    if not whole.is_finished or whole.seconds_of(cause) <= _MIN_SHARE * whole.reached_s:
        return None
    without = run_trial(question, replace(request, without=cause.site))
    return Removal(cause, whole, without) if without.is_finished else None
