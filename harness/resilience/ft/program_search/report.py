"""The report of a search for faults."""

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import as_sentence, format_duration, join_words, pluralize
from emucoll.harness.report.model import Block, Line, Report, Section, Statement, labelled
from emucoll.harness.report.stacks import stack_lines
from emucoll.harness.resilience.ft.schema import FuzzResult, ProgramSearch, Violation
from emucoll.harness.runtime.failure.recovery import describe_struck
from emucoll.harness.runtime.report.program import last_calls_table

_MAX_CALLS_NAMED = 4
_KIND_NAMES = {
    "crash": "a crash",
    "restart": "a restart",
    "pause": "a pause",
    "store-restart": "a restart of the store",
    "store-pause": "a pause of the store",
}


def build_search_report(result: FuzzResult) -> Report:
    """Return the report, with an example of each kind of violation."""
    search, count = result.search, len(result.violations)
    assert search is not None and result.seconds is not None
    sections = [
        Section(f"violation-{number}", f"Violation {number} of {count}", _example(violation))
        for number, violation in enumerate(result.violations, start=1)
    ]
    covered = Statement("covered", _describe_coverage(search))
    return Report(
        result=result,
        title=f"{search.spec.program} under faults: {pluralize(search.spec.nranks, 'rank')}",
        verdict=[*_verdict(result, search), covered, *labelled("limits", _limits(search))],
        setup=f"The search took {format_duration(result.seconds)}.",
        sections=sections,
        explains_error=True,
    )


def _example(violation: Violation) -> list[Block]:
    error, recovery = violation.error, violation.recovery
    assert error is not None and recovery is not None
    lines = (error.evidence or "").splitlines()
    if error.stacks is not None and error.traceback:  # a timeout, so the others matter as well
        lines += stack_lines(error.stacks)
    same = f"{pluralize(violation.schedules or 1, 'schedule')} failed in this way."
    if error.code == ErrorCode.DEADLINE:
        lines.append("If the job only takes this long to recover, raise --deadline.")
    if len(violation.calls) > 1:
        more = ["other lines"] if len(violation.calls) > _MAX_CALLS_NAMED else []
        calls = join_words([*violation.calls[:_MAX_CALLS_NAMED], *more], "or")
        same += f" One fault is enough, before {calls}."
    return [
        [as_sentence(violation.what), describe_struck(recovery.faults), *map(Line, lines)],
        "These are the last calls of each rank, with the times at which they ended.",
        last_calls_table(recovery.last_calls),
        # The command gets no leading `#`, so that it can be copied into a shell.
        [f"{same} This command replays the shortest:", Line("", " ", violation.command)],
    ]


def _verdict(result: FuzzResult, search: ProgramSearch) -> list[Statement]:
    if result.error is None:
        schedules = pluralize(result.schedules or 0, "schedule")
        return [Statement("OK", f"{search.spec.program} survived all {schedules} of faults.")]
    if not result.violations:
        return [Statement("UNDECIDED", as_sentence(result.error.what), is_failure=True)]
    ways = "one way" if len(result.violations) == 1 else f"{len(result.violations)} ways"
    text = f"{result.error.what}, in {ways}. Each command above replays one of them."
    return [Statement("FAILED", text, is_failure=True)]


def _describe_coverage(search: ProgramSearch) -> str:
    spec = search.spec
    kinds = join_words([_KIND_NAMES[kind] for kind in spec.faults])
    text = (
        f"emucoll tried {kinds} at {search.covered_points:,} of {pluralize(search.points, 'point')}"
        f", and then {pluralize(search.pairs, 'pair')} and {pluralize(search.triples, 'triple')} "
        "of faults. A point is a call that is no idle poll, or a rank's return."
    )
    if set(spec.faults) != {"crash"}:
        lengths = join_words([format_duration(seconds) for seconds in spec.back_s], "or")
        text += f" A process came back after {lengths}."
    return text


def _limits(search: ProgramSearch) -> list[str]:
    spec, limits = search.spec, []
    if spec.invariant is None:
        limits.append("Only exceptions and hangs were looked for. To check more, use --invariant.")
    if "crash" in spec.faults and search.pairs:
        most = pluralize(spec.allowed_crashes, "rank")
        limits.append(f"At most {most} crashed for good (--max-crashes).")
    if search.store_owner is not None and "store-restart" not in spec.faults:
        limits.append(
            f"Rank {search.store_owner} hosts the store, so it never crashed. To restart it, add "
            "store-restart to --faults."
        )
    return limits
