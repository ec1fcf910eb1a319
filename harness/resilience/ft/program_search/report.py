"""The report of a search for faults."""

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import as_sentence, format_duration, join_words, pluralize
from emucoll.harness.report.model import Block, Line, Report
from emucoll.harness.report.stacks import stack_lines
from emucoll.harness.resilience.ft.schema import FuzzResult, ProgramSearch, Violation
from emucoll.harness.resilience.ft.search_report import search_report
from emucoll.harness.runtime.failure.recovery import describe_struck
from emucoll.harness.runtime.report.program import last_calls_table

_MAX_CALLS_NAMED = 4
_KIND_NAMES = {
    "crash": "a crash",
    "restart": "a restart",
    "pause": "a pause",
    "term": "SIGTERM",
    "dead": "a dead host",
    "lost-reply": "a lost reply",
    "store-restart": "a restart of the store",
    "store-pause": "a pause of the store",
}


def build_search_report(result: FuzzResult) -> Report:
    """Return the report, with an example of each kind of violation."""
    search = result.search
    assert search is not None
    spec = search.spec
    return search_report(result, spec.program, spec.nranks, _describe_coverage(search), _example)


def _example(violation: Violation) -> list[Block]:
    error, recovery = violation.error, violation.recovery
    assert error is not None and recovery is not None
    lines = (error.evidence or "").splitlines()
    lines += filter(None, [recovery.store_ended])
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


def _describe_coverage(search: ProgramSearch) -> str:
    spec = search.spec
    kinds = join_words([_KIND_NAMES[kind] for kind in search.tried_faults or spec.faults])
    text = (
        f"emucoll tried {kinds} at {search.covered_points:,} of {pluralize(search.points, 'point')}"
        f", and then {pluralize(search.pairs, 'pair')} and {pluralize(search.triples, 'triple')} "
        "of faults. A point is a call that is no idle poll, a change to a file, or a rank's return."
    )
    if set(spec.faults) != {"crash"}:
        lengths = join_words([format_duration(seconds) for seconds in spec.back_s], "or")
        text += f" A process came back after {lengths}."
    if search.long_pauses_s:
        lengths = join_words(list(map(format_duration, search.long_pauses_s)))
        text += f" Because of the program's own waits, pauses also lasted {lengths}."
    return text
