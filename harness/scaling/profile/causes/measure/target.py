"""Runs the target beside the small sizes, and says how that run has ended."""

import linecache
from collections import defaultdict
from contextlib import ExitStack
from typing import Self

from msgspec.structs import replace

from emucoll.errors import RAISE_MEMORY_LIMIT, SHARE_TABLES
from emucoll.guard import MAX_CPU_S, memory_limit_bytes
from emucoll.harness.formatting import format_duration, format_size
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.scaling.profile.causes.measure.allowance import Allowance, Expectation
from emucoll.harness.scaling.profile.causes.measure.baseline import SURPRISE_FACTOR
from emucoll.harness.scaling.profile.causes.measure.experiments import Experiments
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import Observation, Status
from emucoll.harness.scaling.profile.causes.measure.sampled.process import (
    START_S,
    SampledRun,
)
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.schema import SizeRun
from emucoll.harness.scaling.profile.size_runs import describe_failure, failed_run
from emucoll.harness.scaling.profile.spec import ProfileSpec

_MIN_BYTES_PER_RANK = 6 * 1024
"""Less than a rank of the smallest program needs, with its connection to the store."""
_REFUSAL_S = 10.0
"""A run that is refused within this CPU time has not really begun."""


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
    statements = sorted(observation.skipping.statements)
    skipped = (f"{short_path(statement.file)}:{statement.line}" for statement in statements)
    return replace(
        run,
        reached_s=observation.reached_s,
        counts=observation.counts,
        computing_s=dict(computing_s),
        allgather_s=observation.allgather_s,
        allgather_at_once_s=observation.allgather_at_once_s,
        store_content=observation.store_content,
        cpu_s=observation.cpu_s,
        peak_rss_bytes=observation.peak_rss_bytes,
        skipped=list(dict.fromkeys(skipped)) if observation.skipping_ranks else [],
        timed_ranks=observation.timed_ranks if observation.skipping_ranks else [],
    )


def _was_foreseen(observation: Observation, expected: Expectation) -> bool:
    """Return whether the small sizes explain the time or the memory that a run has used."""
    if observation.ending == "out-of-memory":
        free_bytes = observation.max_bytes - 4 * _MIN_BYTES_PER_RANK * observation.n
        return 2 * expected.own_bytes > free_bytes
    if observation.error is not None and observation.error.shared_globals:
        return True  # the copies of its modules have taken the time
    if observation.ending == "stopped" and not expected.is_known:
        return True
    return observation.cpu_s < SURPRISE_FACTOR * (expected.cpu_s + START_S)


def _remedy(observation: Observation, expected: Expectation) -> str | None:
    """Return what would let a stopped run finish, unless `emucoll run` can do that. It has the same
    limit on memory, and more time.
    """
    is_computing = observation.computes_at(observation.busy)
    if observation.ending == "out-of-memory":
        return f"{SHARE_TABLES} {RAISE_MEMORY_LIMIT}" if is_computing else RAISE_MEMORY_LIMIT
    if max(expected.least_cpu_s, observation.skipped_s) < MAX_CPU_S:
        return None
    return SHARE_TABLES if is_computing else "Try a smaller --target."


class TargetRun(ExitStack):
    """The sampled run of the target, which begins with the `with` block if the profile has one."""

    def __init__(self, spec: ProfileSpec, budget_s: float) -> None:
        super().__init__()
        self._spec, self._budget_s = spec, budget_s
        self._run: SampledRun | None = None
        self.observation: Observation | None = None
        option = "--max-np" if spec.chooses_sizes else "-np"
        self.result = self._not_tried(f"The option {option} has limited the sizes.")

    def _not_tried(self, reason: str) -> SizeRun:
        return SizeRun(n=self._spec.target, outcome="not-tried", reason=reason)

    def __enter__(self) -> Self:
        spec = self._spec
        if not spec.runs_target:
            return self
        needed_bytes, limit_bytes = spec.target * _MIN_BYTES_PER_RANK, memory_limit_bytes()
        if needed_bytes > limit_bytes:
            self.result = self._not_tried(
                f"It needs more than {format_size(needed_bytes)} of memory, but emucoll may use "
                f"only {format_size(limit_bytes)} on this machine."
            )
            self.result = replace(self.result, remedy=RAISE_MEMORY_LIMIT)
        else:
            self._run = self.enter_context(SampledRun(spec, spec.target, self._budget_s))
        return self

    def cancel(self, reason: str) -> None:
        """End the run without looking at it."""
        if self._run is not None:
            self._run = None
            self.result = self._not_tried(reason)
            self.close()

    def finish(self, experiments: Experiments, expected: Expectation) -> None:
        """Wait for the run."""
        if self._run is None:
            return
        target = self._spec.target
        allowance = Allowance(self._run.request, expected)

        def should_go_on(cpu_s: float, status: Status) -> bool:
            goes_on = allowance.allows(cpu_s, status)
            stage = ": ".join(filter(None, [f"simulating {target:,} ranks", status.places]))
            experiments.report(stage, allowance.share_done)
            return goes_on

        observation = self._run.wait(should_go_on)
        if allowance.lacks_memory and observation.ending == "stopped":
            observation = replace(observation, ending="out-of-memory")
        self._run = None
        self.close()
        if observation.ending == "refused" and observation.cpu_s < _REFUSAL_S:
            self.result = self._not_tried(describe_run(observation).reason or "")
            return
        self.observation = observation
        self.result = describe_run(observation, _was_foreseen(observation, expected))
        if self.result.outcome != "too-slow":
            return
        self.result = replace(self.result, remedy=_remedy(observation, expected))
        if allowance.reason is not None:
            stopped = f"emucoll stopped it after {format_duration(observation.cpu_s)} of CPU time."
            self.result = replace(self.result, reason=f"{stopped} {allowance.reason}")
