"""The page of `emucoll history --out`: a chart over the commits for each series."""

from emucoll.harness.cli.html_report.build import render_page
from emucoll.harness.report.model import PALETTE, Chart, Json, Section, Text, escape_label, layout
from emucoll.harness.scaling.history.report import (
    describe_point,
    describe_series,
    name_point,
    render_history,
)
from emucoll.harness.scaling.history.schema import HistoryResult, Point


def render_history_page(result: HistoryResult) -> str:
    """Return the page as HTML, the series that was run last first."""
    axis = f"{result.metric} ({result.unit})" if result.unit else f"{result.metric}"
    charts = [
        Chart(f"series-{number}", _figure(series.points, axis), 320, describe_series(series))
        for number, series in enumerate(reversed(result.series))
    ]
    sections = [
        Section("picture", "Over the commits", charts),
        Section("numbers", "In numbers", [Text(render_history(result), "lines")]),
    ]
    return render_page(f"History of {result.metric}", sections, [])


def _figure(points: list[Point], axis: str) -> Json:
    """Return a line through the medians, with bars from the lowest to the highest value."""
    places = list(range(len(points)))
    line = {
        "type": "scatter",
        "mode": "lines+markers",
        "x": places,
        "y": [each.value for each in points],
        "error_y": {
            "array": [each.high - each.value for each in points],
            "arrayminus": [each.value - each.low for each in points],
        },
        "line": {"color": PALETTE[0]},
        "text": [escape_label(describe_point(each)) for each in points],
        "hovertemplate": "%{y:.4g} %{text}<extra></extra>",
    }
    ticks = {"tickvals": places, "ticktext": [escape_label(name_point(each)) for each in points]}
    shape = layout("commit", escape_label(axis), xaxis=ticks, yaxis={"rangemode": "tozero"})
    return {"data": [line], "layout": shape}
