"""Builds the report of a projection. Its rows of data are one for each plan at each size."""

from collections.abc import Iterator, Sequence

from emucoll.harness.formatting import (
    as_sentence,
    format_number,
    format_or_dash,
    join_words,
    pluralize,
)
from emucoll.harness.report.common import describe_saving
from emucoll.harness.report.model import Block, Indented, Line, Report, Row, Section, Table, Text
from emucoll.harness.report.terminal import WIDTH
from emucoll.harness.results.analysis.curves import ALL_ZERO, NOT_ENOUGH_SIZES
from emucoll.harness.results.file_names import PROJECTION_FILE
from emucoll.harness.results.phases import AFTER_LAST, GPU_PHASES
from emucoll.harness.results.schema import GLOO_WARNING, NAMES_WARNING
from emucoll.harness.results.script import SCRIPT_CPU
from emucoll.harness.runtime.report.script import LIMITS_OF_TIME, ScriptTables
from emucoll.harness.scaling.project.schema import (
    FAILS_WARNING,
    ProjectedPlan,
    ProjectResult,
    SpeedUp,
)
from emucoll.harness.scaling.project.verdict import (
    ERROR_ON_CLUSTERS,
    describe_failure,
    format_saving,
    main_plan,
    name_phases,
    verdict,
)
from emucoll.harness.spec.groups import NEW_GROUP_INITS
from emucoll.harness.spec.layouts import Layout, describe_release
from emucoll.harness.spec.skew import format_skew
from emucoll.hosts import host_sizes

_MIN_SHARE_SHOWN = 0.001
"""The smallest share of the total with which a phase is shown. The JSON has all phases."""
_ROUTINE_WARNINGS = (
    "extrapolated",
    "assumed",
    "group-of-one",
    FAILS_WARNING,
    GLOO_WARNING,
    NAMES_WARNING,
)
_ERROR_HERE = "error on\none machine"
_NOTE_ON_SMALL_JOBS = (
    "Real jobs with up to 32 ranks spend most of their initialization (a median of 84% in public "
    "logs) in the phases kernels, alloc, topo, graphs and connections."
)
_LIMITS = (
    "GPU work, the topology search and connections to peers are included only if the cluster file "
    "was calibrated from logs. The model assumes that the network has no queues, and that every "
    "rank has its own core. An interval shows only the effect of the cluster's uncertain values. "
    "It does not include the error of the model."
)


def build_report(result: ProjectResult) -> Report:
    """Return the report, without the charts that `charts.projection_page` adds."""
    spec = result.spec
    return Report(
        result=result,
        title="Initialization (projected)",
        verdict=verdict(result),
        setup=list(_describe_setup(result)),
        sections=[
            _advice_section(result),
            _failures_section(result),
            ScriptTables(result.script).section() if result.script else None,
            _numbers_section(result),
        ],
        inputs=result.inputs,
        limits=_LIMITS if result.script is None else f"{LIMITS_OF_TIME} {_LIMITS}",
        saved=describe_saving(result, None if spec is None else spec.out, PROJECTION_FILE),
        routine_warnings=_ROUTINE_WARNINGS,
    )


def describe_job(plan: ProjectedPlan) -> str:
    """Return a name such as `nccl-2.27.7 at 1,024 ranks`."""
    return f"{plan.name} at {pluralize(plan.n, 'rank')}"


def _describe_setup(result: ProjectResult) -> Iterator[str]:
    if (spec := result.spec) is None:
        yield result.cluster or ""
        return
    if result.script is None:
        yield "All times come from simulations. No rank ran on a real cluster."
    else:
        yield (
            f"The script {result.script.name} ran with PyTorch {result.script.torch_version} on a "
            "few real ranks. The phase `script` is its CPU time, which was measured on this "
            "machine. All other times come from simulations."
        )
    yield f"The cluster is {spec.cluster} ({result.cluster})."
    options = [f"--rank-order {spec.rank_order}"]
    if spec.ranks_per_host is not None:
        options.append(f"--ranks-per-host {','.join(map(str, host_sizes(spec.ranks_per_host)))}")
    if spec.nvls is not None:
        options.append("--nvls" if spec.nvls else "--no-nvls")
    if spec.start_skew is not None:
        options.append(f"--start-skew {format_skew(spec.start_skew)}")
    # These two options matter only where the groups are made by calls of `new_group`.
    if any(plan.group_init in NEW_GROUP_INITS for plan in result.plans):
        options += f"--group-callers {spec.group_callers}", f"--group-barrier {spec.group_barrier}"
    yield f"The job was simulated with {join_words(options)}."
    if isinstance(spec.groups, Layout):
        yield f"The process groups are {spec.groups}."
        yield from describe_release(str(spec.groups))


