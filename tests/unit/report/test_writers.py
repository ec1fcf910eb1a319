"""The terminal, the pipe, Markdown and HTML all write the same report."""

import re
from collections.abc import Callable
from html.parser import HTMLParser

import pytest
from markdown_it import MarkdownIt
from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import one_line
from emucoll.harness.reflow import fit
from emucoll.harness.report.html.page import render_html
from emucoll.harness.report.markdown import render_markdown
from emucoll.harness.report.model import Line, Report, Section, Statement, Table
from emucoll.harness.report.text import render_full, render_summary
from emucoll.harness.results.schema import RunError, RunResult, RunWarning, Waiting
from emucoll.harness.runtime.report.build import build_report
from emucoll.harness.scaling.compare.schema import CompareResult
from emucoll.harness.scaling.profile.schema import ProfileResult
from tests.unit.report.text.results import failed_run, whole_run

WARNINGS = [
    RunWarning(code="killed", text="emucoll had to kill worker 1, which did not stop."),
    RunWarning(code="start-window", text="Only 8 ranks per worker joined the ring at once."),
]
REPORT = Report(
    result=RunResult(ok=True, exit_code=0, warnings=WARNINGS),
    title="ring: 64 ranks",
    verdict=[
        Statement("OK", "All 64 ranks initialized."),
        Statement("time", f"The run took 2 s (measured), {'and a long time ' * 9}to say so."),
        Statement("", "A second paragraph has no label."),
    ],
    setup="Options: --seed 1.",
    sections=[
        Section("data", "Data", [Table(("size", "time\n(s)"), [(448, "2.0")], is_data=True)]),
        Section("work", "Work", [Table(("role", "bytes"), [("store", 7)], caption="By role")]),
    ],
    limits="It is made up.",
    saved="The result is saved in out.",
    mild_warnings=("start-window",),
)
FAILURE = RunError(
    what="the run got stuck",
    evidence="Rank 3 never started.\nRank 2 is waiting for it.",
    cause="The rank is late.",
    next="Look at rank 3.",
    waiting=[Waiting(rank=2, for_=3)],
)
HOSTILE = [
    "<script>alert(1)</script><img src=x onerror=alert(1)>",
    "</td></table></pre><h1>big</h1> &lt;",
    "[link](http://example.com) ![image](x) **bold** `code` a | b",
    "first\n\n# heading\n- item\n```\n448 28 uint8",
    "\x1b[2J\x1b]0;title\x07\r\x9b31m\u202e\udcff",
]


