"""Records a rank's steps and files for `ft fuzz --script`. This must not call the functions of
`os`, which lead back into the layer.
"""

import contextlib
import ctypes
import hashlib
import posix
import stat
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from itertools import takewhile
from traceback import walk_stack
from typing import Any

import msgspec
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from emucoll.harness.runtime.layer.observed import ObservedLayer
from emucoll.harness.runtime.layer.overlay import is_incidental
from emucoll.harness.runtime.layer.view import REMOVED, Entry, is_whiteout, opacity_of, visible_path
from emucoll.harness.runtime.script.lines import describe_caller, name_place
from emucoll.harness.runtime.script.messages import LayerSpec, Sleep, Trust
from emucoll.harness.runtime.script.rank.frames import NotEmulated, current_stack, transparent
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.save_log import EVENTS_FILE, MAX_BYTES, Event, Node, SaveLogSpec
from emucoll.source_files import is_users_file

_HEAD_START_S = 5.0
"""How long another rank waits for rank 0 at most, which may be spinning until a file appears."""
_SMALL_BYTES = 1 << 16
"""A file of this size can be rewritten within one tick of the clock that stamps it."""
_TESTS = frozenset(("exists", "lexists", "isfile", "isdir", "islink", "is_file", "is_dir"))


class RecordingLayer(ObservedLayer):
    """The layer of a run of a search."""

    def __init__(self, layer: LayerSpec, log: SaveLogSpec) -> None:
        super().__init__(self._announce_change, layer.folder, layer.below, layer.direct)
        self._log = log
        self.hashes: dict[str, str] = {}
        self._copies: dict[tuple[int, int, int], str] = {}
        self._copied_bytes = 0
        self._optimizers: dict[int, Any] = {}
        self._read: set[str] = set()
        self._changes: dict[int, dict[str, Any]] = {}
        """The change that each thread is about to make."""

    def _write(self, kind: Any, **fields: Any) -> None:
        rank = getattr(LINK, "rank", 0)  # the fork server has none while it imports
        event = Event(kind=kind, rank=rank, **fields)
        with FileIO(f"{self._log.folder}/{EVENTS_FILE}", "a") as file:
            file.write(msgspec.json.encode(event) + b"\n")

    def record(self, kind: str, **fields: Any) -> None:
        """Record an event together with the present files."""
        if not self._log.copies_files:
            self._write(kind, **fields)
            return
        caller = _describe_caller()
        with super().locked():
            self._write_with_files(kind, caller | fields)

    def _write_with_files(self, kind: str, fields: dict[str, Any]) -> None:
        self._write(kind, tree=dict(self._walk(self.tree)), **fields)

    @contextmanager
    def _announce_change(self, operation: str, *paths: str) -> Iterator[None]:
        thread = threading.get_ident()
        if self._log.copies_files:
            _let_rank_0_go_first()
            self._changes[thread] = _describe_caller() | {"operation": operation, "path": paths[-1]}
        try:
            yield
        finally:
            self._changes.pop(thread, None)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Also record an announced change. That needs the same lock as the change itself, or
        another rank's event could come between them and hide the state that it leaves.
        """
        change = self._changes.pop(threading.get_ident(), None)
        with super().locked():
            if change is not None:
                self._write_with_files("before", change)
            yield
            if change is not None:
                self._write_with_files("after", change)

    def _walk(self, folder: str) -> Iterator[tuple[str, Node]]:
        for name in sorted(posix.listdir(folder)):
            location = f"{folder}/{name}"
            if is_incidental(self, visible_path(location)):
                continue
            with suppress(FileNotFoundError):  # native code has just renamed it
                status = posix.lstat(location)
                mode, content, size = status.st_mode, "", 0
                if is_whiteout(status):
                    mode, content = stat.S_IFLNK, REMOVED
                elif stat.S_ISDIR(status.st_mode):
                    content = opacity_of(location)
                elif stat.S_ISLNK(status.st_mode):
                    content = posix.readlink(location)
                elif stat.S_ISREG(status.st_mode):
                    content, size = self._copy(location, status), status.st_size
                node = Node(mode, content, size, status.st_mtime_ns, status.st_ino)
                yield visible_path(location), node
                if stat.S_ISDIR(status.st_mode):
                    yield from self._walk(location)

    def _copy(self, location: str, status: posix.stat_result) -> str:
        """Keep the present content of a file, and return the name of that copy."""
        version = status.st_ino, status.st_size, status.st_mtime_ns
        if status.st_size > _SMALL_BYTES and version in self._copies:
            return self._copies[version]
        if self._copied_bytes + status.st_size > MAX_BYTES:
            self._write("too-large", path=visible_path(location))
            raise NotEmulated("The script saves too much for a search.")
        with FileIO(location) as file:
            content = file.readall()
        name = self._copies[version] = hashlib.sha256(content).hexdigest()
        with suppress(FileExistsError), FileIO(f"{self._log.folder}/{name}", "x") as copy:
            self._copied_bytes += len(content)
            rest = memoryview(content)
            while rest:
                rest = rest[copy.write(rest) :]
        return name

    def require(self, path: str, follows: bool = True) -> Entry:
        """Also note the files of the crashed job whose content or size a restart looks at."""
        entry = super().require(path, follows)
        if self._is_unread(entry) and not _only_tests_existence():
            self._note_read(entry)
        return entry

    def open(self, path: str, flags: int, mode: int = 0o777, is_replaced: bool = False) -> int:
        """Also note the files whose content a restart takes over."""
        if not flags & posix.O_TRUNC and self._is_unread(entry := self.now.find(path)):
            self._note_read(entry, "append" if flags & posix.O_WRONLY else "read")
        return super().open(path, flags, mode, is_replaced)

    def _is_unread(self, entry: Entry) -> bool:
        is_left = not self._log.copies_files and entry.location.startswith(self.before.trees[0])
        return is_left and stat.S_ISREG(entry.mode) and entry.location not in self._read

    def _note_read(self, entry: Entry, operation: str = "read") -> None:
        if operation == "read":
            self._read.add(entry.location)
        self._write("read", operation=operation, path=visible_path(entry.location))

    def watch_optimizers(self) -> None:
        """Keep in `hashes` the state that all optimizers have when one is about to step."""
        add_group = torch.optim.Optimizer.add_param_group

        @transparent
        def note_and_add_group(optimizer: Any, param_group: Any) -> None:
            self._optimizers[id(optimizer)] = optimizer
            add_group(optimizer, param_group)

        torch.optim.Optimizer.add_param_group = note_and_add_group
        register_optimizer_step_pre_hook(self._hash_state)

    def _hash_state(self, *_arguments: object) -> None:
        self.hashes = {}
        for number, optimizer in enumerate(self._optimizers.values(), start=1):
            groups = optimizer.param_groups
            weights = [weight for group in groups for weight in group["params"]]
            states = [optimizer.state.get(weight, {}) for weight in weights]
            values = [state[key] for state in states for key in sorted(state, key=str)]
            which = "" if number == 1 else f" (optimizer {number})"
            self.hashes |= {
                f"weights{which}": _hash(weights),
                f"optimizer state{which}": _hash(values),
                f"learning rate{which}": _hash(group.get("lr") for group in groups),
            }


def _describe_caller() -> dict[str, Any]:
    # A pool's thread may have no line of the script, and would be named by our own `with`.
    stack = tuple(frame for frame in current_stack() if frame.file != contextlib.__file__)
    line = describe_caller(stack)
    return {"location": line["location"], "place": name_place(line)}


def _let_rank_0_go_first() -> None:
    """Rank 0 usually declares a checkpoint complete. Its head start shows if it does not wait for
    the other ranks, and makes the order of the changes repeatable.
    """
    if LINK.is_rank and LINK.rank > 0 and threading.current_thread() is threading.main_thread():
        sleep = Sleep(
            stack=current_stack(),
            trust=Trust.EXACT,
            seconds=_HEAD_START_S,
            is_polling=False,
            has_helpers=False,
        )
        LINK.ask(sleep)


def _only_tests_existence() -> bool:
    codes = (frame.f_code for frame, _ in walk_stack(sys._getframe()))
    below_script = takewhile(lambda code: not is_users_file(code.co_filename), codes)
    return any(code.co_name in _TESTS for code in below_script)


def _hash(values: Iterable[Any]) -> str:
    """Hash numbers and tensors. Their memory is read directly, so the emulation sees no read."""
    digest = hashlib.sha256()
    base = torch._C.TensorBase
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        for value in values:
            local = getattr(value, "_local_tensor", value)
            if isinstance(local, int | float):
                digest.update(repr(local).encode())
            elif isinstance(local, base):
                with suppress(RuntimeError):  # a sparse or wrapped tensor has no plain memory
                    dense = base.contiguous(base.detach(local))
                    if base.untyped_storage(dense).nbytes() and base.data_ptr(dense):
                        memory = (ctypes.c_char * dense.nbytes).from_address(base.data_ptr(dense))
                        digest.update(memory)
    return digest.hexdigest()[:16]
