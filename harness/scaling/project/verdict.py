"""Answers in a few sentences how long a job takes to start, what to change, and where it breaks."""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from emucoll.collectives.rings import RING, RING_BIDIR, RING_BIDIR_HEADERLESS
from emucoll.harness.formatting import format_duration, join_words, pluralize
from emucoll.harness.report.model import Statement, Table, labelled
from emucoll.harness.results.schema import GLOO_WARNING, NAMES_WARNING, Document
from emucoll.harness.results.script import SCRIPT_CPU
from emucoll.harness.runtime.report.script import describe_slowest_line
from emucoll.harness.scaling.project.command_lines import ett_command
from emucoll.harness.scaling.project.schema import Advice, Failure, ProjectedPlan, ProjectResult
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER

_MAX_ADVICE = 2
_MAX_SETTING_CHARACTERS = 160
"""A longer setting is left to the section with all advice."""
_NEAR_LIMIT = 4
"""A limit that lies more than this factor beyond the job is left to the section with all limits."""
ERROR_ON_CLUSTERS = "a factor of 2 or more"
"""By how much the model misses most of the real times of `emucoll validate --published`."""
_MAX_ALLGATHERS_NAMED = 4
_FITTED_RATIO = 1.25
"""An extrapolated AllGather has the time of its slowest rank, and a simulated one the mean."""
NOTABLE_SHARE = 0.01
"""The share of a total below which a part of it is not worth a sentence."""


def verdict(result: ProjectResult) -> list[Statement]:
    """Return the verdict, which is about the first plan at the largest size."""
    if not result.plans:
        return []
    plan, statements = main_plan(result), []
    reached = [failure for failure in result.fails if failure.from_n <= plan.n]
    if reached:
        text = f"The job is projected to fail at {pluralize(plan.n, 'rank')}."
        statements.append(
            Statement("FAILS", f"{text} {describe_failure(reached[0])}", is_failure=True)
        )
    statements += hang_statements(result)
    time = _describe_time(result, plan, fails=bool(statements))
    statements.append(Statement("time", time, table=_comparison(result)))
    statements += _describe_script(result, plan)
    statements += _compare_allgathers(result, plan)
    best = result.advice[:_MAX_ADVICE]
    statements += labelled("advice", (_describe_advice(advice, plan) for advice in best))
    if result.fails and not reached and result.fails[0].from_n <= _NEAR_LIMIT * plan.n:
        statements.append(Statement("limit", describe_failure(result.fails[0])))
    statements += [*gloo_statements(result), *_describe_coverage(result)]
    statements.append(_describe_assumptions(result))
    return statements if reached else statements + _next_question(result, plan)


def hang_statements(result: Document) -> list[Statement]:
    """Return the warning that the real job would hang, as a part of the verdict."""
    texts = (warning.text for warning in result.warnings if warning.code == NAMES_WARNING)
    return [Statement("FAILS", text, is_failure=True) for text in texts]


def gloo_statements(result: Document) -> list[Statement]:
    """Return the warning that gloo's groups are left out, as a part of the verdict."""
    texts = (warning.text for warning in result.warnings if warning.code == GLOO_WARNING)
    return [Statement("left out", text) for text in texts]


def main_plan(result: ProjectResult) -> ProjectedPlan:
    """Return the first plan at the largest size, which advice and limits are about."""
    first = result.plans[0].name
    return max((plan for plan in result.plans if plan.name == first), key=lambda plan: plan.n)


def _describe_time(result: ProjectResult, plan: ProjectedPlan, fails: bool) -> str:
    verb = "would otherwise start" if fails else "starts"
    name = plan.name if result.script is None else result.script.name
    text = f"{name} {verb} {pluralize(plan.n, 'rank')} in {format_duration(plan.total_s)}"
    how = "extrapolated" if plan.extrapolated_from else "projected"
    if plan.low_s is None or plan.high_s is None:
        text += f" ({how})"
    else:
        low, high = format_duration(plan.low_s), format_duration(plan.high_s)
        text += f" ({how}; 90% interval {low} to {high})"
    outer = (phase for phase in plan.phases if phase.within is None)
    if (longest := max(outer, key=lambda phase: phase.seconds, default=None)) and plan.total_s:
        share = longest.seconds / plan.total_s
        text += f", and spends {share:.0%} of that time in the phase {longest.name}"
    text += "."
    if plan.computing_s > NOTABLE_SHARE * plan.total_s:
        text += (
            f" Your code computes for {format_duration(plan.computing_s)} of it (measured here)."
        )
    rivals = [other for other in result.plans if other.n == plan.n and other is not plan]
    if rivals and plan.total_s and not _differ_only_in_allgather([plan, *rivals]):
        best = min(rivals, key=lambda other: other.total_s)
        which = "" if len(rivals) == 1 else ", the fastest of the others,"
        text += f" {best.name}{which} takes {best.total_s / plan.total_s:.3g} times as long."
    return text


