"""Answers in a few sentences how long a job takes to start, what to change, and where it breaks."""

from collections.abc import Sequence

from msgspec.structs import replace

from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.answer import (
    Statement,
    as_sentence,
    closing_statements,
    failure_statements,
    join_words,
    render_statements,
)
from emucoll.harness.report.model import Table
from emucoll.harness.results.storage import PROJECTION_FILE
from emucoll.harness.scaling.project.command_lines import ett_command
from emucoll.harness.scaling.project.report import failure_size
from emucoll.harness.scaling.project.schema import Advice, Failure, ProjectedPlan, ProjectResult

_ROUTINE_WARNINGS = ("extrapolated", "assumed", "group-of-one", "fails")
_PLAIN_WARNINGS = {
    "validation-borrowed": "The simulation of this AllGather has not been compared with real runs. "
    "It is assumed to be as accurate as that of bruck. `emucoll validate` makes the comparison."
}
_MAX_ADVICE = 2
_MAX_SETTING_CHARACTERS = 100
"""A longer setting is left to the tables."""


def render_short_project(result: ProjectResult) -> str:
    """Return the answer for a terminal."""
    out = None if result.spec is None else result.spec.out
    statements = [
        *answer(result, with_comparison=True),
        *closing_statements(result, out, PROJECTION_FILE, _ROUTINE_WARNINGS, _PLAIN_WARNINGS),
        *next_question(result),
    ]
    return render_statements(statements)


def answer(result: ProjectResult, with_comparison: bool = False) -> list[Statement]:
    """Return the answer. `with_comparison` adds a small table of several plans or sizes."""
    if not result.plans:
        return failure_statements(result)
    plan = main_plan(result)
    reached = [failure for failure in result.fails if failure.from_n <= plan.n]
    statements = failure_statements(result)
    statements += [_describe_limit(plan, failure) for failure in reached[:1]]
    statements.append(Statement("time", _describe_time(result, plan, fails=bool(reached))))
    if with_comparison and len(result.plans) > 1:
        statements.append(Statement("", "", table=_comparison(result)))
    for index, advice in enumerate(result.advice[:_MAX_ADVICE]):
        statements.append(Statement("" if index else "advice", _describe_advice(advice, plan)))
    if result.fails and not reached:
        statements.append(_describe_limit(plan, result.fails[0]))
    return [*statements, *_describe_coverage(result)]


def main_plan(result: ProjectResult) -> ProjectedPlan:
    """Return the first plan at the largest size, which advice and limits are about."""
    first = result.plans[0].name
    return max((plan for plan in result.plans if plan.name == first), key=lambda plan: plan.n)


def _describe_time(result: ProjectResult, plan: ProjectedPlan, fails: bool) -> str:
    verb = "would otherwise start" if fails else "starts"
    text = f"{plan.name} {verb} {pluralize(plan.n, 'rank')} in {format_duration(plan.total_s)}"
    if plan.low_s is None or plan.high_s is None:
        text += " (projected)"
    else:
        low, high = format_duration(plan.low_s), format_duration(plan.high_s)
        text += f" (projected; 90% interval {low} to {high})"
    outer = (phase for phase in plan.phases if phase.within is None)
    if (longest := max(outer, key=lambda phase: phase.seconds, default=None)) and plan.total_s:
        share = longest.seconds / plan.total_s
        text += f", and spends {share:.0%} of that time in the phase {longest.name}"
    text += "."
    rivals = [other for other in result.plans if other.n == plan.n and other is not plan]
    if rivals and plan.total_s:
        best = min(rivals, key=lambda other: other.total_s)
        which = "" if len(rivals) == 1 else ", the fastest of the others,"
        text += f" {best.name}{which} takes {best.total_s / plan.total_s:.3g} times as long."
    return text


def _comparison(result: ProjectResult) -> Table:
    """Return a table of the totals, with the more numerous of plans and sizes as its rows."""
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


def _describe_advice(advice: Advice, plan: ProjectedPlan) -> str:
    saving = f"{format_duration(advice.saves_s)} ({advice.saves_s / plan.total_s:.0%})"
    is_brief = len(advice.setting) <= _MAX_SETTING_CHARACTERS
    how = f": {advice.setting.rstrip('.')}" if is_brief else " (the full report explains how)"
    return f"To save {saving}, {advice.change}{how}."


def _describe_limit(plan: ProjectedPlan, failure: Failure) -> Statement:
    cause = f"{failure.what.rstrip('.')}. To avoid that, raise {failure.setting}"
    since = f"from {failure_size(failure)} ranks on"
    if failure.from_n > plan.n:
        return Statement("limit", as_sentence(f"{since}, {cause}"))
    text = f"the job is projected to fail at {pluralize(plan.n, 'rank')}: {since}, {cause}"
    return Statement("FAILS", as_sentence(text), is_failure=True)


def _describe_coverage(result: ProjectResult) -> list[Statement]:
    """Say which phases were carried over from logs, and which are left out."""
    statements = []
    if result.carried:
        timed = [phase for phase in result.carried if phase.measured_s] or result.carried
        names = _name_phases(list(dict.fromkeys(phase.name for phase in timed)))
        logged_n = result.carried[0].measured_n
        source = f"logs of {pluralize(logged_n, 'rank')}" if logged_n else "the cluster's file"
        text = f"The time includes the {names}, taken from {source}."
        statements.append(Statement("carried", text))
    if result.left_out:
        text = (
            f"The time does not include NCCL's {_name_phases(result.left_out)}. Use `emucoll "
            "calibrate --from-logs` to add what a real job has logged."
        )
        statements.append(Statement("left out", text))
    return statements


def _name_phases(names: Sequence[str]) -> str:
    return f"{'phase' if len(names) == 1 else 'phases'} {join_words(names)}"


def next_question(result: ProjectResult) -> list[Statement]:
    """Return the command of `ett` for the same job. There is none if the job does not start, or if
    it has no groups: then the question was about a library, not about a training job.
    """
    spec = result.spec
    if spec is None or not result.plans or not spec.groups:
        return []
    plan = main_plan(result)
    command = ett_command(replace(spec, plan=(plan.name,), n=(plan.n,)))
    if command is None or any(failure.from_n <= plan.n for failure in result.fails):
        return []
    question = "To see whether fault tolerance is worth it for this job, run:"
    return [Statement("next", question), Statement("", command, is_command=True)]
