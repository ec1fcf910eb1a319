"""The JSON of `emucoll history` (emucoll.history/1): one metric of past runs, over commits."""

from typing import ClassVar

import msgspec

from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.sweep.schema import Commit


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """The metric at one commit. With uncommitted changes or without a commit it is that of a single
    `emucoll run`, since two of those may have had different code.
    """

    commit: Commit | None
    runs: list[str]
    """The ids of the runs."""
    value: float
    """The median over the runs and their repeats."""
    low: float
    high: float


class Series(msgspec.Struct, frozen=True, kw_only=True):
    """Runs of one spec and one repository on one kind of machine, the oldest commit first."""

    name: str
    nranks: int
    kind: str | None
    """`measured` or `simulated`."""
    repository: str | None
    machine: str | None
    points: list[Point]


class HistoryResult(Document, kw_only=True, tag="emucoll.history/1"):
    """The result of `emucoll history`."""

    schema: ClassVar[str] = "emucoll.history/1"

    metric: str | None = None
    unit: str = ""
    series: list[Series] = msgspec.field(default_factory=list)
    """The series that was run last comes last."""
    file: str | None = None
    """The page that was written with `--out`."""
