"""Defines emucoll.report/1: what a report shows, and what it could not show."""

from typing import ClassVar

import msgspec

from emucoll.harness.report.model import Missing
from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.profile.schema import PathSegment


class ReportResult(Document, kw_only=True, tag="emucoll.report/1"):
    """The result of `emucoll report`. `kind` and `spec` are null, because nothing was run."""

    schema: ClassVar[str] = "emucoll.report/1"

    of: str | None = None
    """The schema of the result that the report is about."""
    file: str | None = None
    bytes: int | None = None
    sections: list[str] = msgspec.field(default_factory=list)
    """The names of the sections that are shown, in the page's order."""
    missing: list[Missing] = msgspec.field(default_factory=list)
    beside: list[str] = msgspec.field(default_factory=list)
    """The files written beside the report: a flame graph and a speedscope file for each role."""
    critical_path: list[PathSegment] = msgspec.field(default_factory=list)
    """The chain of ranks and servers that all others waited for, in a run or at a profile's
    target.
    """
