"""The verdict of a comparison of runs, in a pipe and in Markdown."""

import pytest

from emucoll.harness.report.markdown import render_markdown
from emucoll.harness.report.model import Report
from emucoll.harness.report.text import render_full
from emucoll.harness.results.schema import RunError
from emucoll.harness.scaling.compare.report import build_report
from emucoll.harness.scaling.compare.schema import CompareResult, Row, Verdict


def report_of(*verdicts: Verdict) -> Report:
    rows = [
        Row(metric="total_s", of="ring", nranks=8, base=1, candidate=2, verdict=verdict)
        for verdict in verdicts
    ]
    one_sided = Row(metric="root.cpu_s", of="ring", nranks=8, base=1, verdict="noise")
    return build_report(CompareResult(ok=True, rows=[*rows, one_sided]))


@pytest.mark.parametrize(
    ("verdicts", "label"),
    [
        (["worse", "same", "noise"], "WORSE"),
        (["better"], "BETTER"),
        (["worse", "better"], "MIXED"),
        (["same"], "SAME"),
        (["same", "noise"], "UNCLEAR"),
        ([], "UNCLEAR"),
    ],
)
def test_the_label_sums_up_the_metrics(verdicts: list[Verdict], label: str) -> None:
    assert [statement.label for statement in report_of(*verdicts).verdict] == [label]


def test_a_pipe_ends_with_the_verdict_and_markdown_begins_with_it() -> None:
    report, sentence = report_of("worse", "same"), "The candidate is worse in 1 of 3 metrics."
    assert render_full(report).rpartition("\n#\n")[2].startswith(f"# WORSE    {sentence}")
    assert render_markdown(report).startswith(f"**WORSE**: {sentence}")


def test_markdown_says_why_nothing_was_compared() -> None:
    result = CompareResult(ok=False, error=RunError(what="no run in common"))
    assert "**FAILED**: No run in common." in render_markdown(build_report(result))
