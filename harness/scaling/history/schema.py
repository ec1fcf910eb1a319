"""The JSON of `emucoll history` (emucoll.history/1): one metric of past runs, over commits."""

from typing import ClassVar

import msgspec

from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.sweep.schema import Commit


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """The value of the metric at one commit. A run that has no commit, or that had uncommitted
    changes, gets an entry of its own.
    """

    commit: Commit | None
    runs: list[str]
    """The ids of the runs."""
    value: float
    """The median over the runs and their repeats."""
    low: float
    """The lowest value."""
    high: float
    """The highest value."""


class Series(msgspec.Struct, frozen=True, kw_only=True):
    """The runs that share their options, their repository and their type of machine."""

    name: str
    """The name of what the ranks ran."""
    nranks: int
    kind: str | None
    """How the times were obtained, which is `measured` or `simulated`."""
    repository: str | None
    machine: str | None
    points: list[Point]
    """The oldest commit comes first."""


class HistoryResult(Document, kw_only=True, tag="emucoll.history/1"):
    """How one metric of your past runs changed from commit to commit."""

    schema: ClassVar[str] = "emucoll.history/1"

    metric: str | None = None
    unit: str = ""
    """The unit of the metric, such as `s` or `B`. It is empty for counts."""
    series: list[Series] = msgspec.field(default_factory=list)
    """One entry for each set of comparable runs. The set with the most recent run comes last."""
    file: str | None = None
    """The HTML page that `--out` wrote."""
