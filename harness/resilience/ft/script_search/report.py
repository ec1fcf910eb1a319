"""The report of a search of a script."""

import stat

from emucoll.harness.formatting import as_sentence, join_words, pluralize
from emucoll.harness.report.model import Block, Line, Report, Table
from emucoll.harness.resilience.ft.schema import Crash, FuzzResult, Violation
from emucoll.harness.resilience.ft.script_search.states import NATIVE_CODE, Contents, State
from emucoll.harness.resilience.ft.search_report import search_report
from emucoll.harness.runtime.layer.names import shorten
from emucoll.harness.runtime.layer.view import REMOVED, moved_from

_MAX_FILES_SHOWN = 24
_DONE = {
    "open": "opened",
    "half-write": "written half of",
    "write": "written",
    "rename": "renamed something to",
    "remove": "removed",
    "mkdir": "made the folder",
    "link": "made the link",
}


def describe_crash(state: State, contents: Contents) -> Crash:
    """Return when a crash leaves a state, and its files from the oldest to the newest."""
    files = {}
    for path in sorted(contents, key=lambda path: state.tree[path].mtime_ns):
        node = state.tree[path]
        if stat.S_ISREG(node.mode):
            files[shorten(path)] = pluralize(node.size, "byte")
        elif node.content == REMOVED:
            files[shorten(path)] = "removed"
        elif (old_name := moved_from(node.content)) is not None:
            files[shorten(path)] = f"was {shorten(old_name)}"
        elif stat.S_ISLNK(node.mode):
            files[shorten(path)] = f"a link to {node.content}"
        elif not any(other.startswith(f"{path}/") for other in state.tree):
            files[shorten(path)] = "an empty folder"
    action = f"rank {state.cause.rank} had {_DONE[state.operation]}"
    if state.cause is NATIVE_CODE:
        action = "native code had changed"
    return Crash(
        steps=state.steps,
        what=f"{action} {shorten(state.path)}",
        after=state.cause.place,
        before=None if state.following is None else state.following.place,
        files=files,
    )


def build_script_report(result: FuzzResult) -> Report:
    """Return the report, with an example of each kind of violation."""
    search = result.script_search
    assert search is not None
    coverage = (
        f"In {pluralize(search.steps, 'step')}, the files passed through "
        f"{pluralize(search.states, 'state')}. emucoll tried a crash at {result.schedules:,} of "
        f"them, which took {pluralize(search.restarts, 'restart')}."
    )
    if search.compared:
        coverage += f" It compared the {join_words(search.compared)} with the first run."
    return search_report(result, search.spec.script, search.spec.nranks, coverage, _example)


def _example(violation: Violation) -> list[Block]:
    crash, error = violation.crash, violation.error
    assert crash is not None and error is not None
    when = (
        f"The job was killed after {pluralize(crash.steps, 'step')}, when {crash.what}. That is "
        f"between {crash.after} and {crash.before or 'the end of the script'}."
    )
    rows = list(crash.files.items())[-_MAX_FILES_SHOWN:]
    outcome = as_sentence(error.what)
    if not outcome.startswith("The restart"):
        outcome = f"The restart failed. {outcome}"
    same = f"A crash at {pluralize(violation.schedules or 1, 'state')} ends in this way."
    return [
        [when, outcome, *map(Line, (error.evidence or "").splitlines())],
        Table(("the newest files that were left", "state"), rows, text_columns=2),
        [f"{same} This command repeats this one:", Line("", " ", violation.command)],
    ]
