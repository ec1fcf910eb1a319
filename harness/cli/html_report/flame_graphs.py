"""The report's section about CPU: which functions of each role used it, and which of them will
matter at the target.

`export_files` gives the same samples to other programs: a flame graph as SVG and a speedscope file
for each role.
"""

import msgspec

from emucoll import __version__
from emucoll.errors import UsageError
from emucoll.harness.cli.html_report.loader import Material
from emucoll.harness.cli.html_report.schema import Missing
from emucoll.harness.formatting import format_count, format_seconds
from emucoll.harness.report.html.flame_svg import flame_svg
from emucoll.harness.report.model import (
    OTHER,
    Block,
    Chart,
    Json,
    Legend,
    Section,
    Text,
    escape_label,
    layout,
)
from emucoll.harness.results.analysis.call_tree import (
    UNKNOWN_GROWTH,
    Flame,
    FunctionGrowth,
    Profile,
    merge,
    prune,
    speedscope,
    unknown_share,
)
from emucoll.harness.results.forward_compatibility import unknown_names
from emucoll.harness.results.storage import FLAMES_SUFFIX, ROLES, SPEEDSCOPE_SUFFIX
from emucoll.harness.scaling.profile.hot_functions import (
    counts_for_all_steps,
    role_cpu_s,
    seconds_per_sample,
)
from emucoll.harness.scaling.profile.samples import RoleSamples
from emucoll.harness.scaling.profile.schema import GrowthFigure, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec

_ROW_PX = 22
_MIN_SHARE_DRAWN = 0.002
"""The least share of the whole that is drawn: narrower bars cannot be seen."""
_PACKAGE_COLOURS = {
    "emucoll": "var(--c4)",
    "harness": "var(--c5)",
    "everything else": "var(--other)",
}
"""The colours of flame graphs by the package that a function is from."""
_MIN_SAMPLES = 1000
"""The number of a role's samples below which a function's growth law may be due to chance."""
_MAX_EXPONENT = 2.0
"""The exponent from which on all functions have the last colour of the scale."""
_UNKNOWN_EXPONENT = -0.4
"""The place on the colour scale for functions whose exponent is not known."""


def section(material: Material) -> Section | Missing:
    """Return the section with flame graphs, or why it is missing: nothing was sampled."""
    by_role = _samples_by_role(material)
    if not by_role:
        return _missing(material)
    blocks: list[Block] = []
    if isinstance(material.result, ProfileResult) and material.result.spec is not None:
        blocks.append(
            Text(
                "At the target: as wide as a function's own CPU would be there, by the law of that "
                "function, as a share of its role's; coloured by the exponent with which it, and "
                "all that it calls, grows. " + _describe_step_limit(material.result.spec),
                "quiet",
            )
        )
        target = material.result.spec.target
        for role, sampled in by_role.items():
            blocks += _target_blocks(role, sampled[-1], material.result.figures, target)
    blocks.append(Text("As sampled, at the largest size:", "quiet"))
    blocks.append(Legend(list(_PACKAGE_COLOURS.items())))
    for role, sampled in by_role.items():
        blocks.append(_sampled_chart(role, sampled[-1]))
    return Section("flames", "Where the CPU goes", blocks)


def _missing(material: Material) -> Missing:
    """Return the reason why there are no samples, and what to do about it."""
    result = material.result
    why, next = "a run is not sampled", "emucoll profile … --out DIR samples what each role does"
    if isinstance(result, ProfileResult):
        why = "no stack was sampled (samples.json)"
        next = material.command
        refused = [each.text for each in result.warnings if each.code == "not-sampled"]
        if refused:
            why, next = refused[0], f"{next} again after that"
        elif result.spec is not None and not result.spec.sample:
            why, next = "it was told not to sample", f"{next} without --no-sample"
    return Missing(what="flames", why=why, next=next)


