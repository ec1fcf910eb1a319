"""Says whether a change passes its gates, and what to do if it does not. The report, the error in
JSON, JUnit and the annotations all use these sentences.
"""

from collections.abc import Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple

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
from emucoll.harness.scaling.check.decide.endings import FAILURES, is_broken_run
from emucoll.harness.scaling.check.schema import (
    GATE_BY_RULE,
    RULES,
    UNSEEN_WORK,
    CheckResult,
    GateResult,
)
from emucoll.harness.scaling.estimate.wording import describe_shared

_OUTCOMES = {"pass": "passed", "fail": "failed", "inconclusive": "could not be decided"}
_MOVES_SHOWN = 3
_NOISE_SHARE = 0.25
"""A measured value that has moved by less than this share of its allowed rise is not shown."""
_VISIBLE_SHARE = 0.01
"""The same for any other value."""
_LONG_S = 7200
"""From this time on, a value is given in hours."""


class _Missing(NamedTuple):
    outcome: str
    code: ErrorCode
    advice: str


_MISSING_EVIDENCE = {
    GATE_BY_RULE["interrupted"]: _Missing(
        "The check was interrupted before its largest runs were judged.",
        ErrorCode.INTERRUPTED,
        "Run the check again. A small --max-np makes it quicker.",
    ),
    GATE_BY_RULE["unfinished-run"]: _Missing(
        "emucoll could not finish some runs, so it cannot judge them.",
        ErrorCode.UNDECIDED,
        "`emucoll run` shows the whole error. If a run lacked time, give a longer --deadline. For "
        "a script, you can also use --until. If it lacked memory, use fewer ranks or a larger "
        "machine.",
    ),
    GATE_BY_RULE["nothing-compared"]: _Missing(
        "Nothing could be compared with the base.",
        ErrorCode.NOTHING_TO_COMPARE,
        "The warnings name what the base lacks. To merge new code without a comparison, add "
        "--inconclusive pass. If you have renamed it, commit that by itself, and make it the base.",
    ),
    GATE_BY_RULE["unfinished-target"]: _Missing(
        "The candidate did not finish the target.",
        ErrorCode.UNDECIDED,
        "If the run lacked time, give it a larger --budget. If it lacked memory, use a larger "
        "machine. To accept a pass for a smaller job, use --max-np.",
    ),
    GATE_BY_RULE["less-checked"]: _Missing(
        "emucoll can check less of the candidate than of the base.",
        ErrorCode.UNDECIDED,
        "Test that part in another way. To merge the change without it, add --inconclusive pass.",
    ),
    GATE_BY_RULE["outdated-baseline"]: _Missing(
        "The baseline was made with an earlier model of emucoll's.",
        ErrorCode.UNDECIDED,
        "On your main branch, run the same check with --update, and commit the new baseline.",
    ),
    GATE_BY_RULE["differs-in-processes"]: _Missing(
        "Real processes do not behave as the simulated ranks do.",
        ErrorCode.UNDECIDED,
        "Replace hash() by a stable function such as zlib.crc32, or keep that state in your own "
        "modules. To merge the change all the same, add --inconclusive pass.",
    ),
    GATE_BY_RULE["unreached-code"]: _Missing(
        "Changed code that depends on the size or the rank did not run.",
        ErrorCode.UNDECIDED,
        "Make the runs reach that code, for example with --target or --real-ranks. To merge it "
        "untested, add --inconclusive pass.",
    ),
    GATE_BY_RULE["differs-when-large"]: _Missing(
        "The change has an effect that only large jobs show.",
        ErrorCode.UNDECIDED,
        "Check what the changed lines compute for high ranks. If the difference is intended, add "
        "--inconclusive pass.",
    ),
}
"""What a check says for each of the gates on missing evidence."""


