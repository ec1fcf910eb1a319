"""Compares the logs of real jobs with a run, or describes them if there is no run.

If the comparison could not be made, the result has an error, beside what was found. An argument
that cannot be read is a UsageError.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.diagnosis.diagnose.loader import JobFiles
from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult, FileRead
from emucoll.harness.diagnosis.diagnose.verdict import diagnose_files
from emucoll.harness.diagnosis.init_analysis.collector import Logs
from emucoll.harness.diagnosis.init_analysis.naming import format_versions, join_sentences
from emucoll.harness.diagnosis.init_analysis.problems import summarize_problems
from emucoll.harness.diagnosis.init_analysis.schema import LogCommunicator, ProblemKind
from emucoll.harness.diagnosis.nccl_logs.files import BINARY
from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.results.schema import RunError, RunResult, RunWarning
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.scaling.compare.operands import LogOperands
from emucoll.harness.scaling.compare.phase_rows import compare_phases, emulated_communicators
from emucoll.harness.scaling.compare.schema import CompareResult, Diagnosis, Operand
from emucoll.harness.scaling.compare.two_jobs import compare_jobs, label_by_job
from emucoll.harness.spec.releases import nearest_release, parse_release
from emucoll.harness.spec.skew import format_skew
from emucoll.harness.spec.workloads import workload_of
from emucoll.plans import PLANS

MAX_FILES = 1000
"""The highest number of files in the result."""
_MAX_LISTED_COMMUNICATORS, _MAX_LISTED_FILES = 8, 3
"""The highest numbers of communicators, and of files, that a message lists."""
_LOG_VARIABLES = "`NCCL_DEBUG=INFO NCCL_DEBUG_SUBSYS=INIT,BOOTSTRAP,ENV NCCL_DEBUG_FILE=nccl.%h.%p`"
"""The environment variables with which a job writes the logs that are needed here."""
_UNREADABLE = "unreadable-files"
_NCCL_NAME_PREFIX = "nccl-"
"""The beginning of the names of formations and plans that use a root, as NCCL does."""
_FIRST_RELEASE_WITH_TIMES = (2, 22)
"""The first NCCL release that prints timings."""
_FATAL_PROBLEMS: tuple[ProblemKind, ...] = ("failed", "rank-twice", "sizes-differ", "hang")
"""The kinds of problems that keep an initialization from ending."""


def compare_logs(operands: LogOperands) -> CompareResult:
    """Compare NCCL logs with an emulated run, or describe the logs alone if there is no run. If the
    arguments are the logs of two jobs, compare these with each other. Raises UsageError.
    """
    with pause_gc():
        files = JobFiles(operands.names, progress=lambda _: None)
        _reject_unreadable_arguments(operands.names, files.files_read)
        logs = files.logs.finish()
        result = _describe_logs(operands, logs, files.files_read)
        if not _compare_two_jobs(result, operands, logs):
            _add_diagnosis(result, diagnose_files(files, logs), operands, logs)
    return result


def _describe_logs(
    operands: LogOperands, logs: Logs, files_read: Sequence[FileRead]
) -> CompareResult:
    """Return what NCCL's own lines show, beside the run if there is one."""
    run = operands.run
    if run is not None and not run.phases:
        raise UsageError(
            f"the run in {operands.run_name!r} failed and has no phases to compare\nRun it again "
            "with the same flags."
        )
    matching = [] if run is None else emulated_communicators(run, logs.communicators)
    error = _comparison_error(run, logs, matching)
    codes_and_texts = [*([] if run is None else _run_warnings(run, logs)), *_log_warnings(logs)]
    codes_and_texts += _file_warnings(files_read)
    warnings = [RunWarning(code=code, text=text) for code, text in codes_and_texts]
    # A healthy job without timings is no failure, if there is no run to compare it with.
    if error is not None and run is None and _all_inits_completed(logs):
        text = (
            "The logs have no complete timings line, so they do not show where the time went. "
            f"{error.next}"
        )
        warnings.append(RunWarning(code="no-timings", text=text))
        error = None
    return CompareResult(
        kind=None if run is None else run.kind,
        spec=None if run is None else run.spec,
        environment=None if run is None else run.environment,
        seed=None if run is None else run.seed,
        ok=error is None,
        warnings=warnings,
        error=error,
        operands=_describe_operands(operands, logs),
        summary=summarize_problems(logs.problems, logs.communicators, logs.folded),
        troubles=logs.problems,
        rows=[] if run is None else [row for comm in matching for row in compare_phases(run, comm)],
        saturated=None if run is None else run.saturated,
        files=logs.files[:MAX_FILES],
        file_count=len(logs.files),
        versions=logs.versions,
        communicators=logs.communicators,
        findings=logs.findings,
    )


