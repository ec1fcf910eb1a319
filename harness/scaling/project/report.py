"""Render a projection as text.

Lines that begin with `#` are for people. Each other line is one plan at one size. The text shows
what the result holds, and nothing is computed here.
"""

from collections.abc import Sequence

from emucoll.harness.formatting import format_number, printable
from emucoll.harness.results.analysis.exact_growth import ALL_ZERO, NOT_ENOUGH_SIZES
from emucoll.harness.results.storage import PROJECTION_FILE, RESULT_FILE
from emucoll.harness.runtime.report import align, join_blocks, saved_picture_lines, wrap_comment
from emucoll.harness.scaling.project.schema import ProjectedPhase, ProjectedPlan, ProjectResult
from emucoll.harness.spec.groups import CALLED_INITS
from emucoll.harness.spec.layouts import Layout
from emucoll.harness.spec.profiles.inputs import Input
from emucoll.hosts import host_sizes

_NONE = "-"
"""The text of a missing value."""
_MIN_SHARE_SHOWN = 0.001
"""The smallest share of the total with which a phase is shown. The JSON has all phases."""
_SMALL_JOBS = (
    "In real logs of small jobs (up to 32 ranks), loading kernels, allocating memory, finding the "
    "topology, searching graphs and connecting to peers take most of the time: 84 % in the median."
)


def render_project(result: ProjectResult) -> str:
    """Return the text of a projection for stdout. It ends with a newline."""
    blocks = [
        _head(result),
        _plans_table(result.plans),
        [line for sentence in left_out_sentences(result) for line in wrap_comment(sentence)],
        *(_phases_table(plan) for plan in result.plans),
        *(_groups_table(plan) for plan in result.plans),
        _speed_up_lines(result),
        _published_table(result),
        _sensitivity_table(result),
        _inputs_table(result.inputs),
        _evidence_table(result),
        [
            line
            for each in result.warnings
            for line in wrap_comment(f"WARNING {each.code}: {each.text}")
        ],
        _limitations(),
        saved_picture_lines(
            result, None if result.spec is None else result.spec.out, RESULT_FILE, PROJECTION_FILE
        ),
    ]
    return join_blocks(blocks)


def _head(result: ProjectResult) -> list[str]:
    """Return the lines that say what was projected."""
    lines = ["# initialization: projected, no rank was run on such a cluster"]
    if result.spec is not None:
        lines += wrap_comment(f"cluster {printable(result.spec.cluster)}: {result.cluster}")
        lines += wrap_comment(f"rank order: {printable(result.spec.rank_order)}")
        if isinstance(result.spec.groups, Layout):
            lines += wrap_comment(f"groups {result.spec.groups}")
        if result.spec.ranks_per_host is not None:
            sizes = ",".join(map(str, host_sizes(result.spec.ranks_per_host)))
            lines += wrap_comment(f"ranks per host: {sizes}")
        if result.spec.nvls is not None:
            lines.append("# nvls" if result.spec.nvls else "# no-nvls")
        if any(plan.group_init in CALLED_INITS for plan in result.plans):
            callers, barrier = result.spec.group_callers, result.spec.group_barrier
            lines.append(f"# group-callers {callers} group-barrier {barrier}")
    return lines


def _plans_table(plans: Sequence[ProjectedPlan]) -> list[str]:
    """Return the table of plans."""
    rows: list[tuple[str, ...]] = [
        ("plan", "n", "total", "low", "high", "held-out", "largest phase"),
        ("", "", "(s)", "(5 %)", "(95 %)", "error", ""),
    ]
    for plan in plans:
        error = _NONE if plan.held_out_error is None else f"{plan.held_out_error:.1%}"
        rows.append(
            (
                printable(plan.name),
                str(plan.n),
                *map(_seconds, (plan.total_s, plan.low_s, plan.high_s)),
                error,
                printable(plan.largest_phase),
            )
        )
    lines = align(rows, left=0)
    # Rows of data do not begin with `#`.
    return lines[:2] + [f" {line[1:]}" for line in lines[2:]]


def left_out_sentences(result: ProjectResult) -> list[str]:
    """Say which phases of a real initialization each plan leaves out, and how much that matters."""
    names_by_phases: dict[tuple[str, ...], list[str]] = {}
    for name, phases in dict.fromkeys((plan.name, tuple(plan.left_out)) for plan in result.plans):
        if phases:
            names_by_phases.setdefault(phases, []).append(name)
    if not names_by_phases:
        return []
    sentences = [
        f"Left out of {', '.join(names)}: the phases {', '.join(phases)} of a real initialization."
        for phases, names in names_by_phases.items()
    ]
    if any(plan.groups for plan in result.plans):
        sentences.append("The communicators of the process groups lack these phases, too.")
    return [*sentences, _SMALL_JOBS]


def _phases_table(plan: ProjectedPlan) -> list[str]:
    """Return the table of one plan's phases."""
    rows: list[tuple[str, ...]] = [("phase", "seconds", "low", "high", "share", "law")]
    for phase in _in_tree_order(plan.phases):
        if phase.seconds < _MIN_SHARE_SHOWN * plan.total_s:
            continue
        name = phase.name if phase.within is None else f"  {phase.name}"
        share = phase.seconds / plan.total_s if plan.total_s else 0.0
        numbers = map(_seconds, (phase.seconds, phase.low_s, phase.high_s))
        rows.append((printable(name), *numbers, f"{share:.1%}", phase.law))
    names, laws = (max(len(row[column]) for row in rows) for column in (0, 5))
    flush = [(row[0].ljust(names), *row[1:5], row[5].ljust(laws)) for row in rows]
    title = f"{printable(plan.name)}, {plan.n} ranks, by phase"
    return [f"# {title}", *(line.rstrip() for line in align(flush))]


