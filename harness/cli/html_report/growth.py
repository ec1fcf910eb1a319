"""The report's section about a profile's growth: initialization time by phase over the sizes, every
series with the law that extrapolates it to the target, and the findings.
"""

from collections.abc import Sequence

from emucoll.harness.cli.html_report.loader import Material
from emucoll.harness.cli.html_report.schema import Missing
from emucoll.harness.formatting import format_bytes, format_count, format_seconds
from emucoll.harness.report.model import (
    OTHER,
    PALETTE,
    TEXT,
    Block,
    Chart,
    Json,
    Section,
    Table,
    Text,
    escape_label,
    hover_template,
    layout,
)
from emucoll.harness.results.analysis.growth_curve import curve
from emucoll.harness.scaling.profile.report import format_laws
from emucoll.harness.scaling.profile.schema import Finding, GrowthFigure, ProfileResult

_MAX_VISIBLE = 12
"""The series of a chart that are visible at first; the reader switches on others in its legend."""
_MAX_SERIES = 20
"""The most series of a chart."""
_WIDE_RATIO = 1e4
"""The ratio between a chart's largest and least value above which only powers of ten are
labelled.
"""
_Y_TITLES = {"s": "seconds", "B": "bytes", "": "number"}
_HOVER_UNITS = {"s": "s", "B": "bytes", "": ""}
_SYMBOLS = {"measured": "circle", "simulated": "diamond-open"}


def growth_section(material: Material) -> Section | Missing:
    """Return the section about growth, or why it is missing: a profile may end before it has
    figures.
    """
    result = material.result
    assert isinstance(result, ProfileResult)
    if result.spec is None or not result.figures:
        return Missing(
            what="time",
            why="the profile ended before it had figures",
            next=f"{material.command}, once what failed is mended",
        )
    target = result.spec.target
    figures = [each for each in result.figures if each.function is None]
    blocks: list[Block] = _stacked_phase_blocks(figures, target)
    for name, unit, what in (
        ("growth-seconds", "s", "Seconds of one rank or server"),
        ("growth-bytes", "B", "Bytes of all ranks, or of a server"),
        ("growth-counts", "", "Messages, connections and requests, of all ranks or of a server"),
    ):
        group = [each for each in figures if each.unit == unit and any(each.values)]
        if group:
            blocks.append(_series_chart(name, unit, what, group, target))
    if result.findings:
        blocks.append(_findings_table(result.findings))
    blocks.append(_figures_table(result.figures, result.spec.n))
    return Section("time", "What grows, and to what", blocks)


def _stacked_phase_blocks(figures: Sequence[GrowthFigure], target: int) -> list[Block]:
    """Return bars of the simulated seconds by phase. They add up to the time until the last rank is
    done.
    """
    parts = [each for each in figures if each.kind == "simulated" and each.unit == "s"]
    if not parts:
        return [Text("Virtual time told nothing: there is no time to stack.", "quiet")]
    sizes = sorted({n for each in parts for n in each.sizes} | {target})
    by_name = {_series_name(each): _values_by_size(each, target) for each in parts}
    largest = sorted(by_name, key=lambda name: -max(by_name[name].get(n, 0.0) for n in sizes[-1:]))
    total_s = sum(by_name[name].get(sizes[-1], 0.0) for name in by_name)
    named = [name for name in largest if by_name[name].get(sizes[-1], 0.0) >= 0.005 * total_s]
    named = named[: len(PALETTE)]
    rest = [name for name in largest if name not in named]
    rows = [(name, by_name[name], PALETTE[at]) for at, name in enumerate(named)]
    if rest:
        merged = {n: sum(by_name[name].get(n, 0.0) for name in rest) for n in sizes}
        rows.append(("all else", merged, OTHER))
    x = [f"{n:,}" for n in sizes]
    if not any(each.simulated_at_target for each in parts):
        x[-1] += ", carried on"
    bars = [
        {
            "type": "bar",
            "name": name,
            "x": x,
            "y": [values.get(n) for n in sizes],
            "customdata": [format_seconds(values.get(n)) for n in sizes],  # y may be a share
            "marker": {"color": colour},
            "hovertemplate": "%{x} ranks: %{customdata}<extra>%{fullData.name}</extra>",
        }
        for name, values, colour in rows
    ]
    caption = "Init time by phase, in virtual time along the critical path"
    figure = {
        "data": bars,
        "layout": layout(
            "ranks",
            "seconds",
            barmode="stack",
            xaxis={"type": "category"},
            legend={"traceorder": "reversed"},
            updatemenus=[_share_menu()],
            margin={"t": 50},
        ),
    }
    return [Chart("stacked", figure, 430, caption)]