def _reject_unreadable_arguments(names: Sequence[str], files_read: Sequence[FileRead]) -> None:
    """Raise UsageError for a file that the user named and that could not be opened or unpacked.
    Such a file in a folder or an archive only causes a warning.
    """
    named = {str(Path(name)) for name in names}
    for file in files_read:
        is_unreadable = file.kind == "other" and not file.lines and file.why not in (None, BINARY)
        if not (is_unreadable and file.file in named):
            continue
        # An archive that ends early is listed after the members that could be read.
        if not any(other.file.startswith(f"{file.file}:") for other in files_read):
            raise UsageError(f"{file.file!r}: {file.why}")


def _compare_two_jobs(result: CompareResult, operands: LogOperands, logs: Logs) -> bool:
    """If there are two arguments and they are the logs of two jobs, not two parts of one, put their
    comparison into `result` and return True.
    """
    if operands.run is not None or len(operands.names) != 2:
        return False
    # Files are read in the order of the arguments. A member is named `ARCHIVE:MEMBER`.
    base = os.path.abspath(operands.names[0])
    prefixes = f"{base}/", f"{base}:"
    is_of_base = [f"{os.path.abspath(file.name)}/".startswith(prefixes) for file in logs.files]
    if all(is_of_base):
        return False
    first_candidate_log = is_of_base.index(False)
    result.rows, result.ranks = compare_jobs(logs.matched, first_candidate_log)
    if result.ranks:
        result.troubles = label_by_job(logs.problems, logs.matched, first_candidate_log)
    return bool(result.ranks)


def _add_diagnosis(
    result: CompareResult, diagnosis: DiagnoseResult, operands: LogOperands, logs: Logs
) -> None:
    """Put the finding of `diagnose` into `result`. Raises UsageError if there is neither a finding
    nor a line of NCCL.
    """
    if not any(file.nccl_lines for file in logs.files):
        is_decided = diagnosis.outcome != "unknown"
        if not (is_decided or diagnosis.culprits or diagnosis.lines):
            raise _no_nccl_lines_error(diagnosis.read)
        result.ok, result.error = is_decided and operands.run is None, None
        if not result.ok:
            text = "the files contain no lines from NCCL, and therefore no timings"
            result.error = RunError(
                code=ErrorCode.NO_EVIDENCE, what=text, next=f"Run the job with {_LOG_VARIABLES}."
            )
    if diagnosis.outcome != "healthy" or result.summary is None:
        result.summary = diagnosis.summary
    result.diagnosis = Diagnosis(
        outcome=diagnosis.outcome,
        culprits=diagnosis.culprits,
        victims=diagnosis.victims,
        lines=diagnosis.lines,
        next=diagnosis.next,
    )


def _no_nccl_lines_error(files: Sequence[FileRead]) -> UsageError:
    lines = sum(file.lines for file in files)
    names = _format_first_names([file.file for file in files])
    unread = "".join(f"{text} " for code, text in _file_warnings(files) if code == _UNREADABLE)
    return UsageError(
        f"found no lines from NCCL in {pluralize(len(files), 'file')} with "
        f"{pluralize(lines, 'line')}: {names}\n{unread}To get NCCL's logs, run the job with "
        f"{_LOG_VARIABLES}. See docs/topics/job-logs.md."
    )


def _describe_operands(operands: LogOperands, logs: Logs) -> list[Operand]:
    """Return descriptions of what is compared: the emulated run, if any, and the logs."""
    described = []
    run = operands.run
    if run is not None and operands.run_name is not None:
        text = f"a {run.kind} run of {run.nranks} ranks"
        if run.spec is not None:
            text += f" with {workload_of(run.spec).describe()}"
        described.append(Operand(role="base", kind="run", names=[operands.run_name], text=text))
    lines = sum(file.lines for file in logs.files)
    nccl_lines = sum(file.nccl_lines for file in logs.files)
    text = f"{pluralize(len(logs.files), 'file')} with {pluralize(lines, 'line')}"
    text += f", {nccl_lines:,} of them from NCCL"
    described.append(Operand(role="candidate", kind="nccl-log", names=operands.names, text=text))
    return described


# -- what could not be decided


