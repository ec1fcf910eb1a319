"""Runs the target beside the small sizes, and says how that run has ended."""

from contextlib import ExitStack
from typing import Self

from msgspec.structs import replace

from emucoll.harness.formatting import format_duration, format_size
from emucoll.harness.scaling.profile.causes.allowance import Allowance, Expectation
from emucoll.harness.scaling.profile.causes.baseline import SURPRISE_FACTOR
from emucoll.harness.scaling.profile.causes.experiments import Experiments
from emucoll.harness.scaling.profile.causes.sampled.observation import Observation, Status
from emucoll.harness.scaling.profile.causes.sampled.process import (
    START_S,
    SampledRun,
    memory_limit_bytes,
)
from emucoll.harness.scaling.profile.causes.users_lines import location_of
from emucoll.harness.scaling.profile.schema import SizeRun
from emucoll.harness.scaling.profile.size_runs import describe_failure, failed_run
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.sim.causes.trail import Line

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
        location = location_of(busy[-1]) if busy else None
        run = replace(run, outcome="too-slow", location=location, reason=reason)
        run = replace(run, is_expected=is_expected)
    return replace(
        run,
        reached_s=observation.reached_s,
        cpu_s=observation.cpu_s,
        peak_rss_bytes=observation.peak_rss_bytes,
    )


def _was_foreseen(observation: Observation, expected: Expectation) -> bool:
    """Return whether the small sizes explain the time or the memory that a run has used."""
    if observation.ending == "out-of-memory":
        free_bytes = observation.max_bytes - 4 * _MIN_BYTES_PER_RANK * observation.n
        return 2 * expected.own_bytes > free_bytes
    if observation.ending == "stopped" and not expected.is_known:
        return True
    return observation.cpu_s < SURPRISE_FACTOR * (expected.cpu_s + START_S)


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
        else:
            self._run = self.enter_context(SampledRun(spec, spec.target, self._budget_s))
        return self

    def cancel(self, reason: str) -> None:
        """End the run without looking at it."""
        if self._run is not None:
            self._run = None
            self.result = self._not_tried(reason)
            self.close()

    def finish(
        self, experiments: Experiments, expected: Expectation, slow_line: Line | None
    ) -> None:
        """Wait for the run. `slow_line` is a line that a smaller size has shown to be too slow."""
        if self._run is None:
            return
        target = self._spec.target
        allowance = Allowance(self._run.request, expected, is_hopeless=slow_line is not None)

        def should_go_on(cpu_s: float, status: Status) -> bool:
            goes_on = allowance.allows(cpu_s, status)
            stage = ": ".join(filter(None, [f"simulating {target:,} ranks", status.places]))
            # This run fills the second half of the progress bar.
            experiments.report(stage, (1 + allowance.share_done) / 2)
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

        # Add what the run itself cannot know: why it was stopped, and what was slow before.
        if allowance.reason is not None:
            stopped = f"emucoll stopped it after {format_duration(observation.cpu_s)} of CPU time."
            self.result = replace(self.result, reason=f"{stopped} {allowance.reason}")
        if slow_line is not None:
            # `slow_line` may be just the line with most calls, so prefer one that was seen stuck.
            line = observation.busy[-1] if observation.is_stuck_computing else slow_line
            self.result = replace(self.result, location=location_of(line), is_expected=False)
