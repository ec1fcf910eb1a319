"""Answers in a few sentences whether a change passes its gates, and what to do if it does not."""

from collections import Counter

from emucoll.harness.formatting import pluralize
from emucoll.harness.report.answer import (
    Statement,
    as_sentence,
    labelled,
    render_answer,
    render_statements,
    warning_statements,
)
from emucoll.harness.report.model import Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.scaling.check.report import gates_table, listed_gates
from emucoll.harness.scaling.check.schema import COMPARISON_GATE, CheckResult

_WARNINGS = {"dirty": "The working tree has uncommitted changes, and the check includes them."}


def render_short_check(result: CheckResult, show_passed: bool, has_baseline: bool) -> str:
    """Return the gates that do not pass (or all), and then the answer, for a terminal."""
    if not result.gates:  # --update judges nothing
        return render_statements([Statement("OK", f"emucoll has stored {result.candidate}.")])
    sides = f"The candidate is {result.candidate}"
    # A baseline that was made outside a repository is "the baseline of -".
    sides += (
        "." if result.base is None else f", and the base is {result.base.removesuffix(' of -')}."
    )
    about_sides = [Statement("checked", sides), *warning_statements(result.warnings, _WARNINGS)]
    if result.gates[0].output is not None:  # the error has what the failed build has printed
        return render_answer(result, about_sides)
    gates = listed_gates(result, show_passed)
    notes = (_describe_note(gate.name, gate.note) for gate in gates if gate.note)
    statements = [_describe_verdict(result), *labelled("detail", notes), *about_sides]
    if not result.ok:
        statements.append(Statement("next", _advise(result, has_baseline)))
    answer = render_statements(statements)
    return render_text(_verdicts_first(gates_table(gates))) + "\n" + answer if gates else answer


def _verdicts_first(table: Table) -> Table:
    """Move the verdicts to the front, so that a narrow terminal does not separate them from the
    gates.
    """
    head, *rows = ((row[-1], *row[:-1]) for row in (table.head, *table.cells))
    return Table(head, rows, text_columns=table.text_columns + 1)


def _describe_note(gate_name: str, note: str) -> str:
    """Return a gate's note as sentences. Of a line that it blames, only the place is kept."""
    amounts, names_line, place = note.partition(", most at ")
    if not names_line:
        return as_sentence(f"for {gate_name}: {note}")
    if growth := amounts.rpartition("; ")[0]:
        return f"For {gate_name}: {growth}. The largest increase is at {place}"
    return f"For {gate_name}, the largest increase is at {place}"


def _describe_verdict(result: CheckResult) -> Statement:
    counts, total = Counter(gate.verdict for gate in result.gates), len(result.gates)
    gates = pluralize(total, "gate")
    if counts["fail"]:
        text = f"The change fails {counts['fail']:,} of {gates}."
        if counts["inconclusive"]:
            text += f" Another {counts['inconclusive']:,} could not be decided."
    elif _has_compared_nothing(result):
        text = "Nothing could be compared with the base."
    elif counts["inconclusive"]:
        text = (
            f"No gate failed, but the measurements were too noisy to decide "
            f"{counts['inconclusive']:,} of {gates}."
        )
    else:
        text = f"The change passes {'its only gate' if total == 1 else f'all {gates}'}."
    if result.left_out:
        skipped = pluralize(result.left_out, "comparison")
        text += f" emucoll skipped {skipped} for which the base has no value."
    if result.ok:
        return Statement("PASSED", text)
    return Statement("FAILED" if counts["fail"] else "UNCLEAR", text, is_failure=True)


def _has_compared_nothing(result: CheckResult) -> bool:
    return any(gate.name == COMPARISON_GATE for gate in result.gates)


def _advise(result: CheckResult, has_baseline: bool) -> str:
    if result.verdict == "fail":
        update = ", and store a new baseline with --update" if has_baseline else ""
        return f"Fix the regression. If it is intended, explain it to your reviewers{update}."
    if _has_compared_nothing(result):
        return (
            "The warnings name what the base lacks. If your change only adds or renames that code, "
            "add --inconclusive pass."
        )
    return (
        "Run the check again on a quieter machine. To count an unclear result as passed or failed, "
        "add --inconclusive pass or --inconclusive fail."
    )