def _comparison_error(
    run: RunResult | None, logs: Logs, matching: Sequence[LogCommunicator]
) -> RunError | None:
    """Return why the logs cannot be compared with `run`, or None if they can. `matching` are the
    communicators that the run emulates. Logs without any timings are an error even without a run.
    """
    if not any(comm.phases for comm in logs.communicators):
        return _no_timings_error(logs)
    if run is None or matching:
        return None
    # No communicator matches the run. Find out why: those of its size were all split from others,
    # no size is known, or the sizes differ.
    timed = [comm for comm in logs.communicators if comm.phases]
    if any(comm.nranks == run.nranks for comm in timed):
        return RunError(
            code=ErrorCode.NOTHING_TO_COMPARE,
            what=f"all communicators of {run.nranks} ranks in the logs were created by a split",
            evidence=_format_communicator_sizes(timed),
            cause=(
                "A run emulates ncclCommInitRank. A split has different steps, and logs no "
                "Bootstrap timings."
            ),
            next="Pass the log of the job's first communicator.",
        )
    sizes = sorted({comm.nranks for comm in timed if comm.nranks and not comm.is_split})
    if not sizes:
        return RunError(
            code=ErrorCode.NOTHING_TO_COMPARE,
            what=f"the logs show no communicator of {run.nranks} ranks",
            evidence=_format_communicator_sizes(timed),
            cause=(
                "Either no line states the number of ranks, or all communicators were created by "
                "a split."
            ),
            next=(
                "Add INIT to NCCL_DEBUG_SUBSYS, and do not filter out the Init START, COMPLETE "
                "and timings lines."
            ),
        )
    return RunError(
        code=ErrorCode.NOTHING_TO_COMPARE,
        what=(
            f"the run has {run.nranks} ranks, but the communicators in the logs have "
            f"{', '.join(map(str, sizes[:_MAX_LISTED_COMMUNICATORS]))}"
        ),
        evidence=_format_communicator_sizes(timed),
        cause="Times for different numbers of ranks cannot be compared.",
        next=(
            f"Run `emucoll run -np {sizes[-1]} --plan {nearest_plan(logs.versions)} --out DIR`, "
            "and compare DIR with the logs."
        ),
    )


def _all_inits_completed(logs: Logs) -> bool:
    """Return whether every initialization completed, as far as the logs show it."""
    return (
        bool(logs.communicators)
        and not any(problem.kind in _FATAL_PROBLEMS for problem in logs.problems)
        and all(comm.nranks is not None and not comm.incomplete for comm in logs.communicators)
    )


def nearest_plan(versions: Mapping[str, int]) -> str:
    """Return the plan, such as `nccl-2.27.7`, whose NCCL release is nearest to the one that wrote
    most of the logs; the newest if the logs name none. `versions` has the number of processes by
    NCCL version.
    """
    version = max(versions, key=lambda name: versions[name], default=None)
    plans = [name for name in PLANS if name.startswith(_NCCL_NAME_PREFIX)]
    release = max(map(parse_release, plans)) if version is None else parse_release(version)
    return nearest_release(release, plans) or plans[-1]


def _no_timings_error(logs: Logs) -> RunError:
    """Return the error for logs without any complete timings line, with its likeliest cause: an
    initialization that never ended, an NCCL too old to print timings, or an incomplete log.
    """
    init_lines = sum(file.init_lines for file in logs.files)
    evidence = f"The logs have {pluralize(init_lines, 'Init START or COMPLETE line')}"
    evidence += f" from {format_versions(logs.versions) or 'an unknown version'}."
    if torn := sum(file.torn for file in logs.files):
        evidence += f" They have {pluralize(torn, 'garbled line')}."
    if damaged := sum(file.damaged for file in logs.files):
        evidence += f" They have {pluralize(damaged, 'timings line')} with uncertain numbers."
    # The problems are sorted, the worst first.
    if logs.problems and (worst := logs.problems[0]).kind in _FATAL_PROBLEMS:
        evidence = (
            "There is no timings line, which NCCL prints at the end of an initialization. "
            f"{evidence}"
        )
        return RunError(
            code=ErrorCode.NO_EVIDENCE, what=worst.what, evidence=evidence, next=worst.next
        )
    releases = [parse_release(version) for version in logs.versions]
    if releases and max(releases) < _FIRST_RELEASE_WITH_TIMES:
        cause = (
            "NCCL prints timings only since release 2.22, and this job used "
            f"{format_versions(logs.versions)}."
        )
        library = "RCCL" if all(name.startswith("RCCL") for name in logs.versions) else "NCCL"
        advice = f"Run the job with {library} 2.23 or later, and with {_LOG_VARIABLES}."
    else:
        cause = (
            "Possibly NCCL_DEBUG_SUBSYS lacks INIT and BOOTSTRAP, the log was truncated or "
            "filtered, or the job ended during its initialization."
        )
        if not releases:  # the logs name no version, so it may be an old one too
            cause = f"{cause} Also, NCCL prints no timings before release 2.22."
        advice = f"Run the job with {_LOG_VARIABLES}."
    text = "the logs contain lines from NCCL, but no complete timings line"
    return RunError(
        code=ErrorCode.NO_EVIDENCE, what=text, evidence=evidence, cause=cause, next=advice
    )


