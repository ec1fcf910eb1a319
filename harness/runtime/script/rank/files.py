"""All that a rank knows about files: its layer, the files of the absent ranks, and what the script
has done with files, by its line and by where the files would be.
"""

import io
import math
import os
import sys
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal

import torch.distributed as dist

from emucoll.harness.runtime.layer import interception
from emucoll.harness.runtime.layer.journal import Kind
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.names import NUMBER, is_hidden, without_numbers
from emucoll.harness.runtime.layer.overlay import is_incidental
from emucoll.harness.runtime.layer.places import named_paths
from emucoll.harness.runtime.layer.view import visible_path
from emucoll.harness.runtime.script.last_call import is_last_call
from emucoll.harness.runtime.script.lines import is_users_own, is_worth_naming
from emucoll.harness.runtime.script.messages import (
    FileUse,
    NewFile,
    Reply,
    Request,
    Sleep,
    Stack,
    StoreRequest,
    Trust,
)
from emucoll.harness.runtime.script.rank.absent_files import AbsentFiles
from emucoll.harness.runtime.script.rank.frames import STACKS, current_stack
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.saves import RecordingLayer
from emucoll.source_files import installed_path

Place = Literal["shared", "local", "system"]
_LOCAL = ("/tmp", "/var/tmp", "/dev/shm", "/run")
_SYSTEM = ("/proc", "/sys", "/dev", "/etc", "/usr", "/lib", "/lib64", "/bin", "/sbin")
_CODE = (".py", ".pyc", ".pyi", ".so")
_METADATA = (".dist-info", ".egg-info")
_SHARD = ".distcp"
"""The ending of a rank's file in a distributed checkpoint."""
_IMPORTLIB, _IMPORT_DEPTH = f"{os.sep}importlib", 5
"""A search for an installed package counts as an import, if importlib is among so many callers."""


