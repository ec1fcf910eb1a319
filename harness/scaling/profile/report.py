"""Builds the report of a profile, whether of a plan, a program, a script or a library."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from emucoll.harness.formatting import pluralize
from emucoll.harness.report.common import describe_saving
from emucoll.harness.report.model import Block, Missing, Notes, Report, Section, Statement, Table
from emucoll.harness.results.storage import REPORT_FILE
from emucoll.harness.scaling.profile.library.bootstrap_report import (
    bootstrap_tables,
    bootstrap_verdict,
)
from emucoll.harness.scaling.profile.library.tables import library_tables
from emucoll.harness.scaling.profile.library.verdict import library_verdict
from emucoll.harness.scaling.profile.schema import (
    TARGET_NOT_SIMULATED,
    PathSegment,
    ProfileResult,
)
from emucoll.harness.scaling.profile.script.report import script_tables, script_verdict
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.tables import profile_tables
from emucoll.harness.scaling.profile.verdict import profile_verdict
from emucoll.harness.spec.skew import format_skew

PATH_TITLE = "The critical path"
_ROUTINE_WARNINGS = ("projected", "saturated", "no-barrier", TARGET_NOT_SIMULATED, "plan-file")


class _Contents(NamedTuple):
    """What the report says about one kind of workload."""

    limits: str | None
    verdict: Callable[[ProfileResult, ProfileSpec], list[Statement]] = profile_verdict
    tables: Callable[[ProfileResult, ProfileSpec], Sequence[Block]] = profile_tables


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
_OF_EMULATED_RANKS = _Contents(
    "The work of the GPU is not modelled. The built-in plans also leave out NCCL's topology search "
    "and its connections to peers, so their phases topo and connections are incomplete. "
    "Measured values are extrapolated far beyond the sizes that were run. Simulated times depend "
    "on the values in the cluster file."
)
_CONTENTS = {
    "program": _Contents(
        "The profile misses growth that does not show at the sizes that were run or simulated. "
        "Computation is timed on this machine and in small jobs, whose data fits into the caches."
    ),
    "script": _Contents(
        "The times leave out imports, GPU kernels, compilation, and waiting for files. CPU times "
        "are those of this machine. A rank that behaves unlike all real ranks is not seen.",
        script_verdict,
        script_tables,
    ),
    "library": _Contents(None, library_verdict, library_tables),  # its verdict has the limits
}


def build_report(result: ProfileResult, command: str = "emucoll profile …") -> Report:
    """Return the report. `command` is how to repeat the profile, if a section has no data."""
    if (spec := result.spec) is None:  # the command line was not understood
        return Report(result=result, title="emucoll", verdict=())
    contents = _CONTENTS.get(spec.workload.kind, _OF_EMULATED_RANKS)
    if spec.real == "bootstrap":
        contents = _Contents(None, bootstrap_verdict, bootstrap_tables)
    why = "The profile ended before it had measured anything."
    growth: Section | Missing = Missing.after_failure("time", why, command)
    if result.figures:
        growth = Section("time", "Growth with the number of ranks", contents.tables(result, spec))
    path = critical_path_table(result.critical_path, f"at {spec.target:,} ranks")
    return Report(
        result=result,
        title=f"{spec.label}: profile for {spec.target:,} ranks",
        verdict=contents.verdict(result, spec),
        setup=_describe_setup(result, spec),
        sections=[growth, None if path is None else Section("path", PATH_TITLE, [path])],
        inputs=result.inputs,
        limits=contents.limits,
        saved=describe_saving(result, spec.out, REPORT_FILE),
        routine_warnings=_ROUTINE_WARNINGS,
    )


def _describe_setup(result: ProfileResult, spec: ProfileSpec) -> Block:
    lines = [f"The sizes were {', '.join(map(str, spec.n))} ranks."]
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
    if result.total_at_target_s is not None and spec.workload.uses_workers:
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
        (step.who, step.phase, step.what, f"{step.from_s:.4g}", f"{step.until_s:.4g}")
        for step in path
    ]
    head = ("who", "phase", "activity", "from\n(s)", "until\n(s)")
    caption = f"This chain of ranks and servers determines the total time {where}:"
    activities = {step.what for step in path}
    legend = [(name, text) for name, text in _ACTIVITY_MEANINGS.items() if name in activities]
    return [Table(head, rows, text_columns=3, caption=caption), Notes(legend) if legend else None]
