"""The building blocks of sections: text, tables, charts and their legends.

Every text is plain: the template escapes it, and `escape_label` escapes what goes into a chart. A
chart is a plotly.js figure as a dict. A colour in it is the name of a CSS variable, which the
page's script looks up, so that charts follow the page's light or dark mode.
"""

import base64
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.harness.formatting import escape_html, printable

Json: TypeAlias = dict[str, Any]

TEXT, MUTED, GRID, PANEL = "var(--text)", "var(--muted)", "var(--grid)", "var(--panel)"
OTHER, NOTHING = "var(--other)", "var(--nothing)"
PALETTE = tuple(f"var(--c{number})" for number in range(12))
"""The colours for things that are told apart by colour. When they are used up, `OTHER` follows."""


@dataclass(frozen=True)
class Text:
    """A paragraph. Its `look` is `bad` for failures, `quiet` for explanations, `lead` for a
    verdict, `code` for a command, and `lines` for a command's output, whose lines are not wrapped.
    """

    text: str
    look: Literal["plain", "lead", "bad", "quiet", "code", "lines"] = "plain"


@dataclass(frozen=True)
class Table:
    """A table of text cells. The first `words` columns hold words, the others numbers."""

    head: Sequence[str]
    rows: Sequence[Sequence[str]]
    words: int = 1
    caption: str = ""
    is_folded: bool = False
    """Whether the table is hidden until the reader clicks on its caption."""


@dataclass(frozen=True)
class Chart:
    """A plotly.js figure. `name` is unique within the page."""

    name: str
    figure: Json
    height_px: int
    caption: str = ""
    is_half: bool = False
    """Whether the chart takes half the width, so that two stand side by side where there is
    room.
    """


@dataclass(frozen=True)
class Legend:
    """A list of names with their colours."""

    entries: Sequence[tuple[str, str]]


@dataclass(frozen=True)
class Folded:
    """A long text that is hidden until the reader clicks on its title."""

    title: str
    text: str


Block: TypeAlias = Text | Table | Chart | Legend | Folded


@dataclass(frozen=True)
class Section:
    """A part of the page. Programs find it by `name`, which therefore stays the same."""

    name: str
    title: str
    blocks: Sequence[Block]


def escape_label(text: str) -> str:
    """Return `text` escaped for a chart: plotly takes some tags for markup."""
    return escape_html(printable(text))


def assign_colours(names: Sequence[str]) -> dict[str, str]:
    """Give the first names a colour each; names beyond the palette's end get none."""
    return dict(zip(names, PALETTE, strict=False))


def pack_array(values: npt.NDArray[Any]) -> Json:
    """Return an array in plotly.js's binary form, which takes only a few bytes per value."""
    code = {"float64": "f8", "float32": "f4", "int32": "i4", "uint8": "u1"}[values.dtype.name]
    array: Json = {
        "dtype": code,
        "bdata": base64.b64encode(np.ascontiguousarray(values).tobytes()).decode("ascii"),
    }
    if values.ndim > 1:
        array["shape"] = ", ".join(map(str, values.shape))
    return array


def layout(x: str = "", y: str = "", **more: Any) -> Json:
    """Return the layout that all charts share. `x` and `y` are the axes' titles; `more` adds to
    it.
    """
    base: Json = {
        "paper_bgcolor": "rgba(0,0,0,0)",
        "plot_bgcolor": "rgba(0,0,0,0)",
        "font": {"color": TEXT, "size": 12, "family": "system-ui, sans-serif"},
        "margin": {"l": 60, "r": 20, "t": 36, "b": 50},
        "hoverlabel": {"bgcolor": PANEL, "bordercolor": GRID, "font": {"color": TEXT}},
        "legend": {"font": {"size": 11}},
        "modebar": {"bgcolor": "rgba(0,0,0,0)", "color": MUTED, "activecolor": TEXT},
        "uirevision": "kept",
        "xaxis": axis(x),
        "yaxis": axis(y),
    }
    for key, value in more.items():
        base[key] = {**base[key], **value} if isinstance(base.get(key), dict) else value
    return base


def axis(title: str, **more: Any) -> Json:
    """Return an axis with a margin that is wide enough for its numbers."""
    return {
        "title": {"text": title, "standoff": 10},
        "gridcolor": GRID,
        "zerolinecolor": GRID,
        "linecolor": GRID,
        "automargin": True,
        **more,
    }


def hover_template(unit: str) -> str:
    """Return the hovertemplate of a point's y value with its unit. Counts are shown as whole
    numbers.
    """
    if unit == "bytes":
        return "%{y:.4s}B"
    digits = ",.4~r" if unit == "s" or unit.startswith("%") or unit.endswith("/s") else ",.0f"
    return f"%{{y:{digits}}} {unit}"


def error_bars(
    values: Sequence[float], lows: Sequence[float | None], highs: Sequence[float | None]
) -> Json:
    """Return error bars from `lows` to `highs`; a point whose bounds are None gets none."""
    return {
        "type": "data",
        "symmetric": False,
        "array": [
            0.0 if high is None else high - value for high, value in zip(highs, values, strict=True)
        ],
        "arrayminus": [
            0.0 if low is None else value - low for low, value in zip(lows, values, strict=True)
        ],
    }
