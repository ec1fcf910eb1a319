"""The parts of a report that the searches of programs and of scripts share."""

from collections.abc import Callable

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import as_sentence, format_duration, pluralize
from emucoll.harness.report.model import Block, Report, Section, Statement, labelled
from emucoll.harness.resilience.ft.schema import FuzzResult, Violation


def search_report(
    result: FuzzResult,
    name: str,
    nranks: int,
    coverage: str,
    example: Callable[[Violation], list[Block]],
) -> Report:
    """Return the report on the code `name`, with an example of each kind of violation."""
    count = len(result.violations)
    sections = [
        Section(
            f"violation-{number}",
            f"Violation {number} of {count} (id {violation.id})",
            example(violation),
        )
        for number, violation in enumerate(result.violations, start=1)
    ]
    return Report(
        result=result,
        title=f"{name} under faults: {pluralize(nranks, 'rank')}",
        verdict=[
            _verdict(result, name),
            *labelled("accepted", list(map(_name_violation, result.accepted))),
            *labelled("compared", _comparison(result)),
            Statement("covered", coverage),
            *labelled("limits", result.not_checked),
        ],
        setup=f"The search took {format_duration(result.seconds or 0.0)}.",
        sections=sections,
        explains_error=True,
    )


def _name_violation(violation: Violation) -> str:
    return f"{violation.id}: {as_sentence(violation.what)}"


def _verdict(result: FuzzResult, name: str) -> Statement:
    schedules = pluralize(result.schedules or 0, "schedule")
    if result.error is None and result.accepted:
        return Statement("OK", f"{name} had only accepted violations in {schedules} of faults.")
    if result.error is None:
        return Statement("OK", f"{name} survived all {schedules} of faults.")
    if result.error.code == ErrorCode.INTERRUPTED:
        text = f"The search was interrupted after {schedules}, of which {result.violated} failed."
        return Statement("STOPPED", text, is_failure=True)
    if not result.violations:
        return Statement("UNCLEAR", as_sentence(result.error.what), is_failure=True)
    ways = "one way" if len(result.violations) == 1 else f"{len(result.violations)} ways"
    text = f"{result.error.what}, in {ways}. Each command above replays one of them."
    return Statement("FAILED", text, is_failure=True)


def _comparison(result: FuzzResult) -> list[str]:
    texts = [f"No longer found is {_name_violation(old)}" for old in result.no_longer_found]
    for violation in (*result.violations, *result.accepted):
        if violation.earlier_schedules == 0:
            texts.append(f"New is {_name_violation(violation)}")
        elif violation.earlier_schedules is not None:
            now = pluralize(violation.schedules or 0, "schedule")
            texts.append(f"{violation.id} fails {now}, and failed {violation.earlier_schedules:,}.")
    return texts
