"""Formats the result of `emucoll check` as text, as Markdown for a pull request, as JUnit XML and
as GitHub annotations.
"""

import re
from collections import Counter
from collections.abc import Sequence
from xml.etree import ElementTree

from emucoll.harness.formatting import (
    format_or_dash,
    format_quantity,
    one_line,
    printable,
    printable_lines,
)
from emucoll.harness.report.common import warning_notes
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.report.markdown import escape_markdown, render_summary
from emucoll.harness.report.model import Notes, Table
from emucoll.harness.report.terminal import render_text
from emucoll.harness.scaling.check.schema import COMPARISON_GATE, CheckResult, GateResult


def render_check(result: CheckResult, show_passed: bool = False) -> str:
    """Return the whole result as text for stdout. Gates that pass are only counted, unless
    `show_passed` is set.
    """
    against = "" if result.base is None else f" against {printable(result.base)}"
    return render_text(
        printable(result.candidate or "-") + against,
        *_gate_details(result, show_passed),
        f"PASSED: {summarize_verdicts(result)}" if result.gates and result.ok else None,
        failure_lines(result),
    )


def render_check_markdown(result: CheckResult) -> str:
    """Return the result as Markdown for a pull request."""
    if result.error is not None and not result.gates:
        headline = f"❔ **not checked**: {escape_markdown(result.error.what)}"
        return render_summary(headline) + _code_block(result.error.evidence)
    mark = {"pass": "✅", "fail": "❌"}.get(result.verdict or "", "❔")
    summary = render_summary(
        f"{mark} **{result.verdict}**: {summarize_verdicts(result)}", *_gate_details(result)
    )
    return summary + "".join(_code_block(gate.output) for gate in result.gates)


def _code_block(text: str | None) -> str:
    """Return a text as a block of Markdown that shows it literally; "" for None."""
    if text is None:
        return ""
    # Only a fence that is at least as long as the opening one ends the block.
    fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", text))])
    return f"\n{fence}\n{printable_lines(text)}\n{fence}\n"


def _gate_details(result: CheckResult, show_passed: bool = False) -> list[Table | Notes | None]:
    """Return a table of the gates that do not pass (or of all), their notes, and the warnings."""
    gates = listed_gates(result, show_passed)
    notes = Notes([(gate.name, gate.note) for gate in gates if gate.note])
    return [gates_table(gates).unless_empty(), notes, warning_notes(result)]


def listed_gates(result: CheckResult, show_passed: bool) -> list[GateResult]:
    """Return the gates that do not pass, or all of them."""
    return [gate for gate in result.gates if show_passed or gate.verdict != "pass"]


def gates_table(gates: Sequence[GateResult]) -> Table:
    """Return a row for each gate, with both sides' values and the verdict."""
    head = ("gate", "what", "ranks", "base", "candidate", "allowed", "ratio", "verdict")
    rows = []
    for gate in gates:
        values = (_format_value(gate, value) for value in (gate.base, gate.candidate, gate.bound))
        ratio = format_or_dash(gate.ratio, ".4g")
        has_confidence_interval = None not in (gate.ratio, gate.low, gate.high)
        if has_confidence_interval and gate.low != gate.high:
            ratio += f" ({gate.low:.3g}-{gate.high:.3g})"
        # `gate.of` names the runs that the gate was applied to.
        rows.append((gate.metric, gate.of, gate.nranks, *values, ratio, gate.verdict))
    # The first two columns hold words, and are aligned to the left.
    return Table(head, rows, text_columns=2)


def _format_value(gate: GateResult, value: float | str | None) -> str:
    """Format a number in the gate's unit. Text, such as a bound on growth, stays as it is."""
    if isinstance(value, str):
        return value
    return format_quantity(value, gate.unit, digits=5, exact=True)


