"""Draws a tree of calls as a static SVG without a script; every bar's tooltip has its whole text.

It is drawn here because no maintained package on PyPI draws merged stacks without bringing a
profiler of its own.
"""

import zlib
from colorsys import hls_to_rgb
from html import escape

from emucoll.harness.formatting import printable
from emucoll.harness.results.analysis.call_tree import CallTree

_WIDTH_PX, _ROW_PX, _MARGIN_PX = 1200, 17, 8
_LETTER_PX = 6.4
_MIN_WIDTH_PX = 0.3
"""The width in pixels below which a bar is left out, together with everything that it called."""
_STYLE = """
text { font: 11px ui-monospace, monospace; fill: #1c2330; pointer-events: none }
.title { font: 600 14px system-ui, sans-serif }
rect { stroke: #ffffff; stroke-width: .5 }
rect:hover { stroke: #000000; stroke-width: 1.5 }
.page { fill: #ffffff; stroke: none }
@media (prefers-color-scheme: dark) {
.page { fill: #14171c } .title { fill: #e6e9ee } rect { stroke: #14171c }
rect:hover { stroke: #ffffff }
}
"""


def flame_svg(tree: CallTree, title: str) -> str:
    """Return a flame graph: the root at the top, and below each function what it called."""
    whole_s = tree.total_s[0] or 1.0  # node 0 is the root; 1.0 avoids a division by zero
    left_shares = _left_edges(tree)
    top = 2 * _MARGIN_PX + 18  # the bars begin below the title
    bars, max_depth = [], 0
    for node, name in enumerate(tree.names):
        bar_width = tree.total_s[node] / whole_s * _WIDTH_PX
        if bar_width < _MIN_WIDTH_PX:
            continue
        max_depth = max(max_depth, tree.depths[node])
        x, y = left_shares[node] * _WIDTH_PX, top + tree.depths[node] * _ROW_PX
        bars.append(_bar(name, x, y, bar_width, tree.total_s[node], whole_s))
    width, height = _WIDTH_PX + 2 * _MARGIN_PX, top + (max_depth + 1) * _ROW_PX + _MARGIN_PX
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        f'viewBox="{-_MARGIN_PX} 0 {width} {height}">\n<style>{_STYLE}</style>\n'
        f'<rect class="page" x="{-_MARGIN_PX}" width="{width}" height="{height}"/>\n'
        f'<text class="title" x="0" y="{_MARGIN_PX + 14}">{_escape_text(title)}</text>\n'
    )
    return head + "".join(bars) + "</svg>\n"


def _left_edges(tree: CallTree) -> list[float]:
    """Return each bar's left edge as a share of the whole width. Children begin at their parent's
    edge.
    """
    whole_s = tree.total_s[0] or 1.0  # node 0 is the root; 1.0 avoids a division by zero
    left = [0.0] * len(tree.names)
    children_width = [0.0] * len(tree.names)  # the width of each node's children so far
    for node in range(1, len(tree.names)):  # a parent always comes before its children
        parent = tree.parents[node]
        left[node] = left[parent] + children_width[parent]
        children_width[parent] += tree.total_s[node] / whole_s
    return left


def _bar(name: str, x: float, y: int, width: float, seconds: float, whole_s: float) -> str:
    """Return the SVG of one function's bar, with as much of its name as there is room for."""
    padding, baseline = 3, 12  # in pixels, like `x`, `y` and `width`
    max_letters = int((width - 2 * padding) / _LETTER_PX)
    label = ""
    if max_letters >= 3:  # a narrower bar has only its tooltip
        short = name if len(name) <= max_letters else f"{name[: max_letters - 1]}…"
        label = f'<text x="{x + padding:.1f}" y="{y + baseline}">{_escape_text(short)}</text>'
    tooltip = f"{name}: {seconds:.4g} s, {seconds / whole_s:.1%}"
    return (
        f'<g><title>{_escape_text(tooltip)}</title><rect x="{x:.2f}" y="{y}" width="{width:.2f}" '
        f'height="{_ROW_PX - 1}" fill="{_colour(name)}"/>{label}</g>\n'
    )


def _colour(name: str) -> str:
    """Return a colour that is always the same for a function, light enough for dark text."""
    name_hash = zlib.crc32(name.encode(errors="backslashreplace"))
    # The hash picks a hue from red to yellow (15° to 54°), and a lightness of 62 to 77 %.
    hue, lightness = (15 + name_hash % 40) / 360, (62 + name_hash // 64 % 16) / 100
    shade = hls_to_rgb(hue, lightness, s=0.9)
    # Hexadecimal, because every SVG viewer reads it.
    return "#" + "".join(f"{round(255 * channel):02x}" for channel in shade)


def _escape_text(text: str) -> str:
    return escape(printable(text), quote=True)