def _values_by_size(each: GrowthFigure, target: int) -> dict[int, float]:
    """Return a series' values by size, the target's included."""
    by_size = dict(zip(each.sizes, each.values, strict=True))
    if each.at_target is not None:
        by_size.setdefault(target, each.at_target)
    return by_size


def _share_menu() -> Json:
    """Return buttons that switch between seconds and shares of the whole at each size."""
    return _menu(
        [
            ("seconds", {"barnorm": "", "yaxis.title.text": "seconds"}),
            ("shares", {"barnorm": "percent", "yaxis.title.text": "% of the whole"}),
        ]
    )


def _menu(choices: Sequence[tuple[str, Json]]) -> Json:
    """Return a row of buttons. Each has a text, and the changes that it makes to the layout."""
    return {
        "type": "buttons",
        "direction": "right",
        "x": 0,
        "xanchor": "left",
        "y": 1.02,
        "yanchor": "bottom",
        "showactive": False,
        "bgcolor": "var(--panel)",
        "bordercolor": "var(--grid)",
        "font": {"color": TEXT, "size": 11},
        "buttons": [
            {"label": text, "method": "relayout", "args": [change]} for text, change in choices
        ],
    }


def _series_chart(
    name: str, unit: str, what: str, group: Sequence[GrowthFigure], target: int
) -> Chart:
    """Return a chart with points where something was run or simulated, and dashed lines of the laws
    from there to the target.
    """
    group = sorted(group, key=lambda each: -(each.at_target or each.values[-1]))[:_MAX_SERIES]
    traces: list[Json] = []
    for at, each in enumerate(group):
        colour = PALETTE[at % len(PALETTE)]
        shared = {"legendgroup": str(at), "visible": True if at < _MAX_VISIBLE else "legendonly"}
        points = [(n, value) for n, value in zip(each.sizes, each.values, strict=True) if value > 0]
        traces.append(
            {
                "type": "scatter",
                "mode": "lines+markers" if each.simulated_at_target else "markers",
                "name": f"{_series_name(each)}, {each.resource} {each.kind}",
                "x": [n for n, _ in points],
                "y": [value for _, value in points],
                "marker": {"color": colour, "symbol": _SYMBOLS.get(each.kind, "circle"), "size": 8},
                "line": {"color": colour, "width": 1},
                "hovertemplate": _hover(unit),
                **shared,
            }
        )
        line = _line_to_target(each, target)
        if line is not None:
            traces.append(_law_trace(each, line, colour, unit, shared))
    values = [value for each in group for value in (*each.values, each.at_target or 0) if value > 0]
    is_wide = max(values) > _WIDE_RATIO * min(values)
    of_y: Json = {"type": "log", "dtick": 1 if unit == "s" or is_wide else "D2"}
    of_y |= {"exponentformat": "power"} if unit == "s" else {"tickformat": "~s"}
    sizes = sorted({n for each in group for n in each.sizes} | {target})
    figure = {
        "data": traces,
        "layout": layout(
            "ranks",
            _Y_TITLES[unit],
            xaxis={"type": "log", "tickmode": "array", "tickvals": sizes, "tickformat": ",d"},
            yaxis=of_y,
            updatemenus=[_scales_menu(of_y["dtick"])],
            margin={"t": 50},
            shapes=[_target_line(target)],
        ),
    }
    caption = f"{what}: points were run here (filled) or played (open), dashed lines are laws"
    return Chart(name, figure, max(380, 130 + 19 * len(group)), caption)


def _scales_menu(dtick: int | str) -> Json:
    """Return buttons that switch both axes between logarithmic and linear. `dtick` is the distance
    of the y axis's labels when it is logarithmic.
    """
    keys = ("xaxis.type", "xaxis.tickmode", "yaxis.type", "yaxis.tickmode", "yaxis.dtick")
    scales = {
        "log–log": ("log", "array", "log", "linear", dtick),
        "linear": ("linear", "auto", "linear", "auto", None),
    }
    return _menu([(name, dict(zip(keys, each, strict=True))) for name, each in scales.items()])


