"""The gallery's page: for each story its mechanism, a chart over the sizes, and its figures."""

from emucoll.harness.report.model import (
    PALETTE,
    Block,
    Chart,
    Json,
    Section,
    Table,
    Text,
    error_bars,
    layout,
)
from emucoll.harness.scaling.gallery.report import MISS_TEXT, basis_text, rows_of
from emucoll.harness.scaling.gallery.schema import GalleryResult, ToldStory
from emucoll.harness.scaling.project.published import BASIS_LEGEND

_HEIGHT_PX = 340


def story_sections(result: GalleryResult) -> list[Section]:
    """Return a section for each story."""
    sections = []
    for number, story in enumerate(result.stories):
        blocks: list[Block] = [
            Text(f"{story.mechanism} ({story.source})"),
            Chart(f"chart-{number}", _figure(story), _HEIGHT_PX),
        ]
        if story.own:
            head, *rows = rows_of(story)
            note = f"Own figures are {story.kind}. {story.replay} {MISS_TEXT}"
            blocks += [Table(head, rows, words=2), Text(note, "quiet")]
        if story.basis is not None:
            blocks += [Text(basis_text(story)), Text(BASIS_LEGEND, "quiet")]
        sections.append(Section(story.name, story.title, [*blocks, Text(story.command, "code")]))
    return sections


def _figure(story: ToldStory) -> Json:
    """Return own figures as lines with their intervals, and published ones as crosses."""
    traces = []
    for side, colour in zip(("before", "after"), PALETTE, strict=False):
        own, lows, highs = (
            [getattr(each, f"{side}_{end}") for each in story.own]
            for end in ("s", "low_s", "high_s")
        )
        traces += [
            {
                "name": f"{side}, {story.kind}",
                "mode": "lines+markers",
                "x": [each.n for each in story.own],
                "y": own,
                "error_y": error_bars(own, lows, highs),
                "marker": {"color": colour},
            },
            {
                "name": f"{side}, published",
                "mode": "markers",
                "x": [each.n for each in story.published],
                "y": [getattr(each, f"{side}_s") for each in story.published],
                "marker": {"color": colour, "symbol": "x", "size": 11},
            },
        ]
    sizes = sorted({each.n for each in (*story.own, *story.published)})
    return {
        "config": {"displayModeBar": False},
        "data": traces,
        "layout": layout(
            "n",
            "seconds",
            xaxis={"type": "log", "tickvals": sizes, "tickformat": ",d"},
            yaxis={"type": "log", "dtick": 1, "exponentformat": "none"},
            legend={"orientation": "h", "y": 1.02, "yanchor": "bottom"},
        ),
    }
