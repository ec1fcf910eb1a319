"""Adds to a profile's report what only a page has: charts, flame graphs, and one recorded run."""

from msgspec.structs import replace

from emucoll.harness.report.model import Missing, Report, Section, Text
from emucoll.harness.report.phase_colours import phase_colours
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.spans import Recording
from emucoll.harness.runtime.report.build import reporter_for
from emucoll.harness.runtime.report.phase_chart import longest_phases
from emucoll.harness.runtime.report.ranks_chart import ranks_section
from emucoll.harness.runtime.report.servers_chart import servers_section
from emucoll.harness.scaling.profile.growth_charts import growth_blocks, growth_phases
from emucoll.harness.scaling.profile.html_critical_path import critical_path_section, path_phases
from emucoll.harness.scaling.profile.html_flame_graphs import flames_section
from emucoll.harness.scaling.profile.library.charts import (
    bootstrap_charts,
    library_charts,
    library_flames_section,
)
from emucoll.harness.scaling.profile.report import build_report
from emucoll.harness.scaling.profile.samples import Samples
from emucoll.harness.scaling.profile.schema import PathSegment, ProfileResult
from emucoll.harness.scaling.profile.script.report import script_charts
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
    if (spec := result.spec) is None:
        return report
    if spec.real == "bootstrap":
        return report.with_charts("time", bootstrap_charts(result, spec.target))
    if spec.workload.kind == "script":
        report = report.with_charts("time", script_charts(result, spec.target))
        return report.with_sections(target_section(result), before="time")
    if not spec.workload.uses_workers:  # so there are no spans, and no critical path
        return (
            report.with_charts("time", library_charts(result, spec.target))
            .with_sections(library_flames_section(result, samples, spec, command), before="time")
            .with_sections(None if run is None else reporter_for(run).own_section())
        )
    colours = phase_colours([*growth_phases(result), *path_phases(path), *longest_phases(run)])
    counts: Section | Missing = Missing("counts", "No run of the largest size was saved.", command)
    if run is not None:
        counts = reporter_for(run).counts_section(command)
    report = report.with_charts("time", growth_blocks(result, spec.target, colours))
    path_section = (
        path if isinstance(path, Missing) else critical_path_section(result, path, colours)
    )
    target = target_section(result) if result.simulated_sizes else None
    if target is not None and spec.chooses_sizes:  # nothing has run over sockets
        on_path = None if isinstance(path, Missing) else path_section
        return replace(report, sections=[target, report.sections[0], on_path])
    sections = [
        target,
        report.sections[0],
        flames_section(result, samples, command),
        _with_run_note(ranks_section(run, recording, colours, command), run),
        path_section,
        _with_run_note(servers_section(recording), run),
        _with_run_note(counts, run),
    ]
    return replace(report, sections=sections)


def _with_run_note(section: Section | Missing, run: RunResult | None) -> Section | Missing:
    """Begin a section with a note that it describes only the run `run`."""
    if run is None or isinstance(section, Missing):
        return section
    steps = None if run.spec is None else run.spec.steps
    note = f"This section shows one run of {run.nranks:,} ranks on this machine."
    if steps is not None:
        note += f" Its AllGathers were cut to {steps} steps."
    return replace(section, blocks=[Text(note, look="quiet"), *section.blocks])