def _line_to_target(each: GrowthFigure, target: int) -> tuple[list[float], list[float]] | None:
    """Return the line (sizes, values) by which a law leads from the largest size below the target
    to the target; None where no law does.
    """
    before = [(n, value) for n, value in zip(each.sizes, each.values, strict=True) if n < target]
    if each.at_target is None or not before:
        return None
    return curve(each.law, before[-1], (target, each.at_target))


def _law_trace(
    each: GrowthFigure, line: tuple[list[float], list[float]], colour: str, unit: str, shared: Json
) -> Json:
    """Return the dashed line by which a law leads to the target."""
    exponent = "" if each.exponent is None else f", exponent {_format_exponent(each)}"
    return {
        "type": "scatter",
        "mode": "lines",
        "name": f"{_series_name(each)}: {escape_label(each.law)}{exponent}",
        "showlegend": False,
        "x": line[0],
        "y": line[1],
        "line": {"color": colour, "dash": "dash", "width": 1.5},
        "hovertemplate": _hover(unit),
        **shared,
    }


def _hover(unit: str) -> str:
    """Return the hovertemplate of a point's size and value."""
    value = hover_template(_HOVER_UNITS[unit])
    return f"%{{x:,.0f}} ranks: {value}<extra>%{{fullData.name}}</extra>"


def _target_line(target: int) -> Json:
    """Return a vertical line that marks the target."""
    return {
        "type": "line",
        "x0": target,
        "x1": target,
        "yref": "paper",
        "y0": 0,
        "y1": 1,
        "line": {"color": "var(--muted)", "dash": "dot", "width": 1},
    }


def _series_name(each: GrowthFigure) -> str:
    """Return the name of a series: its entity and phase."""
    return escape_label(f"{each.entity} {each.phase}")


def _findings_table(findings: Sequence[Finding]) -> Table:
    """Return a table of the findings."""
    rows = []
    for each in findings:
        rows.append(
            (
                each.entity,
                each.phase,
                each.resource,
                format_laws(each),
                each.kind,
                " · ".join(filter(None, (each.location, each.known_fix))) or "-",
                _format_exponent(each),
                _format_amount(each.at_target, each.resource),
                _format_shares(each),
            )
        )
    head = (
        *("who", "phase", "of", "law", "kind", "where, and what avoids it"),
        *("exponent", "at the target", "share there"),
    )
    return Table(head, rows, words=6, caption="Findings, the worst at the target first")


def _format_shares(each: Finding) -> str:
    """Return the share at the target, or one for each law where several fit equally well."""
    if each.shares_by_law:
        return " or ".join(f"{share:.1%} as {law}" for law, share in each.shares_by_law.items())
    return "-" if each.share_at_target is None else f"{each.share_at_target:.1%}"


def _figures_table(figures: Sequence[GrowthFigure], sizes: Sequence[int]) -> Table:
    """Return a table of all figures, including functions, at the least and the largest size run
    here.
    """
    rows = [
        (
            each.entity,
            each.phase if each.function is None else each.function,
            each.resource,
            format_laws(each),
            each.kind,
            _format_exponent(each),
            *_amounts_at_ends(each, sizes),
            "-" if each.at_target is None else _format_amount(each.at_target, each.resource),
        )
        for each in figures
        if each.values
    ]
    head = (
        *("who", "phase or function", "of", "law", "kind"),
        "exponent",
        *(f"at {format_count(n)}" for n in (min(sizes), max(sizes))),
        "at the target",
    )
    return Table(head, rows, words=5, caption="All figures", is_folded=True)


def _amounts_at_ends(each: GrowthFigure, sizes: Sequence[int]) -> tuple[str, ...]:
    """Return the values at the least and the largest size that were run here."""
    values = map(each.at, (min(sizes), max(sizes)))
    return tuple("-" if value is None else _format_amount(value, each.resource) for value in values)


def _format_exponent(each: Finding | GrowthFigure) -> str:
    """Format the exponent with its range, as in "1.02 [0.98, 1.05]"."""
    if each.exponent is None:
        return "-"
    if each.low is None or each.high is None:
        return f"{each.exponent:.2f}"
    return f"{each.exponent:.2f} [{each.low:.2f}, {each.high:.2f}]".replace("-0.00", "0.00")


def _format_amount(value: float, resource: str) -> str:
    """Format a value with the unit of its resource."""
    if resource in ("cpu", "wait"):
        return format_seconds(value)
    return format_bytes(value) if resource in ("memory", "bytes") else format_count(value)
