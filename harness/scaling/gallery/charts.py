"""Adds a chart for each story to the gallery's report."""

from operator import attrgetter

from emucoll.harness.report import charts
from emucoll.harness.report.model import Chart, Json, Report
from emucoll.harness.scaling.gallery.report import build_report
from emucoll.harness.scaling.gallery.schema import GalleryResult, StoryResult


def gallery_page(result: GalleryResult) -> Report:
    """Return the report with its charts, as `emucoll gallery` saves it beside its result."""
    report = build_report(result)
    for number, story in enumerate(result.stories):
        chart = Chart(f"chart-{number}", _story_figure(story), height_px=340)
        report = report.with_charts(story.name, chart)
    return report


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
