"""Builds the gallery's page: for each story its mechanism, a chart over the sizes, and a table."""

from operator import attrgetter

from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Page, Section, Text
from emucoll.harness.scaling.gallery.report import MISS_TEXT, describe_basis, story_table
from emucoll.harness.scaling.gallery.schema import GalleryResult, StoryResult
from emucoll.harness.scaling.project.published import BASIS_LEGEND


def gallery_page(result: GalleryResult) -> Page:
    """Return a page with a section for each story."""
    sections = []
    for number, story in enumerate(result.stories):
        chart = Chart(f"chart-{number}", _story_figure(story), height_px=340)
        blocks: list[Block] = [Text(f"{story.mechanism} ({story.source})"), chart]
        if story.own:  # emucoll's own times, which a story has only if it was replayed
            note = f"emucoll's own figures are {story.kind}. {story.replay} {MISS_TEXT}"
            blocks += [story_table(story), Text(note, "quiet")]
        if story.basis is not None:  # older results were stored without it
            blocks += [Text(describe_basis(story)), Text(BASIS_LEGEND, "quiet")]
        sections.append(Section(story.name, story.title, [*blocks, Text(story.command, "code")]))
    return Page("Published stories, replayed", sections)


def _story_figure(story: StoryResult) -> Json:
    """Return the times before and after a story's improvement: emucoll's as lines with their
    intervals, and the published ones as crosses.
    """
    traces = []
    for side, colour in charts.assign_colours(("before", "after")).items():
        seconds = attrgetter(f"{side}_s")
        seconds_with_interval = attrgetter(f"{side}_s", f"{side}_low_s", f"{side}_high_s")
        replayed = {
            "name": f"{side}, {story.kind}",
            "mode": "lines+markers",
            "x": [point.n for point in story.own],
            "y": [seconds(point) for point in story.own],
            "error_y": charts.error_bars(map(seconds_with_interval, story.own)),
            "marker": {"color": colour},
        }
        published = {
            "name": f"{side}, published",
            "mode": "markers",
            "x": [point.n for point in story.published],
            "y": [seconds(point) for point in story.published],
            "marker": {"color": colour, "symbol": "x", "size": 11},
        }
        traces += [replayed, published]
    sizes = sorted({point.n for point in (*story.own, *story.published)})
    return charts.NO_TOOLBAR | charts.figure(
        traces,
        "ranks",
        "seconds",
        xaxis={"type": "log", "tickvals": sizes, "tickformat": ",d"},
        yaxis={"type": "log", "dtick": 1, "exponentformat": "none"},
        legend={"orientation": "h", "y": 1.02, "yanchor": "bottom"},
    )
