"""The terminal writer: how each kind of block is laid out."""

from emucoll.harness.report.model import Line, Notes, Table
from emucoll.harness.report.terminal import render_text


def test_a_data_table_has_units_and_rows_without_a_comment_sign() -> None:
    rows = [("ring", 12, "ok"), ("a\x1b", None, "slow")]
    table = Table(("name", "time\n(s)", "note"), rows, extra_text_columns=("note",), is_data=True)
    assert render_text(table).splitlines() == [
        "# name   time  note",
        "#         (s)",
        "  ring     12  ok",
        "  a\\x1b     -  slow",
    ]


def test_parts_are_separated_and_empty_ones_left_out() -> None:
    empty = Table(("name",), [], caption="not shown").unless_empty()
    warnings = Notes([("code", "text")], "WARNING ")
    text = render_text("first", None, [], empty, ["second", [warnings]])
    assert text == "# first\n#\n# second\n# WARNING code: text\n"


def test_paragraphs_are_wrapped_and_lines_are_not() -> None:
    text = " ".join(["word"] * 30)
    assert render_text(Line(text)) == f"# {text}\n"
    assert render_text(text) == f"# {' '.join(['word'] * 19)}\n#   {' '.join(['word'] * 11)}\n"
