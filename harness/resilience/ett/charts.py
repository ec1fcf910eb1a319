"""Adds charts to the report of `emucoll ett`: effective training time, and where time is lost."""

from msgspec.structs import asdict

from emucoll.errors import UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Report, Section
from emucoll.harness.resilience.ett.report import build_report
from emucoll.harness.resilience.ett.schema import Curve, EttPoint, EttResult
from emucoll.harness.resilience.ett.verdict import describe_case, main_point, without_and_with

_LOSSES = {
    "checkpoint": "writing checkpoints",
    "rework": "repeating lost work",
    "detection": "detecting failures",
    "restart": "restarting",
    "init": "initializing",
    "stall": "waiting for a failed replica",
    "degraded": "training without a replica",
}
"""The parts of a job's time that make no progress, with their labels."""


def ett_page(result: EttResult) -> Report:
    """Return the report with its charts."""
    report = build_report(result)
    if not result.points:
        return report
    main = main_point(result)
    picture = Section(
        "picture", "Where the time goes", [_ett_chart(result, main), _losses_chart(main)]
    )
    return report.with_sections(picture, before="numbers")


def _ett_chart(result: EttResult, main: EttPoint) -> Chart:
    """Return curves over the GPUs. Plans are projected only at the sizes that were asked for, so
    with one such size there is a bar for each case instead.
    """
    is_continuous = main.plan is None
    if is_continuous or any(point.n != main.n for point in result.points):
        curves = _ett_figure(result, is_continuous)
        return Chart("ett", curves, height_px=440, caption="Effective training time")
    bars = [
        (f"{point.plan}, {case} fault tolerance", share, f"{share:.1%}")
        for point in result.points
        for case, share in zip(("without", "with"), without_and_with(point), strict=True)
        if share is not None
    ]
    figure = charts.ranked_bars(bars, "effective training time", range=[0, 1], tickformat=".0%")
    caption = f"Effective training time at {pluralize(main.n, 'GPU')}"
    return Chart("ett", figure, charts.ranked_bars_height_px(len(bars)), caption, is_half=True)


def _losses_chart(point: EttPoint) -> Block:
    shares = asdict(point.parts)
    ranked = sorted(_LOSSES, key=lambda part: -shares[part])
    bars = [(_LOSSES[part], shares[part], f"{shares[part]:.2%}") for part in ranked if shares[part]]
    if not bars:
        return None
    figure = charts.ranked_bars(bars, "share of the job's time", tickformat=".2~%")
    caption = f"Time lost at {pluralize(point.n, 'GPU')}, {describe_case(point)}"
    return Chart("losses", figure, charts.ranked_bars_height_px(len(bars)), caption, is_half=True)


def _ett_figure(result: EttResult, is_continuous: bool) -> Json:
    """Return curves of effective training time over the GPUs, with the requested sizes marked."""
    # Curves come in pairs, with and without isolation of failures, and a pair shares a colour.
    curves = _calculate_curves(result)
    lines = [
        charts.scatter(
            "lines" if is_continuous else "lines+markers",
            name=charts.escape_label(curve.name),
            x=curve.n,
            y=curve.ett,
            line={
                "color": charts.cycle_colour(index // 2),
                "dash": "dash" if curve.dashed else "solid",
            },
            hovertemplate="%{x:,} GPUs: %{y:.1%}<extra>%{fullData.name}</extra>",
        )
        for index, curve in enumerate(curves)
    ]
    # The error bars span the 5 % and 95 % quantiles of simulated jobs.
    requested = charts.scatter(
        "markers",
        name="as specified, with the range of 90% of jobs",
        x=[point.n for point in result.points],
        y=[point.ett for point in result.points],
        error_y=charts.error_bars((point.ett, point.low, point.high) for point in result.points),
        marker={"color": charts.TEXT},
        hovertemplate="%{x:,} GPUs: %{y:.1%}<extra></extra>",
    )
    # Below the requested sizes, the curves get ticks at powers of two.
    ticks = {point.n for point in result.points}
    if is_continuous and (sizes := [n for curve in curves for n in curve.n]):
        ticks |= {2**power for power in range(64) if min(sizes) <= 2**power < min(ticks)}
    axes: Json = {
        "xaxis": charts.sizes_axis(ticks),
        "yaxis": {"range": [0, 1], "tickformat": ".0%"},
    }
    figure = charts.figure([*lines, requested], "GPUs", "effective training time", **axes)
    return charts.NO_TOOLBAR | figure


def _calculate_curves(result: EttResult) -> list[Curve]:
    """Calculate the chart's curves anew from the spec, since the result does not store them. There
    are none if the spec names a profile or plan that is not on this machine (UsageError).
    """
    from emucoll.harness.resilience.ett.training_time import calculate_curves  # slow to import

    try:
        return [] if result.spec is None else calculate_curves(result.spec)
    except UsageError:
        return []
