"""Diagnoses a job: its outcome, the summary and the next step, or why the files allow no answer."""

import re
from collections.abc import Callable, Sequence

from emucoll.errors import ErrorCode
from emucoll.harness.diagnosis.diagnose.culprits import (
    MAX_EVIDENCE,
    Blame,
    fail_alike,
    find_culprits,
)
from emucoll.harness.diagnosis.diagnose.events import EventKind
from emucoll.harness.diagnosis.diagnose.file_warnings import file_warnings
from emucoll.harness.diagnosis.diagnose.findings import CRASHES, Finding, Kind
from emucoll.harness.diagnosis.diagnose.history import describe_history, describe_uncertainty, quote
from emucoll.harness.diagnosis.diagnose.job import DiagnosedJob
from emucoll.harness.diagnosis.diagnose.loader import JobFiles
from emucoll.harness.diagnosis.diagnose.report import format_place
from emucoll.harness.diagnosis.diagnose.rules.stops import describe_stop_after_failure, first_stop
from emucoll.harness.diagnosis.diagnose.rules.wording import UNKNOWN_PHASE
from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult, Outcome
from emucoll.harness.diagnosis.diagnose.states import build_timeline, find_victims, list_states
from emucoll.harness.diagnosis.init_analysis.collector import Logs
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.diagnosis.signatures import SignatureTable
from emucoll.harness.formatting import as_sentence, pluralize
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc

_NEED_MORE_EVIDENCE = (Kind.NO_TRACE, Kind.SILENT, Kind.TIMED_OUT)
"""The kinds for which the advice also says what to collect the next time."""
_WAITS_OF_LAUNCHERS = ("rendezvous-timeout", "agent-barrier", "store-connection")
_MACOS_METADATA = re.compile(r"(?:^|[/:])(?:\.DS_Store$|\._|__MACOSX)")


def diagnose(
    names: Sequence[str],
    progress: Callable[[float], None] = lambda _: None,
    signature_files: Sequence[str] = (),
) -> DiagnoseResult:
    """Diagnose the job that left these files. Raises UsageError for one that does not exist, and
    for a mistake in `signature_files`.
    """
    signatures = SignatureTable(signature_files) if signature_files else None
    with pause_gc():
        files = JobFiles(names, progress, signatures)
        return diagnose_files(files, files.logs.finish())


def diagnose_files(files: JobFiles, logs: Logs) -> DiagnoseResult:
    """Diagnose a job whose files have been read. `logs` is `files.logs.finish()`."""
    job = DiagnosedJob(files, logs)
    result = DiagnoseResult(ok=True, nranks=job.nranks or None, read=files.files_read)
    result.warnings, result.next = list(file_warnings(job)), files.release.collect_advice()
    # Only a file that could not be read to its end has a `why`.
    if all(file.kind == "other" or (file.why and not file.lines) for file in result.read):
        result.ok, result.error = False, _nothing_read_error(files)
        return result
    if files.dumps.misnamed is not None:
        result.summary = f"It is unclear which rank wrote which dump. {files.dumps.misnamed}"
        result.next = "Rename each dump so that its name ends in its global rank, counted from 0."
    elif (mixed := job.sign_of_mixed_jobs()) is not None:
        result.summary = f"These files seem to come from several jobs. {mixed}"
        result.next = "Pass only the files from one attempt of one job."
    else:
        _conclude(result, job)
    result.verdict = "hang" if result.outcome == "crash" else result.outcome
    return result


def _nothing_read_error(files: JobFiles) -> RunError:
    names = [f"{file.file}: {file.why}" if file.why else file.file for file in files.files_read]
    text = (
        "the files contain no readable NCCL log, flight-recorder dump, RAS report or error "
        "message of a job"
    )
    if files.empty_files:
        text += f" (found {pluralize(len(files.empty_files), 'empty file')})"
    advice = files.release.collect_advice()
    return RunError(
        code=ErrorCode.NO_EVIDENCE, what=text, evidence="; ".join(names[:MAX_EVIDENCE]), next=advice
    )


def _conclude(result: DiagnoseResult, job: DiagnosedJob) -> None:
    """Fill in the answer for files that are of one job."""
    findings, evidence = job.findings(), job.evidence
    blames = list(find_culprits(findings, job))
    # A late rank does not explain why a job has failed.
    if blames and not (blames[0].finding.kind is Kind.LATE and evidence.has_failed):
        _blame(result, job, blames, findings)
    else:
        _conclude_without_culprit(result, job)
    _add_history(result, job)
    culprits = {rank for culprit in result.culprits for rank in culprit.ranks}
    if result.outcome in ("crash", "hang"):
        result.victims = find_victims(evidence, culprits)
    result.states = list_states(evidence, culprits, job.inits.processes)
    result.timeline = build_timeline(evidence)


