"""Builds the page of `emucoll ett`: the verdict, what each change is worth, charts and tables."""

from msgspec.structs import asdict

from emucoll.errors import UsageError
from emucoll.harness.formatting import format_duration, format_or_dash, pluralize
from emucoll.harness.report import charts
from emucoll.harness.report.answer import verdict_section
from emucoll.harness.report.common import environment_section, page_blocks
from emucoll.harness.report.model import Block, Chart, Json, Page, Row, Section, Table, Text
from emucoll.harness.resilience.ett.answer import answer, main_point, without_and_with
from emucoll.harness.resilience.ett.report import LIMITATIONS, MAX_SIZES_SHOWN
from emucoll.harness.resilience.ett.schema import Curve, EttPoint, EttResult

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


def ett_page(result: EttResult) -> Page:
    """Return the HTML page that `emucoll ett` saves beside its result."""
    sections = [verdict_section(answer(result))]
    if result.points:
        main = main_point(result)
        if main.worth:
            others = [point for point in result.points[:MAX_SIZES_SHOWN] if point is not main]
            tables = [_gains_table(point, is_folded=point is not main) for point in (main, *others)]
            sections.append(Section("advice", "What to change", page_blocks(tables)))
        blocks = [_ett_chart(result, main), _losses_chart(main)]
        sections.append(Section("picture", "Where the time goes", blocks))
    profile = None if result.profile is None else Text(f"Profile: {result.profile}", "quiet")
    tables = [_points_table(result), _parts_table(result)]
    sections.append(Section("numbers", "Tables", [profile, *page_blocks(tables)]))
    sections.append(environment_section(result, LIMITATIONS, result.inputs))
    return Page("Effective training time (projected)", sections)


def _title(point: EttPoint) -> str:
    return pluralize(point.n, "GPU") + ("" if point.plan is None else f" with {point.plan}")


def _gains_table(point: EttPoint, is_folded: bool) -> Table:
    rows = [
        (gain.text.replace(" -> ", " → "), f"{gain.ett:.1%}", f"{gain.gpu_hours_saved:,.0f}")
        for gain in point.worth
    ]
    caption = (
        f"The effect of each change by itself on {_title(point)}. Without a change, "
        f"{point.ett:.1%} of {point.job_length_s / 86_400:.3g} days is effective."
    )
    return Table(
        ("change", "effective time", "GPU-hours saved"), rows, 1, caption, is_folded=is_folded
    )


def _points_table(result: EttResult) -> Table:
    head = ["job", "without fault\ntolerance", "with fault\ntolerance", "90% of jobs\nas specified"]
    head += ["first-order\nestimate", "Monte Carlo\nestimate"]
    head += ["failure every", "checkpoint every", "initialization"]
    rows: list[Row] = []
    for point in result.points:
        simulated = None if point.monte_carlo is None else point.monte_carlo.ett
        times = point.mtbf_s, point.checkpoint_interval_s, point.init_s
        rows.append(
            (
                _title(point),
                *(format_or_dash(share, ".1%") for share in without_and_with(point)),
                f"{point.low:.1%} to {point.high:.1%}",
                *(format_or_dash(share, ".1%") for share in (point.first_order, simulated)),
                *(None if seconds is None else format_duration(seconds) for seconds in times),
            )
        )
    return Table(head, rows, caption="Effective training time")


def _parts_table(result: EttResult) -> Table:
    parts = ("productive", *_LOSSES)
    rows = [
        (_title(point), *(f"{getattr(point.parts, part):.2%}" for part in parts))
        for point in result.points
    ]
    return Table(("job", *parts), rows, caption="How the job, as specified, spends its time")


def _ett_chart(result: EttResult, main: EttPoint) -> Chart:
    """Return curves over the GPUs. Plans are projected only at the sizes that were asked for, so
    with one such size there is a bar for each case instead.
    """
    if main.plan is None or any(point.n != main.n for point in result.points):
        return Chart("ett", _ett_figure(result), height_px=440, caption="Effective training time")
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
    case = "without" if point.isolation is None else "with"
    caption = f"Time lost at {pluralize(point.n, 'GPU')}, {case} fault tolerance"
    return Chart("losses", figure, charts.ranked_bars_height_px(len(bars)), caption, is_half=True)


def _ett_figure(result: EttResult) -> Json:
    """Return curves of effective training time over the GPUs, with the requested sizes marked."""
    # Curves come in pairs, with and without isolation of failures, and a pair shares a colour.
    curves = _calculate_curves(result)
    lines = [
        charts.scatter(
            "lines" if result.points[0].plan is None else "lines+markers",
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
    if result.points[0].plan is None and (sizes := [n for curve in curves for n in curve.n]):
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
