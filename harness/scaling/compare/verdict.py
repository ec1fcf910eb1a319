"""Words the verdict of a comparison: what is wrong in the logs, and which side is better."""

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import asdict

from emucoll.harness.diagnosis.diagnose.report import finding_statements
from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult
from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.report.model import Statement
from emucoll.harness.scaling.compare.schema import CompareResult, Row

SIGNIFICANT_VERDICTS = ("worse", "better")
"""The verdicts by which the two sides differ."""
_MAX_PROBLEMS = 5


def verdict_statements(result: CompareResult) -> list[Statement]:
    """Return the verdict. It is empty if nothing could be compared or read."""
    changes = [_count_changes(result.rows), *_name_sides(result)] if result.rows else []
    return _log_statements(result) + changes


def is_one_sided(row: Row) -> bool:
    """Return whether only one side has this metric."""
    return row.base is None or row.candidate is None


def _log_statements(result: CompareResult) -> list[Statement]:
    """Return the finding of `diagnose` and each problem of the initializations with the advice on
    it, or the summary if there is no problem.
    """
    statements, given_advice = [], None
    if result.diagnosis is not None and result.diagnosis.outcome != "healthy":
        diagnosis = DiagnoseResult(ok=True, summary=result.summary, **asdict(result.diagnosis))
        # Comment lines keep to the width here, so the quoted lines of the logs are wrapped, too.
        statements = [found._replace(has_path=False) for found in finding_statements(diagnosis)]
        given_advice = diagnosis.next
    elif result.summary is not None and not result.troubles:
        return [Statement("summary" if result.diagnosis is None else "HEALTHY", result.summary)]
    for problem in result.troubles[:_MAX_PROBLEMS]:
        statements.append(Statement("problem", problem.what))
        if problem.next != given_advice:
            statements.append(Statement("next", problem.next))
    if (omitted := len(result.troubles) - _MAX_PROBLEMS) > 0:
        statements.append(Statement("more", f"--json lists {pluralize(omitted, 'more problem')}."))
    return statements


def _name_sides(result: CompareResult) -> list[Statement]:
    """Name the two results, since a terminal and Markdown do not show the report's setup."""
    names = [name for operand in result.operands for name in operand.names]
    if len(names) != 2:  # logs may be many files
        return []
    return [Statement("sides", f"The base is {names[0]}, and the candidate is {names[1]}.")]


def _count_changes(rows: Sequence[Row]) -> Statement:
    """Return in how many metrics or phases the candidate is worse, better or the same."""
    counts = Counter("one-sided" if is_one_sided(row) else row.verdict for row in rows)
    changed = [verdict for verdict in SIGNIFICANT_VERDICTS if counts[verdict]]
    total = pluralize(len(rows), "phase" if rows[0].of is None else "metric")
    if changed:
        label = changed[0].upper() if len(changed) == 1 else "MIXED"
        changes = join_words([f"{verdict} in {counts[verdict]:,}" for verdict in changed])
        sentences = [f"The candidate is {changes} of {total}."]
    else:
        label = "SAME" if counts["same"] and not counts["noise"] else "UNCLEAR"
        sentences = [f"The candidate is not clearly better or worse in any of {total}."]
    of_all = f"of the {len(rows):,}"
    if counts["same"]:
        sentences.append(f"It is the same in {counts['same']:,}.")
    if counts["noise"]:
        sentences.append(f"The data is too noisy to judge {counts['noise']:,} {of_all}.")
    if counts["one-sided"]:
        sentences.append(f"Only one side has a value for {counts['one-sided']:,} {of_all}.")
    return Statement(label, " ".join([*sentences, "--json lists them all."]))
