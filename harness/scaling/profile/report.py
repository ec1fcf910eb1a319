"""Builds the report of a profile, whatever its workload."""

from collections.abc import Sequence

from emucoll.harness.formatting import pluralize
from emucoll.harness.report.common import describe_saving
from emucoll.harness.report.model import Block, Missing, Notes, Report, Section, Table
from emucoll.harness.results.file_names import REPORT_FILE
from emucoll.harness.results.saving import is_saved
from emucoll.harness.scaling.estimate.schema import PathSegment
from emucoll.harness.scaling.profile.schema import (
    TARGET_NOT_SIMULATED,
    TIMED_IN_SMALL_JOBS,
    ProfileResult,
)
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.verdict import (
    describe_advice,
    describe_job_failures,
    describe_unseen,
    describe_widest_bar,
)
from emucoll.harness.scaling.profile.wording import Wording
from emucoll.harness.scaling.profile.workloads import PROFILERS
from emucoll.harness.spec.skew import format_skew

PATH_TITLE = "The critical path"
_ROUTINE_WARNINGS = ("projected", "saturated", "no-barrier", "plan-file")
_IN_VERDICT = (TARGET_NOT_SIMULATED, TIMED_IN_SMALL_JOBS, "far-target")
"""The warnings that the verdict makes needless, unless the result is of an earlier release."""
_ACTIVITY_MEANINGS = {
    "own": "the rank's own work, including its wait for a core",
    "serve": "a server's work on requests",
    "message": "a message is on its way, or in a queue",
    "bytes": "sending data, limited by the bandwidth",
    "syn-retry": "waiting to connect again, because an accept queue was full",
    "steps": "the steps of an AllGather",
    "short": "one or more brief segments, merged into one row",
}
"""The activities on a critical path whose names do not explain them."""


def build_report(result: ProfileResult, command: str = "emucoll profile …") -> Report:
    """Return the report. `command` is how to repeat the profile, if a section has no data."""
    if (spec := result.spec) is None:  # the command line was not understood
        return Report(result=result, title="emucoll", verdict=())
    profiler = PROFILERS[spec.workload](result)
    why = "The profile ended before it had measured anything."
    growth: Section | Missing = Missing.after_failure("time", why, command)
    if result.figures:
        growth = Section("time", "Growth with the number of ranks", profiler.tables())
    path = critical_path_table(result.critical_path, f"at {spec.target:,} ranks")
    return Report(
        result=result,
        title=f"{spec.label}: profile for {spec.target:,} ranks",
        verdict=[
            *describe_job_failures(result, spec),
            *Wording(result, spec, profiler.name).statements(),
            *describe_advice(result),
            *describe_widest_bar(result),
            *profiler.describe_runs(),
            *describe_unseen(result, profiler.target_command()),
        ],
        setup=_describe_setup(result, spec),
        sections=[growth, None if path is None else Section("path", PATH_TITLE, [path])],
        inputs=result.inputs,
        limits=profiler.limits,
        saved=_describe_files(result, spec),
        routine_warnings=(*_ROUTINE_WARNINGS, *(_IN_VERDICT if result.target_run else ())),
    )


def _describe_files(result: ProfileResult, spec: ProfileSpec) -> str:
    text = describe_saving(result, spec.out, REPORT_FILE)
    has_page = spec.out is None or is_saved(result)
    if has_page and (result.stacks_at_target or result.seen_stacks):
        text += " The report has the flame graph."
    return text


def _describe_setup(result: ProfileResult, spec: ProfileSpec) -> Block:
    sizes = list(spec.n)
    if spec.chooses_sizes and result.simulated_sizes:
        sizes = result.simulated_sizes  # they include the uneven ones, as the verdict does
    lines = [f"The sizes were {', '.join(map(str, sizes))} ranks."]
    if spec.groups is not None:
        lines.append(f"The layout of the process groups was {spec.groups}.")
    if spec.ranks_per_host is not None:
        lines.append(f"Each host had {pluralize(spec.ranks_per_host, 'rank')}.")
    if spec.start_skew is not None:
        lines.append(f"The simulations had --start-skew {format_skew(spec.start_skew)}.")
    if spec.inject:
        lines.append(f"The simulations had --inject {' and '.join(map(str, spec.inject))}.")
    if result.total_at_target_s is not None:
        lines.append(f"The simulated cluster was {spec.cluster} ({result.cluster}).")
    if result.total_at_target_s is not None and result.inputs:
        lines.append(
            "Simulated times are those on the critical path, whereas `emucoll project` reports "
            "means over all ranks."
        )
    return lines


def critical_path_table(path: Sequence[PathSegment], where: str) -> Block:
    """Return a row for each segment, and a legend; None without segments. `where` completes the
    caption, as in "at the target".
    """
    if not path:
        return None
    rows = [
        (step.who, step.phase, step.what, f"{step.from_s:.5g}", f"{step.until_s:.5g}")
        for step in path
    ]
    head = ("who", "phase", "activity", "from\n(s)", "until\n(s)")
    caption = f"This chain of ranks and servers determines the total time {where}:"
    activities = {step.what for step in path}
    legend = [(name, text) for name, text in _ACTIVITY_MEANINGS.items() if name in activities]
    return [Table(head, rows, text_columns=3, caption=caption), Notes(legend) if legend else None]