def build_verdict(
    result: CheckResult, listed_gates: Sequence[GateResult], sides: str
) -> list[Statement]:
    """Return the verdict, what is known about the gates that the report lists, and the advice.
    `sides` says what was compared.
    """
    label = _label(result)
    statements = [Statement(label, _describe_outcome(result), is_failure=not result.ok)]
    for gates in group_by_line(listed_gates):
        best = _most_telling(gates)
        details = [
            Statement("detail", describe_line(gates) if len(gates) > 1 else _describe_note(best)),
            Statement("change", _describe_change(best)),
            Statement("repeat", best.command or "", is_command=True),
        ]
        statements += [detail for detail in details if detail.text]
    moves = _largest_moves(result) if result.verdict == "pass" else []
    better = [gate for gate in moves if (gate.candidate or 0.0) < (gate.base or 0.0)]
    others = [gate for gate in moves if gate not in better]
    statements += labelled("better", map(_describe_move, better[:_MOVES_SHOWN]))
    statements += labelled("moved", map(_describe_move, others[:_MOVES_SHOWN]))
    statements += labelled("rule", (f"{rule}: {RULES[rule]}" for rule in _deciding_rules(result)))
    shared = describe_shared(result.target_run.shared if result.target_run else ())
    statements += [
        Statement("ran", " ".join([sides, *shared])),
        *labelled("limits", result.not_checked),
    ]
    if result.error is not None and result.error.next is not None:
        statements.append(Statement("next", result.error.next))
    return statements


def _deciding_rules(result: CheckResult) -> list[str]:
    """Return the rules that have given the verdict. Of a pass, only the less obvious are named."""
    rules = [gate.rule for gate in result.gates if gate.verdict == result.verdict]
    if result.verdict == "pass":
        rules = [rule for rule in rules if rule == "constant-rise"]
        rules.append(None if result.evidence is None else result.evidence.shortcut)
    return [rule for rule in RULES if rule in rules]


def _largest_moves(result: CheckResult) -> list[GateResult]:
    """Return the passed gates whose figures have moved, each at its largest size. The largest size
    comes first, and then the furthest move in units of its allowed rise.
    """
    moves: dict[str, tuple[tuple[int, float], GateResult]] = {}
    for gate in (gate for gate in result.gates if gate.verdict == "pass" and gate.nranks):
        if gate.base is not None and gate.candidate is not None and isinstance(gate.bound, float):
            allowed = abs(gate.bound - gate.base) or gate.base or 1
            key = gate.nranks or 0, abs(gate.candidate - gate.base) / allowed
            is_noisy = gate.kind == "time" or gate.metric.startswith("target.")
            has_moved = key[1] > (_NOISE_SHARE if is_noisy else _VISIBLE_SHARE)
            if has_moved and key > moves.get(gate.metric, ((0, 0.0),))[0]:
                moves[gate.metric] = key, gate
    return [gate for _, gate in sorted(moves.values(), key=itemgetter(0), reverse=True)]


def _describe_move(gate: GateResult) -> str:
    base, candidate = format_value(gate, gate.base), format_value(gate, gate.candidate)
    metric = f"{gate.metric} per rank" if is_per_rank(gate) else gate.metric
    change = "" if not gate.ratio else f" ({gate.ratio - 1:+.1%})"
    if gate.ratio and gate.ratio < 1 / 10:
        change = f" (by a factor of {1 / gate.ratio:,.0f})"
    note = f" {gate.note}" if gate.note and gate.kind == "projection" else ""
    return f"With {gate.nranks:,} ranks, {metric} went from {base} to {candidate}{change}.{note}"


def is_per_rank(gate: GateResult) -> bool:
    """Return whether a gate's values are divided by the number of ranks."""
    return gate.name.startswith(f"{gate.metric} of {gate.of}, per rank")


def summarize(result: CheckResult) -> str:
    """Return the verdict in one line, with the size that was verified."""
    label, largest = _label(result), 0 if result.evidence is None else result.evidence.largest_n
    size = "" if " up to " in label or not largest else f" after {pluralize(largest, 'rank')}"
    return f"{label}{size}" + ("" if result.spec is None else f" ({result.spec.file})")