def _add_history(result: DiagnoseResult, job: DiagnosedJob) -> None:
    """Add what the job went through before it ended, and what makes its end uncertain."""
    evidence = job.evidence
    history = describe_history(evidence)
    additions = history[:1]
    if result.outcome == "unknown":
        additions += describe_uncertainty(evidence)
    if result.culprits:
        additions = ["This was the last of several attempts."] if evidence.earlier_attempts else []
        additions += describe_uncertainty(evidence)
        stop = first_stop(evidence)
        if stop and stop.line and result.culprits[0].kind != Kind.STOPPED.code:
            ending = describe_stop_after_failure(stop, evidence)
            history.append(f"In the end, {ending} ({format_place(stop.line)}).")
    if additions:
        result.summary = " ".join((as_sentence(result.summary or ""), *additions))
    result.evidence += history


def _blame(
    result: DiagnoseResult, job: DiagnosedJob, blames: list[Blame], findings: list[Finding]
) -> None:
    """Fill in the culprits. The summary admits it if the files do not settle the answer."""
    culprit, worst = blames[0].culprit, blames[0].finding
    kind, collect_advice = worst.kind, job.files.release.collect_advice()
    result.culprits = [blame.culprit for blame in blames]
    result.lines = [line for blame in blames for line in blame.lines]
    result.evidence = [sentence for blame in blames for sentence in blame.evidence]
    blamed = {rank for blame in blames for rank in blame.culprit.ranks}
    result.evidence += _remarks(findings, worst, blamed)
    result.outcome = _outcome(kind, job)
    result.summary, result.next = culprit.what, worst.advice or kind.advice
    if kind in _NEED_MORE_EVIDENCE and not worst.advice and not job.files.dumps.by_rank:
        result.next += f" {collect_advice}"
    if fail_alike(worst, job):
        place = "rank or host" if len(culprit.hosts) > 1 else "rank"
        result.summary += f" They fail alike, so no single {place} is at fault."
        result.next = f"Look for a cause that all ranks share. {result.next}"
    # Unrelated ranks without a trace may just be files that were not collected.
    are_scattered = kind is Kind.NO_TRACE and len(culprit.ranks) > 1 and not culprit.group
    heard_of = job.seen_ranks | set(job.evidence.ranks_with_events())
    # Only logs and dumps are expected of every rank.
    unseen = job.seen_ranks and job.nranks - len(heard_of | blamed)
    rests_on_absence = kind not in CRASHES and not worst.subject
    if kind in (Kind.NO_TRACE, Kind.NO_DUMP) and len(heard_of) < job.nranks / 2:
        result.outcome, result.culprits = "unknown", []
        result.summary, result.next = _coverage_text(job), collect_advice
    elif kind in (Kind.BEHIND, Kind.NO_DUMP) and not (
        job.files.ras.repeats_counts or job.evidence.has_failed
    ):
        result.outcome = "unknown"  # the job may be running, or have ended
        result.summary = f"It is unclear whether the job hangs. {culprit.what}"
    elif are_scattered or not (culprit.ranks or worst.subject or kind is Kind.STOPPED):
        # A timeout of the launchers, or in a wait for their store, is not about any rank.
        if kind is Kind.TIMED_OUT and worst.signature in _WAITS_OF_LAUNCHERS:
            result.summary = as_sentence(culprit.cause)
        else:
            result.summary = f"It is unclear which rank is at fault. {culprit.what}"
    elif (
        rests_on_absence
        and not worst.certain
        and (unseen or any(file.unread for file in result.read))
    ):
        result.summary = (
            f"Files are missing or truncated, so this is only a suspicion. {culprit.what}"
        )
        result.next = (
            f"Pass the complete files of all ranks to confirm the suspicion. {result.next}"
        )
    if result.outcome == "hang" and culprit.phase not in (UNKNOWN_PHASE, ""):
        is_named = culprit.phase in result.summary
        result.summary += "" if is_named else f" The job hangs in {culprit.phase}."


def _outcome(kind: Kind, job: DiagnosedJob) -> Outcome:
    if kind is Kind.LATE:
        return "late"
    # If peers lost their connections before anybody timed out, a process has ended.
    has_ended = job.evidence.of_kind(EventKind.LOST_PEER) and not job.evidence.of_kind(
        EventKind.TIMED_OUT
    )
    is_absence = kind in (Kind.NEVER_CAME, Kind.NO_TRACE, Kind.NO_DUMP)
    return "crash" if kind in CRASHES or (has_ended and is_absence) else "hang"


def _remarks(findings: list[Finding], worst: Finding, blamed: set[int]) -> list[str]:
    """Return sentences about what does not point at the culprits, but a reader should know."""
    remarks = [as_sentence(finding.evidence) for finding in findings if finding.is_remark]
    remarks += [
        f"{as_sentence(finding.evidence)} This is not considered the cause."
        for finding in findings
        if finding.kind in (Kind.FAILED, Kind.DIED)
        and finding.kind is not worst.kind
        and not finding.ranks & blamed
    ][:MAX_EVIDENCE]
    # Other ranks than the culprits may be behind; say why that is no contradiction.
    behind = frozenset().union(
        *(finding.ranks for finding in findings if finding.kind is Kind.BEHIND)
    )
    if worst.certain and behind - blamed:
        ranks = format_ranks(behind - blamed)
        remarks.append(f"It is normal that {ranks} launched fewer collectives while waiting.")
    return remarks


