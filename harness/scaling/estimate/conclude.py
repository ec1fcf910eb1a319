"""Turns the trials of a question into its answer. This module is pure."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias

from emucoll.harness.results.analysis.curves import Amount, add_up
from emucoll.harness.scaling.estimate.breakdown import TIMING_ERROR, Breakdown, Impact, break_down
from emucoll.harness.scaling.estimate.ladder import Ladder
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.recording.calls import (
    COMPUTE,
    CONNECT_PEERS,
    EXCHANGE,
    LOOK_UP,
    OWN_LOOKUP,
    SCHEDULE,
    Kind,
)
from emucoll.harness.scaling.estimate.recording.causes import Part
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.harness.spec.run import Spec
from emucoll.loading import is_path

Stage: TypeAlias = Literal["formation", "lookup", "allgather"]
"""The parts of a design, which follow each other. All of a program counts as the first."""
STAGES: tuple[Stage, ...] = ("formation", "lookup", "allgather")
_STAGE_OF_OPERATION: dict[str, Stage] = {
    **dict.fromkeys((LOOK_UP, OWN_LOOKUP), "lookup"),
    **dict.fromkeys((EXCHANGE, CONNECT_PEERS, SCHEDULE), "allgather"),
}


class PathTime(NamedTuple):
    """A part of the target's critical path, and what it is spent on."""

    stage: Stage
    operation: str
    kind: Kind
    seconds: float


@dataclass(frozen=True)
class Estimate:
    """How long a design takes at the target, and what that rests on."""

    ladder: Ladder
    """What was run."""
    breakdown: Breakdown
    """The time by line."""

    @property
    def total(self) -> Amount:
        """The time until the last rank has finished. Unless it is supported, it is no answer."""
        return self.breakdown.total

    @property
    def extrapolated_from(self) -> tuple[int, ...]:
        """The sizes that have finished, unless the target is one of them."""
        if self.ladder.has_finished_target:
            return ()
        return tuple(run.n for run in self.ladder.finished())

    def computing_s(self, *stages: Stage) -> float:
        """Return how long the job waits for the user's computation, by default in all stages."""
        return sum(time.seconds for time in self.path(*stages) if time.kind == "computation")

    def waiting_s(self, *stages: Stage) -> float:
        """Return the rest of the time, which is that of messages, servers and sleeps."""
        return sum(time.seconds for time in self.path(*stages) if time.kind != "computation")

    def path(self, *stages: Stage) -> Iterator[PathTime]:
        """Yield the parts of the total in some stages, by default in all."""
        for impact in self.breakdown.impacts:
            yield from (time for time in self._parts(impact) if time.stage in (stages or STAGES))

    def time_of(self, stage: Stage) -> Amount:
        """Return the time of a stage, with the errors of its fits and its measurements."""
        amounts = []
        for impact in self.breakdown.impacts:
            seconds = sum(time.seconds for time in self._parts(impact) if time.stage == stage)
            # The target's own computation was measured only once.
            is_measured = self.ladder.has_finished_target and impact.cause.activity == "computation"
            amounts.append((TIMING_ERROR if is_measured else impact.time).scaled_to(seconds))
        return add_up(amounts)

    def _parts(self, impact: Impact) -> Iterator[PathTime]:
        seen, (line, operation) = impact.seen, impact.cause.site
        for part in seen.parts if seen.seconds else ():
            function = (*part.callers, line)[0].function
            stage = _stage_of(self.ladder.question.run, operation, function)
            yield PathTime(stage, operation, part.kind, _seconds_at_target(part, impact))


def conclude(question: Question, trials: Sequence[Trial]) -> Estimate:
    """Return what some trials support."""
    ladder = Ladder(question, trials)
    if not ladder.finished():
        return Estimate(ladder, Breakdown([], Amount(0.0, 0.0, 0.0, is_supported=False)))
    surprise = next(filter(ladder.is_surprise, ladder.runs), None)
    evidence = [*ladder.runs, *ladder.timings, *filter(None, [ladder.formation])]
    return Estimate(ladder, break_down(evidence, question.target, surprise))


def _seconds_at_target(part: Part, impact: Impact) -> float:
    return impact.time.value * part.seconds / impact.seen.seconds


def _stage_of(run: Spec, operation: str, outermost_function: str) -> Stage:
    if operation in _STAGE_OF_OPERATION:
        return _STAGE_OF_OPERATION[operation]
    name = outermost_function.rpartition(".")[2]
    if name == OWN_LOOKUP:
        return "lookup"
    is_before_allgather = name in ("form", "<module>") or not is_path(run.allgather or "")
    return "allgather" if operation == COMPUTE and not is_before_allgather else "formation"