class Document(HTMLParser):
    """The text that a browser would show, and the elements in their order."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.text = ""
        self.elements: list[str] = []
        self.feed(html)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag != "br":  # a heading's unit is on a second line
            self.elements.append(tag)

    def handle_data(self, data: str) -> None:
        self.text += data


def markdown_document(report: Report) -> Document:
    parser = MarkdownIt("commonmark").enable(["table", "strikethrough"])
    return Document(parser.render(render_markdown(report)))


def html_document(report: Report) -> Document:
    return Document(render_html(report))


def unwrapped(text: str) -> str:
    return " ".join(word for word in text.split() if word != "#")


WRITERS: dict[str, Callable[[Report], str]] = {
    "terminal": lambda report: fit(render_summary(report), 60),
    "pipe": render_full,
    "markdown": lambda report: markdown_document(report).text,
    "html": lambda report: html_document(report).text,
}
each_writer = pytest.mark.parametrize("write", WRITERS.values(), ids=WRITERS)


def failed(report: Report) -> Report:
    result = RunResult(ok=False, exit_code=3, error=FAILURE)
    return replace(report, result=result, verdict=report.verdict[1:])


def with_text(place: str, text: str) -> Report:
    """Return a report that has `text` in one place, and harmless words in all others."""

    def at(name: str) -> str:
        return text if name == place else "plain"

    table = Table((at("heading"), "count"), [(at("cell"), 1)], caption=at("caption"))
    return Report(
        result=RunResult(ok=True, exit_code=0, warnings=[RunWarning(code="x", text=at("warning"))]),
        title=at("title"),
        verdict=[Statement("OK", at("headline")), Statement("time", at("statement"))],
        sections=[Section("only", at("section"), [at("paragraph"), Line(at("line")), table])],
    )


each_place = pytest.mark.parametrize(
    "place",
    [
        *("title", "headline", "statement", "warning", "section"),
        *("paragraph", "line", "caption", "heading", "cell"),
    ],
)


@each_writer
@pytest.mark.parametrize("report", [REPORT, build_report(whole_run())], ids=["made up", "run"])
def test_every_writer_has_the_verdict_and_the_warnings(
    write: Callable[[Report], str], report: Report
) -> None:
    shown = unwrapped(write(report))
    for part in (*report.verdict, *report.result.warnings):
        assert shown.count(part.text) == 1, part.text


@each_writer
def test_every_writer_explains_a_failure(write: Callable[[Report], str]) -> None:
    shown = unwrapped(write(failed(REPORT))).lower()
    for text in (FAILURE.what, FAILURE.evidence, FAILURE.cause, FAILURE.next):
        assert unwrapped(text or "").lower() in shown


def test_a_terminal_has_no_tables_and_ends_with_how_to_get_them() -> None:
    lines = fit(render_summary(REPORT), 1000).splitlines()
    assert [line[:9].strip() for line in lines] == ["OK", "time", "", "note", "WARNING", "more"]
    assert lines[-1].endswith("Add -v to see all tables. The result is saved in out.")


def test_a_page_has_the_labels_the_code_and_the_warnings_of_the_terminal() -> None:
    verdict = [
        Statement("verdict", "The loop is slow.", table=Table(("ranks", "time"), [(64, "2 s")])),
        Statement("code", "The code is at a.py:3:"),
        Statement("", "for a in b:", is_source=True),
        Statement("next", "Read `emucoll run --help`, and run:"),
        Statement("", "emucoll run -np 8", is_command=True),
    ]
    routine = RunWarning(code="projected", text="The times are projected.")
    result = RunResult(ok=True, exit_code=0, warnings=[*WARNINGS, routine])
    report = replace(REPORT, result=result, verdict=verdict, routine_warnings=("projected",))
    shown, _, below = render_html(report).partition('id="verdict"')[2].partition("</section>")
    assert re.findall("<dt>(.*?)</dt>", shown) == ["verdict", "code", "next", "note", "WARNING"]
    assert re.findall("<pre>(.*?)</pre>", shown) == ["for a in b:", "emucoll run -np 8"]
    assert "<code>emucoll run --help</code>" in shown and "<td>2 s</td>" in shown
    assert all(warning.text in shown for warning in WARNINGS)
    assert routine.text not in shown and routine.text in below


def test_a_page_begins_with_the_error_and_labels_its_details() -> None:
    labels = re.findall("<dt>(.*?)</dt>", render_html(failed(REPORT)))
    assert labels == ["FAILED", "evidence", "cause", "next", "time"]


@pytest.mark.parametrize("write", [render_summary, render_full, render_markdown, render_html])
@pytest.mark.parametrize(
    "result",
    [
        RunResult(ok=False, exit_code=4, error=FAILURE),
        RunResult(ok=False, exit_code=2, error=replace(FAILURE, code=ErrorCode.CANNOT_EMULATE)),
        ProfileResult(ok=False, error=replace(FAILURE, code=ErrorCode.NO_BOTTLENECK)),
        CompareResult(ok=False, error=replace(FAILURE, code=ErrorCode.NOTHING_TO_COMPARE)),
    ],
)
def test_an_undecided_result_is_not_headed_failed(
    write: Callable[[Report], str], result: RunResult | ProfileResult | CompareResult
) -> None:
    shown = write(replace(failed(REPORT), result=result)).rpartition("</style>")[2]
    assert "UNCLEAR" in shown and "FAILED" not in shown


def test_the_time_between_phases_is_not_the_longest_phase() -> None:
    result = whole_run()
    phase = replace(result.phases[0], name="bootstrap", within=None, mean_s=1.0)
    result.phases = [phase, replace(phase, name="rest", mean_s=9.0)]
    assert "The longest phase was bootstrap, with 1 s" in render_summary(build_report(result))


def test_a_terminal_only_counts_routine_warnings() -> None:
    report = replace(REPORT, routine_warnings=("killed",))
    assert "1 routine warning" in render_summary(report)
    assert "worker 1" not in render_summary(report) and "worker 1" in render_full(report)


@pytest.mark.parametrize(
    "report", [REPORT, failed(REPORT), build_report(whole_run()), build_report(failed_run())]
)
def test_a_pipe_ends_with_the_verdict(report: Report) -> None:
    verdict = " ".join(f"{statement.label} {statement.text}" for statement in report.verdict)
    assert unwrapped(render_full(report)).endswith(unwrapped(verdict))


def test_a_pipe_repeats_a_failure_after_its_long_details() -> None:
    last_paragraph = render_full(failed(REPORT)).rpartition("\n#\n")[2]
    assert last_paragraph.startswith("# FAILED   The run got stuck.\n")


@pytest.mark.parametrize("report", [REPORT, failed(REPORT)])
def test_only_data_rows_lack_the_comment_sign(report: Report) -> None:
    rows = [line.split() for line in render_full(report).splitlines() if not line.startswith("#")]
    assert rows == [["448", "2.0"]]


@each_place
def test_hostile_text_adds_no_data_row_and_no_control_character(place: str) -> None:
    for report in (with_text(place, text) for text in HOSTILE):
        piped = render_full(report)
        assert all(line.startswith("#") for line in piped.splitlines())
        for shown in (piped, fit(piped, 60), fit(render_summary(report), 60)):
            assert shown.replace("\n", "").isprintable()


@each_place
@pytest.mark.parametrize("read", [markdown_document, html_document])
def test_hostile_text_stays_text(place: str, read: Callable[[Report], Document]) -> None:
    harmless = read(with_text(place, "harmless"))
    for text in HOSTILE:
        document = read(with_text(place, text))
        assert document.elements == harmless.elements
        assert "".join(document.text.split()).isprintable()
        # Markdown has no titles, and the writers escape white space in different ways.
        if "harmless" in harmless.text.lower() and "\r" not in text:
            assert one_line(text).lower() in one_line(document.text).lower()


def test_markdown_shows_an_advised_command_as_code() -> None:
    document = markdown_document(with_text("statement", "Run `emucoll show a_b --in out` *now*."))
    assert "code" in document.elements
    assert "Run emucoll show a_b --in out *now*." in document.text
