"""Says whether a change passes its gates, and what to do if it does not. The report, the error in
JSON, JUnit and the annotations all use these sentences.
"""

from collections.abc import Sequence

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import (
    as_sentence,
    format_duration,
    format_quantity,
    join_words,
    one_line,
    pluralize,
)
from emucoll.harness.report.model import Statement, labelled
from emucoll.harness.results.schema import RunError
from emucoll.harness.scaling.check.schema import (
    COMPARISON_GATE,
    EMULATION_GATE,
    INTERRUPTION_GATE,
    CheckResult,
    GateResult,
)
from emucoll.harness.scaling.check.target_runs import FAILURES

_OUTCOMES = {"pass": "passed", "fail": "failed", "inconclusive": "could not be decided"}
_LONG_S = 7200
"""From this time on, a value is given in hours."""


def build_verdict(
    result: CheckResult, listed_gates: Sequence[GateResult], sides: str
) -> list[Statement]:
    """Return the verdict, what is known about the gates that the report lists, and the advice.
    `sides` says what was compared.
    """
    # An inconclusive check is ok if the user lets it pass.
    label = "PASSED" if result.ok else "UNCLEAR"
    if result.verdict == "fail":
        label = "FAILED"
    notes = []
    for gates in group_by_line(listed_gates):
        if len(gates) > 1:
            notes.append(describe_line(gates))
        elif gates[0].note:
            notes.append(f"{gates[0].name}: {gates[0].note}")
    statements = [
        Statement(label, _describe_outcome(result), is_failure=label != "PASSED"),
        *labelled("detail", notes),
    ]
    statements += [Statement("ran", sides), *labelled("limits", result.not_checked)]
    if result.error is not None and result.error.next is not None:
        statements.append(Statement("next", result.error.next))
    return statements


def explain_verdict(result: CheckResult, has_baseline: bool) -> RunError:
    """Return the error of a check that failed or was inconclusive, with what to do next."""
    worst_gate = result.gates[0]  # gates are sorted by their verdict
    if worst_gate.output is not None:
        return RunError(
            code=ErrorCode.BUILD_FAILED,
            what=f"The candidate does not build. {worst_gate.note}",
            evidence=worst_gate.output,
            next="Fix the build. No run was started.",
        )
    if was_interrupted(result):
        code, advice = ErrorCode.INTERRUPTED, "Run the check again. With --max-np, it is quicker."
    elif result.verdict == "fail":
        code = ErrorCode.GATE_FAILED
        update = ", and save a new baseline with --update" if has_baseline else ""
        advice = f"Fix the regression. If it is intended, explain it to your reviewers{update}."
        if result.base is None:
            file = "the check's file" if result.spec is None else result.spec.file
            advice = f"Fix what made the gates fail. If a limit is too strict, raise it in {file}."
    elif _has_met_limit(result):
        code = ErrorCode.UNDECIDED
        advice = (
            "Give a longer --deadline. For a script, you can also use --until or fewer ranks. "
            "`emucoll run` shows the whole error."
        )
    elif _has_compared_nothing(result):
        code = ErrorCode.NOTHING_TO_COMPARE
        advice = (
            "The warnings name what the base lacks. If your change only adds or renames that code, "
            "add --inconclusive pass."
        )
    elif worst_gate.metric == FAILURES:
        code = ErrorCode.UNDECIDED
        advice = (
            "Run the target by itself, with the command above. To accept the projection, add "
            "--inconclusive pass."
        )
    elif worst_gate.kind == "projection":
        code = ErrorCode.TOO_NOISY
        advice = (
            "Run `emucoll profile` on the program with a larger --budget. To count an unclear "
            "result as passed or failed, add --inconclusive pass or --inconclusive fail."
        )
    else:
        code = ErrorCode.TOO_NOISY
        advice = (
            "Run the check again on a quieter machine. To count an unclear result as passed or "
            "failed, add --inconclusive pass or --inconclusive fail."
        )
    return RunError(
        code=code, what=_describe_outcome(result), evidence=describe_gate(worst_gate), next=advice
    )