def _conclude_without_culprit(result: DiagnoseResult, job: DiagnosedJob) -> None:
    """Call the job healthy only if the files show work that has ended, no error, and were all read.
    Otherwise say why the outcome is unknown.
    """
    files, evidence = job.files, job.evidence
    has_calls = job.collectives.has_completed_calls
    # An initialization counts if at least one of its ranks has completed it.
    has_inits = any(comm.nranks and comm.seen > comm.incomplete for comm in job.logs.communicators)
    # The problems without a communicator are the warnings of NCCL.
    warnings = [problem for problem in job.logs.problems if problem.communicator is None]
    result.evidence = [f"NCCL's logs: {problem.what}" for problem in warnings[:MAX_EVIDENCE]]
    if (files.ras.reports_problem or not job.seen_ranks) and (
        reason := files.ras.inconclusive(files.release.collect_advice())
    ):
        result.summary, result.next = reason
    elif evidence.has_failed or evidence.unexplained:
        _admit_unexplained_error(result, job)
    elif (finish := evidence.finish_notice) and not _unread_files(result):
        result.outcome, result.lines = "healthy", [finish]
        result.summary = f"The job has finished, according to {format_place(finish)}."
        result.next = None
    elif evidence.earlier_attempts or evidence.survived:
        result.summary = "The files do not show how the job ended, and it may still be running."
        result.next = "If the job has failed since, pass the rest of its output."
    elif job.logs.folded:
        result.summary = (
            "The logs are inconclusive, because Ray has removed lines that resemble others."
        )
        result.next = "Set RAY_DEDUP_LOGS=0 in the driver's environment."
    elif warning := next((problem for problem in warnings if problem.kind == "warning"), None):
        result.summary = f"It is unclear whether the job hangs. {warning.what}"
        result.next = warning.next
    elif files.dumps.unknown_versions:
        result.summary = "No rank seems to wait, but the dumps have an unknown format."
    elif not (has_calls or has_inits) and evidence.last_step:
        result.summary = (
            "The files show progress and no error, but not how the job ended. It may have "
            "finished, be running or hanging, or have been killed together with its launcher."
        )
        result.lines = [evidence.last_step]
    elif not (has_calls or has_inits):
        result.summary = (
            "The files show no error, but they do not show a finished collective either."
        )
    elif any(dump.has_unrecorded_calls for dump in files.dumps.by_rank.values()):
        result.summary = (
            "Every collective has finished, but the job could hang in a send or receive, which "
            "gloo does not record."
        )
        result.next = "If the job has failed, pass the stderr of its ranks."
    elif 2 * len(job.seen_ranks) <= job.nranks:
        result.summary = f"These files show no error. {_coverage_text(job)}"
    elif unread := _unread_files(result):
        names = unread[0] + (f" and {len(unread) - 1:,} more files" if len(unread) > 1 else "")
        result.summary = f"The job looks healthy so far, but {names} could not be read completely."
        result.next = "Pass the complete files, or leave out those that are not the job's logs."
    else:
        checked = {"initialization": has_inits, "collective": has_calls}
        kinds = " and ".join(name for name, is_seen in checked.items() if is_seen)
        result.outcome, result.summary = "healthy", f"Every {kinds} in these files has finished."
        caveat = "These files would not show a hang in a later collective."
        result.next = None if has_calls else f"{caveat} {result.next}"


def _admit_unexplained_error(result: DiagnoseResult, job: DiagnosedJob) -> None:
    """Point at the errors that name no culprit."""
    evidence = job.evidence
    problems = evidence.of_kind(*(kind for kind in EventKind if kind is not EventKind.PROGRESS))
    notice = evidence.failure_notice or next((event.line for event in problems), None)
    has_failed = evidence.has_failed and notice is not None
    result.lines = list(
        dict.fromkeys(filter(None, (*evidence.unexplained, notice if has_failed else None)))
    )
    if not result.lines:
        result.summary = "The job has failed, but these files do not show why."
        return
    place = quote(result.lines[0])
    if has_failed:
        result.summary = (
            f"The job has failed for an unknown reason. The first sign of a problem is at {place}"
        )
        result.next = "Pass the complete stderr of all ranks and of their launchers."
    else:
        result.summary = f"Nothing shows that the job failed, but it logged an error at {place}"
        result.next = "Read that line. With --signatures you can mark it as a cause or as harmless."


def _unread_files(result: DiagnoseResult) -> list[str]:
    """Return the files that were not read to their end, apart from macOS's metadata."""
    unread = (file.file for file in result.read if file.unread or file.why)
    return [name for name in unread if not _MACOS_METADATA.search(name)]


def _coverage_text(job: DiagnosedJob) -> str:
    return (
        f"The logs and dumps cover only {len(job.seen_ranks):,} of {job.nranks:,} ranks, which is "
        "too few for a diagnosis."
    )
