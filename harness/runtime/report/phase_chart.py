"""Builds the chart of a run's time by phase."""

from emucoll.harness.report import charts
from emucoll.harness.report.model import Chart
from emucoll.harness.report.phase_colours import Colours
from emucoll.harness.results.schema import RunResult

NO_LARGEST_RUN = "The profile has no run of its largest size."
"""The reason why a profile's page lacks the sections about a single run."""
_MAX_NAME_LENGTH = 32
"""The most characters of a phase's name that the chart shows; the table shows the whole name."""
_STATISTIC_SYMBOLS = {
    "p50": ("line-ns-open", 18),  # taller than the bar, so that it shows on a dark one
    "p99": ("diamond-open", 10),
    "max": ("x-thin-open", 10),
}
"""The symbol that marks each statistic on a phase's bar, and its size. Colours are for phases."""


def longest_phases(*runs: RunResult | None) -> list[str]:
    """Return the names of the runs' phases, by the longest time that any rank spent in them."""
    phases = [phase for run in runs if run is not None for phase in run.phases]
    phases.sort(key=lambda phase: -(phase.max_s or phase.mean_s or 0.0))
    return [phase.name for phase in phases]


def phases_chart(result: RunResult, colours: Colours) -> Chart:
    """Return a bar for each phase's mean, and marks for its median, p99 and maximum."""
    phases = [phase for phase in result.phases if phase.mean_s is not None]
    all_names = {phase.name for phase in result.phases}

    def label(name: str, parent: str | None) -> str:
        """Return a phase's label. A nested phase is indented, by trailing spaces since labels are
        flush right. A `parent` that is not a phase means that the time is outside a rank's total.
        """
        name = charts.escape_label(name)
        if parent is None:
            return name
        return f"{name}  " if parent in all_names else f"(outside) {name}"

    # Only the ticks are shortened, because plotly would merge rows with equal names.
    rows = [label(phase.name, phase.within) for phase in phases]
    ticks = [label(_shorten(phase.name), phase.within) for phase in phases]
    traces = [
        charts.horizontal_bars(
            name="mean",
            x=[phase.mean_s for phase in phases],
            y=rows,
            marker=charts.flat_fill([colours.get(phase.name, charts.OTHER) for phase in phases]),
            showlegend=False,  # its entry would have the colour of the first phase
            hovertemplate="%{y}: mean %{x:.4g} s<extra></extra>",
        )
    ]
    for name, (symbol, size) in _STATISTIC_SYMBOLS.items():
        x = [getattr(phase, f"{name}_s") for phase in phases]
        outline = {"color": charts.TEXT, "width": 1.5}
        marker = {"symbol": symbol, "size": size, "color": charts.TEXT, "line": outline}
        hover = f"%{{y}}: {name} %{{x:.4g}} s<extra></extra>"
        traces.append(
            charts.scatter("markers", name=name, x=x, y=rows, marker=marker, hovertemplate=hover)
        )
    figure = charts.figure(
        traces,
        "seconds (a bar is the mean)",
        yaxis=charts.ROWS_FROM_TOP | {"tickvals": rows, "ticktext": ticks},
        legend=charts.LEGEND_ABOVE,
        margin={"t": 40},
        bargap=0.35,
    )
    return Chart("phases", figure, charts.bar_chart_height_px(len(phases)))


def _shorten(name: str) -> str:
    """Cut a long name in the middle, to leave room for the bars."""
    half = _MAX_NAME_LENGTH // 2
    return name if len(name) <= _MAX_NAME_LENGTH else f"{name[:half]}…{name[-half:]}"