def _format_communicator_sizes(communicators: Sequence[LogCommunicator]) -> str:
    """List the first few communicators, each with its number of ranks and how many of them were
    seen in the logs.
    """
    descriptions = [
        f"communicator {comm.index}{' (a split)' if comm.is_split else ''} has "
        f"{comm.nranks or 'an unknown number of'} ranks, {comm.seen} of them in the logs"
        for comm in communicators[:_MAX_LISTED_COMMUNICATORS]
    ]
    more = len(communicators) - _MAX_LISTED_COMMUNICATORS
    return join_sentences(*descriptions, f"there are {more} more" if more > 0 else None)


# -- what a reader must know


def _run_warnings(run: RunResult, logs: Logs) -> Iterator[tuple[str, str]]:
    """Yield the code and text of each reason why the run may not be comparable with the logs."""
    if run.kind == "measured":
        cores = "the host's" if run.environment is None else f"{run.environment.cores}"
        text = (
            f"The run's times were measured with {run.nranks} ranks on {cores} cores, so they are "
            "not those of a cluster. Compare the shares first, and treat the seconds as orders of "
            "magnitude."
        )
        yield "loopback-time", text
    if run.saturated:
        text = (
            "The run was limited by this machine's CPU, so every phase has the verdict `noise`. "
            "Use fewer ranks or more cores."
        )
        yield "saturated", text
    if conditions := _timing_options(run):
        yield "run-conditions", f"The run's times include the effect of {join_words(conditions)}."
    formation = None if run.formation is None else run.formation.name
    if formation is None or not formation.startswith(_NCCL_NAME_PREFIX):
        text = (
            f"The run formed its ring with {formation}, whereas NCCL uses a root. So only "
            "bootstrap and bootstrap.ring are comparable. Use --formation nccl-root for NCCL's "
            "steps, or a plan such as --plan nccl-2.27.7 for a release's whole initialization."
        )
        yield "other-formation", text
    plan = None if run.spec is None else run.spec.plan
    if plan is not None and plan.startswith(_NCCL_NAME_PREFIX) and logs.versions:
        nearest = nearest_plan(logs.versions)
        if parse_release(nearest)[:2] != parse_release(plan)[:2]:  # another minor release
            text = (
                f"The run used the plan {plan}, but the job used {format_versions(logs.versions)}."
            )
            yield "other-release", f"{text} The plan {nearest} is closer to that release."


def _timing_options(run: RunResult) -> list[str]:
    """Return a phrase for each option of the run that affects its times, such as `a hop delay of
    0.01 s`.
    """
    spec = run.spec
    if spec is None:
        return []
    conditions = (
        [] if spec.start_skew is None else [f"the start skew {format_skew(spec.start_skew)}"]
    )
    if spec.hop_delay_s:
        conditions.append(f"a hop delay of {spec.hop_delay_s:g} s")
    if run.restarts:
        conditions.append(f"{pluralize(spec.restarts, 'restart')} (the last one is compared)")
    if spec.steps is not None:
        conditions.append(
            f"running only the first {pluralize(spec.steps, 'step')} of each AllGather"
        )
    if spec.inject:
        conditions.append(f"{pluralize(len(spec.inject), 'injected fault')}")
    if spec.external_ranks:
        conditions.append(f"{pluralize(len(spec.external_ranks), 'external rank')}")
    return conditions


