"""The report's section about the critical path: the chain of ranks and servers that all others
waited for, from the start until the last rank is done.
"""

from collections.abc import Sequence

from emucoll.errors import UsageError
from emucoll.harness.cli.html_report.loader import Material
from emucoll.harness.cli.html_report.schema import Missing
from emucoll.harness.formatting import format_count, format_seconds
from emucoll.harness.report.model import (
    Block,
    Chart,
    Legend,
    Section,
    Table,
    Text,
    assign_colours,
    escape_label,
    layout,
)
from emucoll.harness.results.forward_compatibility import unknown_names, writer_release
from emucoll.harness.scaling.profile.schema import PathSegment, ProfileResult

_MAX_DRAWN = 400
"""The most stretches of the path that the chart shows; the longest are chosen."""
_MAX_LISTED = 60
"""The most stretches that the table lists; the longest are chosen."""


def section(material: Material) -> Section | Missing:
    """Return the section about the critical path, or why there is none."""
    result = material.result
    if isinstance(result, ProfileResult):
        if material.path:
            return path_section(material.path, "At the target, in virtual time:")
        why, next = "no target was played", "see the profile's warnings, and its error"
        return Missing(what="path", why=why, next=next)
    if material.recording is None or result.spec is None:
        why, next = "no span was kept", f"{material.command} keeps them"
        return Missing(what="path", why=why, next=next)
    if unknown := unknown_names(result.spec):
        why = f"this release of emucoll does not know {' and '.join(unknown)}"
        return Missing(
            what="path", why=why, next=f"{writer_release(result)}, which wrote it, shows it"
        )
    try:
        links = material.path
    except UsageError as error:  # a plan of the user's own, looked for elsewhere
        return Missing(what="path", why=str(error), next="go where the run's plan is found")
    if not links:
        why, next = "no rank was in a phase", "emucoll run … --out of one that is"
        return Missing(what="path", why=why, next=next)
    kind = "" if result.kind is None else f", as {result.kind}"
    return path_section(links, f"From the last rank done back to the start{kind}:")


def path_section(links: Sequence[PathSegment], text: str) -> Section:
    """Return the section: the path as one row of bars, coloured by what took the time, and as a
    table.
    """
    whole_s = links[-1].until_s - links[0].from_s
    longest = sorted(links, key=_length_s, reverse=True)
    drawn = sorted(longest[:_MAX_DRAWN], key=lambda each: each.from_s)
    spent: dict[str, float] = {}
    for each in links:
        spent[each.what] = spent.get(each.what, 0.0) + _length_s(each)
    colours = assign_colours(sorted(spent, key=lambda what: -spent[what]))
    blocks: list[Block] = [
        Text(f"{text} whom everybody waited for.", "quiet"),
        Legend(
            [(f"{what}: {format_seconds(spent[what])}", colour) for what, colour in colours.items()]
        ),
        Chart("path", _path_figure(drawn, colours), 150),
        _entities_table(links, whole_s),
        _table(links, longest, whole_s),
    ]
    return Section("path", "The critical path", blocks)


def _length_s(each: PathSegment) -> float:
    """Return the length of a stretch in seconds."""
    return each.until_s - each.from_s


def _entities_table(links: Sequence[PathSegment], whole_s: float) -> Table:
    """Return a table of the time by entity (rank, root, store) and phase. Its rows add up to the
    whole.
    """
    spent: dict[tuple[str, str], float] = {}
    for each in links:
        key = each.who.partition(" ")[0], each.phase
        spent[key] = spent.get(key, 0.0) + _length_s(each)
    rows = [
        (*key, format_seconds(took), f"{took / whole_s:.1%}" if whole_s else "-")
        for key, took in sorted(spent.items(), key=lambda item: -item[1])
    ]
    caption = f"Whose time it was, together {format_seconds(whole_s)}"
    return Table(("entity", "phase", "time", "of the whole"), rows, words=2, caption=caption)


def _path_figure(links: Sequence[PathSegment], colours: dict[str, str]) -> dict[str, object]:
    """Return a figure of the path as one row of bars."""
    bars = {
        "type": "bar",
        "orientation": "h",
        "base": [each.from_s for each in links],
        "x": [_length_s(each) for each in links],
        "y": [""] * len(links),
        "text": [f"{escape_label(each.phase)}<br>{escape_label(each.who)}" for each in links],
        "textposition": "inside",
        "insidetextanchor": "middle",
        "textangle": 0,
        "constraintext": "inside",
        "customdata": [
            f"{escape_label(each.what)}, {format_seconds(_length_s(each))}" for each in links
        ],
        "marker": {
            "color": [colours.get(each.what, "var(--other)") for each in links],
            "line": {"color": "var(--page)", "width": 1},
        },
        "hovertemplate": "%{text}<br>%{customdata}, from %{base:.6g} s<extra></extra>",
    }
    return {
        "data": [bars],
        "layout": layout(
            "seconds",
            barmode="overlay",
            margin={"l": 10},
            yaxis={"visible": False},
            uniformtext={"mode": "hide", "minsize": 11},
        ),
    }


def _table(links: Sequence[PathSegment], longest: Sequence[PathSegment], whole_s: float) -> Table:
    """Return a table of the longest stretches in the order of time."""
    listed = sorted(longest[:_MAX_LISTED], key=lambda each: each.from_s)
    rows = [
        (
            each.who,
            each.phase,
            each.what,
            *map(format_seconds, (each.from_s, each.until_s, _length_s(each))),
            f"{_length_s(each) / whole_s:.1%}" if whole_s else "-",
        )
        for each in listed
    ]
    left_out = len(links) - len(listed)
    caption = (
        f"The {format_count(len(listed))} longest of {format_count(len(links))}" if left_out else ""
    )
    head = ("who", "phase", "what", "from", "until", "took", "of the whole")
    return Table(head, rows, words=3, caption=caption)
