"""Loads the directory that a command has saved, and writes its report as an HTML page.

Whatever is missing or damaged raises a UsageError that says what to do.
"""

from pathlib import Path
from typing import NamedTuple, TypeAlias, get_args

import numpy as np

from emucoll.errors import UsageError
from emucoll.harness.cli.html_report.schema import ReportResult
from emucoll.harness.formatting import join_words, printable
from emucoll.harness.report.html.page import render_html
from emucoll.harness.report.html.sections import to_page
from emucoll.harness.report.model import Missing, Page, Report
from emucoll.harness.report.phase_colours import phase_colours
from emucoll.harness.resilience.ett.charts import ett_page
from emucoll.harness.resilience.ett.schema import EttResult
from emucoll.harness.resilience.ft.charts import job_page
from emucoll.harness.resilience.ft.schema import FtResult
from emucoll.harness.results.codec import decode, read_schema_name
from emucoll.harness.results.file_names import (
    PAIR_FILE,
    RECORDING_FILE,
    REPORT_FILE,
    RESULT_FILE,
    RUN_FOLDER,
    TARGET_FLAMES_FILE,
)
from emucoll.harness.results.forward_compatibility import unknown_keys, writer_release
from emucoll.harness.results.recording import load_recording
from emucoll.harness.results.saving import recover_directory
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.spans import Recording
from emucoll.harness.results.storage import check_file_writable, save_file
from emucoll.harness.runtime.failure.accept_queues import QUEUE_WARNING
from emucoll.harness.runtime.report.build import build_report
from emucoll.harness.runtime.report.phase_chart import longest_phases, phases_chart
from emucoll.harness.runtime.report.ranks_chart import ranks_section
from emucoll.harness.runtime.report.servers_chart import servers_section
from emucoll.harness.scaling.compare.charts import Side, two_runs_page
from emucoll.harness.scaling.estimate.schema import PathSegment
from emucoll.harness.scaling.gallery.charts import gallery_page
from emucoll.harness.scaling.gallery.schema import GalleryResult
from emucoll.harness.scaling.history.store import ENTRY_FILE, History
from emucoll.harness.scaling.profile.charts import profile_page
from emucoll.harness.scaling.profile.html_critical_path import (
    awaited_ranks,
    critical_path_section,
    critical_path_to_show,
    path_phases,
)
from emucoll.harness.scaling.profile.html_flame_graphs import export_files, flames_section
from emucoll.harness.scaling.profile.samples import Samples, load_samples
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.target_flame_graph import target_svg
from emucoll.harness.scaling.project.charts import projection_page
from emucoll.harness.scaling.project.schema import ProjectResult
from emucoll.harness.scaling.sweep.charts import sweep_page
from emucoll.harness.scaling.sweep.schema import SweepResult
from emucoll.harness.spec.run import INT_MAX

MultiSizeResult: TypeAlias = ProjectResult | SweepResult | EttResult | GalleryResult
"""Results over many sizes, whose page begins with a chart over the number of ranks."""
AnyResult: TypeAlias = RunResult | ProfileResult | FtResult | MultiSizeResult
_TYPES_BY_SCHEMA: dict[str, type[AnyResult]] = {cls.schema: cls for cls in get_args(AnyResult)}
_HOW_TO_MAKE = (
    "To save a result there, add `--out {0}` to a command such as `emucoll run`, `emucoll profile` "
    "or `emucoll ft run`."
)


class _SavedResults(NamedTuple):
    """What a command has saved in a directory. What is not there is None."""

    path: str
    result: AnyResult
    run: RunResult | None = None
    """The result itself if it is a run, or else a run of a profile's largest size."""
    recording: Recording | None = None
    """The recording of `run`."""
    samples: Samples | None = None

    @property
    def command(self) -> str:
        """The command that writes such a directory again, as advice to the user."""
        name = {ProfileResult: "profile", FtResult: "ft run"}.get(type(self.result), "run")
        # The advice must not be to overwrite a run that the history keeps.
        is_in_history = Path(self.path, ENTRY_FILE).exists()
        out = "DIR" if is_in_history else printable(self.path).rstrip("/") or "/"
        return f"emucoll {name} … --out {out}"