def _describe_script(result: ProjectResult, plan: ProjectedPlan) -> list[Statement]:
    """Say which part of a script's time is measured, and which line is the slowest."""
    if result.script is None:
        return []
    outer_s = {phase.name: phase.seconds for phase in plan.phases if phase.within is None}
    text = (
        f"Of that time, {format_duration(outer_s[SCRIPT_CPU])} is the script's CPU time (measured "
        f"here). The rest is simulated with the plan {plan.name}."
    )
    longest = max(outer_s, key=outer_s.__getitem__)
    if longest == SCRIPT_CPU:
        text += " To find the lines that take this time, use `emucoll profile --script`."
    elif line := describe_slowest_line(result.script, longest):
        text += f" {line}"
    return [Statement("script", text)]


def _differ_only_in_allgather(plans: Sequence[ProjectedPlan]) -> bool:
    """Return whether all have an AllGather after the same formation, which begins their names."""
    formations = {plan.name.partition(" ")[0] for plan in plans}
    return len(formations) == 1 and all(plan.allgather_s is not None for plan in plans)


def _compare_allgathers(result: ProjectResult, main: ProjectedPlan) -> list[Statement]:
    """State the AllGathers' own times, because the formation hides a fast one in the total."""
    own_s: dict[str, float] = {}
    for plan in result.plans:
        if plan.n == main.n and plan.allgather_s:
            own_s.setdefault(plan.name.partition(" ")[2], plan.allgather_s)
    if not own_s:
        return []
    fastest = sorted(own_s, key=own_s.__getitem__)
    times = [f"{name} takes {format_duration(own_s[name])}" for name in fastest]
    text = f"Once the last rank has begun it, {join_words(times[:_MAX_ALLGATHERS_NAMED])}."
    if len(fastest) > 1:
        ratio = float(f"{own_s[fastest[1]] / own_s[fastest[0]]:.3g}")
        if ratio < _FITTED_RATIO and any(plan.extrapolated_from for plan in result.plans):
            text += " The first two are as fast as each other, as far as an extrapolation can tell."
        else:
            text += f" {fastest[0]} is {ratio:,g} times as fast as {fastest[1]}."
        text += " The totals can differ by less, since an AllGather overlaps with the formation."
    return [Statement("gather", text), *labelled("why", explain_two_way_rings(own_s))]


def explain_two_way_rings(compared: Collection[str]) -> list[str]:
    """Say why neither two-way ring takes half the time of the one-way ring, if they are compared.
    docs/topics/algorithms.md has the calculation.
    """
    if RING.name not in compared:
        return []
    reasons = []
    if RING_BIDIR.name in compared:
        reasons.append(
            "NCCL's ring-bidir halves the steps, but each step waits for a size from one "
            "neighbour, then for a size from the other, and then for the blocks. Every step thus "
            "pays a round trip over the slowest link, whereas ring pays the mean latency of all "
            "links. If links within a host are much faster than those between hosts, ring wins."
        )
        reasons.append(
            "Published figures disagree with this model, and with each other. NCCL's release notes "
            "claim a factor of 2 for ring-bidir, and RCCL expects a gain of 5 to 15% from its "
            "variant, which exchanges both sizes at once. Measure both before you choose."
        )
    if RING_BIDIR_HEADERLESS.name in compared:
        reasons.append(
            "Meta's ring-bidir-headerless halves the steps, which is the factor of 2 that its "
            "authors report. It also sends no sizes, which halves the model's time again for small "
            "records. The AllGather alone can be more than 4 times as fast as ring, because these "
            "times are means over ranks that began at different times."
        )
    elif reasons:
        reasons.append(
            "Meta's variant sends no sizes, and its two directions do not wait for each other. To "
            "compare it, add ring-bidir-headerless to --allgather."
        )
    return reasons


