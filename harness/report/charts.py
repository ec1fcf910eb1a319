"""Builds plotly.js figures as dicts, in the style that all pages share. plotly is not imported.

A colour is the name of a CSS variable, which the page's script looks up, so that charts follow the
page's light or dark mode. Text from a result must pass through `escape_label`.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from emucoll.harness.formatting import escape_html, printable
from emucoll.harness.report.model import Json

TEXT, MUTED, GRID, PANEL = "var(--text)", "var(--muted)", "var(--grid)", "var(--panel)"
OTHER, NOTHING, BAD = "var(--other)", "var(--nothing)", "var(--bad)"
PALETTE = tuple(f"var(--c{number})" for number in range(12))
"""The colours that distinguish series. What gets none of them is drawn in `OTHER`."""
NO_TOOLBAR: Json = {"config": {"displayModeBar": False}}
"""Merged into a figure, this hides plotly's buttons."""
LEGEND_ABOVE: Json = {"orientation": "h", "y": 1.0, "yanchor": "bottom", "x": 0}
ROWS_FROM_TOP: Json = {"autorange": "reversed", "type": "category", "ticks": ""}
"""A y axis of categories, the first of them on top."""


def escape_label(text: str) -> str:
    """Return `text` escaped for a chart, because plotly interprets some HTML tags."""
    return escape_html(printable(text))


def assign_colours(names: Sequence[str]) -> dict[str, str]:
    """Give the first names a colour each; names beyond the palette's end get none."""
    return dict(zip(names, PALETTE, strict=False))


def cycle_colour(index: int) -> str:
    """Return the colour of the series with this index, starting over at the palette's end."""
    return PALETTE[index % len(PALETTE)]


def figure(traces: Sequence[Json], x_title: str = "", y_title: str = "", **changes: Any) -> Json:
    """Return a plotly figure of `traces`, in the style that all pages share. `changes` override
    attributes of the layout; if the default is a dict, the change is merged into it.
    """
    layout: Json = {
        "paper_bgcolor": "rgba(0,0,0,0)",
        "plot_bgcolor": "rgba(0,0,0,0)",
        "font": {"color": TEXT, "size": 12, "family": "system-ui, sans-serif"},
        "margin": {"l": 60, "r": 20, "t": 36, "b": 50},
        "hoverlabel": {"bgcolor": PANEL, "bordercolor": GRID, "font": {"color": TEXT}},
        "legend": {"font": {"size": 11}},
        "modebar": {"bgcolor": "rgba(0,0,0,0)", "color": MUTED, "activecolor": TEXT},
        "uirevision": "kept",  # any constant keeps the reader's zoom when the chart is redrawn
        "xaxis": _axis(x_title),
        "yaxis": _axis(y_title),
    }
    for key, value in changes.items():
        layout[key] = layout[key] | value if isinstance(layout.get(key), dict) else value
    return {"data": traces, "layout": layout}


def _axis(title: str) -> Json:
    """Return plotly's layout of an axis, with `title` and the page's grid colour."""
    colours = {"gridcolor": GRID, "zerolinecolor": GRID, "linecolor": GRID}
    return {"title": {"text": title, "standoff": 10}, **colours, "automargin": True}


def scatter(mode: str, **attributes: Any) -> Json:
    """Return a scatter trace. `mode` is `markers`, `lines` or `lines+markers`."""
    return {"type": "scatter", "mode": mode, **attributes}


def horizontal_bars(**attributes: Any) -> Json:
    """Return a trace of bars that run from left to right."""
    return {"type": "bar", "orientation": "h", **attributes}


def vertical_line(x: float) -> Json:
    """Return a layout shape: a dotted line at `x`, over the chart's whole height."""
    style = {"color": MUTED, "dash": "dot", "width": 1}
    return {"type": "line", "x0": x, "x1": x, "yref": "paper", "y0": 0, "y1": 1, "line": style}


def error_bars(points: Iterable[tuple[float, float | None, float | None]]) -> Json:
    """Return a trace's `error_y` for points (value, low, high). A bound of None gets no bar."""
    above, below = [], []
    for value, low, high in points:
        above.append(0.0 if high is None else high - value)
        below.append(0.0 if low is None else value - low)
    return {"type": "data", "symmetric": False, "array": above, "arrayminus": below}


def hover_template(unit: str) -> str:
    """Return the hovertemplate of a point's y value with its unit. Counts have no decimals."""
    # The formats are d3's: `.4s` has an SI prefix, and `,.4~r` up to four significant digits.
    if unit == "bytes":
        return "%{y:.4s}B"
    has_decimals = unit == "s" or unit.startswith("%") or unit.endswith("/s")
    number_format = ",.4~r" if has_decimals else ",.0f"
    return f"%{{y:{number_format}}} {unit}"


def bar_chart_height_px(rows: int) -> int:
    """Return the height of a chart with `rows` horizontal bars, including its axis and buttons."""
    return 110 + 28 * rows


def flat_fill(colour: str) -> Json:
    """Return the `marker` of bars that have one colour and no outline."""
    return {"color": colour, "line": {"width": 0}}


def rows_in_order(labels: Sequence[str]) -> Json:
    """Return the attributes of a y axis whose categories are `labels`, from top to bottom."""
    # The labels are reversed because plotly puts the first category at the bottom.
    return {"type": "category", "categoryorder": "array", "categoryarray": labels[::-1]}
