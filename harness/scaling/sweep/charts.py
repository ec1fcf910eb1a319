"""Adds charts to the report of a sweep: the ranking, and then how the metrics grow."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from emucoll.harness.formatting import format_bytes, format_duration, format_seconds
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Legend, Report, Section, Text
from emucoll.harness.results.phases import AFTER_LAST
from emucoll.harness.results.schema import MetricKind, RunResult
from emucoll.harness.scaling.sweep.choice import describe_times, format_time, split_time
from emucoll.harness.scaling.sweep.comparisons import Comparison, split_comparisons
from emucoll.harness.scaling.sweep.growth import fit_metric
from emucoll.harness.scaling.sweep.ranking import group_repeats, rank_runs
from emucoll.harness.scaling.sweep.report import build_report
from emucoll.harness.scaling.sweep.schema import Law, Standing, SweepResult
from emucoll.harness.scaling.sweep.spec import Point, SweepSpec, list_combinations, list_points
from emucoll.harness.scaling.sweep.verdict import SHARED_CORES
from emucoll.harness.scaling.sweep.workloads import sweep_of

_ALLGATHER_TIME = "Time in the AllGather, mean per rank"
_PARTS = ("formation", "lookup of addresses", "AllGather")
_TRANSPARENT = "rgba(0,0,0,0)"
_SYMBOLS = ("circle", "square", "diamond", "cross", "triangle-up", "star")
_TITLES = {
    "rounds": "Steps of the AllGather",
    "total_s": "Total time",
    "formation_s": "Ring formation (bootstrap)",
    "rss_bytes_per_rank": "Memory per rank",
    "library.cpu_s": "CPU time per rank",
    "library.peak_rss_bytes": "Peak memory per rank",
}
_ROLES = {"ranks": "all ranks", "store": "the store", "root": "the root"}
_QUANTITIES = {"cpu_s": "CPU time", "bytes": "Traffic", "syscalls": "System calls"}
"""With `_ROLES`, the words for the other metrics, such as `store.cpu_s`."""


def sweep_page(result: SweepResult) -> Report:
    """Return the report for the page that `emucoll sweep` saves beside its result."""
    report = build_report(result)
    spec = result.spec
    assert spec is not None, "a sweep that has run has a spec"
    runs = dict(zip(list_points(spec), result.points, strict=True))
    # The ranking comes before the failed runs too, which the verdict has named already.
    ranking = _ranking_section(result.ranking or rank_runs(spec, runs), spec)
    report = replace(report, sections=[ranking, *report.sections])
    fits = _worth_showing(spec, [*_allgather_fits(spec, runs), *result.laws])
    if not fits:
        return report
    note = "The times in these charts are simulated."
    if any(run.kind == "measured" for run in result.points):
        note = "These charts show the runs themselves, and no projection."
        if any(fit.metric == "total_s" for fit in fits):
            note += f" {SHARED_CORES}"
    blocks = [Text(note, "quiet"), *_metric_charts(fits)]
    section = Section("picture", "Growth with the number of ranks", blocks)
    return report.with_sections(section, before="numbers")


def _ranking_section(ranking: Sequence[Standing], spec: SweepSpec) -> Section | None:
    """Return a chart for each comparison that has a time."""
    timed = [standing for standing in ranking if standing.seconds is not None]
    if len(timed) < 2:
        return None
    blocks: list[Block] = []
    if any(map(split_time, timed)):
        blocks.append(Legend(list(zip(_PARTS, charts.PALETTE, strict=False))))
    for number, comparison in enumerate(split_comparisons(timed, spec)):
        blocks.append(_ranking_chart(f"ranking-{number}" if number else "ranking", comparison))
    return Section("ranking", f"Ranking by {describe_times(timed)}", blocks)


def _ranking_chart(name: str, comparison: Comparison) -> Chart:
    """Return a bar for each combination, in the order of the verdict."""
    standings = comparison.standings
    bars, colours = [], []
    for standing, label in zip(standings, comparison.short_names(), strict=True):
        words, colour = format_time(standing, standings), charts.OTHER
        if standing.failure is not None:
            words, colour = f"ruled out, {words}", charts.BAD
        elif split_time(standing) is not None:
            colour = _TRANSPARENT  # its parts show through
        elif standing.is_best and standing.kind != "measured":  # that says little about a cluster
            colour = charts.PALETTE[3]
        bars.append((label, standing.seconds or 0.0, words))
        colours.append(colour)
    figure = charts.ranked_bars(bars, "seconds", colours, tickformat=",~r")
    ranges = ((each.seconds or 0.0, each.low_s, each.high_s) for each in standings)
    [totals] = figure["data"]
    totals["error_x"] = charts.error_bars(ranges) | {"color": charts.TEXT}
    if parts := _part_bars(standings, totals["width"]):
        totals["hoverinfo"] = "skip"
        figure["data"], figure["layout"]["barmode"] = [*parts, totals], "overlay"
    caption = "The times of the runs, with the range of their repeats. Nothing was projected."
    if standings[0].kind == "projected":
        caption = "The projected time until the last rank has finished, with its 90% interval."
    if comparison.conditions:
        caption = f"With {comparison.conditions}. {caption}"
    return Chart(name, figure, charts.ranked_bars_height_px(len(bars)), caption)


def _part_bars(standings: Sequence[Standing], width: float) -> list[Json]:
    """Return a trace for each of `_PARTS`, whose bars begin where those of the one before end."""
    rows = {row: parts for row, parts in enumerate(map(split_time, standings)) if parts is not None}
    if not rows:
        return []
    return [
        charts.horizontal_bars(
            name=part,
            y=list(rows),
            x=[parts[index] for parts in rows.values()],
            base=[sum(parts[:index]) for parts in rows.values()],
            width=width,
            marker=charts.flat_fill(charts.PALETTE[index]),
            hovertext=[f"{part}: {format_duration(parts[index])}" for parts in rows.values()],
            hoverinfo="text",
        )
        for index, part in enumerate(_PARTS)
    ]


def _allgather_fits(spec: SweepSpec, runs: Mapping[Point, RunResult]) -> list[Law]:
    """Return the steps and the time of each series' AllGathers. They are taken from the runs, so
    that the sweeps of earlier releases get these charts too.
    """
    steps: dict[str, dict[int, list[float]]] = {}
    seconds: dict[str, dict[int, list[float]]] = {}
    kinds: dict[str, MetricKind] = {}
    for (series, nranks), repeats in group_repeats(spec, runs).items():
        for run in repeats:
            if not (run.ok and run.allgathers):
                continue
            if run.kind == "measured":
                kinds[series] = "time"
            count = sum(gather.steps or 0 for gather in run.allgathers)
            steps.setdefault(series, {}).setdefault(nranks, []).append(count)
            seconds.setdefault(series, {}).setdefault(nranks, []).append(_allgather_s(run))
    return [
        *(fit_metric(series, "rounds", "", steps[series], kind="exact") for series in steps),
        *(
            fit_metric(series, _ALLGATHER_TIME, "s", seconds[series], kinds.get(series))
            for series in seconds
        ),
    ]


def _allgather_s(run: RunResult) -> float:
    """Return a rank's mean time in the AllGathers, without its wait for the last rank to begin them
    where that is known.
    """
    mean_s = {phase.name: phase.mean_s or 0.0 for phase in run.phases}
    phases = {gather.phase for gather in run.allgathers if gather.phase is not None}
    return sum(mean_s.get(phase + AFTER_LAST, mean_s.get(phase, 0.0)) for phase in phases)


def _worth_showing(spec: SweepSpec, fits: Sequence[Law]) -> list[Law]:
    """Return the fits of the metrics that get a chart: those whose values differ at all."""
    combinations = list_combinations(spec)
    values: dict[str, set[float]] = {}
    shown = []
    for fit in fits:
        # An earlier release may have named a series differently.
        charted = sweep_of(combinations.get(fit.of, spec.runs[0])).charted
        is_charted = charted is None or fit.metric in (*charted, "rounds", _ALLGATHER_TIME)
        # A line that is 0 at every size cannot be shown on logarithmic axes.
        if is_charted and len(fit.sizes) > 1 and any(fit.values):
            shown.append(fit)
            values.setdefault(fit.metric, set()).update(fit.values)
    return [fit for fit in shown if len(values[fit.metric]) > 1]


def _metric_title(metric: str) -> str:
    """Return a metric in words, followed by the name that tables and JSON have for it."""
    role, _, quantity = metric.partition(".")
    words = _TITLES.get(metric)
    if role in _ROLES:
        words = f"{_QUANTITIES.get(quantity, quantity.capitalize())} of {_ROLES[role]}"
    return metric if words is None else f"{words} · {metric}"


def _value_axis(fits: Sequence[Law]) -> tuple[str, Json]:
    """Return the title and the ticks of the y axis of one metric."""
    values = [value for fit in fits for value in fit.values]
    if fits[0].unit == "s":
        return "time", charts.log_axis(values, format_seconds)
    if fits[0].unit == "B" or fits[0].metric.endswith(".bytes"):  # traffic is stored as a count
        return "size", charts.log_axis(values, format_bytes, base=2)
    return fits[0].unit or "count", charts.log_axis(values, lambda tick: f"{tick:,.12g}")


def _metric_charts(fits: Sequence[Law]) -> list[Block]:
    """Return a legend, and a log-log chart for each metric with a line for each series of runs.
    Each of `fits` is one metric of the series that `fit.of` names.
    """
    series = list(dict.fromkeys(fit.of for fit in fits))
    legend = [(name, charts.cycle_colour(index)) for index, name in enumerate(series)]
    blocks: list[Block] = [Legend(legend)]
    for number, metric in enumerate(dict.fromkeys(fit.metric for fit in fits)):
        metric_fits = [fit for fit in fits if fit.metric == metric]
        lines = [_series_line(fit, series.index(fit.of)) for fit in metric_fits]
        y_title, y_axis = _value_axis(metric_fits)
        x_axis = charts.sizes_axis(n for fit in metric_fits for n in fit.sizes)
        layout = {"showlegend": False, "xaxis": x_axis, "yaxis": y_axis, "margin": {"t": 10}}
        figure = charts.NO_TOOLBAR | charts.figure(lines, "ranks", y_title, **layout)
        chart = Chart(f"metric-{number}", figure, 280, _metric_title(metric), is_half=True)
        blocks.append(chart)
    return blocks


def _series_line(fit: Law, index: int) -> Json:
    """Return the line of series number `index`. Its hover text names the fitted growth."""
    colour = charts.cycle_colour(index)
    # Open symbols of different shapes show both of two lines that coincide. When the colours
    # repeat, they get other symbols.
    symbol = f"{_SYMBOLS[(index + index // len(charts.PALETTE)) % len(_SYMBOLS)]}-open"
    # `laws` are the complexity classes that fit. If there are none, `law` says why.
    growth = f"grows as {' or '.join(fit.laws)}" if fit.laws else fit.law
    return charts.scatter(
        "lines+markers",
        name=charts.escape_label(fit.of),
        x=fit.sizes,
        y=fit.values,
        marker={"color": colour, "symbol": symbol, "size": 9},
        line={"color": colour},
        hovertemplate=f"%{{x:,}} ranks: %{{y:.4g}} {fit.unit}<br>{charts.escape_label(growth)}"
        "<extra>%{fullData.name}</extra>",
    )
