"""The pages about results over many sizes: a projection, a sweep, and effective training time. A
chart over the number of ranks comes first, then the numbers as the command prints them.

`emucoll project`, `sweep` and `ett` keep such a page beside their result; `emucoll report` makes
the same page from the result alone.
"""

from collections.abc import Sequence

from emucoll.errors import UsageError
from emucoll.harness.cli.html_report import environment
from emucoll.harness.cli.html_report.gallery import story_sections
from emucoll.harness.cli.html_report.loader import MultiSizeResult
from emucoll.harness.report.model import (
    OTHER,
    PALETTE,
    TEXT,
    Block,
    Chart,
    Json,
    Legend,
    Section,
    Text,
    error_bars,
    escape_label,
    layout,
)
from emucoll.harness.resilience.ett.report import render_ett
from emucoll.harness.resilience.ett.schema import Curve, EttResult
from emucoll.harness.scaling.gallery.schema import GalleryResult
from emucoll.harness.scaling.project.report import left_out_sentences, render_project
from emucoll.harness.scaling.project.schema import ProjectedPlan, ProjectResult, PublishedPoint
from emucoll.harness.scaling.sweep.report import render_sweep
from emucoll.harness.scaling.sweep.schema import Law, SweepResult

_MIN_SHARE_COLOURED = 0.02
"""The least share of a plan's total time for which a phase gets a colour of its own."""
_ALL_ELSE = "all else"
_PUBLISHED_COLOUR = "var(--bad)"
_SYMBOLS = ("circle", "square", "diamond", "cross", "triangle-up", "star")
_HEIGHT_PX = 340
_NO_TOOLS = {"displayModeBar": False}


def title_of(result: MultiSizeResult) -> str:
    """Return the page's heading."""
    match result:
        case ProjectResult():
            return "Initialization (projected)"
        case EttResult():
            return "Effective training time (projected)"
        case SweepResult():
            return f"A sweep of {len(result.points)} runs"
        case GalleryResult():
            return "Published stories, replayed"


def sections(result: MultiSizeResult) -> list[Section]:
    """Return the page's sections. The chart is left out where the command failed before it had
    numbers.
    """
    found = []
    match result:
        case ProjectResult():
            blocks, text, inputs = _projection_blocks(result), render_project(result), result.inputs
        case EttResult():
            blocks, text, inputs = _training_time_blocks(result), render_ett(result), result.inputs
        case SweepResult():
            blocks, text, inputs = _sweep_blocks(result), render_sweep(result), []
        case GalleryResult():
            return story_sections(result)
    if blocks:
        found.append(Section("picture", "Over the sizes", blocks))
    found.append(Section("numbers", "In numbers", [Text(text, "lines")]))
    found.append(environment.environment_section(result, None, environment.inputs_table(inputs)))
    return found


def _projection_blocks(result: ProjectResult) -> list[Block]:
    """Return a chart for each plan, all with the same scale, so that their bars can be compared."""
    if not result.plans:
        return []
    colours = _phase_colours(result.plans)
    most_s = max(
        *(plan.total_s if plan.high_s is None else plan.high_s for plan in result.plans),
        *(each.seconds for each in _published_points(result, result.plans)),
        0.0,
    )
    entries = [*colours.items(), ("total, with its 90 % interval", TEXT)]
    if _published_points(result, result.plans):
        entries.append(("published", _PUBLISHED_COLOUR))
    blocks: list[Block] = [] if result.cluster is None else [Text(result.cluster, "quiet")]
    if sentences := left_out_sentences(result):
        blocks.append(Text(" ".join(sentences)))
    blocks.append(Legend(entries))
    names = list(dict.fromkeys(plan.name for plan in result.plans))
    for number, name in enumerate(names):
        plans = [plan for plan in result.plans if plan.name == name]
        figure = _plan_figure(plans, _published_points(result, plans), colours, 1.05 * most_s)
        blocks.append(Chart(f"plan-{number}", figure, _HEIGHT_PX, name, is_half=len(names) > 1))
    return blocks


def _published_points(
    result: ProjectResult, plans: Sequence[ProjectedPlan]
) -> list[PublishedPoint]:
    """Return the published measurements of these plans at these sizes."""
    here = {(plan.name, plan.n) for plan in plans}
    return [each for each in result.published if (each.plan, each.n) in here]


def _plan_figure(
    plans: Sequence[ProjectedPlan],
    published: Sequence[PublishedPoint],
    colours: dict[str, str],
    most_s: float,
) -> Json:
    """Return a figure of one plan: bars of its phases stacked up to the total, one for each
    size.
    """
    sizes = [f"{plan.n:,}" for plan in plans]
    stacks: dict[str, list[float]] = {name: [0.0] * len(plans) for name in colours}
    for number, plan in enumerate(plans):
        for name, seconds in _own_seconds(plan).items():
            stacks[name if name in colours else _ALL_ELSE][number] += seconds
    bars = [
        {
            "type": "bar",
            "name": escape_label(name),
            "x": sizes,
            "y": stacks[name],
            "marker": {"color": colour},
            "hovertemplate": "%{x} ranks: %{y:.4g} s<extra>%{fullData.name}</extra>",
        }
        for name, colour in colours.items()
        if any(stacks[name])
    ]
    totals = {
        "type": "scatter",
        "mode": "markers",
        "name": "total",
        "x": sizes,
        "y": [plan.total_s for plan in plans],
        "error_y": error_bars(
            [plan.total_s for plan in plans],
            [plan.low_s for plan in plans],
            [plan.high_s for plan in plans],
        ),
        "marker": {"color": TEXT, "symbol": "line-ew-open", "size": 12},
        "hovertemplate": "%{x} ranks: %{y:.4g} s in all<extra></extra>",
    }
    points = {
        "type": "scatter",
        "mode": "markers",
        "name": "published",
        "x": [f"{each.n:,}" for each in published],
        "y": [each.seconds for each in published],
        "text": [escape_label(each.system) for each in published],
        "marker": {"color": _PUBLISHED_COLOUR, "symbol": "x", "size": 10},
        "hovertemplate": "%{text}, %{x} ranks: %{y:.4g} s<extra>published</extra>",
    }
    return {
        "config": _NO_TOOLS,
        "data": [*bars, totals, *([points] if published else [])],
        "layout": layout(
            "ranks",
            "seconds",
            barmode="stack",
            showlegend=False,
            xaxis={"type": "category"},
            yaxis={"range": [0, most_s or 1.0]},
        ),
    }


