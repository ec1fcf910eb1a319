"""Turns sampled runs into records, each of which has the time of one line at one size."""

import linecache
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from emucoll.harness.scaling.profile.causes.measure.baseline import Baseline
from emucoll.harness.scaling.profile.causes.measure.computation import Computation
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    Observation,
    Stack,
    is_retried,
)
from emucoll.harness.scaling.profile.causes.measure.traced_run import CONNECT
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.sim.causes.network import COMPUTE
from emucoll.sim.causes.trail import Line

SURPRISING_SHARE = 0.1
"""The share of the total time by which a line has to differ from the model to refute it. The
samples give a line some of its neighbours' time.
"""
_UNKNOWN_OPERATION = "wait"


class Activity(NamedTuple):
    """Computing or waiting at one line. All cheap lines of a loop count as one."""

    line: Line
    is_computation: bool


@dataclass(frozen=True, kw_only=True)
class LineTime:
    """What one run has shown about one activity."""

    stack: Stack
    """The call stack with most of its time."""
    seconds: float = 0.0
    """Its part of the job's time."""
    rank_s: float = 0.0
    """The computation of the busiest rank, whether or not the job had to wait for it."""
    only_rank: int | None = None
    """That rank, if it has done nearly all of the computation."""
    operation: str = COMPUTE
    requests: int = 0
    is_retried: bool = False
    is_new: bool = False
    """Whether no small job has run the line."""
    is_new_race: bool = False
    """Whether it is a `compare_set` that often fails, although it does not in the small jobs."""

    @property
    def least_s(self) -> float:
        """The job takes at least so long because of it."""
        return max(self.seconds, self.rank_s)


@dataclass(frozen=True, kw_only=True)
class RunTimes:
    """The records of one run. Those of an unfinished run are lower bounds."""

    n: int
    is_finished: bool
    total_s: float
    lines: Mapping[Activity, LineTime]
    busy: Activity | None = None
    """What an unfinished run was doing when it was stopped."""
    is_expected: bool = True
    """False if it has taken far more of this machine than smaller sizes had predicted."""
    failed_at: str | None = None
    """The line at which the job has failed, as `file:line`."""


class SmallJobs:
    """What the traced jobs know about the lines that larger ones sample."""

    def __init__(self, baseline: Baseline, computations: Sequence[Computation]) -> None:
        self._executed = baseline.executed_lines()
        self._operations = {site.line: site.operation for site in sorted(baseline.sites)[::-1]}
        calls = baseline.largest.program_calls
        self._retried = {call.location for call in calls if is_retried(call)}
        self._loops = {
            line: computation.call.site.line
            for computation in computations
            for line in computation.counts
        }

    def _activity(self, line: Line, is_computation: bool) -> Activity:
        return Activity(self._loops.get(line, line) if is_computation else line, is_computation)

    def read(
        self, run: Observation, is_expected: bool = True, failed_at: str | None = None
    ) -> RunTimes:
        """Return the records of a run."""
        stacks_s: dict[Activity, dict[Stack, float]] = defaultdict(lambda: defaultdict(float))
        for time in run.times:
            stacks_s[self._activity(time.stack[-1], time.is_computation)][time.stack] += (
                time.seconds
            )
        for busiest in sorted(run.busiest_ranks, key=lambda busiest: -busiest.seconds):
            stacks_s[self._activity(busiest.stack[-1], True)].setdefault(busiest.stack, 0.0)
        requesting = {call.location for call in run.calls if call.requests}
        for site_line in self._operations:  # a `set` or a race matters even without a sample
            if location_of(site_line) in requesting:
                stacks_s[Activity(site_line, False)].setdefault((site_line,), 0.0)
        busy = None
        if run.busy and not run.is_finished:
            busy = self._activity(run.busy[-1], self._computes(run, run.busy[-1]))
            stacks_s[busy].setdefault(run.busy, 0.0)
        return RunTimes(
            n=run.n,
            is_finished=run.is_finished,
            total_s=run.reached_s,
            lines={key: self._record(run, key, by_stack) for key, by_stack in stacks_s.items()},
            busy=busy,
            is_expected=is_expected,
            failed_at=failed_at,
        )

    def _record(
        self, run: Observation, activity: Activity, stacks_s: Mapping[Stack, float]
    ) -> LineTime:
        stack = max(stacks_s, key=stacks_s.__getitem__)
        line, seconds = stack[-1], sum(stacks_s.values())
        is_new = (line.file, line.number) not in self._executed and not _begins_function(line)
        if activity.is_computation:
            here = [
                busiest
                for busiest in run.busiest_ranks
                if self._activity(busiest.stack[-1], True) == activity
            ]
            # Other ranks may still come to the line, so only a finished run can single out one.
            alone = (each.rank for each in here if each.is_alone and each.stack[-1] == line)
            return LineTime(
                stack=stack,
                seconds=seconds,
                rank_s=sum(busiest.seconds for busiest in here),
                only_rank=next(alone, None) if run.is_finished else None,
                is_new=is_new,
            )
        calls = [call for call in run.calls if call.location == location_of(line)]
        default = CONNECT if _begins_function(line) else _UNKNOWN_OPERATION
        operation = self._operations.get(line, default)
        if calls:
            operation = max(calls, key=lambda call: call.wait_s).operation
        return LineTime(
            stack=stack,
            seconds=seconds,
            operation=operation,
            requests=sum(call.requests for call in calls),
            is_retried=any(map(is_retried, calls)),
            is_new=is_new,
            is_new_race=self._is_new_race(run, line),
        )

    def _is_new_race(self, run: Observation, line: Line) -> bool:
        """Ranks have to compute between reading and writing to lose a race, and traced ones do
        not.
        """
        location = location_of(line)
        calls = (call for call in run.calls if call.operation == "compare_set")
        is_race = any(call.location == location and is_retried(call) for call in calls)
        return is_race and location not in self._retried

    def _computes(self, run: Observation, line: Line) -> bool:
        """Return whether a line computes, and does not wait."""
        waiting_s = run.seconds_by_line(is_computation=False).get(line, 0.0)
        computing_s = run.seconds_by_line(is_computation=True).get(line, 0.0)
        computing_s += sum(each.seconds for each in run.busiest_ranks if each.stack[-1] == line)
        is_call = any(call.location == location_of(line) for call in run.calls)
        is_call |= line in self._operations
        return computing_s > waiting_s if waiting_s else not is_call


def _begins_function(line: Line) -> bool:
    """A sample at such a line has waited for a connection, with which a program or a server's
    handler begins.
    """
    text = linecache.getline(line.file, line.number).lstrip()
    return text.startswith(("def ", "async def ", "@"))
