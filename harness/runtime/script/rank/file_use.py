"""Counts what the script does with files, by its line and by where the files would be."""

import io
import os
import sys
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal

from emucoll.harness.runtime.script.listing import NUMBER, is_checkpoint_file, without_numbers
from emucoll.harness.runtime.script.messages import FileUse, NewFile, Stack, Writing
from emucoll.harness.runtime.script.rank.foreign_checkpoints import protect_file
from emucoll.harness.runtime.script.rank.frames import STACKS
from emucoll.harness.runtime.script.rank.later_files import LATER
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.source_files import installed_path

Place = Literal["shared", "local", "system"]
_LOCAL = ("/tmp", "/var/tmp", "/dev/shm", "/run")
_SYSTEM = ("/proc", "/sys", "/dev", "/etc", "/usr", "/lib", "/lib64", "/bin", "/sbin")
_CODE = (".py", ".pyc", ".pyi", ".so")
_METADATA = (".dist-info", ".egg-info")
_IMPORTLIB, _IMPORT_DEPTH = f"{os.sep}importlib", 5
"""A search for an installed package counts as an import, if importlib is among so many callers."""
_MAX_KEPT_BYTES = 4096
"""Enough for a file that names the latest checkpoint."""


class _Files:
    """All paths are absolute."""

    def __init__(self) -> None:
        self.uses: defaultdict[tuple[Stack, bool], FileUse] = defaultdict(FileUse)
        """By stack, and by whether the files are local."""
        self.has_rank_files = False
        """True once a rank has written a file whose name may hold its number."""
        self.latest_shard: FileUse | None = None
        """The counts of the line that has last written a file of a distributed checkpoint."""
        self._occurrences: dict[str, int] = {}
        self._counts: Counter[str] = Counter()
        self._folders: list[tuple[str, Place]] = []

    def start(self) -> None:
        """Decide which folders are the host's own. A user who tries a script here gives it a
        scratch folder, which stands for shared storage even if it is a temporary one.
        """
        words = (word.rpartition("=")[2] for word in LINK.job.arguments)
        named = [os.getcwd(), *(os.path.abspath(word) for word in words if os.sep in word)]
        # argparse looks for its translations in Python's own share/locale.
        python = (sys.base_prefix + "/lib", sys.base_prefix + "/share/locale")
        folders: dict[str, Place] = {
            **dict.fromkeys((*_SYSTEM, *python), "system"),
            **dict.fromkeys((*_LOCAL, os.environ.get("TMPDIR") or "/tmp"), "local"),
        }
        folders |= {folder: "shared" for folder in named if folders.get(folder) != "system"}
        by_length = sorted(folders.items(), key=lambda item: -len(item[0]))
        self._folders = [(folder.rstrip(os.sep) + os.sep, place) for folder, place in by_length]

    def _place(self, path: str) -> Place:
        if path.endswith(_CODE) or any(part in path for part in _METADATA) or installed_path(path):
            return "system"  # these are reported with the imports
        path += os.sep
        return next((place for top, place in self._folders if path.startswith(top)), "shared")

    def use_of(self, path: str) -> FileUse:
        """Return the counts of the current line for a file. Those of the system are dropped."""
        place, stack = self._place(path), STACKS.current()
        if place == "system" or any(_IMPORTLIB in frame.file for frame in stack[:_IMPORT_DEPTH]):
            return FileUse()
        return self.uses[stack, place == "local"]

    def note_stat(self, path: str) -> None:
        """Count a `stat`, unless it is part of resolving the path of a package's file."""
        folder = path + os.sep
        if not any((entry + os.sep).startswith(folder) for entry in map(str, sys.path[1:])):
            self.use_of(path).metadata_calls += 1

    def before_writing(self, path: str, is_folder: bool = False) -> NewFile:
        """Protect a path that the script is going to write, and describe it for `note_written`."""
        protect_file(path)
        is_created = LATER.hides(path) or not os.path.exists(path)
        LATER.claim(path)
        occurrence = content = None
        if NUMBER.search(path) and not is_folder:
            if path not in self._occurrences:
                self._occurrences[path] = self._counts[pattern := without_numbers(path)]
                self._counts[pattern] += 1
            occurrence = self._occurrences[path]
        with suppress(OSError):
            if os.path.isfile(path) and os.path.getsize(path) <= _MAX_KEPT_BYTES:
                with open(path, "rb") as file:
                    content = file.read()
        if leftover := LATER.leftover(path):
            content = leftover.former_content
        written = NewFile(path, occurrence, is_created, LATER.passed, content)
        if is_checkpoint_file(path) and not is_folder:
            LINK.send(Writing([written]))
        return written

    def note_written(self, file: NewFile) -> None:
        """Tell the coordinator about a file or a folder, with the next request."""
        if self._place(file.path) == "system":
            return
        LINK.new_files.append(file)
        if file.occurrence is not None and LINK.rank:
            last_parts = os.sep.join(file.path.split(os.sep)[-2:])
            self.has_rank_files |= LINK.rank in map(int, NUMBER.findall(last_parts))

    def note_open(self, path: str, written: NewFile | None = None) -> FileUse:
        """Count that a file has been opened, and return the counts for its bytes."""
        use = self.use_of(path)
        use.opens += 1
        if written is None:
            use.first_read = use.first_read or path
            return use
        self.note_written(written)
        if path.endswith(".distcp"):
            self.latest_shard = use
        if written.is_created:
            use.creates += 1
            use.first_folder = use.first_folder or os.path.dirname(path)
        return use


FILES = _Files()


def count_bytes(file: Any, use: FileUse) -> None:
    """Count what a file object asks the kernel to read and write, below any buffer."""
    raw = getattr(getattr(file, "buffer", file), "raw", file)
    # An attribute that held an unbuffered file would keep it from being closed when it is dropped.
    find: Callable[[], Any] = weakref.ref(raw) if raw is file else lambda: raw

    def counted(name: str) -> Callable[..., Any]:
        method = getattr(io.FileIO, name)

        def call(*arguments: Any) -> Any:
            result = method(find(), *arguments)
            nbytes = len(result) if isinstance(result, bytes) else result or 0
            if name == "write":
                use.written_bytes += nbytes
            else:
                use.read_bytes += nbytes
            return result

        return call

    for name in ("read", "readall", "readinto", "write"):
        setattr(raw, name, counted(name))
