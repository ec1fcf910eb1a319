"""The answer of `diagnose` as text, as Markdown and as a page."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from emucoll.harness.diagnosis.diagnose.charts import page_report
from emucoll.harness.diagnosis.diagnose.report import build_report
from emucoll.harness.diagnosis.diagnose.schema import (
    Culprit,
    DiagnoseResult,
    FileRead,
    Moment,
    RankState,
    SourceLine,
)
from emucoll.harness.report.html.page import render_html
from emucoll.harness.report.html.sections import to_page
from emucoll.harness.report.markdown import render_markdown
from emucoll.harness.report.model import Chart, Page
from emucoll.harness.report.text import render_full
from tests.browser import CHROMIUM, browser

MARKUP = "<u id=x>[a](b)</script>\x1b[2J"


def render_diagnosis(result: DiagnoseResult) -> str:
    return render_full(build_report(result))


def diagnosis_page(result: DiagnoseResult) -> Page:
    return to_page(page_report(result))


def crash(nranks: int = 4, cause: str = "CUDA out of memory") -> DiagnoseResult:
    """Return the diagnosis of a job whose rank 2 failed, while all others waited."""
    summary, others, call = f"Rank 2: {cause}.", [[0, 1], [3, nranks - 1]], "all_reduce #7"
    culprit = Culprit(
        ranks=[2], group=None, phase="", kind="failed", what=summary, certain=True, since=None
    )
    failure = Moment(
        time="03-01 10:00:00", first_s=0, last_s=0, state="failed", detail=cause, ranks=[[2, 2]]
    )
    wait = Moment(
        time="03-01 10:00:02", first_s=2, last_s=9, state="waiting", detail=call, ranks=others
    )
    return DiagnoseResult(
        ok=True,
        verdict="hang",
        outcome="crash",
        summary=summary,
        nranks=nranks,
        culprits=[replace(culprit, cause=cause, hosts=["gpu-07"])],
        victims=[rank for rank in range(nranks) if rank != 2],
        lines=[SourceLine("job/err.log", 41, f"[rank2]: {cause}")],
        next="lower the batch size",
        states=[
            RankState(state="waiting", detail=call, ranks=others, is_culprit=False),
            RankState(state="failed", detail=cause, ranks=[[2, 2]], is_culprit=True),
        ],
        timeline=[failure, wait],
        read=[
            FileRead(file="job/err.log", kind="pytorch-log", lines=90),
            FileRead(file="job/core", kind="other", unread=1, why="binary"),
        ],
    )


def test_no_row_is_empty_or_repeats_the_summary() -> None:
    assert render_diagnosis(crash()).splitlines() == [
        "CRASH    Rank 2: CUDA out of memory.",
        "culprit  rank 2 on host gpu-07; certain",
        "victims  ranks 0, 1 and 3",
        "line     job/err.log:41: [rank2]: CUDA out of memory",
        "next     lower the batch size",
        "input    1 × pytorch-log; 1 not read",
    ]
    assert "\ncause    CUDA out" in render_diagnosis(replace(crash(), summary="rank 2 failed"))


def test_a_long_line_keeps_its_path_and_both_ends() -> None:
    path = "a long name/" * 12 + "log"
    result = replace(crash(), lines=[SourceLine(path, 3, f"begin {'word ' * 500}end")])
    (line,) = [line for line in render_diagnosis(result).splitlines() if f"{path}:3: begin" in line]
    assert line.endswith("end")
    assert len(line) < len(path) + 220


def test_text_from_logs_stays_text() -> None:
    result = crash(cause=MARKUP)
    assert "\x1b" not in render_diagnosis(result)
    assert not set("<[\x1b") & set(render_markdown(build_report(result)))
    timeline = diagnosis_page(result).sections[2].blocks[0]
    assert isinstance(timeline, Chart)
    assert "&lt;u id=x&gt;" in timeline.figure["data"][0]["hovertext"]


@pytest.mark.parametrize(("nranks", "cells"), [(4, 4), (1001, 1001), (98_304, 768)])
def test_the_map_shows_a_single_culprit_at_any_size(nranks: int, cells: int) -> None:
    chart = diagnosis_page(crash(nranks)).sections[1].blocks[1]
    assert isinstance(chart, Chart)
    (trace,) = chart.figure["data"]
    colours = [trace["colorscale"][2 * code][1] for row in trace["z"] for code in row]
    assert (len(colours), colours.count("var(--bad)")) == (cells, 1)
    assert trace["hovertext"][-1][-1].endswith(f"{nranks - 1}: waiting")


def test_a_page_has_no_empty_section() -> None:
    page = diagnosis_page(DiagnoseResult(ok=True, summary="It is unclear."))
    assert [section.name for section in page.sections] == ["verdict", "environment"]


def test_the_verdict_on_a_page_keeps_its_labels() -> None:
    parts = diagnosis_page(crash()).sections[0].blocks
    texts = [(part.label, part.blocks[0].text) for part in parts]
    assert texts[0] == ("CRASH", "Rank 2: CUDA out of memory.")
    assert ("victims", "ranks 0, 1 and 3") in texts


def test_markdown_begins_with_the_outcome() -> None:
    assert render_markdown(build_report(crash())).startswith("**CRASH**: Rank 2: CUDA out of")


@pytest.mark.full
@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
def test_the_page_fits_a_telephone(tmp_path: Path) -> None:
    file = tmp_path / "page.html"
    file.write_text(render_html(diagnosis_page(crash(98_304, MARKUP))))
    with browser(tmp_path) as page:
        page.resize(390, 800)
        page.open(file)
        page.until("document.querySelectorAll('.chart .plot-container').length == 2")
        assert page.evaluate("document.documentElement.scrollWidth") <= 390
        assert page.evaluate("document.getElementById('x')") is None
        assert (page.errors, page.requests) == ([], [])