def render_junit(result: CheckResult) -> bytes:
    """Return the result as JUnit XML, with a test case for each gate. Inconclusive gates are
    skipped test cases. If nothing could be checked, there is a single test case with an error.
    """
    error = None if result.gates else result.error  # why nothing could be checked
    verdicts = Counter(gate.verdict for gate in result.gates)
    suite = ElementTree.Element(
        "testsuite",
        name=printable(f"emucoll check {result.spec.file if result.spec else ''}".strip()),
        tests=str(len(result.gates)) if error is None else "1",
        failures=str(verdicts["fail"]),
        skipped=str(verdicts["inconclusive"]),
        errors="0" if error is None else "1",
    )
    if result.seconds is not None:
        suite.set("time", f"{result.seconds:.3f}")
    for gate, name in zip(result.gates, _unique_names(result.gates), strict=True):
        classname = f"emucoll.{gate.kind}"
        case = ElementTree.SubElement(suite, "testcase", classname=classname, name=name)
        if gate.verdict != "pass":
            tag = "failure" if gate.verdict == "fail" else "skipped"
            _add_message(case, tag, describe_gate(gate), gate.output)
    if error is not None:
        case = ElementTree.SubElement(suite, "testcase", classname="emucoll", name="the check runs")
        _add_message(case, "error", one_line(error.what), error.evidence)
    ElementTree.indent(suite)
    document: bytes = ElementTree.tostring(suite, encoding="utf-8", xml_declaration=True)
    return document + b"\n"


def _add_message(case: ElementTree.Element, tag: str, message: str, details: str | None) -> None:
    """Add a JUnit element `tag` (failure, skipped or error) with this message to a test case."""
    # Jenkins shows the attribute `message`, and GitLab shows the element's text.
    text = message if details is None else f"{message}\n{printable_lines(details)}"
    ElementTree.SubElement(case, tag, message=message).text = text


def _unique_names(gates: Sequence[GateResult]) -> list[str]:
    """Return a name for each gate's test case that is unique within the gate's kind, because CI
    servers treat equal names as a single test.

    Duplicates are numbered in the order of their bounds, so that each keeps its name whatever the
    verdicts are.
    """
    names = [one_line(gate.name) for gate in gates]
    taken: set[tuple[str, str]] = set()
    for index in sorted(range(len(gates)), key=lambda index: _bound_key(gates[index])):
        kind, base_name, number = gates[index].kind, names[index], 1
        while (kind, names[index]) in taken:
            number += 1
            names[index] = f"{base_name} ({number})"
        taken.add((kind, names[index]))
    return names


def _bound_key(gate: GateResult) -> tuple[float, str]:
    """Return a key that sorts gates by their bound, whether that is a number, a text or None."""
    return (0.0, str(gate.bound)) if isinstance(gate.bound, str | None) else (gate.bound, "")


def render_annotations(result: CheckResult) -> str:
    """Return GitHub workflow commands: an error for each failed gate, and a warning for each
    inconclusive one.
    """
    lines = []
    for gate in result.gates:
        if gate.verdict != "pass":
            level = "error" if gate.verdict == "fail" else "warning"
            message = describe_gate(gate).replace("%", "%25")  # workflow commands escape with %
            lines.append(f"::{level} title=emucoll check::{message}\n")
    return "".join(lines)


def describe_gate(gate: GateResult) -> str:
    """Return a gate's result as a sentence, such as `ranks.messages of tcpstore ring, 64 ranks: 192
    → 256, …`.
    """
    size = "" if gate.nranks is None else f", {gate.nranks} ranks"
    base = "" if gate.base is None else f"{_format_value(gate, gate.base)} → "
    candidate = _format_value(gate, gate.candidate)
    bound = "" if gate.bound is None else f", allowed {_format_value(gate, gate.bound)}"
    note = f" ({gate.note})" if gate.note else ""
    return one_line(f"{gate.name}{size}: {base}{candidate}{bound}: {gate.verdict}{note}")


def summarize_verdicts(result: CheckResult) -> str:
    """Return how many gates have each verdict, and how many could not be judged without a base,
    such as `of 9 gates 1 fail, 8 pass`.
    """
    words = {"fail": "fail", "inconclusive": "are left open by noise", "pass": "pass"}
    if any(gate.name == COMPARISON_GATE for gate in result.gates):
        words["inconclusive"] = "are left open"
    counts = Counter[str](gate.verdict for gate in result.gates)
    parts = (f"{counts[verdict]} {words[verdict]}" for verdict in words if counts[verdict])
    left_out = f"; {result.left_out} more left out, for want of a base" if result.left_out else ""
    return f"of {len(result.gates)} gates {', '.join(parts)}{left_out}"
