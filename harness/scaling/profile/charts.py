"""Adds to a profile's report what only a page has: charts, flame graphs, and one recorded run.

The page shows what the result holds, whichever workload was profiled.
"""

from msgspec.structs import replace

from emucoll.harness.report.model import Missing, Report, Section, Text
from emucoll.harness.report.phase_colours import phase_colours
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.spans import Recording
from emucoll.harness.runtime.report.build import reporter_for
from emucoll.harness.runtime.report.phase_chart import longest_phases
from emucoll.harness.runtime.report.ranks_chart import ranks_section
from emucoll.harness.runtime.report.servers_chart import servers_section
from emucoll.harness.scaling.estimate.schema import PathSegment
from emucoll.harness.scaling.profile.growth_charts import (
    growth_blocks,
    growth_colours,
    has_socket_runs,
)
from emucoll.harness.scaling.profile.html_critical_path import critical_path_section, path_phases
from emucoll.harness.scaling.profile.html_flame_graphs import flames_section
from emucoll.harness.scaling.profile.report import build_report
from emucoll.harness.scaling.profile.samples import Samples
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.target_flame_graph import target_section


def profile_page(
    result: ProfileResult,
    run: RunResult | None,
    recording: Recording | None,
    samples: Samples | None,
    path: list[PathSegment] | Missing,
    command: str,
) -> Report:
    """Return the report with its charts. `run` and `recording` are those of the largest size, and
    `command` is how to repeat the profile, if a section has no data.
    """
    report = build_report(result, command)
    if result.spec is None:
        return report
    colours = phase_colours([*path_phases(path), *longest_phases(run)], growth_colours(result))
    report = report.with_charts("time", growth_blocks(result, result.spec.target))
    # A page has more to show of the critical path than the report's table.
    own = [part for part in report.sections if not isinstance(part, Section) or part.name != "path"]
    details = [
        flames_section(result, samples, command),
        _with_run_note(ranks_section(run, recording, colours, command), run),
        path if isinstance(path, Missing) else critical_path_section(result, path, colours),
        _with_run_note(servers_section(recording), run),
        *_tables_of_run(run, command),
    ]
    if not has_socket_runs(result):
        # No advice would bring these sections about. A sampler that failed has its warning.
        details = [section for section in details if not isinstance(section, Missing)]
    return replace(report, sections=[target_section(result), *own, *details])


def _tables_of_run(run: RunResult | None, command: str) -> list[Section | Missing]:
    if run is None:
        return [Missing("counts", "No run of the largest size was saved.", command)]
    reporter = reporter_for(run)
    sections = (reporter.own_section(), reporter.counts_section(command))
    return [_with_run_note(section, run) for section in sections if section is not None]


def _with_run_note(section: Section | Missing, run: RunResult | None) -> Section | Missing:
    """Begin a section with a note that it describes only the run `run`."""
    if run is None or isinstance(section, Missing):
        return section
    steps = None if run.spec is None else run.spec.steps
    note = f"This section shows one run of {run.nranks:,} ranks on this machine."
    if steps is not None:
        note += f" Its AllGathers were cut to {steps} steps."
    return replace(section, blocks=[Text(note, look="quiet"), *section.blocks])
