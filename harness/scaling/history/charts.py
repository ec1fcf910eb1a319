"""Adds a chart over the commits for each series to the report, for `emucoll history --out`."""

from emucoll.harness.report import charts
from emucoll.harness.report.model import Chart, Json, Report, Section
from emucoll.harness.scaling.history.report import (
    build_report,
    describe_point,
    describe_series,
    name_point,
)
from emucoll.harness.scaling.history.schema import HistoryResult, Point


def history_page(result: HistoryResult) -> Report:
    """Return the report with its charts, that of the most recently run series first."""
    y_title = f"{result.metric} ({result.unit})" if result.unit else f"{result.metric}"
    blocks = []
    for number, series in enumerate(reversed(result.series)):
        figure, caption = _figure(series.points, y_title), describe_series(series)
        blocks.append(Chart(f"series-{number}", figure, height_px=320, caption=caption))
    section = Section("picture", "Charts by commit", blocks)
    return build_report(result).with_sections(section, before="numbers")


def _figure(points: list[Point], y_title: str) -> Json:
    """Return a line through each commit's median, with bars from its lowest to highest value."""
    positions = list(range(len(points)))
    above = [point.high - point.value for point in points]
    below = [point.value - point.low for point in points]
    line = charts.scatter(
        "lines+markers",
        x=positions,
        y=[point.value for point in points],
        error_y={"array": above, "arrayminus": below},
        line={"color": charts.PALETTE[0]},
        text=[charts.escape_label(describe_point(point)) for point in points],
        hovertemplate="%{y:.4g} %{text}<extra></extra>",
    )
    names = [charts.escape_label(name_point(point)) for point in points]
    x_axis, y_axis = {"tickvals": positions, "ticktext": names}, {"rangemode": "tozero"}
    return charts.figure([line], "commit", charts.escape_label(y_title), xaxis=x_axis, yaxis=y_axis)
