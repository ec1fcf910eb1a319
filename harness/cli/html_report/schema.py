"""Defines emucoll.report/1: what a report shows, and what it could not show."""

from typing import ClassVar

import msgspec

from emucoll.harness.report.model import Missing
from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.estimate.schema import PathSegment


class ReportResult(Document, kw_only=True, tag="emucoll.report/1"):
    """A description of the HTML report that was written."""

    schema: ClassVar[str] = "emucoll.report/1"

    of: str | None = None
    """The schema of the result that the report shows."""
    file: str | None = None
    """The path of the report."""
    bytes: int | None = None
    """The size of the report."""
    sections: list[str] = msgspec.field(default_factory=list)
    """The names of the report's sections, in order."""
    missing: list[Missing] = msgspec.field(default_factory=list)
    """The sections that the report could not show."""
    beside: list[str] = msgspec.field(default_factory=list)
    """The other files that were written, which are flame graphs and speedscope files."""
    critical_path: list[PathSegment] = msgspec.field(default_factory=list)
    """The critical path of the run. For a profile, it is the critical path at the target size."""
