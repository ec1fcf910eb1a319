"""Says what a search has not tested in a program."""

import ast
import os
import signal
from collections.abc import Iterable, Iterator, Set
from pathlib import Path

from emucoll.harness.formatting import format_duration, name_some, pluralize
from emucoll.harness.resilience.ft.schema import ProgramSearch
from emucoll.harness.resilience.ft.search_spec import STORE_FAULTS
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.statements import Module, first_of
from emucoll.programs.usage import Usage

_MAX_LINES_NAMED = 12


def _except_branches(module: Module) -> Iterator[tuple[ast.stmt, ast.ExceptHandler, ast.stmt]]:
    """Yield each `except` in a function, between the first statements of the two."""
    for statement in module.statements:
        start = None if statement.function is None else first_of(statement.function.body)
        for handler in getattr(statement.node, "handlers", ()):
            if start is not None and (first := first_of(handler.body)) is not None:
                yield start, handler, first


def statements_to_mark(module: Module) -> list[ast.stmt]:
    """Return the statements of a module that `gaps_in_code` has to know about."""
    return [node for start, _, first in _except_branches(module) for node in (start, first)]


def _unreached_branches(entered: Set[tuple[str, int]], program_file: str | None) -> list[str]:
    """Return the `except` branches that never ran. Outside the program's own file, which may be a
    whole checkout, they count only if their function has run.
    """
    lines = []
    for file in sorted({file for file, _ in entered} | {program_file or ""}):
        for start, handler, first in _except_branches(Module(Path(file))):
            counts = file == program_file or (file, start.lineno) in entered
            if counts and (file, first.lineno) not in entered:
                lines.append(f"{file}:{handler.lineno}")
    return lines


def _name_lines(lines: Iterable[str]) -> str:
    parts = (line.rpartition(":") for line in lines)
    places = sorted({(short_path(file), int(number)) for file, _, number in parts})
    names, named_files = [], set()
    for file, number in places:
        names.append(f"{os.path.basename(file) if file in named_files else file}:{number}")
        named_files.add(file)
    return name_some(names, _MAX_LINES_NAMED)


def gaps_in_code(
    usage: Usage, entered: Set[tuple[str, int]], program_file: str | None
) -> Iterator[str]:
    """Yield a sentence for each kind of code that all schedules together have left untested."""
    if branches := _unreached_branches(entered, program_file):
        yield f"No schedule reached the `except` at {_name_lines(branches)}."
    names = {int(number): number.name for number in signal.Signals}
    for number, line in sorted(usage.handlers - usage.handlers_run):
        name = names.get(number, f"signal {number}")
        yield f"The handler of {name} that {short_path(line)} installs never ran."
    if any(number == signal.SIGTERM for number, _ in usage.handlers_run):
        yield "SIGTERM came before calls and sleeps, once for a process, and never to all at once."
    if usage.exit_errors:
        lines = _name_lines(usage.exit_errors)
        yield f"After SIGTERM, the `raise` at {lines} counted as an orderly exit."
    if usage.leaves_threads:
        yield "A rank returned before its threads, which end with the last rank. Join them."
    if usage.moves_from_temporary:
        yield (
            f"The move from the temporary folder at {_name_lines(usage.moves_from_temporary)} was "
            "atomic here. Between two file systems it is a copy, or it fails."
        )
    if usage.exit_handlers:
        yield f"The exit handlers of {_name_lines(usage.exit_handlers)} run only after SIGTERM."
    if usage.sockets:
        yield (
            f"The program uses plain sockets at {_name_lines(usage.sockets)}. A crash closes them, "
            "but no fault strikes between their calls, and their peers never die silently."
        )
    if usage.subprocesses:
        yield (
            f"The program starts subprocesses at {_name_lines(usage.subprocesses)}. No fault "
            "strikes them."
        )
    if usage.changes_files:
        yield (
            "No fault strikes between two reads of files or within native code, and no write "
            "fails. A loss of power, which also loses data that was never synced, was not tested."
        )


def gaps_in_faults(search: ProgramSearch, usage: Usage) -> Iterator[str]:
    """Yield a sentence for each kind of fault or of check that the search has left out."""
    spec = search.spec
    if spec.invariant is None:
        yield "Only exceptions and hangs were looked for. To check more, use --invariant."
    if "crash" in spec.faults and search.pairs:
        yield f"At most {pluralize(spec.allowed_crashes, 'rank')} crashed for good (--max-crashes)."
    if search.store_owner is not None and "store-restart" not in spec.faults:
        yield (
            f"Rank {search.store_owner} hosts the store, so it never crashed. To restart it, add "
            "store-restart to --faults."
        )
    elif search.uses_store and STORE_FAULTS.isdisjoint(spec.faults):
        yield "The store never failed, and no reply was lost. For that, see --faults."
    if search.uses_streams and "dead" not in search.tried_faults:
        yield "No host died silently. That needs `dead` in --faults, and enough --max-crashes."
    elif search.only_server is not None:
        yield (
            f"Rank {search.only_server} is the only server, so its host never died silently. To "
            f"see that, use `emucoll run --inject rank={search.only_server}:dead@TIME`."
        )
    longest_s = max(usage.waits_s, default=0)
    if "pause" in spec.faults and longest_s >= max(*spec.back_s, *search.long_pauses_s, 0):
        yield f"No pause outlasted the program's wait of {format_duration(longest_s)} (--back)."
    if search.timed_out:
        yield (
            f"In {pluralize(search.timed_out, 'schedule')}, a rank gave up with a timeout during a "
            "pause that was made to outlast it. To count that as a violation, use --back."
        )
