"""Text in Markdown is shown letter by letter, whatever is in it: in a table, and in a list."""

from html.parser import HTMLParser

from hypothesis import example, given, settings
from hypothesis import strategies as st
from markdown_it import MarkdownIt

from emucoll.harness.formatting import printable
from emucoll.harness.report import markdown
from emucoll.harness.report.model import Block, Notes, Report, Section, Statement, Table
from emucoll.harness.results.schema import RunResult

NASTY = st.one_of(
    st.text(),
    st.lists(st.sampled_from([*r"""\`*_{}[]<>()#+-.!|~&@$:1a"""]), max_size=9).map("".join),
)


class Cells(HTMLParser):
    """What stands in each cell and item, and the elements that there are."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.texts: list[str] = []
        self.elements: set[str] = set()
        self.feed(MarkdownIt("commonmark").enable(["table", "strikethrough"]).render(text))
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.add(tag)
        if tag in ("td", "li"):
            self.texts.append("")

    def handle_data(self, data: str) -> None:
        if self.texts:
            self.texts[-1] += data


def markdown_of(block: Block) -> str:
    """Return what follows the verdict in a report that has only this block."""
    report = Report(
        result=RunResult(ok=True, exit_code=0),
        title="title",
        verdict=[Statement("OK", "Fine.")],
        sections=[Section("only", "Only", [block])],
    )
    return markdown.render_markdown(report).partition("\n\n")[2]


def one_line(text: str) -> str:
    return printable(" ".join(text.split()))


@settings(max_examples=25)
@given(st.lists(st.tuples(NASTY, NASTY), min_size=1, max_size=3))
@example([("a|b\\|c", "<img src=x>"), ("`one", "two`"), ("# x\r\ny", "1. @somebody _all_")])
def test_a_table_holds_what_was_put_into_it(rows: list[tuple[str, str]]) -> None:
    read = Cells(markdown_of(Table(("one", "two"), rows)))
    assert [shown.strip() for shown in read.texts] == [
        one_line(cell) for row in rows for cell in row
    ]
    assert read.elements == {"table", "thead", "tbody", "tr", "th", "td"}


@settings(max_examples=25)
@given(NASTY, NASTY)
@example("- # 1. name", "| a |\n|---|\n&lt;")
@example("0\r", "")
def test_an_item_holds_what_was_put_into_it(name: str, text: str) -> None:
    read = Cells(markdown_of(Notes([(name, text)])))
    assert [shown.strip() for shown in read.texts] == [
        f"{one_line(name)}: {one_line(text)}".strip()
    ]
    assert read.elements == {"ul", "li"}


def test_plain_text_is_not_escaped() -> None:
    assert markdown.escape_markdown("store.cpu_s of nccl-2.27.7, 64 ranks") == (
        "store.cpu_s of nccl-2.27.7, 64 ranks"
    )


def test_mentions_notify_nobody() -> None:
    assert "@somebody" not in markdown.escape_markdown("by @somebody")


def test_a_quoted_condition_is_code() -> None:
    text = "The condition `n * 2 > a[0] | <b>` at job.py:3 was never true."
    report = Report(
        result=RunResult(ok=True, exit_code=0),
        title="title",
        verdict=[Statement("OK", "Fine."), Statement("", text)],
    )
    read = Cells(markdown.render_markdown(report))
    assert [shown.strip() for shown in read.texts] == [text.replace("`", "")]
    assert read.elements == {"p", "strong", "ul", "li", "code"}