def _label(result: CheckResult) -> str:
    """Return the heading. A pass that holds only below the target gets no green tick."""
    if result.verdict == "fail":
        return "FAILED"
    if not result.ok:
        return "UNCLEAR"
    if result.verdict == "inconclusive":
        return "PASSED on request"
    evidence, spec = result.evidence, result.spec
    if evidence is None or spec is None or evidence.largest_n >= spec.target:
        return "PASSED"
    if evidence.shortcut == "job-unchanged":
        return "PASSED"
    has_finished = result.target_run is not None and result.target_run.is_finished
    return "PASSED" if has_finished else f"PASSED up to {pluralize(evidence.largest_n, 'rank')}"


def _describe_note(gate: GateResult) -> str:
    """Return what is known about a gate beyond its row in the table."""
    if gate.note is None or gate.nranks is None or gate.metric.startswith(("target.", "allgather")):
        return one_line(gate.note or "")
    return one_line(f"{gate.metric} of {gate.of}: {gate.note}")


def _describe_change(gate: GateResult) -> str:
    if gate.location is None or gate.name == GATE_BY_RULE["unreached-code"]:
        return ""
    is_function = not gate.location.rpartition(":")[2].isdecimal()
    function = f"Look at the function {gate.location}. " if is_function else ""
    if gate.changed_line is None:
        return function.strip()
    return f"{function}The nearest changed line is {gate.changed_line}."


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
        _, code, advice = _MISSING_EVIDENCE[GATE_BY_RULE["interrupted"]]
    elif any(map(is_broken_run, result.gates)):
        code, advice = ErrorCode.GATE_FAILED, "Fix the failure, and run the check again."
    elif result.verdict == "fail":
        code = ErrorCode.GATE_FAILED
        update = ", and save a new baseline with --update" if has_baseline else ""
        advice = f"Fix the regression. If it is intended, explain it to your reviewers{update}."
        if result.base is None:
            file = "the check's file" if result.spec is None else result.spec.file
            advice = f"Fix what made the gates fail. If a limit is too strict, raise it in {file}."
    elif missing := [gate.name for gate in result.gates if gate.name in _MISSING_EVIDENCE]:
        _, code, advice = _MISSING_EVIDENCE[missing[0]]
    elif worst_gate.metric == UNSEEN_WORK:
        _, code, advice = _MISSING_EVIDENCE[GATE_BY_RULE["less-checked"]]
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
    missing = (_MISSING_EVIDENCE.get(gate.name) for gate in result.gates)
    sentences = [*_describe_gates(result), *(gap.outcome for gap in missing if gap)]
    evidence = result.evidence
    if evidence is not None and evidence.largest_n:
        largest = pluralize(evidence.largest_n, "rank")
        ran = f"The candidate ran with up to {largest}."
        if evidence.shortcut == "job-unchanged":
            return f"Nothing that the job runs has changed. The candidate ran once, with {largest}."
        if was_interrupted(result):  # the progress may have shown larger runs
            if result.spec is None or evidence.largest_n < result.spec.target:
                sentences.append(f"The runs that were judged had up to {largest}.")
        elif result.verdict == "inconclusive":
            sentences.append(ran)
        elif _label(result) == "PASSED":
            sentences = [ran, *evidence.verified, *sentences]
        elif result.verdict == "pass":  # the heading has the size
            sentences = [*evidence.verified, *sentences]
        changed = evidence.changed_lines_run + len(evidence.changed_lines_not_run)
        if changed and result.verdict != "fail":
            lines = pluralize(changed, "changed line")
            sentences.append(f"{evidence.changed_lines_run:,} of {lines} of Python ran.")
    if result.left_out:
        skipped = pluralize(result.left_out, "comparison")
        sentences.append(f"emucoll skipped {skipped} for which the base has no value.")
    return " ".join(sentences)


