"""Adds a chart for each plan to the report of a projection."""

from collections.abc import Sequence

from emucoll.harness.formatting import format_duration
from emucoll.harness.report import charts
from emucoll.harness.report.model import Block, Chart, Json, Legend, Report, Section
from emucoll.harness.report.phase_colours import phase_colours
from emucoll.harness.scaling.project.report import build_report, describe_job
from emucoll.harness.scaling.project.schema import ProjectedPlan, ProjectResult, PublishedPoint

_MIN_SHARE_COLOURED = 0.02
"""The least share of a plan's total time for which a phase gets a colour of its own."""
_MAX_RANKED_PHASES = 14
_MIN_SHARE_RANKED = 0.002
_OTHERS = "other phases"


def projection_page(result: ProjectResult) -> Report:
    """Return the report with its charts, as `emucoll project` saves it beside its result."""
    report = build_report(result)
    if not result.plans:
        return report
    has_one_size = len({plan.n for plan in result.plans}) == 1
    blocks = _ranked_charts(result.plans) if has_one_size else _plan_charts(result)
    return report.with_sections(Section("picture", "Where the time goes", blocks), before="numbers")


def _ranked_charts(plans: Sequence[ProjectedPlan]) -> list[Block]:
    """Return for each plan a bar for each phase, the longest first, all on the same scale."""
    ranked = [_rank_phases(plan) for plan in plans]
    longest_s = max((seconds for phases in ranked for _, seconds in phases), default=0.0)
    by_length = sorted((phase for phases in ranked for phase in phases), key=lambda pair: -pair[1])
    colours = phase_colours(name for name, _ in by_length if name != _OTHERS)
    blocks: list[Block] = []
    for number, (plan, phases) in enumerate(zip(plans, ranked, strict=True)):
        bars = [
            (name, seconds, f"{format_duration(seconds)}, {seconds / plan.total_s:.1%}")
            for name, seconds in phases
        ]
        axis = {"range": [0, 1.05 * longest_s or 1.0], "tickformat": ",~r"}
        fills = [colours.get(name, charts.OTHER) for name, _ in phases]
        figure = charts.ranked_bars(bars, "mean seconds per rank", fills, **axis)
        caption = f"{describe_job(plan)}: {format_duration(plan.total_s)} in total"
        height_px = charts.ranked_bars_height_px(len(bars))
        blocks.append(Chart(f"plan-{number}", figure, height_px, caption, is_half=len(plans) > 1))
    return blocks


def _rank_phases(plan: ProjectedPlan) -> list[tuple[str, float]]:
    """Return the longest phases with their seconds, and last the sum of all others."""
    phases = sorted(_self_seconds(plan).items(), key=lambda phase: -phase[1])
    least_s = _MIN_SHARE_RANKED * plan.total_s
    shown = [phase for phase in phases[:_MAX_RANKED_PHASES] if phase[1] > least_s]
    rest_s = sum(seconds for _, seconds in phases[len(shown) :])
    return [*shown, (_OTHERS, rest_s)] if rest_s > 1e-6 * plan.total_s else shown


def _plan_charts(result: ProjectResult) -> list[Block]:
    """Return a chart for each plan, all with the same scale, so that their bars can be compared."""
    projected = {(plan.name, plan.n) for plan in result.plans}
    published = [point for point in result.published if (point.plan, point.n) in projected]
    heights_s = [plan.total_s if plan.high_s is None else plan.high_s for plan in result.plans]
    top_s = 1.05 * max(heights_s + [point.seconds for point in published])  # with some headroom
    colours = _phase_colours(result.plans)
    total = "total" if result.plans[0].high_s is None else "total, with its 90% interval"
    legend = [*colours.items(), (total, charts.TEXT)]
    if published:
        legend.append(("published", charts.BAD))
    blocks: list[Block] = [Legend(legend)]
    names = dict.fromkeys(plan.name for plan in result.plans)
    for number, name in enumerate(names):
        sizes = sorted((plan for plan in result.plans if plan.name == name), key=lambda p: p.n)
        traces = [*_phase_bars(sizes, colours), _total_markers(sizes)]
        if points := [point for point in published if point.plan == name]:
            traces.append(_published_markers(points))
        axes: Json = {
            "xaxis": {"type": "category"},
            "yaxis": {"range": [0, top_s or 1.0], "tickformat": ",~r"},
        }
        figure = charts.figure(
            traces, "ranks", "time (s)", barmode="stack", showlegend=False, **axes
        )
        figure = charts.NO_TOOLBAR | figure
        is_half = len(names) > 1  # several charts stand side by side, at half the width
        blocks.append(Chart(f"plan-{number}", figure, height_px=340, caption=name, is_half=is_half))
    return blocks