def _groups_table(plan: ProjectedPlan) -> list[str]:
    """Return the table of a plan's kinds of groups, each figure with its law."""
    if not plan.groups:
        return []
    rows = [["kind", "mostly", "count", "size", *plan.groups[0].laws]]
    for each in plan.groups:
        parts = [phase for phase in plan.phases if phase.within == f"groups.{each.kind}"]
        mostly = max(parts, key=lambda phase: phase.seconds).name.rpartition(".")[2]
        figures = (_seconds(each.seconds), each.connections, each.requests, each.descriptors)
        with_laws = (
            f"{figure}" if law in (ALL_ZERO, NOT_ENOUGH_SIZES) else f"{figure} ({law})"
            for figure, law in zip(figures, each.laws.values(), strict=True)
        )
        rows.append(
            [
                each.kind,
                mostly if each.seconds else _NONE,
                str(each.count),
                str(each.size),
                *with_laws,
            ]
        )
    seconds = [each.seconds for each in plan.groups]
    at_store_s = sum(
        phase.seconds
        for phase in plan.phases
        if phase.name.count(".") > 1 and phase.name.endswith((".store", ".store_barrier"))
    )
    title = (
        f"{plan.name}, {plan.n} ranks, {sum(each.count for each in plan.groups)} groups by "
        f"{plan.group_init}: {sum(seconds):.4g} s, {at_store_s:.4g} of them at the store. Kind "
        f"{plan.dominant_kind} takes longest, {max(seconds):.4g} s. Seconds are means over all "
        "ranks, members or not"
    )
    return wrap_comment(title) + align(rows, left=2)


def _in_tree_order(phases: Sequence[ProjectedPhase]) -> list[ProjectedPhase]:
    """Return the outermost phases, each followed by those within it."""
    outermost = [phase for phase in phases if phase.within is None]
    return [
        each
        for outer in outermost
        for each in (outer, *(phase for phase in phases if phase.within == outer.name))
    ]


def _speed_up_lines(result: ProjectResult) -> list[str]:
    """Return the lines that compare plans with each other."""
    lines: list[str] = []
    for each in result.speed_ups:
        between = "" if each.low is None else f" (between {each.low:.3g} and {each.high:.3g})"
        beside = "" if each.published is None else f"; published: {each.published:.3g} times"
        lines += wrap_comment(
            f"{each.n} ranks: {printable(each.base)} takes {each.ratio:.3g} times as long as "
            f"{printable(each.plan)}{between}{beside}"
        )
    return lines


def _published_table(result: ProjectResult) -> list[str]:
    """Return the table of published times."""
    if not result.published:
        return []
    rows: list[tuple[str, ...]] = [("published", "as", "n", "seconds")]
    for each in result.published:
        rows.append((each.system, each.plan, str(each.n), f"{each.seconds:g}"))
    sources = dict.fromkeys(each.source for each in result.published)
    text = (
        "These totals include GPU work, which plans leave out. They were known when the model's "
        "inputs were chosen, so agreement with them does not validate it: see emucoll validate "
        "--published."
    )
    return align(rows) + wrap_comment(f"{'; '.join(sources)}. {text}")


def _sensitivity_table(result: ProjectResult) -> list[str]:
    """Return the table of the values that influence the result."""
    if not result.sensitivities:
        return []
    rows: list[tuple[str, ...]] = [("1 % more of", "makes", f"at {result.sensitivities[0].n}")]
    for each in sorted(result.sensitivities, key=lambda one: (one.plan, -abs(one.elasticity))):
        rows.append((each.value, printable(each.plan), f"{each.elasticity:+.2f} %"))
    names, plans = (max(len(row[column]) for row in rows) for column in (0, 1))
    return align([(row[0].ljust(names), row[1].ljust(plans), row[2]) for row in rows])


def _inputs_table(inputs: Sequence[Input]) -> list[str]:
    """Return the table of the cluster's values."""
    rows: list[tuple[str, ...]] = [("value", "is", "low", "high")]
    for each in inputs:
        rows.append((each.name, *(format_number(one) for one in (each.value, each.low, each.high))))
    names = max(len(row[0]) for row in rows)
    return align([(row[0].ljust(names), *row[1:]) for row in rows])


def _evidence_table(result: ProjectResult) -> list[str]:
    """Return the table of the runs in which the model was checked."""
    rows: list[tuple[str, ...]] = [
        ("checked against runs", "points", "at most n", "error", "worst")
    ]
    for each in result.grounds:
        errors = (f"{each.error:.1%}", f"{each.worst:.1%}")
        rows.append((printable(each.part), str(each.points), str(each.largest_n), *errors))
    names = max(len(row[0]) for row in rows)
    return align([(row[0].ljust(names), *row[1:]) for row in rows])


def _limitations() -> list[str]:
    """Return the lines about the limits of a projection."""
    return wrap_comment(
        "What this cannot tell: GPU work, topology search and connections to peers are in no plan; "
        "networks are taken to have no queues, hosts to have a core for every rank. Between low "
        "and high lie 90 % of what the cluster's ranges allow; the held-out error is how far the "
        "model was off in runs that it did not see, and is not part of them."
    )


def _seconds(value: float | None) -> str:
    """Return seconds with four significant digits."""
    return _NONE if value is None else f"{value:.4g}"