def write_report(directory: str, out: str | None = None) -> ReportResult:
    """Write the report about `directory`, and return what it shows and what is missing.

    With `out` only that file is written. Without it the report goes to `directory`/report.html, and
    flame graphs and speedscope files of the samples go beside it. Raises UsageError.
    """
    saved = _load_directory(directory)
    result = saved.result
    file = str(Path(directory, REPORT_FILE)) if out is None else out
    check_file_writable(file)

    critical_path: list[PathSegment] | Missing = []
    match result:
        case RunResult():
            critical_path = _critical_path_of_run(result, saved)
            report = _run_page(result, saved, critical_path)
        case ProfileResult():
            critical_path = critical_path_to_show(result, saved.recording, saved.command)
            report = profile_page(
                result, saved.run, saved.recording, saved.samples, critical_path, saved.command
            )
        case FtResult():
            report = job_page(result, saved.command)
        case _:
            report = _multi_size_page(result)

    flame_graph_files = export_files(saved.samples) if out is None else {}
    if out is None and isinstance(result, ProfileResult) and (svg := target_svg(result)):
        flame_graph_files[TARGET_FLAMES_FILE] = svg.encode(errors="backslashreplace")
    extra_files = {str(Path(directory, name)): data for name, data in flame_graph_files.items()}
    written = _save_page(to_page(report), file, result.schema, extra_files)

    # Of the result's warnings, only that about a full accept queue is repeated in the summary.
    written.warnings = [warning for warning in result.warnings if warning.code == QUEUE_WARNING]
    written.critical_path = [] if isinstance(critical_path, Missing) else critical_path
    # A newer release may have written fields that this one cannot show.
    for key in unknown_keys(Path(directory, RESULT_FILE).read_bytes(), type(result)):
        why = "This release of emucoll does not know this part of the result."
        advice = f"Use {writer_release(result)}, which wrote the result."
        written.missing.append(Missing(key, why, advice))
    return written


def write_pair_report(directories: list[str], out: str | None) -> ReportResult:
    """Write the page about the runs in two directories, to `out` or into the second directory.
    Raises UsageError.
    """
    first, second = map(_load_side, directories)
    file = str(Path(directories[1], PAIR_FILE)) if out is None else out
    check_file_writable(file)
    return _save_page(two_runs_page(first, second), file, RunResult.schema, extra_files={})


def _save_page(page: Page, file: str, schema: str, extra_files: dict[str, bytes]) -> ReportResult:
    """Save `page` as `file`, and the contents of `extra_files` under their paths. Return a summary
    of what was written; `schema` names the type of the result that the page is about.
    """
    html = render_html(page).encode(errors="backslashreplace")
    for path, data in (*extra_files.items(), (file, html)):
        save_file(data, path)
    return ReportResult(
        ok=True,
        of=schema,
        file=file,
        bytes=len(html),
        sections=[section.name for section in page.sections],
        missing=page.missing,
        beside=list(extra_files),
    )


def render_chart_page(result: MultiSizeResult) -> str:
    """Return the HTML page that `emucoll project`, `sweep`, `ett` and `gallery` save beside their
    result. Raises UsageError if plotly or jinja2 is not installed.
    """
    return render_html(_multi_size_page(result))


def _multi_size_page(result: MultiSizeResult) -> Report:
    match result:
        case ProjectResult():
            return projection_page(result)
        case EttResult():
            return ett_page(result)
        case SweepResult():
            return sweep_page(result)
        case GalleryResult():
            return gallery_page(result)


def _critical_path_of_run(result: RunResult, saved: _SavedResults) -> list[PathSegment] | Missing:
    if result.program is not None and result.program.kind == "asyncio":
        why = "emucoll does not record what the tasks of an asyncio program wait for."
        return Missing("path", why, "See the mean waits in the table of calls by source line.")
    return critical_path_to_show(result, saved.recording, saved.command)


def _run_page(result: RunResult, saved: _SavedResults, path: list[PathSegment] | Missing) -> Report:
    """Return a run's report with its charts. `path` is its critical path."""
    command = saved.command  # a section that lacks data advises to run this again
    colours = phase_colours([*path_phases(path), *longest_phases(result)])
    report = build_report(result, command=command)
    report = report.with_charts("time", phases_chart(result, colours))
    if saved.recording is None and not result.workers and not result.servers:
        return report  # it had no workers or servers, so nothing about them is missing
    return report.with_sections(
        flames_section(result, saved.samples, command),
        ranks_section(result, saved.recording, colours, command, awaited_ranks(path)),
        path if isinstance(path, Missing) else critical_path_section(result, path, colours),
        servers_section(saved.recording),
        before="counts",
    )


