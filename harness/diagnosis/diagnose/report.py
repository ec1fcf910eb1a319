"""Shows a diagnosis as text, as Markdown and as a page."""

from collections import Counter

from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult
from emucoll.harness.report.markdown import render_blocks
from emucoll.harness.report.model import Notes, Page, Section, Text
from emucoll.harness.report.terminal import WIDTH, wrap

_LABEL_WIDTH = 10


def _labelled_rows(result: DiagnoseResult) -> list[tuple[str, str]]:
    """Return the diagnosis as pairs of a label and a sentence, the verdict first."""
    rows = [(result.verdict.upper(), result.summary or "")]
    for index, culprit in enumerate(result.culprits):
        if index > 0:  # the summary describes the first culprit
            rows.append(("also", culprit.what))
        rows.append(("since", culprit.since or "not known: no time stamp tells it"))
        rows += [("phase", culprit.phase), ("certain", "yes" if culprit.certain else "no")]
    rows += [("evidence", evidence) for evidence in result.evidence]
    if result.next:
        rows.append(("next", result.next))
    # Only a file that was skipped has a `why`.
    files_by_kind = Counter(file.kind for file in result.read if not file.why)
    files = ", ".join(f"{count:,} × {kind}" for kind, count in files_by_kind.items())
    if incomplete := sum(file.unread > 0 for file in result.read):
        files += f"; {incomplete:,} torn or unread"
    return [*rows, ("read", files), *(("warning", warning.text) for warning in result.warnings)]


def render_diagnosis(result: DiagnoseResult) -> str:
    """Return the diagnosis for stdout, with the labels in a column of their own."""
    margin = " " * _LABEL_WIDTH
    rows = (
        wrap(text, WIDTH, first_indent=label.ljust(_LABEL_WIDTH), next_indent=margin)
        for label, text in _labelled_rows(result)
    )
    return "".join("\n".join(lines) + "\n" for lines in rows)


def render_markdown(result: DiagnoseResult) -> str:
    """Return the diagnosis as a list for an issue or a pull request."""
    return render_blocks(Notes(_labelled_rows(result)))


def diagnosis_page(result: DiagnoseResult) -> Page:
    """Return the diagnosis as a page with one section, whose title is the verdict."""
    (verdict, summary), *rows = _labelled_rows(result)
    blocks = [Text(summary, look="lead"), *(Text(f"{label}: {text}") for label, text in rows)]
    return Page("Who holds the job up", [Section("verdict", verdict, blocks)])