def _describe_gates(result: CheckResult) -> Iterator[str]:
    total = len(result.gates)
    gates = pluralize(total, "gate")
    judged = [gate for gate in result.gates if gate.name not in _MISSING_EVIDENCE]
    failed = sum(gate.verdict == "fail" for gate in judged)
    unclear = [gate for gate in judged if gate.verdict == "inconclusive"]
    broken = next(filter(is_broken_run, judged), None)
    if broken is not None:
        size = "" if broken.nranks is None else f" with {pluralize(broken.nranks, 'rank')}"
        place = "" if broken.location is None else f" at {broken.location}"
        fails = "is projected to fail" if broken.is_projected_failure else "fails"
        yield f"The candidate {fails}{size}{place}."
    if failed > (broken is not None):
        yield f"{failed:,} of {gates} failed."
    if unclear:
        more = "One more" if len(unclear) == 1 else f"{len(unclear):,} more"
        subject = more if failed else f"No gate failed, but {len(unclear):,} of {gates}"
        if any(gate.kind == "projection" or gate.metric == UNSEEN_WORK for gate in unclear):
            yield f"{subject} could not be decided."
        else:
            yield f"{subject} {'was' if len(unclear) == 1 else 'were'} too noisy to decide."
    if len(judged) == total and not failed and not unclear:
        yield "The only gate passed." if total == 1 else f"All {gates} passed."


def was_interrupted(result: CheckResult) -> bool:
    """Return whether Ctrl-C has left the check without its gates at the target."""
    return any(gate.name == GATE_BY_RULE["interrupted"] for gate in result.gates)


def group_by_line(gates: Sequence[GateResult]) -> list[list[GateResult]]:
    """Return the gates that each line of the user's code fails, in the order of their first. A gate
    that blames no line is a group of its own.
    """
    groups: dict[str | int, list[GateResult]] = {}
    for index, gate in enumerate(gates):
        groups.setdefault(gate.location or index, []).append(gate)
    return list(groups.values())


def _most_telling(gates: Sequence[GateResult]) -> GateResult:
    """Return the gate whose note says most about a fault. That of a gate at the target has the
    cause and the remedy, and that of a `law` gate has the growth.
    """
    noted = [gate for gate in gates if gate.note] or gates
    return max(noted, key=lambda gate: (gate.metric.startswith("target."), gate.kind == "law"))


def describe_line(gates: Sequence[GateResult]) -> str:
    """Return one paragraph about a line that fails all these gates."""
    best = _most_telling(gates)
    metrics = join_words(list(dict.fromkeys(gate.metric for gate in gates)))
    # The note on a cost does not say why the job fails.
    subject, explaining = best.location, [*filter(is_broken_run, gates), best]
    if best.metric.startswith("allgather"):
        # The gate on an AllGather's time has no line of its own, and its note adds to the counts'.
        subject, explaining = "The change", list(gates)
    notes = " ".join(dict.fromkeys(gate.note for gate in explaining if gate.note))
    return one_line(f"{subject} fails {len(gates):,} gates, on {metrics}. {notes}")


def describe_gate(gate: GateResult) -> str:
    """Return a gate's result as sentences on one line, for readers who do not see the table."""
    outcome = f"The gate '{gate.name}' {_OUTCOMES[gate.verdict]}"
    repeat = "" if gate.command is None else f"To repeat it, use `{gate.command}`."
    note = f"{gate.note or ''} {_describe_change(gate)} {repeat}"
    if gate.note and (gate.nranks is None or gate.metric == FAILURES):  # the note says everything
        return one_line(note)
    if gate.nranks is None:
        return f"{outcome}."
    limit = "the fastest allowed growth is" if gate.kind == "law" else "the limit is"
    values = {"the base has": gate.base, "the candidate has": gate.candidate, limit: gate.bound}
    clauses = [
        f"{words} {format_value(gate, value)}"
        for words, value in values.items()
        if value is not None
    ]
    ranks = pluralize(gate.nranks, "rank")
    return one_line(f"{outcome} at {ranks}. {as_sentence(join_words(clauses))} {note}")


def format_value(gate: GateResult, value: float | str | None) -> str:
    """Format a number in the gate's unit. Text, such as a bound on growth, stays as it is."""
    if isinstance(value, str):
        return value
    if gate.unit == "s" and value is not None and value >= _LONG_S:
        return format_duration(value)
    return format_quantity(value, gate.unit, digits=5, exact=True)