def _phase_bars(sizes: Sequence[ProjectedPlan], colours: dict[str, str]) -> list[Json]:
    """Return a trace for each coloured phase of a plan. At each size they stack up to the total."""
    seconds = {phase: [0.0] * len(sizes) for phase in colours}
    for index, plan in enumerate(sizes):
        for phase, self_s in _self_seconds(plan).items():
            seconds[phase if phase in colours else _OTHERS][index] += self_s
    return [
        {
            "type": "bar",
            "name": charts.escape_label(phase),
            "x": [f"{plan.n:,}" for plan in sizes],
            "y": seconds[phase],
            "marker": {"color": colour},
            "hovertemplate": "%{x} ranks: %{y:.4g} s<extra>%{fullData.name}</extra>",
        }
        for phase, colour in colours.items()
        if any(seconds[phase])
    ]


def _total_markers(sizes: Sequence[ProjectedPlan]) -> Json:
    """Return a mark for a plan's total time at each size, with its interval."""
    return charts.scatter(
        "markers",
        name="total",
        x=[f"{plan.n:,}" for plan in sizes],
        y=[plan.total_s for plan in sizes],
        error_y=charts.error_bars((plan.total_s, plan.low_s, plan.high_s) for plan in sizes),
        marker={"color": charts.TEXT, "symbol": "line-ew-open", "size": 12},
        hovertemplate="%{x} ranks: %{y:.4g} s in total<extra></extra>",
    )


def _published_markers(points: Sequence[PublishedPoint]) -> Json:
    """Return a cross for each published initialization time."""
    return charts.scatter(
        "markers",
        name="published",
        x=[f"{point.n:,}" for point in points],
        y=[point.seconds for point in points],
        text=[charts.escape_label(point.system) for point in points],
        marker={"color": charts.BAD, "symbol": "x", "size": 10},
        hovertemplate="%{text}, %{x} ranks: %{y:.4g} s<extra>published</extra>",
    )


def _self_seconds(plan: ProjectedPlan) -> dict[str, float]:
    """Return the seconds of the phases of the two outer levels, which add up to the whole: an outer
    phase has only what is in none of its parts.
    """
    outer = {phase.name for phase in plan.phases if phase.within is None}
    seconds = {}
    for phase in plan.phases:
        if phase.within is None:
            parts_s = sum(part.seconds for part in plan.phases if part.within == phase.name)
            seconds[phase.name] = phase.seconds - parts_s
        elif phase.within in outer:
            seconds[phase.name] = phase.seconds
    return seconds


def _phase_colours(plans: Sequence[ProjectedPlan]) -> dict[str, str]:
    """Give a colour to each phase that is a large share of any total, and one to all the rest."""
    shares: dict[str, float] = {}
    for plan in plans:
        for name, seconds in _self_seconds(plan).items():
            shares[name] = max(shares.get(name, 0.0), seconds / (plan.total_s or 1.0))
    # A stack of more parts cannot be read. The largest phases are shown, in their original order.
    largest = sorted(shares, key=lambda name: -shares[name])[: len(charts.PALETTE)]
    shown = [name for name in shares if name in largest and shares[name] >= _MIN_SHARE_COLOURED]
    colours = phase_colours(name for name in largest if name in shown)
    return {name: colours[name] for name in shown} | {_OTHERS: charts.OTHER}
