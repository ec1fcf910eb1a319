"""Renders a check's result as text, as Markdown for a pull request, as JUnit XML and as GitHub
annotations.

This module shows what the result holds and calculates nothing.
"""

import itertools
from collections.abc import Sequence
from functools import partial
from xml.etree import ElementTree

from emucoll.harness.formatting import format_quantity, printable
from emucoll.harness.report import markdown
from emucoll.harness.report.failure import failure_lines
from emucoll.harness.runtime.report import align, join_blocks, wrap_comment
from emucoll.harness.scaling.check.schema import CheckResult, GateResult

_HEADINGS = ("gate", "what", "ranks", "base", "candidate", "allowed", "ratio", "verdict")
"""The headings of the table of gates."""


def render_check(result: CheckResult, everything: bool = False) -> str:
    """Return the whole result as text for stdout, ending with a newline. Gates that pass are only
    counted, unless `everything` is set.
    """
    shown = [gate for gate in result.gates if everything or gate.verdict != "pass"]
    against = "" if result.base is None else f" against {printable(result.base)}"
    blocks = [
        wrap_comment(f"{printable(result.candidate or '-')}{against}"),
        align([_HEADINGS, *map(_cells, shown)], left=2) if shown else [],
        [line for gate in shown if gate.note for line in wrap_comment(f"{gate.name}: {gate.note}")],
        [
            line
            for each in result.warnings
            for line in wrap_comment(f"WARNING {each.code}: {each.text}")
        ],
        wrap_comment(f"PASSED: {summary(result)}") if result.gates and result.ok else [],
        failure_lines(result),
    ]
    return join_blocks(blocks)


def render_check_markdown(result: CheckResult) -> str:
    """Return the result as Markdown for a pull request."""
    if result.error is not None and not result.gates:
        return f"❔ **not checked**: {markdown.escape_markdown(result.error.what)}\n"
    shown = [gate for gate in result.gates if gate.verdict != "pass"]
    mark = {"pass": "✅", "fail": "❌"}.get(result.verdict or "", "❔")
    lines = [f"{mark} **{result.verdict!s}**: {summary(result)}", ""]
    if shown:
        lines += [*markdown.table(_HEADINGS, list(map(_cells, shown))), ""]
    lines += [markdown.item(gate.name, gate.note) for gate in shown if gate.note]
    lines += [markdown.item(each.code, each.text) for each in result.warnings]
    return "\n".join(lines).rstrip() + "\n"


def render_junit(result: CheckResult) -> bytes:
    """Return the result as JUnit XML, with a test case for each gate. Inconclusive gates are
    skipped test cases. If nothing could be checked, there is a single test case with an error.

    The message is both in the attribute `message`, which Jenkins shows, and in the element's text,
    which GitLab shows. Every test case has a unique class and name, since CI servers treat equal
    ones as a single test.
    """
    broken = result.error is not None and not result.gates
    suite = ElementTree.Element(
        "testsuite",
        name=printable(f"emucoll check {result.spec.file if result.spec else ''}".strip()),
        tests=str(len(result.gates) + broken),
        failures=str(sum(gate.verdict == "fail" for gate in result.gates)),
        skipped=str(sum(gate.verdict == "inconclusive" for gate in result.gates)),
        errors=str(int(broken)),
    )
    if result.seconds is not None:
        suite.set("time", f"{result.seconds:.3f}")
    for gate, name in zip(result.gates, _unique_names(result.gates), strict=True):
        case = ElementTree.SubElement(
            suite, "testcase", classname=f"emucoll.{gate.kind}", name=name
        )
        if gate.verdict != "pass":
            _add_message(
                case, "failure" if gate.verdict == "fail" else "skipped", describe_gate(gate)
            )
    if broken:
        assert result.error is not None
        case = ElementTree.SubElement(suite, "testcase", classname="emucoll", name="the check runs")
        _add_message(case, "error", _one_line(result.error.what))
    ElementTree.indent(suite)
    document: bytes = ElementTree.tostring(suite, encoding="utf-8", xml_declaration=True)
    return document + b"\n"


def _add_message(case: ElementTree.Element, tag: str, text: str) -> None:
    """Add an element `tag` with a message to a test case."""
    ElementTree.SubElement(case, tag, message=text).text = text


def _unique_names(gates: Sequence[GateResult]) -> list[str]:
    """Return a unique name for each gate's test case. Gates of the same kind on the same metric are
    numbered in the order of their bounds, so that each keeps its name whatever the verdicts are.
    """
    names = [_one_line(gate.name) for gate in gates]
    used: set[tuple[str, str]] = set()
    for index in sorted(range(len(gates)), key=lambda index: _bound_key(gates[index])):
        name = names[index]
        for number in itertools.count(2):
            if (gates[index].kind, names[index]) not in used:
                break
            names[index] = f"{name} ({number})"
        used.add((gates[index].kind, names[index]))
    return names


def _bound_key(gate: GateResult) -> tuple[float, str]:
    """Return the key that sorts gates by their bound."""
    return (0.0, str(gate.bound)) if isinstance(gate.bound, str | None) else (gate.bound, "")


def render_annotations(result: CheckResult) -> str:
    """Return GitHub workflow commands: an error for each failed gate, and a warning for each
    inconclusive one.
    """
    lines = []
    for gate in result.gates:
        if gate.verdict != "pass":
            level = "error" if gate.verdict == "fail" else "warning"
            lines.append(
                f"::{level} title=emucoll check::{describe_gate(gate).replace('%', '%25')}\n"
            )
    return "".join(lines)


def describe_gate(gate: GateResult) -> str:
    """Return a gate's result as a sentence, such as `ranks.messages of tcpstore ring, 64 ranks: 192
    → 256, …`.
    """
    _, _, ranks, base, candidate, allowed, _, verdict = _cells(gate)
    sizes = "" if gate.nranks is None else f", {ranks} ranks"
    change = candidate if gate.base is None else f"{base} → {candidate}"
    bound = "" if gate.bound is None else f", allowed {allowed}"
    note = f" ({gate.note})" if gate.note else ""
    return _one_line(f"{gate.name}{sizes}: {change}{bound}: {verdict}{note}")


def summary(result: CheckResult) -> str:
    """Return how many gates have each verdict, as a sentence."""
    words = {"fail": "fail", "inconclusive": "are left open by noise", "pass": "pass"}
    counts = [(sum(gate.verdict == each for gate in result.gates), each) for each in words]
    verdicts = ", ".join(f"{count} {words[each]}" for count, each in counts if count)
    left_out = f"; {result.left_out} more left out, for want of a base" if result.left_out else ""
    return f"of {len(result.gates)} gates {verdicts}{left_out}"


def _cells(gate: GateResult) -> tuple[str, ...]:
    """Return a gate's row of the table, in the order of the headings."""
    interval = ""
    if gate.low is not None and gate.high is not None and gate.low != gate.high:
        interval = f" ({gate.low:.3g}-{gate.high:.3g})"
    quantity = partial(format_quantity, unit=gate.unit, digits=5, exact=True)
    return (
        gate.metric,
        gate.of,
        "-" if gate.nranks is None else str(gate.nranks),
        quantity(gate.base),
        quantity(gate.candidate),
        gate.bound if isinstance(gate.bound, str) else quantity(gate.bound),
        "-" if gate.ratio is None else f"{gate.ratio:.4g}{interval}",
        gate.verdict,
    )


def _one_line(text: str) -> str:
    """Return the text in a single line, without control characters."""
    return printable(" ".join(text.split()))