def _load_side(directory: str) -> Side:
    """Load one of two runs to compare. Raises UsageError if the directory holds anything else."""
    saved = _load_directory(directory)
    if not isinstance(saved.result, RunResult):
        raise UsageError(
            f"{directory} holds a result of the type {saved.result.schema}, but a report can only "
            "compare two single runs. For sweeps, use `emucoll compare`."
        )
    # A run of the history is introduced by its id and commit, any other by its directory.
    source, history = directory, History()
    for run in history.entries():
        if run.commit is not None and history.library.folder(run.id) == directory:
            source = f"run {run.id} at {run.commit.label}, {run.commit.subject}"
    return Side(saved.result, source, saved.recording, saved.command)


def _load_directory(directory: str) -> _SavedResults:
    """Load a result, and for a run or profile also its recording and samples. Raises UsageError."""
    result = _load_result(directory)
    if not isinstance(result, RunResult | ProfileResult):
        return _SavedResults(directory, result)
    run = result if isinstance(result, RunResult) else None
    run_directory = directory
    # A profile keeps a run of its largest size in a subfolder, and the recording is that run's.
    if run is None and Path(directory, RUN_FOLDER, RESULT_FILE).is_file():
        run_directory = str(Path(directory, RUN_FOLDER))
        largest = _load_result(run_directory)
        run = largest if isinstance(largest, RunResult) else None
    try:
        recording, samples = load_recording(run_directory), load_samples(directory)
        # Without a known number of ranks, the recording may name any rank.
        nranks = INT_MAX if run is None else run.nranks or INT_MAX
        if recording is not None and not _is_consistent(recording, nranks):
            file = Path(run_directory, RECORDING_FILE)
            raise UsageError(f"cannot read {file}: its arrays are inconsistent")
    except UsageError as error:
        advice = _HOW_TO_MAKE.format(printable(directory))
        advice += " Or remove that file, to get a report without it."
        raise UsageError(f"{error}\n{advice}") from error
    return _SavedResults(directory, result, run, recording, samples)


def _is_consistent(recording: Recording, nranks: int) -> bool:
    """Return whether a recording's four columns, with one row per span, are equally long, name only
    known phases and ranks below `nranks`, and have finite times.
    """
    columns = (recording.rank, recording.phase, recording.begin, recording.end)
    if recording.rank.ndim != 1 or any(column.shape != recording.rank.shape for column in columns):
        return False
    if len(recording.rank) == 0:  # an empty array has no minimum or maximum
        return True
    return bool(
        recording.phase.max() < len(recording.names)
        and 0 <= recording.rank.min() <= recording.rank.max() < nranks
        and np.isfinite(recording.begin).all()
        and np.isfinite(recording.end).all()
    )


def _load_result(directory: str) -> AnyResult:
    """Load and decode a directory's result.json. Raises UsageError."""
    recover_directory(directory)
    data, name = _read_result_file(directory), printable(directory)
    advice = _HOW_TO_MAKE.format(name)
    try:
        schema = read_schema_name(data)
    except UsageError as error:
        problem = f"is truncated, or is not a result of emucoll ({error.__cause__})"
        raise UsageError(f"{name}/{RESULT_FILE} {problem}. {advice}") from None
    if schema not in _TYPES_BY_SCHEMA:
        raise UsageError(
            f"{name} holds a result of the type {printable(schema)}, for which this release has no "
            f"HTML report. It has reports for {join_words(list(_TYPES_BY_SCHEMA))}."
        )
    try:
        return decode(data, _TYPES_BY_SCHEMA[schema])
    except UsageError as error:
        problem = f"does not have the fields that this release of emucoll expects ({error})"
        raise UsageError(f"{name}/{RESULT_FILE} {problem}. {advice}") from error


def _read_result_file(directory: str) -> bytes:
    """Read a directory's result.json. Raises UsageError, which names what is there instead."""
    path, name = Path(directory), printable(directory)
    advice = _HOW_TO_MAKE.format(name)
    try:
        if not path.is_dir():
            problem = "is not a directory" if path.exists() else "does not exist"
            raise UsageError(f"{name} {problem}. {advice}")
        return (path / RESULT_FILE).read_bytes()
    except FileNotFoundError:
        first_files = sorted(entry.name for entry in path.iterdir())[:8]
        contents = f"it holds {printable(', '.join(first_files))}" if first_files else "it is empty"
        raise UsageError(f"{name} has no {RESULT_FILE} ({contents}). {advice}") from None
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise UsageError(f"cannot read {name}/{RESULT_FILE}: {reason}") from None
