"""Writes a report as an HTML page. The templates hold all markup, style and script."""

import re
from functools import cache
from typing import TYPE_CHECKING, Any

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.formatting import printable_lines
from emucoll.harness.report.common import COMMAND_PATTERN
from emucoll.harness.report.html.sections import page_blocks, to_page
from emucoll.harness.report.model import Chart, Page, Report, Table

if TYPE_CHECKING:
    from jinja2 import Template

_TITLES = {
    "flames": "CPU samples of this machine",
    "target": "the flame graph of the target",
    "path": "the critical path",
    "ranks": "all ranks over time",
    "servers": "servers and workers over time",
}
"""What a page calls the sections whose names would not tell a reader what is missing."""


def render_html(report: Report | Page) -> str:
    """Return the report as HTML. Raises UsageError if plotly or jinja2 is not installed."""
    try:
        from plotly.offline import get_plotlyjs

        template = _page_template()
    except ImportError as error:
        raise UsageError(
            f"an HTML report needs plotly and jinja2 ({error}). Run `pip install plotly jinja2`"
        ) from None
    page = report if isinstance(report, Page) else to_page(report)
    # A page with charts embeds all of plotly.js, nearly 5 MB, so that it needs no network.
    blocks = (block for section in page.sections for block in page_blocks(section.blocks))
    plotly = get_plotlyjs() if any(isinstance(block, Chart) for block in blocks) else None
    rows = [(_TITLES.get(note.what, note.what), note.why, note.next) for note in page.missing]
    missing = Table(("section", "why it is missing", "how to get it"), rows, text_columns=3)
    # The template chooses each block's markup by `type_name`.
    return template.render(
        page=page,
        missing=missing,
        page_blocks=page_blocks,
        type_name=lambda block: type(block).__name__,
        plotly=plotly,
    )


@cache
def _page_template() -> Template:
    """Compile the page's template, which takes longer than filling it. Raises ImportError."""
    from jinja2 import Environment, PackageLoader, StrictUndefined

    templates = Environment(
        loader=PackageLoader("emucoll.harness.report.html"),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=_escape_control_characters,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    templates.filters["json"] = _script_safe_json
    templates.filters["split_at_code"] = re.compile(f"`({COMMAND_PATTERN})`").split
    return templates.get_template("page.html")


def _escape_control_characters(value: Any) -> Any:
    """Return a value that the template is about to print, with control characters escaped."""
    # Not isinstance: Markup, a subclass of str, is the template's own HTML.
    return printable_lines(value.expandtabs(4)) if type(value) is str else value


def _script_safe_json(value: object) -> str:
    """Return `value` as JSON in which nothing can end the script element that holds it."""
    text = msgspec.json.encode(value).decode()
    # `<` could begin `</script>`, and older JavaScript takes U+2028 and U+2029 for line breaks.
    return text.replace("<", "\\u003c").replace("\u2028", "\\u2028").replace("\u2029", "\\u2029")
