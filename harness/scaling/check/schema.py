"""The JSON of `emucoll check`: the result (emucoll.check/1), and the baseline that later checks are
compared with (emucoll.baseline/1).
"""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.results.metrics import Metric
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.check.spec import CheckSpec, GateKind
from emucoll.plans.revisions import FIRST_REVISION

CheckVerdict: TypeAlias = Literal["pass", "fail", "inconclusive"]
"""A gate is inconclusive if noise hides whether it holds, or if there is nothing to compare."""
COMPARISON_GATE = "something is compared with the base"
"""The name of the inconclusive gate that a check gets if it has left out all its comparisons."""


class GateResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one gate for one metric, over runs that differ only in their number of
    ranks.
    """

    name: str
    """The metric and the runs, such as `ranks.messages of tcpstore ring`."""
    kind: GateKind
    verdict: CheckVerdict
    metric: str
    of: str
    """The name of the runs."""
    nranks: int | None = None
    """The number of ranks at which the verdict was decided."""
    base: float | None = None
    candidate: float | None = None
    bound: float | str | None = None
    """The highest value that was allowed; for a law gate, the fastest complexity class."""
    unit: str = ""
    ratio: float | None = None
    """The candidate's value divided by the base's."""
    low: float | None = None
    """The lower end of the ratio's 99 % confidence interval; for measured values only."""
    high: float | None = None
    """The upper end of this interval."""
    pairs: int | None = None
    """The number of measured runs of the candidate, each with one of the base if there is a base.
    """
    note: str | None = None
    output: str | None = None
    """The last lines that a failed `build` command has printed."""
    location: str | None = None
    """If the gate fails for a program, `file:line` of the line that has added most."""


class LoadedFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The repository's modules and libraries that each side has run, relative to its top folder."""

    base: list[str] | None
    """None if no revision was run as the base."""
    candidate: list[str]


class CheckResult(Document, kw_only=True, tag="emucoll.check/1"):
    """The result of a check. `ok` is true if the check could be made; `verdict` is whether the
    gates passed.
    """

    schema: ClassVar[str] = "emucoll.check/1"

    spec: CheckSpec | None = None  # type: ignore[assignment]
    verdict: CheckVerdict | None = None
    gates: list[GateResult] = msgspec.field(default_factory=list)
    """The results of the gates, the failed ones first."""
    left_out: int | None = None
    """The number of comparisons that were left out because the base lacks their metric. The
    warnings name them.
    """
    base: str | None = None
    """What the candidate was compared with: a revision, or a stored baseline."""
    candidate: str | None = None
    loaded: LoadedFiles | None = None
    seconds: float | None = None


class BaselineRun(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The metrics of one run, with one value for each time it was made."""

    words: tuple[str, ...]
    """The run's options on the command line of `emucoll run`."""
    metrics: dict[str, list[Metric]]
    calls: list[list[ProgramCall]] = []
    """A program's calls by line, for each time it was run."""


class Baseline(Document, kw_only=True, tag="emucoll.baseline/1"):
    """The results that `emucoll check --update` stores for later checks that name no base."""

    schema: ClassVar[str] = "emucoll.baseline/1"

    revision: str | None = None
    """The commit that was checked out when the baseline was made."""
    plan_revision: int = FIRST_REVISION
    """The revision of emucoll's plans at that time, with which later checks run them too."""
    compared: list[str] = msgspec.field(default_factory=list)
    """The patterns of the metrics that the baseline was made for. If none of its metrics matches
    one of these patterns, the code did not have such a metric at that time.
    """
    runs: list[BaselineRun] = msgspec.field(default_factory=list)
    libraries: dict[str, str] = msgspec.field(default_factory=dict)
    """The SHA-256 of each real library that was run, by its path in the check file."""
    variables: dict[str, str] = msgspec.field(default_factory=dict)
    """The NCCL_* variables and LD_PRELOAD with which these were run."""