def export_files(material: Material) -> dict[str, bytes]:
    """Return the files for other programs, by name: two for each role."""
    files = {}
    for role, sampled in _samples_by_role(material).items():
        last = sampled[-1]
        flame = prune(merge(role, last.stacks, _seconds_by_stack(last)), least_share=0.0005)
        title = (
            f"{role}, {format_count(last.n)} ranks: {format_seconds(flame.total_s[0])} of "
            "CPU a bring-up"
        )
        profiles = [
            Profile(f"{role}, {format_count(each.n)} ranks", each.stacks, _seconds_by_stack(each))
            for each in sampled
        ]
        document = speedscope(f"emucoll {role}", profiles, f"emucoll {__version__}")
        files[f"{role}{FLAMES_SUFFIX}"] = flame_svg(flame, title).encode(errors="backslashreplace")
        files[f"{role}{SPEEDSCOPE_SUFFIX}"] = msgspec.json.encode(document)
    return files


def _samples_by_role(material: Material) -> dict[str, list[RoleSamples]]:
    """Return the samples of each role that did something, in ascending order of size."""
    samples = [] if material.samples is None else material.samples.sampled
    found = {}
    for role in ROLES:
        mine = sorted((each for each in samples if each.role == role), key=lambda each: each.n)
        if mine and any(mine[-1].counts):
            found[role] = mine
    return found


def _describe_step_limit(spec: ProfileSpec) -> str:
    """Say how many steps of the AllGathers were run where they were cut; "" where they were not."""
    if unknown_names(spec):
        return ""
    try:
        steps = spec.real_run_spec(max(spec.n)).steps
    except UsageError:  # a plan or cluster of the user's own, looked for elsewhere
        return ""
    return "" if steps is None else f"What AllGathers call counts for all steps; {steps} were run."


def _seconds_by_stack(sampled: RoleSamples) -> list[float]:
    """Return the CPU seconds of each stack in one bring-up, all processes of the role together."""
    each_s = sampled.every_s / max(1, sampled.bring_ups)
    return [number * each_s for number in sampled.counts]


def _sampled_chart(role: str, sampled: RoleSamples) -> Chart:
    """Return a flame graph of a role's samples as they were taken."""
    flame = prune(merge(role, sampled.stacks, _seconds_by_stack(sampled)), _MIN_SHARE_DRAWN)
    colours = [_PACKAGE_COLOURS[_package(name)] for name in flame.names]
    caption = (
        f"{role}: {format_count(sum(sampled.counts))} samples at {format_count(sampled.n)} ranks"
    )
    figure = _icicle(flame, {"colors": colours})
    return Chart(f"flame-{role}", figure, _height(flame), caption)


def _package(function: str) -> str:
    """Return the package whose file the function is in."""
    _, _, file = function.rpartition(" (")
    parts = file.replace("\\", "/").split("/")
    return next((part for part in reversed(parts) if part in _PACKAGE_COLOURS), "everything else")


def _target_blocks(
    role: str, sampled: RoleSamples, figures: list[GrowthFigure], target: int
) -> list[Block]:
    """Return a flame graph of a role's CPU extrapolated to the target, with notes on its limits. It
    is one rank's CPU, or one server's.
    """
    laws = _function_laws(role, sampled.n, figures)
    if not laws:
        return [Text(f"{role}: no law is known of any of its functions.", "quiet")]
    # One rank or root is shown, because that is what grows; the samples are of all of them
    # together.
    whole = counts_for_all_steps(sampled)
    spent_s = [number * seconds_per_sample(sampled) for number in whole]
    of_role = role_cpu_s(figures, role, sampled.n)
    other = UNKNOWN_GROWTH if of_role is None else FunctionGrowth(of_role[1] / of_role[0], None)
    flame = merge(role, sampled.stacks, spent_s, laws, other)
    if of_role is not None:  # the role's total is known more exactly than the functions' sum
        scale = of_role[1] / flame.total_s[0]
        flame = merge(role, sampled.stacks, [each * scale for each in spent_s], laws, other)
    flame = prune(flame, _MIN_SHARE_DRAWN)
    marker = _exponent_colours(flame)
    whose = f"one {role}" if role == "rank" or sampled.roots > 1 else f"the {role}"
    samples = sum(sampled.counts)
    caption = (
        f"{role} at {format_count(target)} ranks: {format_seconds(flame.total_s[0])} of CPU "
        f"of {whose}, by the "
        f"laws of its functions ({format_count(samples)} samples at {format_count(sampled.n)} "
        "ranks)"
    )
    blocks: list[Block] = [
        Chart(f"scaling-{role}", _icicle(flame, marker), _height(flame), caption)
    ]
    if samples < _MIN_SAMPLES:
        few = f"So few samples tell little of how a function of {role} grows: see its exponent's"
        blocks.append(Text(f"{few} range under All figures before you believe a width.", "quiet"))
    unknown = unknown_share(sampled.stacks, whole, laws)
    if unknown > 0.005:
        blocks.append(
            Text(
                f"{unknown:.0%} of the samples of {role} are in functions of which no law is "
                + (
                    f"known: they are as wide as at {format_count(sampled.n)} ranks."
                    if of_role is None
                    else f"known: they are taken to grow as all CPU of {role} does."
                ),
                "quiet",
            )
        )
    return blocks