def _describe_outcome(result: CheckResult) -> str:
    total = len(result.gates)
    gates = pluralize(total, "gate")
    not_noisy = (COMPARISON_GATE, EMULATION_GATE, INTERRUPTION_GATE)
    verdicts = [gate.verdict for gate in result.gates if gate.name not in not_noisy]
    failed, noisy = verdicts.count("fail"), verdicts.count("inconclusive")
    sentences = [f"{failed:,} of {gates} failed."] if failed else []
    if noisy:
        more = "One more" if noisy == 1 else f"{noisy:,} more"
        subject = more if failed else f"No gate failed, but {noisy:,} of {gates}"
        unclear = (gate for gate in result.gates if gate.verdict == "inconclusive")
        if any(gate.kind == "projection" or gate.metric == FAILURES for gate in unclear):
            sentences.append(f"{subject} could not be decided.")
        else:
            sentences.append(f"{subject} {'was' if noisy == 1 else 'were'} too noisy to decide.")
    if _has_met_limit(result):
        sentences.append("emucoll could not finish some runs, so it cannot judge them.")
    if _has_compared_nothing(result):
        sentences.append("Nothing could be compared with the base.")
    if was_interrupted(result):
        sentences.append("The check was interrupted before the gates at the target were judged.")
        if not failed and not noisy:
            sentences.append(f"The {pluralize(total - 1, 'other gate')} passed.")
    if not sentences:
        sentences.append("The only gate passed." if total == 1 else f"All {gates} passed.")
    if result.left_out:
        skipped = pluralize(result.left_out, "comparison")
        sentences.append(f"emucoll skipped {skipped} for which the base has no value.")
    runs = [run for run in (result.target_run, result.base_target_run) if run is not None]
    if len(runs) == 2 and all(run.outcome != "finished" for run in runs):
        if all(run.outcome == "failed" for run in runs):
            sentences.insert(0, f"Both revisions fail with {runs[0].n:,} ranks.")
        elif runs[0].outcome != "failed":
            sentences.insert(0, f"emucoll could not run {runs[0].n:,} ranks for either revision.")
    return " ".join(sentences)


def was_interrupted(result: CheckResult) -> bool:
    """Return whether Ctrl-C has left the check without its gates at the target."""
    return any(gate.name == INTERRUPTION_GATE for gate in result.gates)


def _has_met_limit(result: CheckResult) -> bool:
    return any(gate.name == EMULATION_GATE for gate in result.gates)


def _has_compared_nothing(result: CheckResult) -> bool:
    return any(gate.name == COMPARISON_GATE for gate in result.gates)


def group_by_line(gates: Sequence[GateResult]) -> list[list[GateResult]]:
    """Return the gates that each line of the user's code fails, in the order of their first. A gate
    that blames no line is a group of its own.
    """
    groups: dict[str | int, list[GateResult]] = {}
    for index, gate in enumerate(gates):
        groups.setdefault(gate.location or index, []).append(gate)
    return list(groups.values())


def describe_line(gates: Sequence[GateResult]) -> str:
    """Return one paragraph about a line that fails all these gates.

    Their notes describe the same fault, so only the one that says most is shown. That of a gate at
    the target has the cause and the remedy, and that of a `law` gate has the growth.
    """
    best = max(gates, key=lambda gate: (gate.metric.startswith("target."), gate.kind == "law"))
    metrics = join_words(list(dict.fromkeys(gate.metric for gate in gates)))
    return one_line(f"{best.location} fails {len(gates):,} gates, on {metrics}. {best.note or ''}")


def describe_gate(gate: GateResult) -> str:
    """Return a gate's result as sentences on one line, for readers who do not see the table."""
    outcome = f"The gate '{gate.name}' {_OUTCOMES[gate.verdict]}"
    if gate.nranks is None:  # emucoll's own gates have no size, and their notes say everything
        return one_line(f"{outcome}. {gate.note or ''}")
    limit = "the fastest allowed growth is" if gate.kind == "law" else "the limit is"
    values = {"the base has": gate.base, "the candidate has": gate.candidate, limit: gate.bound}
    clauses = [
        f"{words} {format_value(gate, value)}"
        for words, value in values.items()
        if value is not None
    ]
    ranks = pluralize(gate.nranks, "rank")
    return one_line(f"{outcome} at {ranks}. {as_sentence(join_words(clauses))} {gate.note or ''}")


def format_value(gate: GateResult, value: float | str | None) -> str:
    """Format a number in the gate's unit. Text, such as a bound on growth, stays as it is."""
    if isinstance(value, str):
        return value
    if gate.unit == "s" and value is not None and value >= _LONG_S:
        return format_duration(value)
    return format_quantity(value, gate.unit, digits=5, exact=True)
