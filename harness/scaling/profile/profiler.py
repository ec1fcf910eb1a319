"""What a workload has to provide to be profiled."""

import shlex
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from emucoll.harness.report.model import Block, Statement
from emucoll.harness.scaling.profile.costs import Costs
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress, check_common_options
from emucoll.harness.scaling.profile.tables import profile_tables
from emucoll.harness.scaling.profile.verdict import describe_sizes, describe_total
from emucoll.harness.scaling.profile.wording import name_cost
from emucoll.harness.spec.run import Spec

_OPTIONS_OF_COMMAND = (
    *("program", "script", "until", "library", "real"),
    *("plan", "formation", "allgather", "record_bytes", "ranks_per_host"),
)


class Profiler(ABC):
    """Measures one kind of workload. Only `measure` has to be written.

    The methods after `save` describe a result. They are also called for one that was stored, so
    they may use nothing else.
    """

    limits: ClassVar[str | None] = None
    """What such a profile cannot show."""

    def __init__(self, result: ProfileResult) -> None:
        self.result = result

    @property
    def spec(self) -> ProfileSpec:
        """The options. After `measure`, they have the sizes and the repeats that were run."""
        assert self.result.spec is not None
        return self.result.spec

    def prepare(self, progress: Progress) -> None:
        """Raise UsageError for a profile that is impossible, before an earlier one is removed."""
        check_common_options(self.spec)

    @abstractmethod
    def measure(self, progress: Progress) -> Costs:
        """Run the workload, and return its costs. Warnings and facts about the runs go into
        `result`. Raises UsageError, HarnessError, RunFailed.
        """

    def uneven_runs(self) -> list[Spec]:
        """Return runs of sizes that leave a remainder, which only test whether the code works."""
        return []

    def save(self) -> None:  # noqa: B027
        """Write further files, once the result is complete."""

    def name(self, finding: Finding) -> str:
        """Return what a finding is about, as a noun with its attributes."""
        return name_cost(finding)

    def describe_runs(self) -> list[Statement]:
        """Return the end of the verdict: the job's total time, and what was run."""
        ran = f"emucoll ran {self.spec.label} at {describe_sizes(self.spec)}."
        return [describe_total(self.result, self.spec), Statement("ran", ran)]

    def target_command(self) -> str:
        """Return the command that runs the target."""
        spec = self.spec
        words = ["emucoll", "run", "-np", str(spec.target)]
        for name in _OPTIONS_OF_COMMAND:
            if (value := getattr(spec, name)) is not None:
                words += [f"--{name.replace('_', '-')}", str(value)]
        for fault in spec.inject:
            words += ["--inject", str(fault)]
        return shlex.join([*words, *self._target_options()])

    def _target_options(self) -> list[str]:
        """Return the options of that command which not all workloads have."""
        return []

    def tables(self) -> Sequence[Block]:
        """Return the tables of the findings and the figures."""
        return profile_tables(self.result, self.spec)
