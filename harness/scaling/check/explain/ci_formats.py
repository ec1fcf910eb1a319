"""Writes the gates of a check for CI servers: as JUnit XML, and as GitHub annotations."""

import os
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

from emucoll.harness.formatting import one_line, printable, printable_lines
from emucoll.harness.report.terminal import table_lines
from emucoll.harness.scaling.check.explain.report import gates_table
from emucoll.harness.scaling.check.explain.verdict import (
    describe_gate,
    describe_line,
    group_by_line,
)
from emucoll.harness.scaling.check.schema import CheckResult, GateResult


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


def render_annotations(result: CheckResult, top: Path | None = None) -> str:
    """Return GitHub workflow commands: an error for each line or other gate that fails, and a
    warning for each inconclusive gate. With the repository's `top` folder, they name their line.
    """
    commands = []
    for gates in group_by_line([gate for gate in result.gates if gate.verdict != "pass"]):
        level = "error" if gates[0].verdict == "fail" else "warning"
        lines = [describe_gate(gates[0])]
        if len(gates) > 1:
            lines = [describe_line(gates), *table_lines(gates_table(gates), width=None, prefix="")]
        # Workflow commands escape with %, and %0A is a line break.
        message = "%0A".join(line.replace("%", "%25") for line in lines)
        place = "" if top is None else _place_in_diff(gates[0], top)
        commands.append(f"::{level} {place}title=emucoll check::{message}\n")
    return "".join(commands)


def _place_in_diff(gate: GateResult, top: Path) -> str:
    """Return the properties that put an annotation at a line, if possible at a changed one."""
    for location in (gate.changed_line, gate.location, gate.user_location):
        file, _, line = (location or "").rpartition(":")
        path = Path(os.path.abspath(file))
        if line.isdecimal() and path.is_relative_to(top) and os.path.isfile(path):
            name = str(path.relative_to(top))
            escaped = re.sub(r"[%,:\r\n]", lambda match: f"%{ord(match[0]):02X}", name)
            return f"file={printable(escaped)},line={line},"
    return ""