def _comparison(result: ProjectResult) -> Table | None:
    """Return a table of the totals, with the more numerous of plans and sizes as its rows."""
    if len(result.plans) == 1:
        return None
    totals = {(plan.name, plan.n): format_duration(plan.total_s) for plan in result.plans}
    names = list(dict.fromkeys(plan.name for plan in result.plans))
    sizes = sorted({plan.n for plan in result.plans})
    rows: Sequence[Sequence[str]] = [
        ["ranks", *(f"{n:,}" for n in sizes)],
        *([name, *(totals[name, n] for n in sizes)] for name in names),
    ]
    if len(sizes) > max(5, len(names)):
        rows = list(zip(*rows, strict=True))
    return Table(rows[0], rows[1:])


def format_saving(advice: Advice, plan: ProjectedPlan) -> str:
    """Return the time that a change saves, with its share of the total."""
    return f"{format_duration(advice.saves_s)} ({advice.saves_s / plan.total_s:.0%})"


def _describe_advice(advice: Advice, plan: ProjectedPlan) -> str:
    is_brief = len(advice.setting) <= _MAX_SETTING_CHARACTERS and "\n" not in advice.setting
    how = f": {advice.setting}" if is_brief else ' (see "What to change"; on a terminal, add -v)'
    return f"To save {format_saving(advice, plan)}, {advice.change}{how}."


def describe_failure(failure: Failure) -> str:
    """Say why or from which size the job fails, and how to avoid that. An estimated size is
    rounded.
    """
    if failure.cause:
        return f"Because {failure.cause}, {failure.what}. {describe_remedy(failure)}"
    size = f"{failure.from_n:,}"
    if not failure.exact:
        size = f"about {float(f'{failure.from_n:.3g}'):,.0f}"
    return f"From {size} ranks on, {failure.what}. {describe_remedy(failure)}"


def describe_remedy(failure: Failure) -> str:
    """Say how to avoid a failure."""
    return failure.remedy or f"To avoid that, raise {failure.setting}."


def _describe_assumptions(result: ProjectResult) -> Statement:
    text = f"On real clusters, the model has missed most published times by {ERROR_ON_CLUSTERS}."
    assumptions = list(result.assumptions)
    if result.spec is not None and result.spec.cluster == DEFAULT_CLUSTER:
        assumptions.append(f"the cluster is {DEFAULT_CLUSTER}")
    if assumptions:
        text = f"The answer assumes: {'; '.join(assumptions)}. {text}"
    return Statement("assumes", text)


def _describe_coverage(result: ProjectResult) -> list[Statement]:
    """Say which phases were carried over from logs, and which are left out."""
    statements = []
    if result.carried:
        timed = [phase for phase in result.carried if phase.measured_s] or result.carried
        names = name_phases(list(dict.fromkeys(phase.name for phase in timed)))
        logged_n = result.carried[0].measured_n
        source = f"logs of {pluralize(logged_n, 'rank')}" if logged_n else "the cluster file"
        text = f"The time includes the {names}, taken from {source}."
        statements.append(Statement("carried", text))
    if result.left_out:
        text = (
            f"The time does not include NCCL's {name_phases(result.left_out)}. Use `emucoll "
            "calibrate --from-logs` to add what a real job has logged."
        )
        statements.append(Statement("left out", text))
    return statements


def name_phases(names: Sequence[str]) -> str:
    """Return `phase a` or `phases a and b`."""
    return f"{'phase' if len(names) == 1 else 'phases'} {join_words(names)}"


def _next_question(result: ProjectResult, plan: ProjectedPlan) -> list[Statement]:
    """Return the command of `ett` for the same job. There is none for a job without groups, because
    the question was then about a library, and not about a training job.
    """
    spec = result.spec
    if spec is None or not spec.groups:
        return []
    if (command := ett_command(replace(spec, plan=(plan.name,), n=(plan.n,)))) is None:
        return []
    question = "To see whether fault tolerance is worth it for this job, run:"
    return [Statement("next", question), Statement("", command, is_command=True)]
