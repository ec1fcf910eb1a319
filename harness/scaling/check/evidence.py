"""All that a check's verdict may depend on, as plain data: the results of runs, and the change."""

from typing import Literal, NamedTuple, TypeAlias

import msgspec

from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.schema import Baseline
from emucoll.harness.scaling.check.spec import CheckSpec, Run
from emucoll.harness.scaling.profile.schema import ProfileResult

Side: TypeAlias = Literal["base", "candidate"]
BOTH_SIDES: tuple[Side, ...] = ("base", "candidate")
Command: TypeAlias = Run | tuple[str, ...]
"""A run, or the command line of a profile."""


class Request(NamedTuple):
    """Commands that these sides are to run once more, all at the same time."""

    label: str
    commands: tuple[Command, ...]
    sides: tuple[Side, ...]
    progress: float = 0.0
    """About the share of the check that is done afterwards, or 0 if that cannot be foreseen."""
    accepts_kept: bool = False
    """Whether a result that the base has had in an earlier check will do."""


class Observation(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one command on one side."""

    side: Side
    label: str
    command: Command
    result: RunResult | ProfileResult
    seconds: float
    is_kept: bool = False
    """True if it comes from an earlier check."""
    files_missing_in_base: tuple[str, ...] = ()
    """Those of the run's cluster, plan, groups and script files that the base lacks."""


class UnreachedLine(NamedTuple):
    """A changed statement that a condition on the size or the rank has kept from running."""

    location: str
    condition: str
    """The source of that condition."""
    condition_location: str
    only_reports_error: bool
    is_behind_threshold: bool
    """Whether the condition compares with a number that is too large to be a sanity check."""
    nearby_sizes: tuple[int, ...]
    """The sizes at and beside the numbers in the condition."""


class ChangeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What the change is, and how much of it the candidate's runs have met. Lines are given as
    `file:line`.
    """

    reach: Literal["none", "not-executed", "executed"]
    """With `none`, only prose and tests have changed, which the job neither uses nor names. With
    `not-executed`, Python has changed too, but no block with a difference has been entered.
    Whatever emucoll cannot follow, such as a configuration, counts as `executed`.
    """
    lines: frozenset[str]
    """All lines of the changed statements."""
    removes_code: bool
    unreached: list[UnreachedLine]
    loop_not_run: str | None
    """A changed line that would communicate for each rank of the job, but never has."""
    boundary_sizes: list[int]
    """The sizes at which changed arithmetic on the size or the rank comes out even, ascending."""
    unbuilt_sources: list[str] = []
    """Changed files that generated code may come from, of which both sides ran the same build."""
    only_renames: bool = False
    """True if both sides execute the same code, apart from its names and its layout."""
    runs_only_driver: bool = False
    """True if both sides ran one uncommitted driver, and that has imported nothing in git."""


class CheckEvidence(msgspec.Struct, kw_only=True):
    """What a check knows so far."""

    spec: CheckSpec
    profile_options: list[tuple[str, ...]]
    """For each of the spec's runs, the options that profile the user's code, if it has any."""
    cores: int
    base_name: str | None = None
    change: ChangeFacts | None = None
    """It is None unless a revision runs as the base."""
    baseline: Baseline | None = None
    force: bool = False
    """Whether measured values are compared with those of the baseline."""
    observations: list[Observation] = []
    is_out_of_time: bool = False

    @property
    def sides(self) -> tuple[Side, ...]:
        """The sides that can run."""
        return ("candidate",) if self.change is None else BOTH_SIDES

    def observed(self, side: Side, command: Command) -> list[Observation]:
        """Return each time that a side has run a command. A new result replaces a kept one."""
        found = [seen for seen in self.observations if (seen.side, seen.command) == (side, command)]
        return [seen for seen in found if not seen.is_kept] or found

    def results(self, side: Side, run: Run) -> list[RunResult]:
        """Return the results of a run on one side."""
        results = (seen.result for seen in self.observed(side, run))
        return [result for result in results if isinstance(result, RunResult)]
