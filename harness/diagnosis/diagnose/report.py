"""Shows a diagnosis as text and as Markdown: a short list of labelled rows."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from emucoll.harness.diagnosis.diagnose.rules.wording import UNKNOWN_PHASE
from emucoll.harness.diagnosis.diagnose.schema import Culprit, DiagnoseResult, SourceLine
from emucoll.harness.diagnosis.init_analysis.naming import format_hosts, format_ranks
from emucoll.harness.formatting import one_line
from emucoll.harness.report.markdown import render_blocks
from emucoll.harness.report.model import Indented, Notes
from emucoll.harness.report.terminal import WIDTH, render_text

_LABEL_WIDTH = 10
_MAX_CULPRITS, _MAX_LINES, _MAX_LINE_CHARACTERS = 4, 6, 200
"""How much the text shows. The JSON has everything."""


class Row(NamedTuple):
    """A row of the answer."""

    label: str
    text: str
    has_path: bool = False
    """Such a row is not wrapped in a pipe, since a path may have spaces."""


def render_diagnosis(result: DiagnoseResult) -> str:
    """Return the diagnosis for stdout."""
    return render_text(row_paragraphs(_all_rows(result)))


def render_markdown(result: DiagnoseResult) -> str:
    """Return the diagnosis as a list for an issue or a pull request."""
    return render_blocks(Notes([(row.label, row.text) for row in _all_rows(result)]))


def row_paragraphs(rows: Iterable[Row], prefix: str = "") -> list[Indented]:
    """Return the rows as text output, with the labels in a column of their own."""
    margin = prefix + " " * _LABEL_WIDTH
    return [
        Indented(text, prefix + label.ljust(_LABEL_WIDTH), margin, None if has_path else WIDTH)
        for label, text, has_path in rows
    ]


def finding_rows(result: DiagnoseResult) -> list[Row]:
    """Return the outcome, who caused it and who suffered, the evidence, and the next step."""
    summary = result.summary or ""
    rows = [Row(result.outcome.upper(), summary)]
    if result.culprits:
        rows += _first_culprit_rows(result.culprits[0], summary)
    for culprit in result.culprits[1:_MAX_CULPRITS]:
        hosts = [host for host in culprit.hosts if host not in culprit.what]
        remarks = [format_hosts(hosts)] if hosts else []
        rows.append(Row("also", "; ".join([culprit.what, *remarks, _certainty(culprit)])))
    if (more := len(result.culprits) - _MAX_CULPRITS) > 0:
        rows.append(Row("also", f"{more:,} more; --json lists them"))
    if victims := result.victims:
        count = f" ({len(victims):,} in all)" if len(victims) > 3 else ""
        rows.append(Row("victims", format_ranks(victims) + count))
    # Some sentences only say again who had which error.
    repeated = tuple(f": {culprit.cause}" for culprit in result.culprits[:1] if culprit.cause)
    news = (text for text in result.evidence if text not in summary)
    rows += [Row("evidence", text) for text in news if not text.endswith(repeated)]
    for line in result.lines[:_MAX_LINES]:
        text = f"{format_place(line)}: {shorten(line.text, _MAX_LINE_CHARACTERS)}"
        rows.append(Row("line", text, has_path=True))
    if (more := len(result.lines) - _MAX_LINES) > 0:
        rows.append(Row("line", f"{more:,} more; --json lists them"))
    return [*rows, Row("next", result.next)] if result.next else rows


def _first_culprit_rows(culprit: Culprit, summary: str) -> Iterator[Row]:
    """Yield what the summary, which describes this culprit, leaves to be said about it."""
    if culprit.cause not in summary:
        yield Row("cause", culprit.cause)
    names = [format_ranks(culprit.ranks)] if culprit.ranks else []
    names += [format_hosts(culprit.hosts)] if culprit.hosts else []
    if names:
        yield Row("culprit", f"{' on '.join(names)}; {_certainty(culprit)}")
    if culprit.phase not in summary and culprit.phase != UNKNOWN_PHASE:
        yield Row("phase", culprit.phase)
    if culprit.since:
        yield Row("since", culprit.since)


def _certainty(culprit: Culprit) -> str:
    return "certain" if culprit.certain else "not certain"


def _all_rows(result: DiagnoseResult) -> list[Row]:
    rows = finding_rows(result)
    if result.read:
        rows.append(Row("read", count_files(result)))
    for warning in result.warnings:
        rows.append(Row("warning", warning.text, has_path=warning.code in ("unread", "empty")))
    return rows


def count_files(result: DiagnoseResult) -> str:
    """Return how many files of each kind were read, and how many in part or not at all."""
    read = [file for file in result.read if file.lines or not file.why]
    kinds = Counter(file.kind for file in read)
    parts = [", ".join(f"{count:,} × {kind}" for kind, count in kinds.items())]
    if torn := sum(file.unread > 0 for file in read):
        parts.append(f"{torn:,} of them torn or cut")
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
