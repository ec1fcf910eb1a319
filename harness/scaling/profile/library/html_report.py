"""Builds the page of a library's profile."""

from msgspec.structs import replace

from emucoll.harness.report import charts
from emucoll.harness.report.answer import verdict_section
from emucoll.harness.report.common import environment_section
from emucoll.harness.report.failure import failure_blocks
from emucoll.harness.report.model import Block, Folded, Legend, Missing, Page, Section, Text
from emucoll.harness.report.phase_colours import phase_colours
from emucoll.harness.results.analysis.call_tree import UNKNOWN_GROWTH, build_tree, prune_tree
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.library.report import library_section
from emucoll.harness.scaling.profile.hot_functions import seconds_per_sample
from emucoll.harness.scaling.profile.html_flame_graphs import (
    MIN_SHARE_ON_PAGE,
    explain_no_samples,
    exponent_colours,
    flame_chart,
    growth_by_function,
)
from emucoll.harness.scaling.profile.html_report import (
    DETAILS_TITLE,
    GROWTH_TITLE,
    growth_chart,
    series_phase,
)
from emucoll.harness.scaling.profile.library.answer import describe_bottleneck
from emucoll.harness.scaling.profile.library.prediction import OTHER_FUNCTIONS
from emucoll.harness.scaling.profile.library.report import (
    describe_caveat,
    describe_prediction,
    describe_runs,
    growth_tables,
    next_steps,
)
from emucoll.harness.scaling.profile.library.stacks import KERNEL, up_to_library
from emucoll.harness.scaling.profile.report import largest_first
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples
from emucoll.harness.scaling.profile.schema import ProfileResult

_COLOURS = {
    "the library": charts.PALETTE[4],
    "libc and the stand-in": charts.PALETTE[5],
    "the kernel": charts.OTHER,
}


def library_profile_page(
    result: ProfileResult, samples: Samples | None, largest_run: RunResult | None, command: str
) -> Page:
    """Return the page. `command` is how to repeat the profile, for a section that lacks data."""
    spec = result.spec
    assert spec is not None
    verdict: list[Block] = []
    if result.verdict is not None:
        verdict += verdict_section(describe_bottleneck(result, result.verdict, spec.target)).blocks
        verdict.append(Folded(DETAILS_TITLE, result.verdict.text))
    verdict += map(Text, describe_prediction(result))
    if result.library is not None:
        verdict.append(Text(describe_runs(result), "quiet"))
        verdict.append(Text("\n".join(next_steps(result)), "lines"))
    sections = [
        Section("verdict", "Verdict", verdict + failure_blocks(result)),
        _flames_section(result, samples, spec.target, command),
        _growth_section(result, spec.target, command),
        None if largest_run is None else library_section(largest_run),
        environment_section(result, describe_caveat(spec)),
    ]
    title = f"{spec.label}: profile for {spec.target:,} ranks"
    return Page(title, [section for section in sections if section is not None])


def _growth_section(result: ProfileResult, target: int, command: str) -> Section | Missing:
    if not result.figures:
        return Missing.after_failure("time", "the profile ended before it had figures", command)
    cpu = [figure for figure in result.figures if figure.resource == "cpu" and any(figure.values)]
    kinds = {
        "function": largest_first([figure for figure in cpu if figure.function is not None]),
        "timer": largest_first([figure for figure in cpu if figure.function is None]),
    }
    # NCCL's timers are phases, and have the colours that they have on a run's page.
    colours = phase_colours(map(series_phase, kinds["timer"]))
    for index, figure in enumerate(kinds["function"]):
        colours[series_phase(figure)] = charts.cycle_colour(index)
    growth_charts = [
        replace(
            growth_chart("s", figures, target, colours),
            name=f"growth-{kind}s",
            caption=f"CPU time per rank by {kind} (points: measured, dashed: extrapolated)",
        )
        for kind, figures in kinds.items()
        if figures
    ]
    return Section("time", GROWTH_TITLE, [*growth_tables(result), *growth_charts])


def _flames_section(
    result: ProfileResult, samples: Samples | None, target: int, command: str
) -> Section | Missing:
    if samples is None or not samples.sampled:
        return explain_no_samples(result, command)
    largest = max(samples.sampled, key=lambda sampled: sampled.n)
    blocks = [*_flames_at_target(result, largest, target), *_flames_as_sampled(largest)]
    return Section("flames", "Where the CPU goes", blocks)


def _flames_at_target(result: ProfileResult, sampled: RoleSamples, target: int) -> list[Block]:
    """Return a flame graph of the library's functions, each as wide as predicted."""
    growth = growth_by_function(sampled.role, sampled.n, result.figures)
    stacks = map(up_to_library, sampled.stacks)
    others = growth.get(OTHER_FUNCTIONS, UNKNOWN_GROWTH)
    tree = build_tree(sampled.role, stacks, _seconds_by_stack(sampled), growth, others)
    flame = prune_tree(tree, MIN_SHARE_ON_PAGE)
    caption = (
        f"The predicted CPU time of one rank among {target:,}. The colour shows how fast a "
        "function's time grows, including the functions that it calls."
    )
    return [flame_chart("scaling-rank", flame, exponent_colours(flame), caption)]


def _flames_as_sampled(sampled: RoleSamples) -> list[Block]:
    tree = build_tree(sampled.role, sampled.stacks, _seconds_by_stack(sampled))
    flame = prune_tree(tree, MIN_SHARE_ON_PAGE)
    colours = [_COLOURS[_owner(frame)] for frame in flame.names]
    caption = f"Measured with perf at {sampled.n:,} ranks ({sum(sampled.counts):,} samples)"
    chart = flame_chart("flame-rank", flame, {"colors": colours}, caption)
    return [Legend(list(_COLOURS.items())), chart]


def _seconds_by_stack(sampled: RoleSamples) -> list[float]:
    return [count * seconds_per_sample(sampled) for count in sampled.counts]


def _owner(frame: str) -> str:
    """Return the key of a frame's colour."""
    if frame == KERNEL:
        return "the kernel"
    return "the library" if up_to_library([frame]) else "libc and the stand-in"
