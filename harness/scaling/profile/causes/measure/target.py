"""Says how the runs of a profile have ended, and why the target was not run."""

import linecache
from collections import defaultdict

from msgspec.structs import replace

from emucoll.collectives.dry_run import MAX_MESSAGES
from emucoll.errors import RAISE_MEMORY_LIMIT
from emucoll.guard import MAX_CPU_S, memory_limit_bytes
from emucoll.harness.formatting import format_duration, format_size
from emucoll.harness.scaling.profile.causes.measure.ladder import Ladder
from emucoll.harness.scaling.profile.causes.measure.observation import Observation
from emucoll.harness.scaling.profile.causes.measure.prediction import Need
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.schema import SizeRun
from emucoll.harness.scaling.profile.size_runs import describe_failure, failed_run
from emucoll.harness.scaling.profile.spec import ProfileSpec

_SMALLER_TARGET = "Try a smaller --target."


def describe_run(observation: Observation, is_expected: bool = True) -> SizeRun:
    """Return how a sampled run has ended."""
    n, error, busy = observation.n, observation.error, observation.busy
    run = SizeRun(n=n, outcome="finished")
    if observation.ending == "failed" and error is not None:
        run = failed_run(n, error)
    elif observation.ending != "finished":
        reason = f"emucoll stopped it after {format_duration(observation.cpu_s)} of CPU time."
        if observation.ending == "out-of-memory":
            reason = (
                f"It needs more than the {format_size(observation.max_bytes)} of memory that "
                "emucoll may use on this machine."
            )
        elif error is not None:
            reason = describe_failure(error)
        # The memory of messages that are under way belongs to no line.
        is_in_emucoll = observation.ending == "out-of-memory" and not observation.computes_at(busy)
        location = location_of(busy[-1]) if busy and not is_in_emucoll else None
        run = replace(run, outcome="too-slow", location=location, reason=reason)
        run = replace(run, is_expected=is_expected)
    computing_s: dict[str, float] = defaultdict(float)
    for busiest in observation.busiest_ranks:
        line = busiest.stack[-1]
        computing_s[linecache.getline(line.file, line.number).strip()] += busiest.all_ranks_s
    return replace(
        run,
        reached_s=observation.reached_s,
        counts=observation.counts,
        sends=observation.sends,
        computing_s=dict(computing_s),
        allgather_s=observation.allgather_s,
        allgather_at_once_s=observation.allgather_at_once_s,
        store_content=observation.store_content,
        cpu_s=observation.cpu_s,
        peak_rss_bytes=observation.peak_rss_bytes,
    )


def describe_target(spec: ProfileSpec, ladder: Ladder, was_interrupted: bool) -> SizeRun:
    """Return how the run of the target has ended, or why there was none."""
    need, run = ladder.need(spec.target), ladder.at_target
    if run is not None:
        ended = describe_run(run, is_expected=not ladder.is_surprise(run))
        if ended.outcome != "too-slow":
            return ended
        if run.ending == "out-of-memory":
            return replace(ended, remedy=RAISE_MEMORY_LIMIT)
        return replace(ended, remedy=_remedy_for_time(need))
    remedy, stopped = (
        None,
        [run for run in ladder.runs if run.ending in ("stopped", "out-of-memory")],
    )
    if was_interrupted:
        reason = "The profile was interrupted."
    elif not spec.runs_target:
        reason = (
            f"The option {'--max-np' if spec.excludes_target else '-np'} has limited the sizes."
        )
    elif need.size_bytes > (limit_bytes := memory_limit_bytes()):
        reason = (
            f"It would need about {format_size(need.size_bytes)} of memory, but emucoll may use "
            f"only {format_size(limit_bytes)} on this machine."
        )
        remedy = RAISE_MEMORY_LIMIT
    elif need.messages > MAX_MESSAGES:
        reason = (
            f"Its AllGather would send more than the {MAX_MESSAGES:,} messages that emucoll can."
        )
        remedy = _SMALLER_TARGET
    elif stopped and (need.cpu_s <= ladder.budget_s or ladder.is_surprise(stopped[0])):
        reason = f"Not even {stopped[0].n:,} ranks have finished."
        remedy = _SMALLER_TARGET
    else:
        where = "" if need.line is None else f", mostly at {location_of(need.line)}"
        reason = (
            f"That would take about {format_duration(need.cpu_s)} of CPU time{where}, and --budget "
            f"is {ladder.budget_s:g}s."
        )
        remedy = _remedy_for_time(need)
    return SizeRun(n=spec.target, outcome="not-tried", reason=reason, remedy=remedy)


def _remedy_for_time(need: Need) -> str | None:
    """Return what would let a run finish. None stands for `emucoll run`, which has more time."""
    return None if need.cpu_s < MAX_CPU_S else _SMALLER_TARGET
