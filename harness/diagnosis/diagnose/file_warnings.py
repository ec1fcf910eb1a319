"""Warns about files that are unreadable, missing, stale or of another job."""

from collections.abc import Iterator

from emucoll.harness.diagnosis.diagnose.job import DiagnosedJob
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.diagnosis.nccl_logs.archives import DAMAGED
from emucoll.harness.formatting import pluralize
from emucoll.harness.results.schema import RunWarning

MAX_NAMED = 3
"""The most files or versions that the warnings name. The JSON's `read` has all files."""


def file_warnings(job: DiagnosedJob) -> Iterator[RunWarning]:
    """Yield the warnings about a job's files."""
    unread = [file for file in job.files.files_read if file.why]  # `why` it was not read
    # Damaged files come last, because the user can do least about them.
    unread.sort(key=lambda file: (file.why or "").startswith(DAMAGED))
    for file in unread[:MAX_NAMED]:
        yield RunWarning(code="unread", text=f"Could not read all of {file.file}: {file.why}.")
    if (more := len(unread) - MAX_NAMED) > 0:
        yield RunWarning(
            code="unread",
            text=f"Could not read all of {pluralize(more, 'further file')}. --json lists them.",
        )
    if torn := [file.file for file in job.files.files_read if file.unread and not file.why]:
        others = f" and in {pluralize(len(torn) - 1, 'other file')}" if len(torn) > 1 else ""
        yield RunWarning(
            code="unread", text=f"Some lines are garbled or truncated in {torn[0]}{others}."
        )
    for source, seen in (("dump", job.files.dumps.by_rank), ("Init line", job.inits.processes)):
        # A source of which there is nothing at all was not collected, and needs no warning.
        if seen and (missing := set(range(job.nranks)) - seen.keys()):
            yield RunWarning(
                code="missing", text=f"The files contain no {source} for {format_ranks(missing)}."
            )
    if job.evidence.earlier_attempts:
        starts = (f", from {file}:{line} on" for file, line in job.evidence.attempt_starts.items())
        text = (
            "The files contain several attempts of the job. This diagnosis is about the last "
            f"one{next(starts, '')}. For an earlier one, pass only its lines."
        )
        yield RunWarning(code="restarted", text=text)
    if stale := job.collectives.stale_ranks:
        text = (
            f"Ignored the dumps of {format_ranks(stale)}, because they are older than the other "
            "dumps, or come from another job."
        )
        yield RunWarning(code="stale", text=text)
    if empty := job.files.empty_files:
        yield RunWarning(
            code="empty", text=f"Found {pluralize(len(empty), 'empty file')}, such as {empty[0]}."
        )
    if versions := sorted(job.files.dumps.unknown_versions):
        text = (
            f"The dumps have an unknown format ({', '.join(versions[:MAX_NAMED])}). They were "
            "read like the known formats, so no finding is certain. Try a newer emucoll."
        )
        yield RunWarning(code="unknown-release", text=text)
    if job.inits.has_other_jobs:
        text = (
            "Some communicators have no process in common, so the files may come from several "
            "jobs. Each job numbers its own ranks, so no finding is certain. Pass the files of "
            "only one job."
        )
        yield RunWarning(code="mixed-jobs", text=text)
    elif job.may_be_several_jobs:
        releases = ", ".join(list(job.logs.versions)[:MAX_NAMED])
        text = (
            f"The logs come from several releases ({releases}), so no finding is certain. Pass "
            "the files of only one job. If this is one job, make all ranks load the same library."
        )
        yield RunWarning(code="mixed-jobs", text=text)
