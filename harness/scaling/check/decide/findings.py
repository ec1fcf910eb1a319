"""What the rules conclude from the evidence, and how they ask for a run that it lacks."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.evidence import CheckEvidence, Command, Request, Side
from emucoll.harness.scaling.check.schema import GateResult, Rule
from emucoll.harness.scaling.check.spec import CheckSpec, Run
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.spec.run import Spec

if TYPE_CHECKING:
    from emucoll.harness.scaling.check.decide.profile_gates import Profiles

SMALL_RUNS_DONE, TARGET_DONE, LARGE_RUNS_DONE = 0.25, 0.8, 0.97
"""About the shares of a check's time that have passed after these stages."""


class MissingRuns(Exception):
    """A rule cannot answer before these runs have been made."""

    def __init__(self, request: Request) -> None:
        self.request = request


@dataclass
class Findings:
    """The conclusions from one state of the evidence. They are made anew after each run."""

    evidence: CheckEvidence
    gates: list[GateResult] = field(default_factory=list)
    records: list[RunRecord] = field(default_factory=list)
    """The small runs that count, and the added ones that have not finished."""
    gaps: list[tuple[Rule, str]] = field(default_factory=list)
    """The rules that make the check inconclusive unless it fails, each with its reason."""
    shortcut: Rule | None = None
    """The rule by which the base was spared some runs."""
    target_run: SizeRun | None = None
    """The candidate's run of the target. Of several, one that is not complete stands for all."""
    base_target_run: SizeRun | None = None
    target_command: str | None = None
    profiles: list[Profiles] = field(default_factory=list)
    profiled: list[Spec] = field(default_factory=list)
    """The largest runs of the candidate's profiles that have finished."""
    unavailable_series: set[str] = field(default_factory=set)
    has_refused_size: bool = False
    """True if the base has failed at one of the small uneven sizes."""
    is_base_too_slow: bool = False
    """True if a large simulation of the base might take hours, as it does before a fix of scale."""
    has_compared: bool = False
    left_out: int = 0
    """The number of comparisons that were left out because the base lacks their metric."""

    # The rest only explains the verdict.
    compared_at_target: list[RunRecord] = field(default_factory=list)
    limits: list[str] = field(default_factory=list)
    skipped_by_reason: dict[str, list[str]] = field(default_factory=dict)
    unpaired_metrics: list[str] = field(default_factory=list)
    """The measured metrics that are not compared, since a baseline's values would mislead."""
    missing_in_base: list[str] = field(default_factory=list)
    timing_dependent: list[str] = field(default_factory=list)
    """The operations and lines whose counts are left out, in whole or in part."""

    @property
    def spec(self) -> CheckSpec:
        """The runs and the gates of the check."""
        return self.evidence.spec

    @property
    def has_failed(self) -> bool:
        """True if a run of the candidate or a gate has failed."""
        has_crashed = any(record.failure for record in self.records)
        return has_crashed or any(gate.verdict == "fail" for gate in self.gates)

    @property
    def is_settled(self) -> bool:
        """True if no further run is worth its time. A check file gets all its gates judged."""
        return self.spec.has_default_gates and self.has_failed

    @property
    def needs_no_comparison(self) -> bool:
        """True if no changed statement has run, so that the base would do the same."""
        change = self.evidence.change
        return self.spec.has_default_gates and change is not None and change.reach != "executed"

    @property
    def has_finished_target(self) -> bool:
        """True if the candidate has finished all its runs of the target."""
        return self.target_run is not None and self.target_run.is_finished

    def profile_options(self, record: RunRecord) -> tuple[str, ...]:
        """Return the options that profile the code of a small run, if it has lines of its own."""
        stopped = (each.undecided.error for each in self.records if each.undecided is not None)
        if any(error and error.copied_because for error in stopped):
            return ()  # the few ranks that fit into the memory are no basis for a projection
        return self.evidence.profile_options[self.spec.runs.index(record.run)]

    def finished_runs(self) -> list[Spec]:
        """Return the runs that the candidate has finished."""
        commands = (
            seen.command
            for seen in self.evidence.observations
            if seen.side == "candidate" and seen.result.ok
        )
        return [run.spec for run in commands if isinstance(run, Run)] + self.profiled

    def warning(self, side: Side, code: str) -> str | None:
        """Return the text of a warning that one of a side's runs has given."""
        for seen in self.evidence.observations:
            if seen.side == side and isinstance(seen.result, RunResult):
                for warning in seen.result.warnings:
                    if warning.code == code:
                        return warning.text
        return None

    def require(self, request: Request) -> None:
        """Raise MissingRuns for those of the request's sides that have not run its command."""
        missing = []
        for side in request.sides:
            observed = self.evidence.observed(side, request.commands[0])
            if not observed or (observed[0].is_kept and not request.accepts_kept):
                missing.append(side)
        if missing:
            raise MissingRuns(request._replace(sides=tuple(missing)))

    def require_new_base(self, command: Command, label: str) -> None:
        """Raise MissingRuns if the base's result is a kept one, which may only confirm a pass."""
        self.require(Request(label, (command,), ("base",)))

    def result(self, side: Side, run: Run, label: str) -> RunResult:
        """Return the first result of a run on one side. Raises MissingRuns."""
        self.require(Request(label, (run,), (side,)))
        return self.evidence.results(side, run)[0]

    def profile(self, side: Side, command: Command) -> ProfileResult:
        """Return a profile that `require` has asked for."""
        result = self.evidence.observed(side, command)[0].result
        assert isinstance(result, ProfileResult)
        return result

    def note_target(self, run: SizeRun, base_run: SizeRun | None, command: str) -> None:
        """Record one run of the target. `base_run` is None if the verdict did not need it."""
        if base_run is None:
            base_run = SizeRun(n=run.n, outcome="not-tried", reason="The verdict did not need it.")
        else:
            self.is_base_too_slow |= base_run.outcome in ("too-slow", "not-tried")
        # A run that only the base has finished says most.
        is_worse = run.outcome != "finished" and base_run.outcome == "finished"
        if self.target_run is None or self.target_run.is_finished or is_worse:
            self.target_run, self.base_target_run, self.target_command = run, base_run, command
