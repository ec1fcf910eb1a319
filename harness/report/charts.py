"""Builds plotly.js figures as dicts, in the style that all pages share. plotly is not imported.

A colour is the name of a CSS variable, which the page's script looks up, so that charts follow the
page's light or dark mode. Text from a result must pass through `escape_label`.
"""

import math
from collections.abc import Callable, Iterable, Sequence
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


def sizes_axis(sizes: Iterable[int]) -> Json:
    """Return a logarithmic x axis with a tick at each size, written in full: 16,384. The page's
    script drops labels that would overlap.
    """
    return {"type": "log", "tickmode": "array", "tickvals": sorted(set(sizes)), "tickformat": ",d"}


def log_axis(values: Iterable[float], label: Callable[[float], str], base: int = 10) -> Json:
    """Return a logarithmic axis that spans the positive `values`, with at most seven round ticks,
    which `label` writes with their unit. With `base` 2 the ticks are powers of two.
    """
    positive = [value for value in values if value > 0]
    least, most = min(positive), max(positive)
    powers = range(math.floor(math.log(least, base)) - 1, math.ceil(math.log(most, base)) + 2)
    factors = (1, 2, 5) if base == 10 and most < 50 * least else (1,)
    ticks = [factor * float(base) ** power for power in powers for factor in factors]
    first = max(tick for tick in ticks if tick < least)
    last = min(tick for tick in ticks if tick > most)
    ticks = [tick for tick in ticks if first <= tick <= last]
    ticks = ticks[:: math.ceil(len(ticks) / 7)]
    return {
        "type": "log",
        "range": [math.log10(first) - 0.03, math.log10(last) + 0.03],
        "tickvals": ticks,
        "ticktext": [label(tick) for tick in ticks],
    }


def ranked_bars(
    bars: Sequence[tuple[str, float, str]],
    x_title: str,
    colours: str | Sequence[str] = PALETTE[0],
    **x_axis: Any,
) -> Json:
    """Return a figure of horizontal bars, the first on top. Each of `bars` is a name, a value, and
    the value in words. Name and words stand above the bar, where a narrow screen has room for them.
    """
    rows = list(range(len(bars)))
    labels = [f"{escape_label(name)}: <b>{escape_label(words)}</b>" for name, _, words in bars]
    trace = horizontal_bars(
        x=[value for _, value, _ in bars],
        y=rows,
        width=0.36,
        marker=flat_fill(colours),
        hovertext=labels,
        hoverinfo="text",
    )
    above_bar = {"x": 0, "xanchor": "left", "yanchor": "bottom", "yshift": 5, "showarrow": False}
    return NO_TOOLBAR | figure(
        [trace],
        x_title,
        xaxis={"rangemode": "tozero", "tickangle": 0, "nticks": 6, **x_axis},
        yaxis={"visible": False, "range": [len(bars) - 0.5, -0.9]},
        annotations=[{"y": row, "text": label, **above_bar} for row, label in enumerate(labels)],
        margin={"l": 12, "t": 4},
        showlegend=False,
    )


def ranked_bars_height_px(rows: int) -> int:
    """Return the height of `ranked_bars` with so many bars."""
    return 70 + 36 * rows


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


def flat_fill(colour: str | Sequence[str]) -> Json:
    """Return the `marker` of bars without an outline. `colour` is for all bars, or one for each."""
    return {"color": colour, "line": {"width": 0}}


def rows_in_order(labels: Sequence[str]) -> Json:
    """Return the attributes of a y axis whose categories are `labels`, from top to bottom."""
    # The labels are reversed because plotly puts the first category at the bottom.
    return {"type": "category", "categoryorder": "array", "categoryarray": labels[::-1]}