def _advice_section(result: ProjectResult) -> Section | None:
    if not result.advice:
        return None
    plan = main_plan(result)
    blocks: list[Block] = [
        Text(f"The savings are for {describe_job(plan)}. They cannot be added up.", "quiet")
    ]
    for advice in filter(None, (*result.advice, result.advice_together)):
        is_combined = advice is result.advice_together
        combine = "combine these changes: " if is_combined else ""
        how = "Follow the instructions above for each of them." if is_combined else advice.setting
        first_step, *other_steps = how.split("\n")
        blocks.append(
            [
                Text(
                    f"To save {format_saving(advice, plan)}, {combine}{advice.change}.", "heading"
                ),
                _detail(f"How: {first_step}"),
                *(Indented(step, "#        ", "#          ", WIDTH) for step in other_steps),
                _command("To project the changed job", advice.command),
                _command("To cross-check that with one simulated run", advice.check),
            ]
        )
    return Section("advice", "What to change", blocks)


def _failures_section(result: ProjectResult) -> Section | None:
    blocks: list[Block] = [
        [
            Text(describe_failure(failure), "heading"),
            _detail(as_sentence(failure.basis)) if failure.basis else None,
            _command("To simulate it", failure.command),
        ]
        for failure in result.fails
    ]
    if not blocks:
        return None
    return Section("fails", f"Sizes at which {result.fails[0].plan} fails to start", blocks)


def _detail(text: str) -> Indented:
    return Indented(text, "#   ", "#     ", WIDTH)


def _command(purpose: str, command: str | None) -> Line | None:
    return None if command is None else Line(f"{purpose}: ", "#   ", command)


def _numbers_section(result: ProjectResult) -> Section:
    has_several = len(result.plans) > 1
    blocks: list[Block] = [
        _totals_table(result.plans),
        _allgathers_table(result.plans),
        [_describe_speed_up(speed_up) for speed_up in result.speed_ups],
        " ".join(_describe_left_out_phases(result)) or None,
        _carried_table(result),
        *(_phases_table(plan, is_folded=has_several) for plan in result.plans),
        *map(_groups_table, result.plans),
        _published_table(result),
        _sensitivity_table(result),
        _inputs_table(result),
        _evidence_table(result),
    ]
    return Section("numbers", "Times in detail", blocks)


def _totals_table(plans: Sequence[ProjectedPlan]) -> Table:
    head = ("plan", "n", "total\n(s)", "low\n(5%)", "high\n(95%)", _ERROR_HERE)
    rows: list[Row] = []
    for plan in plans:
        times = _format_times(plan.total_s, plan.low_s, plan.high_s)
        error = format_or_dash(plan.held_out_error, ".1%")
        rows.append((plan.name, plan.n, *times, error, plan.largest_phase))
    return Table(
        (*head, "longest phase"),
        rows,
        caption="Time until the last rank has finished. On real clusters, the model has missed "
        f"most published times by {ERROR_ON_CLUSTERS} (`emucoll validate --published`).",
        extra_text_columns=("longest phase",),
        is_data=True,
        # People would take this error for that of the time beside it, but scripts read the column.
        piped_columns=(_ERROR_HERE,),
    )


def _allgathers_table(plans: Sequence[ProjectedPlan]) -> Table:
    rows = [
        (plan.name, plan.n, f"{plan.allgather_s:.4g}", "yes" if plan.extrapolated_from else "no")
        for plan in plans
        if plan.allgather_s is not None
    ]
    caption = "Time of the AllGather, from when the last rank begins it (mean per rank)"
    return Table(("plan", "n", "seconds", "extrapolated"), rows, caption=caption)


def _carried_table(result: ProjectResult) -> Table:
    rows = [
        (phase.name, f"{phase.measured_s:.4g}", phase.measured_n or None, phase.how)
        for phase in result.carried
    ]
    head = ("phase", "seconds", "logged ranks", "how it scales")
    caption = "Times that the cluster file adds to the plan"
    return Table(head, rows, caption=caption, extra_text_columns=head[-1:])


def _inputs_table(result: ProjectResult) -> Table:
    rows = [
        (entry.name, *map(format_number, (entry.value, entry.low, entry.high)))
        for entry in result.inputs
    ]
    caption = "Values of the cluster and their ranges (times in seconds)"
    return Table(("key", "value", "low", "high"), rows, caption=caption, is_folded=True)


def _evidence_table(result: ProjectResult) -> Table:
    rows = [
        (check.part, check.points, check.largest_n, f"{check.error:.1%}", f"{check.worst:.1%}")
        for check in result.grounds
    ]
    head = ("algorithm", "comparisons", "most ranks", "median error", "worst error")
    return Table(head, rows, caption="Error of the model in held-out runs on one machine")