class RankFiles:
    """The one instance is `FILES`. All paths are absolute."""

    layer: Layer
    saves: RecordingLayer | None = None
    """The same layer, in a run of `ft fuzz`."""
    absent: AbsentFiles

    def __init__(self) -> None:
        self.new_files: list[NewFile] = []
        """The files that have not been reported to the coordinator yet."""
        self.misses = 0
        """How often the script has looked for something in vain, or has listed a folder."""
        self.has_own_misses = False
        """True if the user's own code has done so, and not just a package."""
        self.incomplete_search: str | None = None
        """A folder in which the script has looked for files that absent ranks have not written."""
        self.loaded_absent_bytes = 0
        self.uses: defaultdict[tuple[Stack, bool], FileUse] = defaultdict(FileUse)
        """By stack, and by whether the files are local."""
        self.has_rank_files = False
        """True once the rank has written a file from which those of absent ranks may be fitted."""
        self.latest_shard: FileUse | None = None
        """The counts of the line that has last written a file of a distributed checkpoint."""
        self._occurrences: dict[str, int] = {}
        self._counts: Counter[str] = Counter()
        self._folders: list[tuple[str, Place]] = []
        self._hidden_looks: set[tuple[Stack, str]] = set()

    def install_layer(self) -> None:
        """Give this process, and the ranks that it forks, the layer of the job."""
        spec = LINK.job.layer
        if LINK.job.save_log is not None:
            self.saves = RecordingLayer(spec, LINK.job.save_log)
        self.layer = self.saves or Layer(spec.folder, spec.below, spec.direct)
        self.layer.confine(spec.confinement)
        self.absent = AbsentFiles(self.layer)
        interception.install(self.layer, spec.mark)

    def has_private_files(self) -> bool:
        """Return whether the script may see other files than native code does."""
        if any(os.path.isdir(tree) and os.listdir(tree) for tree in self.layer.before.trees[:-1]):
            return True
        if any(record.kind in ("change", "append") for record in self.layer.journal.records()):
            return True
        # The absent ranks would have written files with native code, too.
        for folder, folders, files in os.walk(self.layer.tree):
            if files:
                return True
            path = visible_path(folder).rstrip("/")
            folders[:] = [f for f in folders if not is_incidental(self.layer, f"{path}/{f}")]
        return False

    def start(self, is_late: bool) -> None:
        """Prepare a new rank. A late one would otherwise resume from the checkpoint that the others
        are just writing, so it sees their changes only once it has passed the same collectives.
        """
        if is_late:
            self.layer.rewind()
        LINK.before_request, LINK.after_reply = self._report_new_files, self._catch_up
        self._find_places()

    def _report_new_files(self, request: Request) -> None:
        request.new_files, self.new_files = self.new_files, []

    def _catch_up(self, request: Request, reply: Reply) -> None:
        self.layer.clock = max(self.layer.clock, reply.answered_at)
        # A sleep or a key of the store may be how the script waits for a file.
        is_wait = isinstance(request, Sleep) or (
            isinstance(request, StoreRequest) and request.is_scripts and request.op != "set"
        )
        self.layer.catch_up(math.inf if is_wait else self.layer.clock)

    def _find_places(self) -> None:
        """Decide which folders are the host's own. A user who tries a script here gives it a
        scratch folder, which stands for shared storage even if it is a temporary one.
        """
        named = [os.getcwd(), *named_paths(LINK.job.arguments)]
        # argparse looks for its translations in Python's own share/locale.
        python = (sys.base_prefix + "/lib", sys.base_prefix + "/share/locale")
        folders: dict[str, Place] = {
            **dict.fromkeys((*_SYSTEM, *python), "system"),
            **dict.fromkeys((*_LOCAL, os.environ.get("TMPDIR") or "/tmp"), "local"),
        }
        folders |= {folder: "shared" for folder in named if folders.get(folder) != "system"}
        by_length = sorted(folders.items(), key=lambda item: -len(item[0]))
        self._folders = [(folder.rstrip(os.sep) + os.sep, place) for folder, place in by_length]

    def place_of(self, path: str) -> Place:
        """Return where a file would be on a cluster."""
        if path.endswith(_CODE) or any(part in path for part in _METADATA) or installed_path(path):
            return "system"  # these are reported with the imports
        path += os.sep
        return next((place for top, place in self._folders if path.startswith(top)), "shared")

    def use_of(self, path: str) -> FileUse:
        """Return the counts of the current line for a file. Those of the system are dropped."""
        place, stack = self.place_of(path), STACKS.current()
        if place == "system" or any(_IMPORTLIB in frame.file for frame in stack[:_IMPORT_DEPTH]):
            return FileUse()
        use = self.uses[stack, place == "local"]
        use.first_path = use.first_path or path
        return use

    def note_stat(self, path: str) -> None:
        """Count a `stat`, unless it is part of resolving the path of a package's file."""
        folder = path + os.sep
        if not any((entry + os.sep).startswith(folder) for entry in map(str, sys.path[1:])):
            self.use_of(path).metadata_calls += 1

    def note_open(self, path: str) -> FileUse:
        """Count that a file has been opened for reading, and return the counts for its bytes."""
        use = self.use_of(path)
        use.opens += 1
        use.first_read = use.first_read or path
        return use

    def note_change(self, path: str) -> FileUse:
        """Count that a file or a folder is changed, and return the counts of the current line."""
        use = self.use_of(path)
        use.changes[path] = use.changes.get(path, 0) + 1
        return use

    def note_write(self, path: str, is_created: bool) -> FileUse:
        """Count that a file has been opened for writing, and return the counts for its bytes."""
        use = self.note_change(path)
        use.opens += 1
        self.note_new_file(path)
        if path.endswith(_SHARD):
            self.latest_shard = use
        if is_created:
            use.creates += 1
            use.first_folder = use.first_folder or os.path.dirname(path)
        return use

    def note_new_file(self, path: str) -> None:
        """Report a file with the next request, if other ranks may have written one like it."""
        if not NUMBER.search(path) or self.place_of(path) == "system":
            return
        if path not in self._occurrences:
            self._occurrences[path] = self._counts[pattern := without_numbers(path)]
            self._counts[pattern] += 1
        self.new_files.append(NewFile(path, self._occurrences[path], self.layer.clock))
        if path.endswith(_SHARD):
            return  # the checkpoint's metadata describes those of all ranks, so they need no rule
        last_parts = os.sep.join(path.split(os.sep)[-2:])
        self.has_rank_files |= LINK.rank > 0 and LINK.rank in map(int, NUMBER.findall(last_parts))

    def note_look(self, kind: Kind, path: str) -> None:
        """Note that the script reads, misses or lists a path, as it does when it resumes."""
        if self.layer.view.earlier:
            # A late rank that looks at the same place again may be waiting without sleeping.
            if (look := (STACKS.current(), path)) in self._hidden_looks:
                self.layer.catch_up(self.layer.clock + 1)
            self._hidden_looks.add(look)
        if self.place_of(path) != "system":
            self.layer.note_look(kind, path)

    def needs_more_ranks(self, barrier: Stack) -> bool:
        """Return whether the usual number of real ranks should start before a barrier returns."""
        if self.has_rank_files:
            return True  # even after the script's end, because a later run fits files to theirs
        has_used_files = self.has_own_misses or self.latest_shard is not None
        return has_used_files and not is_last_call(barrier)

    def count_miss(self) -> None:
        """Count a look for a file or for shared memory."""
        self.misses += 1
        if not self.has_own_misses:
            caller = next(filter(is_worth_naming, current_stack()), None)
            self.has_own_misses = caller is not None and is_users_own(caller.file)

    def note_missing(self, path: str) -> None:
        """Note that the script has looked for a file in vain."""
        folder, name = os.path.split(path)
        while not os.access(folder, os.F_OK) and name:
            folder, name = os.path.split(folder)
        self.note_search(folder, without_numbers(name))

    def note_search(self, folder: str, pattern: str | None = None) -> None:
        """What the script finds is incomplete if each rank has made a file, and only a few ran."""
        if self.incomplete_search or LINK.job.uses_gloo or not dist.is_initialized():
            return
        with suppress(OSError, ValueError):
            entry = self.layer.view.find(folder)
            if self.layer.tree not in entry.trees:
                return
            families = self.absent.families(folder)
            listed = {name.partition(os.sep)[0] for f in families for name in f.names.values()}
            new_patterns = Counter(
                without_numbers(name)
                for name in set(os.listdir(self.layer.tree + entry.path)) - listed
                if not is_hidden(name)
                and self.layer.tree in self.layer.view.child(entry, name).trees
            )
            if any(count > 1 and pattern in (None, each) for each, count in new_patterns.items()):
                self.incomplete_search = folder
                LINK.has_read(Trust.GUESSED)


FILES = RankFiles()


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
