"""Draws the job's time at the target as a flame graph."""

import re
from collections import defaultdict
from collections.abc import Sequence

from emucoll.harness.formatting import format_duration
from emucoll.harness.report.html.flame_svg import flame_svg
from emucoll.harness.report.model import Block, Flame, Legend, Missing, Section, Text
from emucoll.harness.results.analysis.call_tree import CallTree, build_tree
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.profile.schema import ProfileResult, StackTime

WAITING, COMPUTATION, BOTH = "#8ec5f5", "#f9a36b", "#d3d7de"
NO_DIFFERENCE = RunWarning(
    code="no-flame-graph",
    text="There is no flame graph, which needs your code's time at the target on both sides.",
)
_SLOWER, _FASTER = "#f58f88", "#8fd6a4"
_MIN_PURE_SHARE = 0.9
"""The share of a bar's time that one activity must have to give the bar its colour."""
_MIN_CHANGE = 0.2
"""The relative change of a bar's time from which on it is coloured in a comparison."""
_LINE_NUMBER = re.compile(r":\d+\)$")


def _tree(stacks: Sequence[StackTime], seconds: Sequence[float]) -> CallTree:
    return build_tree("the whole job", [stack.frames for stack in stacks], seconds)


def _stacks(result: ProfileResult) -> list[StackTime]:
    return result.stacks_at_target if result.seen_stacks is None else result.seen_stacks.stacks


def _has_overlaps(result: ProfileResult) -> bool:
    totals_s = result.whole_at_target_s, result.total_at_target_s
    return totals_s == (None, None) and result.seen_stacks is None


def _title(result: ProfileResult) -> str:
    assert result.spec is not None
    total_s = sum(stack.seconds for stack in _stacks(result))
    if (seen := result.seen_stacks) is not None:
        total = format_duration(total_s)
        if seen.is_lower_bound:
            return f"{seen.n:,} ranks take at least {total} (simulated until the run was stopped)"
        return f"{seen.n:,} ranks start in {total} (simulated); the target has no figure"
    if result.prediction is not None:
        cpu = format_duration(total_s)
        return f"One of {result.spec.target:,} ranks computes for {cpu} (projected)"
    if _has_overlaps(result):
        return f"The times of {result.spec.target:,} ranks, which overlap (projected)"
    run = result.target_run
    has_finished = run is not None and run.outcome == "finished" and run.reached_s is not None
    is_exact = result.whole_low_s is None and not result.spec.groups
    is_simulated = is_exact and (result.critical_path or has_finished)
    basis = "simulated" if is_simulated else "projected"
    title = f"{result.spec.target:,} ranks start in {format_duration(total_s)} ({basis})"
    return f"Without their failure, {title}" if result.fails else title


def target_svg(result: ProfileResult) -> str | None:
    """Return the flame graph of a profile, or None if it has no call stacks."""
    if not (stacks := _stacks(result)):
        return None
    tree = _tree(stacks, [stack.seconds for stack in stacks])
    # The same stacks give the same nodes, whatever their seconds are.
    computed = _tree(stacks, [each.seconds * (each.activity == "computation") for each in stacks])
    colours = list(map(_activity_colour, computed.total_s, tree.total_s, strict=True))
    is_lower_bound = result.seen_stacks is not None and result.seen_stacks.is_lower_bound
    return flame_svg(tree, _title(result), colours, is_lower_bound=is_lower_bound)


def _activity_colour(computing_s: float, total_s: float) -> str:
    if computing_s > _MIN_PURE_SHARE * total_s:
        return COMPUTATION
    return WAITING if total_s - computing_s > _MIN_PURE_SHARE * total_s else BOTH


def target_section(result: ProfileResult) -> Section | Missing | None:
    """Return the flame graph with the blamed source below it, if the profile followed stacks."""
    if (svg := target_svg(result)) is None:
        if not result.simulated_sizes:
            return None
        why = "No fit supports a figure for the job's time at the target."
        return Missing("target", why, "Remove the bottleneck, or choose a smaller --target.")
    sources = {
        finding.location: finding.excerpt
        for finding in result.findings
        if finding.location and finding.excerpt
    } | result.excerpts
    explanation = (
        "A bar is a part of the one above it: a phase, a function, a line or a cause. Its width is "
        "its time in the job that the title names. Click on a bar to zoom in and see its time, and "
        "on the top one to zoom out. The arrow keys and Enter work as well."
    )
    if _has_overlaps(result):
        explanation += " The job is faster than the sum in the top bar."
    legend = Legend([("waiting", WAITING), ("computation", COMPUTATION), ("both", BOTH)])
    blocks: list[Block] = [Text(explanation, "quiet"), legend, Flame(svg, list(sources.items()))]
    return Section("target", "Where the job's time goes", blocks)


def difference_svg(base: ProfileResult, candidate: ProfileResult) -> str | None:
    """Return the candidate's flame graph, in which a bar is red if it takes longer than in the base
    and green if it takes less. Return None unless both have call stacks.
    """
    if not base.stacks_at_target or not (stacks := candidate.stacks_at_target):
        return None

    def path(frames: Sequence[str]) -> tuple[str, ...]:
        return tuple(_LINE_NUMBER.sub(")", frame) for frame in frames)  # an edit moves the lines

    def seconds_by_path(result: ProfileResult) -> dict[tuple[str, ...], float]:
        seconds: dict[tuple[str, ...], float] = defaultdict(float)
        for stack in result.stacks_at_target:
            seconds[path(stack.frames)] += stack.seconds
        return seconds

    before_s, after_s = seconds_by_path(base), seconds_by_path(candidate)
    ratios = [before_s[key] / (after_s[key] or 1) for key in (path(each.frames) for each in stacks)]
    tree = _tree(stacks, [stack.seconds for stack in stacks])
    old = _tree(stacks, [each.seconds * ratio for each, ratio in zip(stacks, ratios, strict=True)])
    old.total_s[0] = sum(before_s.values())  # the base's stacks that are gone have no bar
    colours, remarks = [], []
    for old_s, new_s in zip(old.total_s, tree.total_s, strict=True):
        if abs(new_s - old_s) <= _MIN_CHANGE * old_s:
            colours.append(BOTH)
        else:
            colours.append(_SLOWER if new_s > old_s else _FASTER)
        remarks.append(f"; {old_s:.4g} s in the base")
    title = f"{_title(candidate)}, and in {format_duration(old.total_s[0])} in the base"
    return flame_svg(tree, f"{title}. Red is slower, and green is faster.", colours, remarks)
