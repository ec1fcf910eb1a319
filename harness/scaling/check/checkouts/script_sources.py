"""Makes each side of a check run its own script, and sees that both run the same part of it.

The modules that a script imports need nothing more: its ranks inherit the import hook.
"""

import filecmp
import linecache
import os
from collections.abc import Collection, Sequence
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.checkouts.import_hook import Rules, is_inside
from emucoll.harness.spec.script import parse_until, script_file


def locate_script(script: str, rules: Rules) -> str:
    """Return the value of `--script` for any checkout: a file of the repository by its path from
    the working folder, so that each checkout runs its own, and any other file by its absolute path.
    """
    if (file := script_file(script)) is None:
        return script
    # A link within the repository is kept, because each revision has its own target.
    for path in (str(file.parent.resolve() / file.name), str(file.resolve())):
        if is_inside(path, [rules.working_tree]) and not is_inside(path, rules.shared):
            relative = os.path.relpath(path)
            return relative if relative.endswith(".py") else os.path.join(os.curdir, relative)
    return os.path.abspath(file)


def with_located_script(arguments: Sequence[str], rules: Rules) -> list[str]:
    """Return the arguments of a command with `locate_script` applied to `--script`."""
    return [
        locate_script(word, rules) if flag == "--script" else word
        for flag, word in zip(("", *arguments), arguments, strict=False)
    ]


def check_same_stop(base: RunResult, candidate: RunResult, folders: Sequence[Path]) -> None:
    """Raise UsageError if `--until` has stopped the two sides at different code. One of them would
    then do more work, although nothing has got worse. `folders` are those in which they ran.
    """
    until = None if candidate.spec is None else candidate.spec.until
    if until is None or not (base.ok and candidate.ok):
        return
    in_base, in_candidate = map(_stops, (base, candidate), folders, strict=True)
    if bool(in_base) != bool(in_candidate):
        problem = f"only the {'base' if in_base else 'candidate'} reaches it"
    elif parse_until(until).line is not None and in_base != in_candidate:
        problem = "the base has other code at that line"
    else:
        return
    raise UsageError(
        f"the two sides cannot be compared with --until {until}, because {problem}\n"
        "Name a function that both revisions call."
    )


def _stops(result: RunResult, folder: Path) -> set[str]:
    """Return the text of the lines at which ranks have stopped."""
    assert result.script is not None, "only a script has --until"
    places = (rank.stopped_at.rpartition(":") for rank in result.script.ranks if rank.stopped_at)
    linecache.checkcache()  # Python code may make several checks, with edits between them
    return {linecache.getline(str(folder / file), int(line)).strip() for file, _, line in places}


def have_same_files(tops: Sequence[Path], files: Collection[str]) -> bool:
    """Return whether these files exist in two checkouts, and have the same content in both."""
    base, candidate = tops
    _, different, missing = filecmp.cmpfiles(base, candidate, files, shallow=False)
    return not different and not missing
