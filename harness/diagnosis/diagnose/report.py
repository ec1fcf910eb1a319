"""Builds the report of a diagnosis, which is a short list of labelled statements."""

from collections import Counter
from collections.abc import Iterator

from emucoll.harness.diagnosis.diagnose.findings import Kind
from emucoll.harness.diagnosis.diagnose.rules.wording import UNKNOWN_PHASE
from emucoll.harness.diagnosis.diagnose.schema import Culprit, DiagnoseResult, SourceLine
from emucoll.harness.diagnosis.init_analysis.naming import format_hosts, format_ranks
from emucoll.harness.formatting import as_sentence, one_line
from emucoll.harness.report.model import Report, Statement

_MAX_CULPRITS, _MAX_LINES, _MAX_LINE_CHARACTERS = 4, 6, 200
"""How much the verdict shows. The JSON has everything."""
_LIMITS = (
    "A rank that wrote nothing looks the same as a rank whose log is missing. Times are compared "
    "as they were printed, although each host has its own clock."
)


def build_report(result: DiagnoseResult) -> Report:
    """Return the report. It has no sections, so a terminal and a pipe get the same text."""
    verdict = finding_statements(result)
    if result.read:
        verdict.append(Statement("input", _count_files(result)))
    return Report(result=result, title="Diagnosis of a job", verdict=verdict, limits=_LIMITS)


def finding_statements(result: DiagnoseResult) -> list[Statement]:
    """Return the outcome, who caused it and who suffered, the evidence, and the next step."""
    summary = result.summary or ""
    # The JSON's outcome for a job that was ended from outside is `crash`, which users rely on.
    is_stopped = bool(result.culprits) and result.culprits[0].kind == Kind.STOPPED.code
    statements = [Statement("STOPPED" if is_stopped else result.outcome.upper(), summary)]
    if result.culprits:
        statements += _first_culprit_statements(result.culprits[0], summary)
    for culprit in result.culprits[1:_MAX_CULPRITS]:
        hosts = [host for host in culprit.hosts if host not in culprit.what]
        place = f" This happened on {format_hosts(hosts)}." if hosts else ""
        text = f"{culprit.what}{place} This finding is {_certainty(culprit)}."
        statements.append(Statement("also", text))
    if (more := len(result.culprits) - _MAX_CULPRITS) > 0:
        statements.append(Statement("also", f"--json lists {more:,} more."))
    if victims := result.victims:
        count = f" ({len(victims):,} in all)" if len(victims) > 3 else ""
        statements.append(Statement("victims", format_ranks(victims) + count))
    # Some sentences only say again who had which error.
    causes = (culprit.cause for culprit in result.culprits[:1] if culprit.cause)
    repeated = (summary.casefold(), *(as_sentence(f": {cause}").casefold() for cause in causes))
    for text in result.evidence:
        is_repeat = ". " not in text and text.casefold().endswith(repeated)
        if text not in summary and not is_repeat:
            statements.append(Statement("evidence", text))
    for line in result.lines[:_MAX_LINES]:
        text = f"{format_place(line)}: {shorten(line.text, _MAX_LINE_CHARACTERS)}"
        statements.append(Statement("line", text, has_path=True))
    if (more := len(result.lines) - _MAX_LINES) > 0:
        statements.append(Statement("line", f"--json lists {more:,} more."))
    return [*statements, Statement("next", result.next)] if result.next else statements


def _first_culprit_statements(culprit: Culprit, summary: str) -> Iterator[Statement]:
    """Yield what the summary, which describes this culprit, leaves to be said about it."""
    if culprit.cause.rstrip(".").casefold() not in summary.casefold():
        yield Statement("cause", culprit.cause)
    names = [format_ranks(culprit.ranks)] if culprit.ranks else []
    names += [format_hosts(culprit.hosts)] if culprit.hosts else []
    if names:
        yield Statement("culprit", f"{' on '.join(names)}; {_certainty(culprit)}")
    if culprit.phase not in summary and culprit.phase != UNKNOWN_PHASE:
        yield Statement("phase", culprit.phase)
    if culprit.since:
        yield Statement("since", culprit.since)


def _certainty(culprit: Culprit) -> str:
    return "certain" if culprit.certain else "not certain"


def _count_files(result: DiagnoseResult) -> str:
    """Return how many files of each kind were read, and how many in part or not at all."""
    read = [file for file in result.read if file.lines or not file.why]
    kinds = Counter(file.kind for file in read)
    parts = [", ".join(f"{count:,} × {kind}" for kind, count in kinds.items())]
    if torn := sum(file.unread > 0 for file in read):
        parts.append(f"{torn:,} of them truncated or garbled")
    if unread := len(result.read) - len(read):
        parts.append(f"{unread:,} not read")
    return "; ".join(filter(None, parts))


def format_place(line: SourceLine) -> str:
    """Return `file:line`, or the file alone if it has no lines."""
    return line.file if line.line is None else f"{line.file}:{line.line}"


def shorten(text: str, limit: int) -> str:
    """Return `text` on one line of at most `limit` characters. The middle is left out, since a log
    line begins with who wrote it, and often ends with the cause.
    """
    text = one_line(text)
    if len(text) <= limit:
        return text
    tail = limit // 3
    return f"{text[: limit - tail - 3]} … {text[-tail:]}"
