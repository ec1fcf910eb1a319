"""Finds out whether a job may use a changed file that it has not imported.

The kernel reports what any process opens. That is not enough, because a larger job may open more.
So a file also counts as used if the job's code names it, or another file that this code names.
"""

import re
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from itertools import islice
from pathlib import Path, PurePosixPath

from emucoll.harness.runtime.layer.opens import triggered_watches, watch_opens
from emucoll.harness.scaling.check.checkouts.git import list_files

_PROSE = re.compile(r"\.(md|mdx|rst|png|jpe?g|gif|svg)$|(^|/)(README|LICENSE|NOTICE|CODEOWNERS)$")
_TEST = re.compile(r"(^|/)(tests?/|(test_\w+|\w+_test|conftest)\.py$)")
_DEPENDENCIES = re.compile(r"requirements|constraints|environment\.y|pyproject|setup\.|\.lock$")
_PYTHON_MENTION = re.compile(
    r"""(?:^|[:;])[ \t]*(?:from[ \t]+[\w.]+[ \t]+)?import[ \t]+(?:\([^)]*|(?:\\\n|.)*)"""
    r"""|"[^"\n]*"|'[^'\n]*'""",
    re.MULTILINE,
)
"""Matches an import or a string."""
_MAX_WATCHES = 1024
"""An eighth of Linux's lowest default limit for a user. A file without a watch counts as used."""
_MAX_READ_BYTES = 1 << 20
"""A larger file is data, which names no other files."""


def is_prose_or_test(name: str) -> bool:
    """Return whether a path of the repository is of a kind that jobs do not normally use."""
    return bool(_PROSE.search(name) or _TEST.search(name)) and not _DEPENDENCIES.search(name)


def is_ordinary_python(name: str) -> bool:
    """Return whether a file is Python, and does not define the project's dependencies."""
    return name.endswith(".py") and PurePosixPath(name).name != "setup.py"


class UsedFiles:
    """Watches some files of the working tree. Paths are relative to its top."""

    def __init__(
        self, top: Path, names: Collection[str], inotify: int | None, arguments: Collection[str]
    ) -> None:
        """`arguments` are those of the runs and the values of variables, which may name files."""
        self._top, self._inotify = top, inotify
        self._watches: dict[str, int] = {}
        self._triggered: set[int] = set()
        self._words = _words_in(" ".join(arguments))
        self._unread: dict[str, set[str]] = defaultdict(set)
        """The repository's files that have not been searched, by the word that would name them."""
        self._read: set[str] = set()
        for name in list_files(top, "--cached", "--others", "--exclude-standard"):
            if not is_prose_or_test(name):
                self._unread[_word_for(name)].add(name)
        for name in islice(names, _MAX_WATCHES):
            with suppress(OSError):  # it is gone, or the user has too many watches
                if inotify is not None:
                    self._watches[name] = watch_opens(inotify, str(top / name))

    def may_be_used(self, name: str, loaded: Collection[str]) -> bool:
        """Return whether a job that has imported the files `loaded` may use this one."""
        if self._inotify is not None:
            self._triggered |= triggered_watches(self._inotify)
        is_unwatched = name not in self._watches and (self._top / name).exists()
        if name in loaded or is_unwatched or self._watches.get(name) in self._triggered:
            return True
        self._follow_names(loaded)
        path = PurePosixPath(name)
        if _word_for(name) in self._words or f"*{path.suffix}" in self._words:
            return True
        # Code may compute the name of a file in a folder that it knows, or that it is in itself.
        if _PROSE.search(name):
            return False
        is_beside_job = any(PurePosixPath(file).parent in path.parents[:-1] for file in loaded)
        return is_beside_job or not self._words.isdisjoint(path.parts[:-1])

    def _follow_names(self, loaded: Collection[str]) -> None:
        """Collect the words in the loaded files, in the files that these name, and so on."""
        while True:
            named = [self._unread.pop(word) for word in self._words & self._unread.keys()]
            if not (pending := set(loaded).union(*named) - self._read):
                return
            self._read |= pending
            for path in map(self._top.joinpath, pending):
                with suppress(OSError):
                    if path.is_file() and path.stat().st_size <= _MAX_READ_BYTES:
                        text = path.read_text(errors="replace")
                        is_python = path.suffix == ".py"
                        self._words |= _words_in(
                            " ".join(_PYTHON_MENTION.findall(text)) if is_python else text
                        )


def _words_in(text: str) -> set[str]:
    """Return the words, and `*.md` for the ending of a pattern or of a computed name."""
    endings = re.findall(r"""(?:[*}"']|%[sd])(\.\w+)""", text)
    return {*re.findall(r"[\w-]+", text), *(f"*{ending}" for ending in endings)}


def _word_for(name: str) -> str:
    path = PurePosixPath(name)
    words = re.findall(r"[\w-]+", path.parent.name if path.stem == "__init__" else path.name)
    return str(words[0]) if words else name