def _exponent_colours(flame: Flame) -> Json:
    """Return a colour scale for exponents. It begins at 0; a strip below is for functions whose
    exponent is not known.
    """
    strip = -_UNKNOWN_EXPONENT / (_MAX_EXPONENT - _UNKNOWN_EXPONENT)
    middle = (1 + strip) / 2
    return {
        "colors": [
            _UNKNOWN_EXPONENT if each is None else max(0.0, each) for each in flame.exponents
        ],
        "cmin": _UNKNOWN_EXPONENT,
        "cmax": _MAX_EXPONENT,
        "colorscale": [
            [0, OTHER],
            [strip, OTHER],
            [strip, "var(--low)"],
            [middle, "var(--middle)"],
            [1, "var(--high)"],
        ],
        "showscale": True,
        "colorbar": {
            "title": {"text": "exponent", "side": "right"},
            "thickness": 12,
            "outlinewidth": 0,
            "tickvals": [_UNKNOWN_EXPONENT / 2, 0, 1, _MAX_EXPONENT],
            "ticktext": ["not known", "0", "1", "2 or more"],
        },
    }


def _function_laws(role: str, n: int, figures: list[GrowthFigure]) -> dict[str, FunctionGrowth]:
    """Return the growth laws of functions that were measured at `n` ranks, the size of the
    samples.
    """
    found = {}
    for each in figures:
        if each.function is None or each.entity != role or each.at_target is None:
            continue
        value = dict(zip(each.sizes, each.values, strict=True)).get(n, 0.0)
        if value > 0:
            found[each.function] = FunctionGrowth(each.at_target / value, each.exponent)
    return found


def _icicle(flame: Flame, marker: Json) -> Json:
    """Return a figure of the tree `flame`. `marker` colours its bars."""
    names = [escape_label(name) for name in flame.names]
    whole_s = flame.total_s[0] or 1.0
    hover_texts = [
        f"{format_seconds(total)}, {total / whole_s:.1%}; itself {format_seconds(own)}"
        + ("" if exponent is None else f"; exponent {exponent:.2f}")
        for total, own, exponent in zip(flame.total_s, flame.own_s, flame.exponents, strict=True)
    ]
    trace = {
        "type": "icicle",
        "ids": list(map(str, range(len(names)))),
        "labels": names,
        "parents": ["" if parent < 0 else str(parent) for parent in flame.parents],
        "values": flame.total_s,
        "branchvalues": "total",
        "tiling": {"orientation": "v", "pad": 1},
        "pathbar": {"visible": False},
        "leaf": {"opacity": 1},
        "marker": {**marker, "line": {"width": 0}},
        "customdata": hover_texts,
        "textinfo": "label",
        "textposition": "middle left",
        "hovertemplate": "%{label}<br>%{customdata}<extra></extra>",
    }
    return {
        "data": [trace],
        "layout": layout(
            margin={"l": 0, "r": 0, "t": 4, "b": 4},
            uniformtext={"mode": "hide", "minsize": 10},
        ),
        "config": {"displayModeBar": False},
    }


def _height(flame: Flame) -> int:
    """Return the height of the chart in pixels."""
    return max(180, 30 + _ROW_PX * (1 + max(flame.depths)))
