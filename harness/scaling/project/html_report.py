"""Builds a projection's page: for each plan its phases stacked by size, then the text output."""

from collections.abc import Sequence

from emucoll.harness.report import charts
from emucoll.harness.report.common import chart_sections, environment_section
from emucoll.harness.report.model import Block, Chart, Json, Legend, Page, Text
from emucoll.harness.scaling.project.report import describe_left_out_phases, render_project
from emucoll.harness.scaling.project.schema import ProjectedPlan, ProjectResult, PublishedPoint

_MIN_SHARE_COLOURED = 0.02
"""The least share of a plan's total time for which a phase gets a colour of its own."""
_ALL_ELSE = "all else"


def projection_page(result: ProjectResult) -> Page:
    """Return the page that `emucoll project` saves beside its result."""
    sections = chart_sections(_plan_charts(result) if result.plans else [], render_project(result))
    environment = environment_section(result, inputs=result.inputs)
    return Page("Initialization (projected)", [*sections, environment])


def _plan_charts(result: ProjectResult) -> list[Block]:
    """Return a chart for each plan, all with the same scale, so that their bars can be compared."""
    projected = {(plan.name, plan.n) for plan in result.plans}
    published = [point for point in result.published if (point.plan, point.n) in projected]
    heights_s = [plan.total_s if plan.high_s is None else plan.high_s for plan in result.plans]
    top_s = 1.05 * max(heights_s + [point.seconds for point in published])  # with some headroom
    colours = _phase_colours(result.plans)
    legend = [*colours.items(), ("total, with its 90 % interval", charts.TEXT)]
    if published:
        legend.append(("published", charts.BAD))
    left_out = " ".join(describe_left_out_phases(result))
    blocks: list[Block] = [None if result.cluster is None else Text(result.cluster, "quiet")]
    blocks += [Text(left_out) if left_out else None, Legend(legend)]
    names = dict.fromkeys(plan.name for plan in result.plans)
    for number, name in enumerate(names):
        sizes = [plan for plan in result.plans if plan.name == name]
        traces = [*_phase_bars(sizes, colours), _total_markers(sizes)]
        if points := [point for point in published if point.plan == name]:
            traces.append(_published_markers(points))
        axes: Json = {"xaxis": {"type": "category"}, "yaxis": {"range": [0, top_s or 1.0]}}
        figure = charts.figure(
            traces, "ranks", "seconds", barmode="stack", showlegend=False, **axes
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
            seconds[phase if phase in colours else _ALL_ELSE][index] += self_s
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
        hovertemplate="%{x} ranks: %{y:.4g} s in all<extra></extra>",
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
    """Return each phase's seconds without those of the phases within it."""
    seconds = {phase.name: phase.seconds for phase in plan.phases}
    for phase in plan.phases:
        if phase.within in seconds:  # `within` names the outer phase, and is None at the top level
            seconds[phase.within] -= phase.seconds
    return seconds


def _phase_colours(plans: Sequence[ProjectedPlan]) -> dict[str, str]:
    """Give a colour to each phase that is a large share of any total, and one to all the rest."""
    shares: dict[str, float] = {}
    for plan in plans:
        for name, seconds in _self_seconds(plan).items():
            shares[name] = max(shares.get(name, 0.0), seconds / (plan.total_s or 1.0))
    # There are only so many colours. The largest phases get them, but keep their original order.
    largest = sorted(shares, key=lambda name: -shares[name])[: len(charts.PALETTE)]
    shown = [name for name in shares if name in largest and shares[name] >= _MIN_SHARE_COLOURED]
    return charts.assign_colours(shown) | {_ALL_ELSE: charts.OTHER}