def _own_seconds(plan: ProjectedPlan) -> dict[str, float]:
    """Return each phase's seconds without those of the phases within it."""
    own = {phase.name: phase.seconds for phase in plan.phases}
    for phase in plan.phases:
        if phase.within in own:
            own[phase.within] -= phase.seconds
    return own


def _phase_colours(plans: Sequence[ProjectedPlan]) -> dict[str, str]:
    """Give a colour to each phase that takes a large share of any total, and one to all the
    rest.
    """
    shares: dict[str, float] = {}
    for plan in plans:
        for name, seconds in _own_seconds(plan).items():
            shares[name] = max(shares.get(name, 0.0), seconds / (plan.total_s or 1.0))
    largest = sorted(shares, key=lambda name: -shares[name])[: len(PALETTE)]
    shown = [name for name in shares if name in largest and shares[name] >= _MIN_SHARE_COLOURED]
    return dict(zip(shown, PALETTE, strict=False)) | {_ALL_ELSE: OTHER}


def _training_time_blocks(result: EttResult) -> list[Block]:
    """Return lines of effective training time over the number of GPUs, and the points asked for.
    The lines with and without isolation of failures have the same colour.
    """
    if not result.points:
        return []
    curves = _curves_of(result)
    points = result.points
    colours = [PALETTE[number // 2 % len(PALETTE)] for number in range(len(curves))]
    lines = [
        {
            "type": "scatter",
            "mode": "lines",
            "name": escape_label(curve.name),
            "x": curve.n,
            "y": curve.ett,
            "line": {"color": colour, "dash": "dash" if curve.dashed else "solid"},
            "hovertemplate": "%{x:,} GPUs: %{y:.1%}<extra>%{fullData.name}</extra>",
        }
        for curve, colour in zip(curves, colours, strict=True)
    ]
    asked = {
        "type": "scatter",
        "mode": "markers",
        "name": "as asked for, with 90 % of jobs",
        "x": [point.n for point in points],
        "y": [point.ett for point in points],
        "error_y": error_bars(
            [point.ett for point in points],
            [point.low for point in points],
            [point.high for point in points],
        ),
        "marker": {"color": TEXT},
        "hovertemplate": "%{x:,} GPUs: %{y:.1%}<extra></extra>",
    }
    figure = {
        "config": _NO_TOOLS,
        "data": [*lines, asked],
        "layout": layout(
            "GPUs",
            "share of time",
            xaxis={"type": "log"},
            yaxis={"range": [0, 1], "tickformat": ".0%"},
        ),
    }
    about: list[Block] = [] if result.profile is None else [Text(result.profile, "quiet")]
    return [*about, Chart("ett", figure, 440)]


def _curves_of(result: EttResult) -> list[Curve]:
    """Return the lines to draw. There are none where a profile or plan that they need is not on
    this machine; the points are in the result itself.
    """
    from emucoll.harness.resilience.ett.training_time import curves_of  # numpy and the model

    try:
        return [] if result.spec is None else curves_of(result.spec)
    except UsageError:
        return []


def _sweep_blocks(result: SweepResult) -> list[Block]:
    """Return a chart for each metric, with a line for each series of runs."""
    laws = [law for law in result.laws if any(law.values)]
    names = list(dict.fromkeys(law.of for law in laws))
    colours = {name: PALETTE[number % len(PALETTE)] for number, name in enumerate(names)}
    blocks: list[Block] = [Legend(list(colours.items()))] if laws else []
    for number, metric in enumerate(dict.fromkeys(law.metric for law in laws)):
        of_metric = [law for law in laws if law.metric == metric]
        lines = [
            _line(law, colours[law.of], _SYMBOLS[names.index(law.of) // len(PALETTE) % 6])
            for law in of_metric
        ]
        logarithmic = {"type": "log", "exponentformat": "SI"}
        figure = {
            "config": _NO_TOOLS,
            "data": lines,
            "layout": layout(
                "ranks", of_metric[0].unit, showlegend=False, xaxis=logarithmic, yaxis=logarithmic
            ),
        }
        blocks.append(Chart(f"metric-{number}", figure, 300, metric, is_half=True))
    return blocks


def _line(law: Law, colour: str, symbol: str) -> Json:
    """Return the line of one series of runs; its hover text names the law by which it grows."""
    grows = f"grows as {' or '.join(law.laws)}" if law.laws else law.law
    return {
        "type": "scatter",
        "mode": "lines+markers",
        "name": escape_label(law.of),
        "x": law.sizes,
        "y": law.values,
        "marker": {"color": colour, "symbol": symbol, "size": 7},
        "line": {"color": colour},
        "hovertemplate": f"%{{x:,}} ranks: %{{y:.4g}} {law.unit}<br>{escape_label(grows)}"
        "<extra>%{fullData.name}</extra>",
    }
