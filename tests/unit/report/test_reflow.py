"""Text, commands and tables on a terminal that is too narrow for them."""

import shlex
import subprocess

from hypothesis import given, settings
from hypothesis import strategies as st

from emucoll.harness.reflow import fit, fit_command
from emucoll.harness.report.failure import render_failure
from emucoll.harness.report.model import Line, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.results.failures import failure_result

WORDS = st.lists(st.text("ab-/1", min_size=1, max_size=45), min_size=1, max_size=8)
WIDTHS = st.integers(30, 100)


def assert_fits(text: str, width: int) -> None:
    for line in text.splitlines():
        assert len(line) <= width or " " not in line, line


@settings(max_examples=50)
@given(WORDS, WIDTHS)
def test_text_keeps_its_words_in_order(words: list[str], width: int) -> None:
    text = " ".join(words)
    failure = render_failure(failure_result(text))
    for piped in (f"    {text}\n", render_text(text), render_text(Line(text)), failure):
        shown = fit(piped, width)
        assert_fits(shown, width)
        assert shown.replace("#", "").split() == piped.replace("#", "").split()


def test_paragraphs_are_wrapped_once_and_keep_their_indentation() -> None:
    text = render_failure(failure_result("no", next=" ".join(["word"] * 40))) + "  plain " * 12
    lengths = [len(line.split()) for line in fit(text, 80).splitlines()]
    assert lengths[1:4] == [1 + 14, 14, 12]
    assert [line[:9] for line in fit(text, 80).splitlines()[1:]] == [
        *("  next: w", "        w", "        w"),
        *("  plain  ", "    plain"),
    ]


def test_a_command_within_a_sentence_stays_on_one_line() -> None:
    text = "To keep that job, you can run: emucoll lab --seed 3 --out DIR"
    assert fit(text, 50).splitlines()[1] == "  emucoll lab --seed 3 --out DIR"


def test_a_shell_reads_a_wrapped_command_as_one() -> None:
    words = ["--library", "my  own nccl.a", "--groups", "tp=8,dp=*", "x" * 60, "-np", "16", "it's"]
    lines = fit_command(shlex.join(["printf", r"%s\n", *words]), 30)
    assert len(lines) > 3
    printed = subprocess.check_output(["sh", "-c", "\n".join(lines)], text=True)
    assert printed.splitlines() == words


def test_the_further_lines_of_a_command_are_no_comments() -> None:
    text = render_text(Line("Next: ", command="emucoll project --plan PLAN -np N"))
    assert fit(text, 30) == "# Next: emucoll project \\\n    --plan PLAN -np N\n"


def test_long_cells_are_wrapped() -> None:
    table = Table(("name", "how"), [("a", "word " * 8 + "end"), ("b", "short")], text_columns=2)
    assert fit(render_text(table), 32).splitlines() == [
        "# name  how",
        "# a     word word word word word",
        "#       word word word end",
        "# b     short",
    ]


def test_a_split_table_repeats_the_columns_that_tell_rows_apart() -> None:
    head = ("plan", "n", "first\n(s)", "second\n(s)", "third\n(s)")
    rows = [("nccl", n, "1.000000", "2.000000", "3.000000") for n in (8, 16)]
    assert fit(render_text(Table(head, rows, is_data=True)), 30).splitlines() == [
        "# plan   n     first    second",
        "#                (s)       (s)",
        "  nccl   8  1.000000  2.000000",
        "  nccl  16  1.000000  2.000000",
        "#",
        "# plan   n     third",
        "#                (s)",
        "  nccl   8  3.000000",
        "  nccl  16  3.000000",
    ]


@settings(max_examples=50)
@given(
    st.lists(st.lists(WORDS.map(" ".join), min_size=4, max_size=4), min_size=1, max_size=3), WIDTHS
)
def test_any_table_fits_and_loses_no_word(rows: list[list[str]], width: int) -> None:
    # Only a table of data is shown if it has no rows.
    piped = render_text(Table(rows[0], rows[1:], text_columns=2, is_data=len(rows) == 1))
    shown = fit(piped, width)
    assert_fits(shown, width)
    assert set(shown.split()) | {"#"} == set(piped.split())
