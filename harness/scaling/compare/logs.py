"""Compares the logs of real jobs with a run, or describes them if there is no run.

If the comparison could not be made, the result has an error, beside what was found. An argument
that cannot be read is a UsageError.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.init_analysis.collector import LogCollector, Logs
from emucoll.harness.diagnosis.init_analysis.problems import summary_of
from emucoll.harness.diagnosis.init_analysis.schema import (
    LogCommunicator,
    TroubleKind,
)
from emucoll.harness.diagnosis.nccl_logs.files import contents_of
from emucoll.harness.formatting import pluralize
from emucoll.harness.results.schema import RunError, RunResult, RunWarning
from emucoll.harness.scaling.compare.operands import LogOperands
from emucoll.harness.scaling.compare.phase_rows import emulated_communicators, rows_of
from emucoll.harness.scaling.compare.schema import CompareResult, Operand
from emucoll.harness.scaling.compare.two_jobs import by_job, compare_jobs
from emucoll.harness.spec.releases import nearest_release, release_of
from emucoll.harness.spec.skew import format_skew
from emucoll.plans import PLANS

MAX_FILES = 1000
"""The highest number of files in the result."""
_LOG_VARIABLES = "NCCL_DEBUG=INFO NCCL_DEBUG_SUBSYS=INIT,BOOTSTRAP,ENV NCCL_DEBUG_FILE=nccl.%h.%p"
"""The environment variables with which a job writes the logs that are needed here."""
_NCCL_FORMATION_PREFIX = "nccl-"
"""The beginning of the names of formations and plans that use a root, as NCCL does."""
_FIRST_RELEASE_WITH_TIMES = (2, 22)
"""The first NCCL release that prints timings."""
_BLOCKING_TROUBLES: tuple[TroubleKind, ...] = ("failed", "rank-twice", "sizes-differ", "hang")
"""The kinds of troubles that keep an initialization from ending."""


def compare(given: LogOperands) -> CompareResult:
    """Compare the logs with the run, or describe the logs alone if there is no run. Raises
    UsageError.
    """
    logs = read_logs(given.logs, given.found)
    run = given.run
    if run is not None and not run.phases:
        raise UsageError(
            f"the run in {given.run_name!r} failed and has no phases\nrun it again with the same "
            "flags"
        )
    matching = [] if run is None else emulated_communicators(run, logs.communicators)
    error = _comparison_error(run, logs, matching)
    warnings = [
        *_run_warnings(run),
        *([] if run is None else _release_warnings(run, logs)),
        *_log_warnings(logs),
    ]
    if error is not None and run is None and _have_all_ended(logs):
        text = f"no timings line that is whole, so where the time went isn't known; {error.next}"
        warnings.append(RunWarning(code="no-timings", text=text))
        error = None
    result = CompareResult(
        kind=None if run is None else run.kind,
        spec=None if run is None else run.spec,
        environment=None if run is None else run.environment,
        seed=None if run is None else run.seed,
        ok=error is None,
        warnings=warnings,
        error=error,
        operands=_operands(given, logs),
        summary=summary_of(
            logs.troubles, logs.communicators, any(file.folded for file in logs.files)
        ),
        troubles=logs.troubles,
        rows=[row for each in matching for row in rows_of(run, each)] if run is not None else [],
        saturated=None if run is None else run.saturated,
        files=logs.files[:MAX_FILES],
        file_count=len(logs.files),
        versions=logs.versions,
        communicators=logs.communicators,
        findings=logs.findings,
    )
    if given.second is not None:
        first_of_second = logs.first_sources[given.second]
        result.rows, result.ranks = compare_jobs(logs.joined, first_of_second)
        if result.ranks:
            result.troubles = by_job(logs.troubles, logs.joined, first_of_second)
    return result


def read_logs(paths: Sequence[Path], found: Collection[Path] = ()) -> Logs:
    """Read all files line by line. Raises UsageError if no file has a line of NCCL, or if a file
    cannot be read. Unreadable files that were `found` in a directory, and not named by the user,
    are left out instead.
    """
    collector = LogCollector()
    files, left_out, first_sources = collector.files, [], {}
    for path in paths:
        first_sources[path] = len(files)
        try:
            for content in contents_of(path):
                collector.add(content.name, content.lines())
        except UsageError as error:
            if path not in found:
                raise
            left_out.append(str(error))
    if left_out and not files:
        raise UsageError(left_out[0])
    lines = sum(file.lines for file in files)
    if not any(file.nccl_lines for file in files):
        raise UsageError(
            f"no line of NCCL in {pluralize(len(files), 'file')} of "
            f"{pluralize(lines, 'line')}: "
            f"{_format_first_names(file.name for file in files)}\n"
            f"a real job writes them with {_LOG_VARIABLES} in its environment "
            "(docs/commands/compare.md); emucoll diagnose reads dumps and RAS"
        )
    return replace(collector.finish(), left_out=left_out, first_sources=first_sources)


def _operands(given: LogOperands, logs: Logs) -> list[Operand]:
    """Return descriptions of the two things that are compared."""
    operands = []
    run = given.run
    if run is not None and given.run_name is not None:
        formation = "" if run.formation is None else f", formation {run.formation.name}"
        plan = "" if run.spec is None or run.spec.plan is None else f", plan {run.spec.plan}"
        text = f"nranks {run.nranks}{plan}{formation}, {run.kind}"
        operands.append(Operand(role="base", kind="run", names=[given.run_name], text=text))
    lines = sum(file.lines for file in logs.files)
    nccl_lines = sum(file.nccl_lines for file in logs.files)
    text = (
        f"{pluralize(len(logs.files), 'file')}, {pluralize(lines, 'line')}, {nccl_lines:,} of NCCL"
    )
    operands.append(Operand(role="candidate", kind="nccl-log", names=given.names, text=text))
    return operands


# -- what could not be decided


def _comparison_error(
    run: RunResult | None, logs: Logs, matching: Sequence[LogCommunicator]
) -> RunError | None:
    """Return the error if nothing in the logs can be compared with the run, else None."""
    if not any(each.phases for each in logs.communicators):
        return _no_timings_error(logs)
    if run is None or matching:
        return None
    timed = [each for each in logs.communicators if each.phases]
    if any(each.nranks == run.nranks for each in timed):
        return RunError(
            what=f"the logs' communicators of {run.nranks} ranks were split from others",
            evidence=_format_sizes(timed),
            cause="a run emulates ncclCommInitRank; a split has other steps, and no bootstrap line",
            next="give the log of the job's first communicator",
        )
    sizes = sorted({each.nranks for each in timed if each.nranks and not each.is_split})
    if not sizes:
        return RunError(
            what=f"no communicator of {run.nranks} ranks in the logs",
            evidence=_format_sizes(timed),
            cause="no line says how many ranks took part, or all were split from others",
            next="keep the Init START, COMPLETE and timings lines: NCCL_DEBUG_SUBSYS with INIT",
        )
    return RunError(
        what=f"the run has {run.nranks} ranks, the logs' communicators have "
        f"{', '.join(map(str, sizes[:8]))}",
        evidence=_format_sizes(timed),
        cause="times of different n do not compare",
        next=f"emucoll run -np {sizes[-1]} --plan {plan_for(logs.versions)} --out DIR, and compare "
        "DIR",
    )


def _have_all_ended(logs: Logs) -> bool:
    """Return whether every initialization completed, as far as the logs show it."""
    return (
        bool(logs.communicators)
        and not any(each.kind in _BLOCKING_TROUBLES for each in logs.troubles)
        and all(each.nranks is not None and not each.incomplete for each in logs.communicators)
    )


def plan_for(versions: Mapping[str, int]) -> str:
    """Return the plan whose NCCL release is nearest to the one that wrote most of the logs."""
    written = max(versions, key=lambda version: versions[version], default=None)
    plans = [name for name in PLANS if name.startswith(_NCCL_FORMATION_PREFIX)]
    wanted = max(map(release_of, plans)) if written is None else release_of(written)
    return nearest_release(wanted, plans) or plans[-1]


def _no_timings_error(logs: Logs) -> RunError:
    """Return the error for logs without any complete timings."""
    found = [f"{pluralize(sum(f.init_lines for f in logs.files), 'Init START or COMPLETE line')}"]
    found.append(f"versions: {_format_versions(logs.versions)}")
    torn = sum(file.torn for file in logs.files)
    if torn:
        found.append(f"{torn} torn lines")
    damaged = sum(file.damaged for file in logs.files)
    if damaged:
        found.append(f"{pluralize(damaged, 'timings line')} whose parts do not fit or are in doubt")
    what = "the logs hold lines of NCCL, and no timings line that is whole"
    worst = logs.troubles[0] if logs.troubles else None
    if worst is not None and worst.kind in _BLOCKING_TROUBLES:
        return RunError(
            what=worst.what,
            evidence=f"no timings line, which NCCL prints at the end; {'; '.join(found)}",
            next=worst.next,
        )
    releases = [release_of(version) for version in logs.versions]
    if releases and max(releases) < _FIRST_RELEASE_WITH_TIMES:
        cause = f"NCCL prints them since 2.22, and this is {_format_versions(logs.versions)}"
        library = "RCCL" if all(name.startswith("RCCL") for name in logs.versions) else "NCCL"
        advice = f"run the job with {library} 2.23 or later and {_LOG_VARIABLES}"
    else:
        cause = (
            "NCCL_DEBUG_SUBSYS leaves INIT and BOOTSTRAP out, the log was cut or filtered, or the "
            "job ended before its initialization did"
        )
        if not releases:
            cause = f"NCCL before 2.22 prints none; {cause}"
        advice = f"run the job with {_LOG_VARIABLES}"
    return RunError(what=what, evidence="; ".join(found), cause=cause, next=advice)


def _format_sizes(communicators: Sequence[LogCommunicator]) -> str:
    """Return the numbers of ranks of the communicators as text."""
    words = [
        f"communicator {each.index}: "
        f"{'unknown size' if each.nranks is None else f'{each.nranks} ranks'}"
        f"{' (split)' if each.is_split else ''}, {each.seen} seen"
        for each in communicators[:8]
    ]
    more = len(communicators) - 8
    return "; ".join(words) + (f"; {more} more" if more > 0 else "")


# -- what a reader must know


def _run_warnings(run: RunResult | None) -> list[RunWarning]:
    """Return warnings about the run."""
    if run is None:
        return []
    warnings = []
    if run.kind == "measured":
        cores = "the host's" if run.environment is None else f"{run.environment.cores}"
        text = (
            f"the run's seconds are wall time of {run.nranks} ranks on {cores} cores, not a "
            "cluster's: compare shares first, and seconds as orders of magnitude"
        )
        warnings.append(RunWarning(code="loopback-time", text=text))
    if run.saturated:
        text = (
            "the run was saturated: emucoll's own CPU was the limit, and every verdict is noise; "
            "fewer ranks or more cores leave room"
        )
        warnings.append(RunWarning(code="saturated", text=text))
    if conditions := _timing_options(run):
        text = f"the run had {', '.join(conditions)}: its times include that"
        warnings.append(RunWarning(code="run-conditions", text=text))
    name = None if run.formation is None else run.formation.name
    if name is None or not name.startswith(_NCCL_FORMATION_PREFIX):
        text = (
            f"the run formed its ring by {name}, NCCL forms it through a root: only bootstrap and "
            "bootstrap.ring mean the same; --formation nccl-root has NCCL's steps, --plan "
            "nccl-2.27.7 and others a release's whole init"
        )
        warnings.append(RunWarning(code="other-formation", text=text))
    return warnings


def _release_warnings(run: RunResult, logs: Logs) -> list[RunWarning]:
    """Return a warning if the run's plan emulates another minor release than the one that wrote
    most of the logs.
    """
    plan = None if run.spec is None else run.spec.plan
    if plan is None or not plan.startswith(_NCCL_FORMATION_PREFIX) or not logs.versions:
        return []
    wanted = plan_for(logs.versions)
    if release_of(wanted)[:2] == release_of(plan)[:2]:
        return []
    text = (
        f"the run is of plan {plan}, the logs are of {_format_versions(logs.versions)}: plan "
        f"{wanted} is nearer"
    )
    return [RunWarning(code="other-release", text=text)]


def _timing_options(run: RunResult) -> list[str]:
    """Return the options of the run that changed its duration."""
    spec = run.spec
    if spec is None:
        return []
    conditions = [] if spec.start_skew is None else [f"start skew {format_skew(spec.start_skew)}"]
    if spec.hop_delay_s:
        conditions.append(f"a hop delay of {spec.hop_delay_s:g} s")
    if run.restarts:
        conditions.append(f"{pluralize(spec.restarts, 'restart')}, of which the last is compared")
    if spec.steps is not None:
        conditions.append(f"the first {pluralize(spec.steps, 'step')} of its AllGathers alone")
    if spec.inject:
        conditions.append(f"{pluralize(len(spec.inject), 'injected fault')}")
    if spec.external_ranks:
        conditions.append(f"{pluralize(len(spec.external_ranks), 'external rank')}")
    return conditions


def _log_warnings(logs: Logs) -> list[RunWarning]:
    """Return warnings about the logs."""
    warnings = []
    if len(logs.versions) > 1:
        text = (
            f"found {_format_versions(logs.versions)}; all ranks should have the same version, "
            "since phases differ between versions; see which library each rank loads, or give "
            "each job's logs alone"
        )
        warnings.append(RunWarning(code="mixed-versions", text=text))
    mixed = [each.index for each in logs.communicators if _has_mixed_formats(each)]
    if mixed:
        text = (
            f"in {pluralize(len(mixed), 'communicator')} (first {mixed[0]}) only a part "
            "of the ranks "
            "has the phase alloc: Init lines of NCCL 2.22 and of later versions stand side by side"
        )
        warnings.append(RunWarning(code="mixed-forms", text=text))
    torn = sum(file.torn for file in logs.files)
    if torn:
        joined = sum(file.rejoined for file in logs.files)
        text = (
            f"{pluralize(torn, 'line')} torn, {joined} of them put together again; of the "
            "others "
            "only what is complete before the tear counts; a file per rank (NCCL_DEBUG_FILE) keeps "
            "lines whole"
        )
        warnings.append(RunWarning(code="torn-lines", text=text))
    damaged = sum(file.damaged for file in logs.files)
    if damaged:
        text = (
            f"the parts of {pluralize(damaged, 'timings line')} left out: they do not fit "
            "the total, "
            "or may be the end of another torn line; a file per rank (NCCL_DEBUG_FILE) prevents it"
        )
        warnings.append(RunWarning(code="damaged-lines", text=text))
    if logs.shared_threads:
        text = (
            f"{pluralize(logs.shared_threads, 'thread name')} (host, process and thread "
            "id) found in "
            "several processes: their Bootstrap lines have no rank; give a file per process, or "
            "let the launcher mark its lines"
        )
        warnings.append(RunWarning(code="shared-threads", text=text))
    pending = sum(each.incomplete for each in logs.communicators)
    if pending:
        text = (
            f"found {pluralize(pending, 'initialization')} that started, missing their "
            "completion: "
            "the log is truncated, or they failed or hang; give the whole log, or look at these "
            "ranks"
        )
        warnings.append(RunWarning(code="incomplete", text=text))
    cut = [each for each in logs.communicators if each.phases and not _has_init_timings(each)]
    if cut:
        text = (
            f"{pluralize(len(cut), 'communicator')} (first {cut[0].index}) with Bootstrap "
            "timings and "
            "no Init timings: the log is cut, or NCCL_DEBUG_SUBSYS leaves INIT out"
        )
        warnings.append(RunWarning(code="no-init-timings", text=text))
    folded = sum(file.folded for file in logs.files)
    if folded:
        text = (
            f"Ray left out {pluralize(folded, 'line')} that differ from others in numbers "
            "alone, so "
            "ranks without a line may be well; RAY_DEDUP_LOGS=0 in the driver's environment keeps "
            "them"
        )
        warnings.append(RunWarning(code="folded-lines", text=text))
    if logs.left_out:
        more = f"; and {len(logs.left_out) - 3} more" if len(logs.left_out) > 3 else ""
        text = f"left out: {'; '.join(logs.left_out[:3])}{more}"
        warnings.append(RunWarning(code="unreadable-files", text=text))
    empty = [file.name for file in logs.files if not file.nccl_lines]
    if empty:
        text = f"no line of NCCL in {pluralize(len(empty), 'file')}: {_format_first_names(empty)}"
        warnings.append(RunWarning(code="no-nccl-lines", text=text))
    return warnings


def _has_init_timings(communicator: LogCommunicator) -> bool:
    """Return whether the communicator has Init timings, and not only Bootstrap timings."""
    return any(
        phase.name in ("total", "rest", "topo", "graphs", "allgathers", "kernels")
        for phase in communicator.phases
    )


def _has_mixed_formats(communicator: LogCommunicator) -> bool:
    """Return whether lines of NCCL 2.22 and of later releases are mixed: only later ones have the
    phase alloc.
    """
    ranks = {phase.name: phase.ranks for phase in communicator.phases}
    return 0 < ranks.get("alloc", 0) < ranks.get("kernels", 0)


def _format_versions(versions: dict[str, int]) -> str:
    """Return the NCCL versions as text, with the number of processes that wrote each."""
    words = [f"{name} ({pluralize(count, 'process')})" for name, count in versions.items()]
    return ", ".join(words) or "none named"


def _format_first_names(names: Iterable[str]) -> str:
    """Return the first three names as text, and the number of further ones."""
    shown = list(names)
    more = f" and {len(shown) - 3} more" if len(shown) > 3 else ""
    return ", ".join(map(repr, shown[:3])) + more
