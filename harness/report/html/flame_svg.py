"""Draws a tree of calls as an SVG. In a browser, a click or a key chooses a bar, and a field
searches the names. Without scripts it is still a whole picture, with a tooltip for every bar.

It is drawn here because no maintained package on PyPI draws merged stacks without bringing a
profiler of its own.
"""

import re
import zlib
from collections.abc import Sequence
from colorsys import hls_to_rgb
from html import escape
from importlib.resources import files

from emucoll.harness.formatting import printable
from emucoll.harness.results.analysis.call_tree import CallTree

_WIDTH_PX = 1200
"""The width without scripts. In a browser, the graph takes all the width that there is."""
_ROW_PX, _MARGIN_PX, _HEAD_PX, _PADDING_PX = 19, 8, 62, 3
_SEARCH_PX, _CHOSEN_PX = 160, 40
_LETTER_PX = 6.7
_MIN_WIDTH_PX = 0.3
"""The width in pixels below which a bar is left out, together with everything that it called."""
_FOLDERS = re.compile(r"(?<=\()[^()]*/")
"""The folders in a name such as `main (job/start.py:7)`, which a narrow bar leaves out first."""
# Within a page these rules would apply to all of it, hence the class.
_STYLE = """
.flame text { font: 11px ui-monospace, monospace; fill: #1c2330; pointer-events: none }
.flame .title, .flame .matched { font: 600 14px system-ui, sans-serif }
.flame rect { stroke: #ffffff; stroke-width: .5 }
.flame g { cursor: pointer }
.flame g rect:hover { stroke: #000000; stroke-width: 1.5 }
.flame[data-lower-bound] g rect { stroke: #1c2330; stroke-width: 1; stroke-dasharray: 4 3 }
.flame g:focus { outline: none }
.flame g:focus-visible rect { stroke: #0b57b7; stroke-width: 3 }
.flame .chosen { font: 12px ui-monospace, monospace; color: #1c2330; overflow-wrap: anywhere }
.flame .above { opacity: .55 }
.flame .match rect { fill: #e879f9 }
.flame .page { fill: #ffffff; stroke: none }
.flame input { width: 100%; box-sizing: border-box; font: 13px system-ui, sans-serif }
@media (prefers-color-scheme: dark) {
.flame .page { fill: #14171c } .flame .title, .flame .matched { fill: #e6e9ee }
.flame .chosen { color: #e6e9ee }
.flame rect { stroke: #14171c } .flame g rect:hover { stroke: #ffffff }
}
"""


def flame_svg(
    tree: CallTree,
    title: str,
    colours: Sequence[str] | None = None,
    remarks: Sequence[str] | None = None,
    is_lower_bound: bool = False,
) -> str:
    """Return a flame graph: the root at the top, and below each function what it called. `colours`
    and `remarks` have each node's fill, and the end of its tooltip. The bars of a lower bound have
    dashed edges.
    """
    whole_s = tree.total_s[0] or 1.0  # node 0 is the root; 1.0 avoids a division by zero
    left_shares = _left_edges(tree)
    bars, max_depth = [], 0
    # The script finds a bar's callers and neighbours by this order, which is depth first.
    for node in sorted(range(len(tree.names)), key=lambda node: (left_shares[node], node)):
        name, seconds = tree.names[node], tree.total_s[node]
        if seconds / whole_s * _WIDTH_PX < _MIN_WIDTH_PX:
            continue
        max_depth = max(max_depth, tree.depths[node])
        time = f"{'at least ' if is_lower_bound else ''}{seconds:.4g} s"
        tooltip = f"{name}: {time}, {seconds / whole_s:.1%}{remarks[node] if remarks else ''}"
        colour = colours[node] if colours else _colour(name)
        place = left_shares[node], seconds / whole_s, _HEAD_PX + tree.depths[node] * _ROW_PX
        bars.append(_bar(name, tooltip, colour, place))
    bottom = _HEAD_PX + (max_depth + 1) * _ROW_PX + _PADDING_PX
    width, height = _WIDTH_PX + 2 * _MARGIN_PX, bottom + _CHOSEN_PX
    bound = ' data-lower-bound=""' if is_lower_bound else ""
    script = files(__package__).joinpath("templates", "flame.js").read_text(encoding="utf-8")
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" class="flame" width="{width}" height="{height}" '
        f'viewBox="{-_MARGIN_PX} 0 {width} {height}" data-width="{_WIDTH_PX}" '
        f'data-letter="{_LETTER_PX}" data-padding="{_PADDING_PX}" data-margin="{_MARGIN_PX}"'
        f"{bound}>\n"
        f"<style>{_STYLE}</style>\n"
        f'<rect class="page" x="{-_MARGIN_PX}" width="{width}" height="{height}"/>\n'
        f'<text class="title" x="0" y="22">{_escape_text(title)}</text>\n'
        f'<text class="matched" x="{_SEARCH_PX + _MARGIN_PX}" y="49"></text>\n'
        f'<foreignObject y="32" width="{_SEARCH_PX}" height="26">'
        '<input xmlns="http://www.w3.org/1999/xhtml" type="search" placeholder="Search" '
        'aria-label="Search the flame graph"/></foreignObject>\n'
        f'<foreignObject y="{bottom}" width="{_WIDTH_PX}" height="{_CHOSEN_PX}">'
        '<div xmlns="http://www.w3.org/1999/xhtml" class="chosen" aria-live="polite"></div>'
        f"</foreignObject>\n{''.join(bars)}<script>{script}</script>\n</svg>\n"
    )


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


def _bar(name: str, tooltip: str, colour: str, place: tuple[float, float, int]) -> str:
    """Return the SVG of one function's bar, with as much of its name as there is room for. `place`
    has its left edge and its width as shares of the whole, and its top in pixels.
    """
    left, share, y = place
    x, width = left * _WIDTH_PX, share * _WIDTH_PX
    max_letters = int((width - 2 * _PADDING_PX) / _LETTER_PX)
    label = _shorten(name, max_letters)
    return (
        f'<g data-name="{_escape_text(name)}" data-left="{left:.7f}" data-share="{share:.7f}">'
        f'<title>{_escape_text(tooltip)}</title><rect x="{x:.2f}" y="{y}" width="{width:.2f}" '
        f'height="{_ROW_PX - 1}" fill="{colour}"/>'
        f'<text x="{x + _PADDING_PX:.1f}" y="{y + 13}">{_escape_text(label)}</text></g>\n'
    )


def _shorten(name: str, max_letters: int) -> str:
    """Return the label of a bar. `shorten` in flame.js does the same after a zoom."""
    if max_letters < 3:  # such a narrow bar has only its tooltip
        return ""
    for label in (name, _FOLDERS.sub("", name)):
        if len(label) <= max_letters:
            return label
    return f"{label[: max_letters - 1]}…"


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
