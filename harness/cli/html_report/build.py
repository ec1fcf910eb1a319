"""Puts a report together: every section in its order, and a line for each one that is missing."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.cli.html_report import counts, environment, ranks, servers, verdict
from emucoll.harness.cli.html_report import critical_path as path
from emucoll.harness.cli.html_report import flame_graphs as flames
from emucoll.harness.cli.html_report import ft_job as job
from emucoll.harness.cli.html_report import phases as time
from emucoll.harness.cli.html_report import size_charts as pictures
from emucoll.harness.cli.html_report.loader import (
    JobMaterial,
    Material,
    MultiSizeResult,
    SizesMaterial,
    load_material,
    unknown_parts,
)
from emucoll.harness.cli.html_report.schema import Missing, ReportResult
from emucoll.harness.formatting import printable
from emucoll.harness.report.model import Section, Text
from emucoll.harness.resilience.ft.spec import FtSpec
from emucoll.harness.results.storage import REPORT_FILE, check_file_writable, save_file
from emucoll.harness.runtime.failure.accept_queues import QUEUE_WARNING

_SECTIONS: tuple[Callable[[Material], Section | Missing], ...] = (
    verdict.section,
    time.section,
    flames.section,
    ranks.section,
    path.section,
    servers.section,
    counts.section,
    environment.section,
)


_SECTIONS_OF_ONE_RUN = ("ranks", "servers", "counts")
"""The sections that a profile's report makes from one run instead of from the whole profile."""


def write_report(directory: str, out: str | None = None) -> ReportResult:
    """Write the report about `directory`, and return what it shows and what is missing.

    With `out` only that file is written. Without it the report goes to `directory`/report.html, and
    flame graphs and speedscope files of the samples go beside it. Raises UsageError.
    """
    material = load_material(directory)
    file = str(Path(directory) / REPORT_FILE) if out is None else out
    check_file_writable(file)
    parts = _build_sections(material)
    shown = [each for each in parts if isinstance(each, Section)]
    missing = [each for each in parts if isinstance(each, Missing)]
    page = render_page(_title(material), shown, missing).encode(errors="backslashreplace")
    missing += unknown_parts(directory, material.result)
    of_ranks = material if isinstance(material, Material) else None
    beside = flames.export_files(of_ranks) if of_ranks is not None and out is None else {}
    names = [each.name for each in shown]
    for name, data in beside.items():
        save_file(data, str(Path(directory) / name))
    save_file(page, file)
    return ReportResult(
        ok=True,
        warnings=[each for each in material.result.warnings if each.code == QUEUE_WARNING],
        of=material.result.schema,
        file=file,
        bytes=len(page),
        sections=names,
        missing=missing,
        beside=[str(Path(directory) / name) for name in beside],
        critical_path=of_ranks.path if of_ranks is not None and "path" in names else [],
    )


def render_picture(result: MultiSizeResult) -> str:
    """Return the page that `emucoll project`, `sweep` and `ett` keep beside their result, as HTML.
    Raises UsageError where plotly or jinja2 is missing.
    """
    return render_page(pictures.title_of(result), pictures.sections(result), [])


def _build_sections(material: Material | JobMaterial | SizesMaterial) -> list[Section | Missing]:
    """Return every section of the report, or the reason why it is missing."""
    if isinstance(material, SizesMaterial):
        return [*pictures.sections(material.result)]
    if isinstance(material, JobMaterial):
        return [make(material) for make in job.SECTIONS]
    parts = [make(material) for make in _SECTIONS]
    return [_add_run_note(each, material) if isinstance(each, Section) else each for each in parts]


def _add_run_note(section: Section, material: Material) -> Section:
    """Add a note to a section that is about one run of a profile, whose AllGathers may be cut
    short.
    """
    run = material.run
    if run in (None, material.result) or section.name not in _SECTIONS_OF_ONE_RUN:
        return section
    assert run is not None
    steps = None if run.spec is None else run.spec.steps
    cut = "" if steps is None else f", whose AllGathers were cut to {steps} steps"
    of_which = Text(f"Of a run of {run.nranks:,} ranks here{cut}.", "quiet")
    return replace(section, blocks=[of_which, *section.blocks])


def render_page(title: str, shown: list[Section], missing: list[Missing]) -> str:
    """Return the page as HTML. Raises UsageError where plotly or jinja2 is missing."""
    try:
        from jinja2 import Environment, PackageLoader, StrictUndefined
        from plotly.offline import get_plotlyjs
    except ImportError as error:
        raise UsageError(
            f"a page needs plotly and jinja2 ({error}); pip install plotly jinja2"
        ) from None
    templates = Environment(
        loader=PackageLoader("emucoll.harness.report.html"),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=_printable_value,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    templates.filters["json"] = _script_safe_json
    return templates.get_template("page.html").render(
        title=title,
        sections=shown,
        missing=missing,
        kind=lambda block: type(block).__name__,
        plotly=get_plotlyjs(),
    )


def _printable_value(value: Any) -> Any:
    """Return `value` as a template may print it: text without control characters, lines kept."""
    if type(value) is not str:  # Markup, a subclass of str, is our own
        return value
    return "\n".join(map(printable, value.expandtabs(4).split("\n")))


def _script_safe_json(value: object) -> str:
    """Return `value` as JSON in which nothing can end the script element that holds it."""
    text = msgspec.json.encode(value).decode()
    return text.replace("<", "\\u003c").replace("\u2028", "\\u2028").replace("\u2029", "\\u2029")


def _title(material: Material | JobMaterial | SizesMaterial) -> str:
    """Return the page's title: what was run, and with how many ranks."""
    if isinstance(material, SizesMaterial):
        return pictures.title_of(material.result)
    if isinstance(material, JobMaterial):
        return _title_of_job(material.result.spec)
    spec = material.result.spec
    if spec is None:
        return "emucoll"
    size = f"{spec.nranks:,} ranks" if hasattr(spec, "nranks") else f"towards {spec.target:,} ranks"
    return f"{spec.label}: {size}"


def _title_of_job(spec: FtSpec | None) -> str:
    """Return the title of a fault-tolerant job's page."""
    if spec is None:
        return "Fault-tolerant job"
    size = f"{spec.replicas:,} × {spec.ranks_per_replica:,} ranks"
    return f"Fault-tolerant job: {size}, {spec.steps:,} steps"