def _log_warnings(logs: Logs) -> Iterator[tuple[str, str]]:
    """Yield the code and text of each warning about logs that are mixed, damaged or incomplete."""
    if len(logs.versions) > 1:
        text = (
            f"The logs come from several versions: {format_versions(logs.versions)}. All ranks "
            "should use the same one, because the phases differ between versions. Check which "
            "library each rank loads, or pass each job's logs separately."
        )
        yield "mixed-versions", text
    if mixed := [comm.index for comm in logs.communicators if _has_mixed_formats(comm)]:
        text = (
            f"In {pluralize(len(mixed), 'communicator')} (the first is number {mixed[0]}), only "
            "some ranks report the phase alloc. The logs mix Init lines of NCCL 2.22 with those "
            "of later versions."
        )
        yield "mixed-forms", text
    if torn := sum(file.torn for file in logs.files):
        # A torn line was cut off, for example by another process that wrote in between.
        rejoined = sum(file.rejoined for file in logs.files)
        text = (
            f"Found {pluralize(torn, 'line')} cut off by other output, and reassembled {rejoined} "
            "of them. Of the others, only the complete values before the cut are used. To keep "
            "lines whole, write one file per rank with NCCL_DEBUG_FILE."
        )
        yield "torn-lines", text
    if damaged := sum(file.damaged for file in logs.files):
        text = (
            f"Ignored the phases in {pluralize(damaged, 'timings line')}, because they do not add "
            "up to the total, or may belong to another line that was cut off. To prevent this, "
            "write one file per rank with NCCL_DEBUG_FILE."
        )
        yield "damaged-lines", text
    if logs.shared_threads:
        text = (
            f"Several processes share {pluralize(logs.shared_threads, 'thread name')} (host, "
            "process id and thread id), so their Bootstrap lines cannot be assigned to ranks. "
            "Write one file per process, or make the launcher label its lines."
        )
        yield "shared-threads", text
    if pending := sum(comm.incomplete for comm in logs.communicators):
        text = (
            f"Found {pluralize(pending, 'initialization')} that began but did not complete. "
            "Either the log is truncated, or these ranks failed or hang. Pass the complete log, "
            "or look at these ranks."
        )
        yield "incomplete", text
    if cut := [comm for comm in logs.communicators if comm.phases and not _has_init_timings(comm)]:
        text = (
            "The logs have Bootstrap timings but no Init timings for "
            f"{pluralize(len(cut), 'communicator')} (the first is number {cut[0].index}). Either "
            "the log is truncated, or NCCL_DEBUG_SUBSYS lacks INIT."
        )
        yield "no-init-timings", text
    if folded := sum(file.folded for file in logs.files):
        text = (
            f"Ray removed {pluralize(folded, 'line')} that differed from others only in numbers, "
            "so ranks without a line may be healthy. To keep such lines, set RAY_DEDUP_LOGS=0 in "
            "the driver's environment."
        )
        yield "folded-lines", text


def _file_warnings(files: Sequence[FileRead]) -> Iterator[tuple[str, str]]:
    """Yield the code and text of each warning about files that were not read, or were of no use."""
    # Hidden files, which do not count as unread, come last.
    if left_out := sorted((file for file in files if file.why), key=lambda file: not file.unread):
        text = "; ".join(f"{file.file!r}: {file.why}" for file in left_out[:_MAX_LISTED_FILES])
        more = len(left_out) - _MAX_LISTED_FILES
        text += f"; and {more} more" if more > 0 else ""
        yield _UNREADABLE, f"Some files could not be read completely: {text}."
    if empty := [file.file for file in files if file.kind == "other" and not file.why]:
        text = (
            f"Found no lines from NCCL in {pluralize(len(empty), 'file')}: "
            f"{_format_first_names(empty)}."
        )
        yield "no-nccl-lines", text


def _has_init_timings(communicator: LogCommunicator) -> bool:
    """Return whether the communicator has Init timings, and not only Bootstrap timings."""
    # `within` names a phase's parent. Only the phases of "Init timings" have none.
    return any(phase.within is None for phase in communicator.phases)


def _has_mixed_formats(communicator: LogCommunicator) -> bool:
    """Return whether some ranks logged their Init timings as NCCL 2.22 does, and others as later
    releases do. All releases have the phase `kernels`, but only later ones have `alloc`.
    """
    rank_counts = {phase.name: phase.ranks for phase in communicator.phases}
    return 0 < rank_counts.get("alloc", 0) < rank_counts.get("kernels", 0)


def _format_first_names(names: Sequence[str]) -> str:
    """Return the first few file names as text, and the number of further ones."""
    more = len(names) - _MAX_LISTED_FILES
    listed = ", ".join(map(repr, names[:_MAX_LISTED_FILES]))
    return f"{listed} and {more} more" if more > 0 else listed
