"""Builds the report of `emucoll check`: the verdict, and a table of the gates."""

from collections.abc import Sequence

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import format_or_dash, join_words
from emucoll.harness.report.model import Report, Section, Statement, Table, Text
from emucoll.harness.results.schema import RunError
from emucoll.harness.scaling.check.explain.verdict import build_verdict, format_value, is_per_rank
from emucoll.harness.scaling.check.schema import CheckResult, GateResult


def build_report(result: CheckResult, show_passed: bool = False) -> Report:
    """Return the report. Gates that pass are only counted, unless `show_passed` is set."""
    title = "A check" if result.spec is None else f"The check {result.spec.file}"
    if not result.gates and result.error is not None:
        return _report_without_check(result, result.error, title)
    if not result.gates:
        saved = Statement("OK", f"emucoll saved {result.candidate}.", has_path=True)
        setup = "With --update, emucoll makes the runs, but does not evaluate the gates."
        return Report(result=result, title=title, setup=setup, verdict=[saved])
    setup = f"The candidate is {result.candidate}, and the base is {result.base}."
    if result.base is None:
        setup = (
            f"The candidate is {result.candidate}. No revision or baseline was given to compare "
            "it with, so only the gates' fixed limits apply."
        )
    if result.error is not None and result.error.code == ErrorCode.BUILD_FAILED:
        # The writers show the error, which has the output of the build.
        return Report(result=result, title=title, setup=setup, verdict=())
    gates = [gate for gate in result.gates if show_passed or gate.verdict != "pass"]
    heading = "All gates" if show_passed else "Gates that did not pass"
    return Report(
        result=result,
        title=title,
        setup="",  # the verdict names the revisions, so that a comment on a pull request does, too
        verdict=build_verdict(result, gates, setup),
        sections=[Section("gates", heading, [gates_table(gates), _name_amounts_per_rank(gates)])],
        explains_error=True,
    )


def _report_without_check(result: CheckResult, error: RunError, title: str) -> Report:
    """Return why the check could not be made. Reviewers must not take that for a failed gate."""
    verdict = [
        Statement("UNCLEAR", "The change was not checked.", is_failure=True),
        Statement("cause", error.what),
    ]
    evidence = None if error.evidence is None else Text(error.evidence, look="lines")
    sections = [Section("details", "Details", [evidence])]
    return Report(
        result=result, title=title, verdict=verdict, sections=sections, explains_error=True
    )


def _name_amounts_per_rank(gates: Sequence[GateResult]) -> str | None:
    metrics = list(dict.fromkeys(gate.metric for gate in gates if is_per_rank(gate)))
    return f"The table has {join_words(metrics)} per rank." if metrics else None


def gates_table(gates: Sequence[GateResult]) -> Table:
    """Return a row for each gate, with both sides' values and the verdict."""
    head = ("gate", "runs", "ranks", "base", "candidate", "allowed", "ratio", "verdict")
    rows = []
    for gate in gates:
        values = (format_value(gate, value) for value in (gate.base, gate.candidate, gate.bound))
        is_large = gate.ratio is not None and gate.ratio >= 1000  # it needs no exponent
        ratio = format_or_dash(gate.ratio, ".0f" if is_large else ".4g")
        has_confidence_interval = None not in (gate.ratio, gate.low, gate.high)
        if has_confidence_interval and gate.low != gate.high:
            ratio += f" ({gate.low:.3g}-{gate.high:.3g})"
        rows.append((gate.metric, gate.of, gate.nranks, *values, ratio, gate.verdict))
    return Table(head, rows, text_columns=2)
