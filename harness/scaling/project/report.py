"""Formats a projection as text. Each line without a leading `#` is one plan at one size."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from emucoll.harness.formatting import format_number, format_or_dash, printable
from emucoll.harness.report.common import saved_line, warning_notes
from emucoll.harness.report.model import Line, Part, Row, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.results.analysis.exact_growth import ALL_ZERO, NOT_ENOUGH_SIZES
from emucoll.harness.results.phases import AFTER_LAST, GPU_PHASES
from emucoll.harness.results.storage import PROJECTION_FILE
from emucoll.harness.scaling.project.schema import (
    Advice,
    Failure,
    ProjectedPlan,
    ProjectResult,
    SpeedUp,
)
from emucoll.harness.spec.groups import NEW_GROUP_INITS
from emucoll.harness.spec.layouts import Layout, describe_release
from emucoll.hosts import host_sizes

_MIN_SHARE_SHOWN = 0.001
"""The smallest share of the total with which a phase is shown. The JSON has all phases."""
_NOTE_ON_SMALL_JOBS = (
    "In real logs of small jobs (up to 32 ranks), loading kernels, allocating memory, finding the "
    "topology, searching graphs and connecting to peers take most of the time: 84 % in the median."
)
LIMITATIONS = (
    "GPU work, topology search and connections to peers count only if the cluster is calibrated; "
    "networks are taken to have no queues, hosts to have a core for every rank. Between low "
    "and high lie 90 % of what the cluster's ranges allow; the held-out error is how far the "
    "model was off in runs that it did not see, and is not part of them."
)


def render_project(result: ProjectResult) -> str:
    """Return the whole projection as text for stdout."""
    out = None if result.spec is None else result.spec.out
    inputs = [
        (entry.name, *map(format_number, (entry.value, entry.low, entry.high)))
        for entry in result.inputs
    ]
    return render_text(
        ["initialization: projected, no rank was run on such a cluster", spec_lines(result)],
        plans_table(result.plans),
        _advice_part(result),
        _failures_part(result),
        describe_left_out_phases(result),
        carried_table(result),
        *map(_phases_part, result.plans),
        *map(groups_table, result.plans),
        [describe_speed_up(speed_up) for speed_up in result.speed_ups],
        published_table(result),
        sensitivity_table(result),
        Table(("value", "is", "low", "high"), inputs),
        evidence_table(result),
        warning_notes(result),
        f"What this cannot tell: {LIMITATIONS}",
        saved_line(result, out, picture=PROJECTION_FILE),
    )


def spec_lines(result: ProjectResult) -> list[str]:
    """Return the cluster and the options with which the projection was made."""
    spec = result.spec
    if spec is None:
        return []
    lines = [f"cluster {printable(spec.cluster)}: {result.cluster}"]
    lines.append(f"rank order: {printable(spec.rank_order)}")
    if isinstance(spec.groups, Layout):
        lines += [f"groups {spec.groups}", *describe_release(str(spec.groups))]
    if spec.ranks_per_host is not None:
        lines.append(f"ranks per host: {','.join(map(str, host_sizes(spec.ranks_per_host)))}")
    if spec.nvls is not None:
        lines.append("nvls" if spec.nvls else "no-nvls")
    # These two options matter only where the groups are made by calls of `new_group`.
    if any(plan.group_init in NEW_GROUP_INITS for plan in result.plans):
        lines.append(f"group-callers {spec.group_callers} group-barrier {spec.group_barrier}")
    return lines


def plans_table(plans: Sequence[ProjectedPlan]) -> Table:
    """Return a row of data for each plan at each size."""
    head = ("plan", "n", "total\n(s)", "low\n(5 %)", "high\n(95 %)", "held-out\nerror")
    rows: list[Row] = []
    for plan in plans:
        times = _format_times(plan.total_s, plan.low_s, plan.high_s)
        error = format_or_dash(plan.held_out_error, ".1%")
        rows.append((plan.name, plan.n, *times, error, plan.largest_phase))
    return Table((*head, "largest phase"), rows, text_columns=0, is_data=True)


def _advice_part(result: ProjectResult) -> Part:
    """Return each change with its saving, its setting, and the command that shows it."""
    if not result.advice:
        return None
    first = result.advice[0]
    lines = [Line(f"advice for {first.plan}, {first.n} ranks: the seconds that a change saves")]
    for advice in all_advice(result):
        lines.append(Line(f"  {advice.saves_s:.4g} s: {advice.change}"))
        lines += _detail_lines(
            {"set": advice.setting}, {"project": advice.command, "simulate": advice.check}
        )
    return lines


def _detail_lines(
    texts: Mapping[str, str | None], commands: Mapping[str, str | None]
) -> list[Line]:
    """Return an indented line for each text and each command that there is, after its label."""
    return [
        *(Line(f"    {label}: {text}") for label, text in texts.items() if text),
        *(Line(f"    {label}: ", command=text) for label, text in commands.items() if text),
    ]


def all_advice(result: ProjectResult) -> list[Advice]:
    """Return each single change, and then those that go together."""
    if (together := result.advice_together) is None:
        return result.advice
    return [*result.advice, replace(together, change=f"together: {together.change}")]


def failure_size(failure: Failure) -> str:
    """Return the size from which the job fails; an estimate is rounded, and marked as one."""
    if failure.exact:
        return f"{failure.from_n:,}"
    return f"about {float(f'{failure.from_n:.3g}'):,.0f}"


def _failures_part(result: ProjectResult) -> Part:
    """Return the sizes from which the job fails, each with the setting that moves it."""
    if not result.fails:
        return None
    lines: list[Part] = [Line(f"where {result.fails[0].plan} fails rather than slows")]
    for failure in result.fails:
        lines.append(Line(f"  from {failure_size(failure)} ranks: {failure.what}"))
        details = {"setting": failure.setting, "basis": failure.basis}
        lines += _detail_lines(details, {"simulate": failure.command})
    return lines


def carried_table(result: ProjectResult) -> Table | None:
    """Return the phases that were measured in logs, and how they were carried to larger sizes."""
    rows = [
        (phase.name, f"{phase.measured_s:.4g}", phase.measured_n or None, phase.how)
        for phase in result.carried
    ]
    head = ("calibrated phase", "seconds", "logged ranks", "carried")
    return Table(head, rows, extra_text_columns=("carried",)).unless_empty()


def evidence_table(result: ProjectResult) -> Table:
    """Return how far the model of each part was off in the runs that checked it."""
    rows = [
        (check.part, check.points, check.largest_n, f"{check.error:.1%}", f"{check.worst:.1%}")
        for check in result.grounds
    ]
    return Table(("checked against runs", "points", "at most n", "error", "worst"), rows)


def describe_left_out_phases(result: ProjectResult) -> list[str]:
    """Return sentences about the phases of a real initialization that the plans leave out."""
    # Plans that lack the same phases share a sentence.
    names_by_phases: dict[tuple[str, ...], list[str]] = {}
    # A plan occurs once for each size, and is named only once.
    for name, phases in dict.fromkeys((plan.name, tuple(plan.left_out)) for plan in result.plans):
        if phases:
            names_by_phases.setdefault(phases, []).append(name)
    sentences = [
        f"Left out of {', '.join(names)}: the {'phases' if len(phases) > 1 else 'phase'} "
        f"{', '.join(phases)} of a real initialization."
        for phases, names in names_by_phases.items()
    ]
    if sentences and any(plan.groups for plan in result.plans):
        sentences.append("The communicators of the process groups lack these phases, too.")
    present = {phase.name for plan in result.plans for phase in plan.phases}
    present -= {phase.name for phase in result.carried}  # real logs include that work
    if partial := [name for name in GPU_PHASES if name in present]:
        sentences.append(f"Left out of {', '.join(partial)}: the work of GPUs, NICs and drivers.")
    return [*sentences, _NOTE_ON_SMALL_JOBS] if sentences else []


def _phases_part(plan: ProjectedPlan) -> Part:
    return [Line(f"{plan.name}, {plan.n} ranks, by phase"), phases_table(plan)]


def phases_table(plan: ProjectedPlan) -> Table:
    """Return a plan's top-level phases, each followed by the phases directly within it. A coroutine
    is followed by its time after the last rank came, however short that is.
    """
    phases = []
    for outer in plan.phases:
        if outer.within is None:
            phases += [outer, *(inner for inner in plan.phases if inner.within == outer.name)]
    after_last = {phase.within: phase for phase in plan.phases if phase.name.endswith(AFTER_LAST)}
    shown = []
    for phase in phases:
        if phase.name in after_last:
            shown += [("  ", phase), ("    ", after_last[phase.name])]
        elif phase.seconds >= _MIN_SHARE_SHOWN * plan.total_s:
            shown.append(("" if phase.within is None else "  ", phase))
    rows = []
    for indent, phase in shown:
        times = _format_times(phase.seconds, phase.low_s, phase.high_s)
        share = phase.seconds / plan.total_s if plan.total_s else 0.0
        rows.append((indent + phase.name, *times, f"{share:.1%}", phase.law))
    return Table(
        ("phase", "seconds", "low", "high", "share", "law"), rows, extra_text_columns=("law",)
    )


def groups_table(plan: ProjectedPlan) -> Table | None:
    """Return a row for each kind of process group, with the growth of each figure in brackets."""
    if not plan.groups:
        return None
    rows: list[Row] = []
    for group in plan.groups:
        phases = [phase for phase in plan.phases if phase.within == f"groups.{group.kind}"]
        longest = max(phases, key=lambda phase: phase.seconds)
        longest_step = longest.name.rpartition(".")[2] if group.seconds else None
        # `group.laws` has the complexities of these four figures, in this order and by their names.
        figures = (f"{group.seconds:.4g}", group.connections, group.requests, group.descriptors)
        with_growth = (
            f"{figure}" if growth in (ALL_ZERO, NOT_ENOUGH_SIZES) else f"{figure} ({growth})"
            for figure, growth in zip(figures, group.laws.values(), strict=True)
        )
        rows.append((group.kind, longest_step, group.count, group.size, *with_growth))
    head = ("kind", "mostly", "count", "size", *plan.groups[0].laws.keys())
    return Table(head, rows, text_columns=2, caption=_describe_groups(plan))


def _describe_groups(plan: ProjectedPlan) -> str:
    """Return how long a plan takes to create its process groups, and how much is at the store."""
    seconds = [group.seconds for group in plan.groups]
    at_store_s = sum(
        phase.seconds
        for phase in plan.phases  # the steps of a kind are named groups.KIND.STEP
        if phase.name.count(".") > 1 and phase.name.endswith((".store", ".store_barrier"))
    )
    return (
        f"{plan.name}, {plan.n} ranks, {sum(group.count for group in plan.groups)} groups by "
        f"{plan.group_init}: {sum(seconds):.4g} s, {at_store_s:.4g} of them at the store. Kind "
        f"{plan.dominant_kind} takes longest, {max(seconds):.4g} s. Seconds are means over all "
        "ranks, members or not"
    )


def describe_speed_up(speed_up: SpeedUp) -> str:
    """Return a sentence that compares two plans at one size."""
    text = f"{speed_up.n} ranks: {printable(speed_up.base)} takes {speed_up.ratio:.3g} times "
    text += f"as long as {printable(speed_up.plan)}"
    if speed_up.low is not None:
        text += f" (between {speed_up.low:.3g} and {speed_up.high:.3g})"
    if speed_up.published is not None:
        text += f"; published: {speed_up.published:.3g} times"
    return text


def published_table(result: ProjectResult) -> Part:
    """Return the published initialization times of these plans, with their sources."""
    rows = [(point.system, point.plan, point.n, f"{point.seconds:g}") for point in result.published]
    sources = "; ".join(dict.fromkeys(point.source for point in result.published))
    note = (
        f"{sources}. These totals include GPU work, which plans leave out. They were known when "
        "the model's inputs were chosen, so agreement with them does not validate it: see emucoll "
        "validate --published."
    )
    return [Table(("published", "as", "n", "seconds"), rows), note] if rows else None


def sensitivity_table(result: ProjectResult) -> Table | None:
    """Return by how much each plan's time changes if one of the cluster's values grows by 1 %."""
    if not result.sensitivities:
        return None
    effects = sorted(
        result.sensitivities, key=lambda effect: (effect.plan, -abs(effect.elasticity))
    )
    rows = [(effect.value, effect.plan, f"{effect.elasticity:+.2f} %") for effect in effects]
    return Table(("1 % more of", "makes", f"at {result.sensitivities[0].n}"), rows, text_columns=2)


def _format_times(*seconds: float | None) -> list[str]:
    return [format_or_dash(time, ".4g") for time in seconds]
