"""Renders a diagnosis for a terminal and as Markdown. Text from the job's files stays text."""

import textwrap
from collections import Counter

from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult
from emucoll.harness.formatting import printable
from emucoll.harness.report.markdown import item

_WIDTH, _LABEL_WIDTH = 100, 10


def rows_of(result: DiagnoseResult) -> list[tuple[str, str]]:
    """Return the diagnosis as labels and sentences, the verdict first."""
    rows = [(result.verdict.upper(), result.summary or "")]
    for number, culprit in enumerate(result.culprits):
        rows += [("also", culprit.what)] * bool(number)
        rows += [
            ("since", culprit.since or "not known: no time stamp tells it"),
            ("phase", culprit.phase),
            ("certain", "yes" if culprit.certain else "no"),
        ]
    rows += [("evidence", each) for each in result.evidence]
    rows += [("next", result.next)] if result.next else []
    kinds = Counter(each.kind for each in result.read if not each.why)
    torn = sum(each.unread > 0 for each in result.read)
    files = ", ".join(f"{count:,} × {kind}" for kind, count in kinds.items())
    rows.append(("read", files + f"; {torn:,} torn or unread" * bool(torn)))
    return rows + [("warning", each.text) for each in result.warnings]


def render_diagnosis(result: DiagnoseResult) -> str:
    """Return the text for stdout."""
    return "".join(
        textwrap.fill(
            printable(text),
            _WIDTH,
            initial_indent=label.ljust(_LABEL_WIDTH),
            subsequent_indent=" " * _LABEL_WIDTH,
            break_long_words=False,
            break_on_hyphens=False,
        )
        + "\n"
        for label, text in rows_of(result)
    )


def render_markdown(result: DiagnoseResult) -> str:
    """Return a list for an issue or a pull request."""
    return "".join(f"{item(label, text)}\n" for label, text in rows_of(result))