def _describe_left_out_phases(result: ProjectResult) -> list[str]:
    """Return sentences about the phases of a real initialization that the plans leave out."""
    # Plans that lack the same phases share a sentence.
    names_by_phases: dict[tuple[str, ...], list[str]] = {}
    # A plan occurs once for each size, and is named only once.
    for name, phases in dict.fromkeys((plan.name, tuple(plan.left_out)) for plan in result.plans):
        if phases:
            names_by_phases.setdefault(phases, []).append(name)
    sentences = [
        f"The times of {join_words(names)} leave out NCCL's {name_phases(phases)}."
        for phases, names in names_by_phases.items()
    ]
    if sentences and any(plan.groups for plan in result.plans):
        sentences.append("The same phases are missing from the times of the process groups.")
    present = {phase.name for plan in result.plans for phase in plan.phases}
    present -= {phase.name for phase in result.carried}  # real logs include that work
    if partial := [name for name in GPU_PHASES if name in present]:
        sentences.append(
            f"The work of GPUs, NICs and drivers is missing from the {name_phases(partial)}."
        )
    return [*sentences, _NOTE_ON_SMALL_JOBS] if sentences else []


def _phases_table(plan: ProjectedPlan, is_folded: bool) -> Table:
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
    is_script = any(phase.name == SCRIPT_CPU for phase in plan.phases)
    meaning = "`script` and `pauses` are measured" if is_script else "mean per rank"
    return Table(
        ("phase", "seconds", "low", "high", "share", "growth"),
        rows,
        caption=f"Phases of {describe_job(plan)} ({meaning})",
        extra_text_columns=("growth",),
        is_folded=is_folded,
    )


def _groups_table(plan: ProjectedPlan) -> Block:
    """Return a row for each kind of process group, with the growth of each figure in brackets."""
    if not plan.groups:
        return None
    rows: list[Row] = []
    for group in plan.groups:
        phases = [phase for phase in plan.phases if phase.within == f"groups.{group.kind}"]
        longest = max(phases, key=lambda phase: phase.seconds)
        longest_step = longest.name.rpartition(".")[2] if group.seconds else None
        # `group.laws` has the growth of these four figures, in this order and by their names.
        figures = (f"{group.seconds:.4g}", group.connections, group.requests, group.descriptors)
        with_growth = (
            f"{figure}" if growth in (ALL_ZERO, NOT_ENOUGH_SIZES) else f"{figure} ({growth})"
            for figure, growth in zip(figures, group.laws.values(), strict=True)
        )
        rows.append((group.kind, longest_step, group.count, group.size, *with_growth))
    head = ("kind", "longest part", "groups", "size", *plan.groups[0].laws.keys())
    caption = f"Process groups of {describe_job(plan)}"
    return [
        Table(head, rows, text_columns=2, caption=caption, is_folded=True),
        Text(_describe_groups(plan), "quiet") if plan.group_init else None,
    ]


def _describe_groups(plan: ProjectedPlan) -> str:
    seconds = [group.seconds for group in plan.groups]
    at_store_s = sum(
        phase.seconds
        for phase in plan.phases  # the steps of a kind are named groups.KIND.STEP
        if phase.name.count(".") > 1 and phase.name.endswith((".store", ".store_barrier"))
    )
    groups = pluralize(sum(group.count for group in plan.groups), "group")
    return (
        f"Creating {groups} with --group-init {plan.group_init} takes {sum(seconds):.4g} s, of "
        f"which {at_store_s:.4g} s are spent on the store. The {plan.dominant_kind} groups take "
        f"longest, with {max(seconds):.4g} s. These times are means over all ranks, including "
        "those that are not members."
    )


def _describe_speed_up(speed_up: SpeedUp) -> str:
    text = (
        f"At {pluralize(speed_up.n, 'rank')}, {speed_up.base} takes {speed_up.ratio:.3g} times as "
        f"long as {speed_up.plan}"
    )
    if speed_up.low is not None:
        text += f" (90% interval {speed_up.low:.3g} to {speed_up.high:.3g})"
    if speed_up.published is not None:
        text += f". The published ratio is {speed_up.published:.3g}"
    return f"{text}."


def _published_table(result: ProjectResult) -> Block:
    if not result.published:
        return None
    rows = [(point.system, point.plan, point.n, f"{point.seconds:g}") for point in result.published]
    sources = "; ".join(dict.fromkeys(point.source for point in result.published))
    head = ("system", "closest plan", "n", "seconds")
    return [
        Table(head, rows, text_columns=2, caption=f"Published times ({sources})"),
        "These times include GPU work, which the plans leave out. They were known when the model's "
        "inputs were chosen, so agreement with them does not validate the model. For details, run "
        "`emucoll validate --published`.",
    ]


def _sensitivity_table(result: ProjectResult) -> Table | None:
    if not result.sensitivities:
        return None
    effects = sorted(
        result.sensitivities, key=lambda effect: (effect.plan, -abs(effect.elasticity))
    )
    rows = [(effect.value, effect.plan, f"{effect.elasticity:+.2f} %") for effect in effects]
    ranks = pluralize(effects[0].n, "rank")
    caption = f"How the total time at {ranks} changes if one parameter of the cluster rises by 1%"
    return Table(("key", "plan", "change"), rows, text_columns=2, caption=caption)


def _format_times(*seconds: float | None) -> list[str]:
    return [format_or_dash(time, ".4g") for time in seconds]
