"""Gives the ranks of a program a private layer of files, in which each change is a call before
which a fault can strike.

A script has a process of its own, so its layer replaces Python's functions for good. These ranks
share a process with emucoll, so the replacements act only within ranks, and can be undone.
"""

import ast
import atexit
import errno
import fcntl
import gc
import io
import logging
import os
import posix
import secrets
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import Context
from functools import cached_property, partial
from importlib.machinery import SourceFileLoader
from io import FileIO
from pathlib import Path
from traceback import walk_stack
from types import FrameType, ModuleType
from typing import Any

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.results.schema import RunError
from emucoll.harness.results.script import NOT_CONFINED, READ_ONLY
from emucoll.harness.runtime.layer import interception
from emucoll.harness.runtime.layer.layer import Layer, TooLarge
from emucoll.harness.runtime.layer.limits import (
    OVERLAY_ADVICE,
    explain_limit,
    find_full_disk,
    lines_with_limits,
)
from emucoll.harness.runtime.layer.mounts import can_gain_right_to_mount, gain_right_to_mount
from emucoll.harness.runtime.layer.observed import HALF_WRITE, WRITE, ObservedLayer
from emucoll.harness.runtime.layer.overlay import confining_this_thread
from emucoll.harness.runtime.layer.places import direct_paths, mentioned_paths
from emucoll.harness.runtime.layer.view import Confinement, visible_path
from emucoll.harness.runtime.layer.workspace import (
    Workspace,
    discarded_files,
    explaining_errors,
    shorten,
)
from emucoll.harness.runtime.processes.skip_cleanup import abandon, may_abandon
from emucoll.harness.runtime.torch_files import functions_with_paths
from emucoll.harness.spec.options.remarks import remark
from emucoll.loading import find_program
from emucoll.programs.calls import LocalCall, users_line
from emucoll.programs.clocks import pause
from emucoll.programs.green import current_thread, handle_signal
from emucoll.programs.modules import copy_modules_if_imported_by
from emucoll.programs.patching import Patches, Redirect
from emucoll.programs.process import CURRENT, EmulatedProcess, NotEmulated
from emucoll.programs.termination import exit_handlers, keep_exit_handler
from emucoll.programs.usage import calling_line
from emucoll.source_files import is_own_file

_PASSING_ON = (Redirect.__module__, __name__, interception.__name__)
_FIRST_WRITES = 8
"""Of the later writes to an open file, only the 16th, the 32nd and so on are points. A checkpoint
has thousands, between which a crash leaves the same kind of damage.
"""
_MAX_COPY_BYTES = 1 << 26
"""Limits the memory that a copy takes. The kernel, too, may copy less than it was asked to."""
_FICLONE = 0x40049409
"""From linux/fs.h. `fcntl` has it only since Python 3.12."""
_LOCK_POLL_S = 0.1
_real_flock = fcntl.flock
_active: "ProgramFiles | None" = None


def _is_within(package: str) -> bool:
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe()))
    return any(name.partition(".")[0] == package for name in modules)


def _users_caller() -> FrameType | None:
    """Return the frame of the user's own code that has led to this call outside of the ranks, as
    at its first import or in a finalizer. Calls of emucoll and of a library's import have none.
    """
    for frame, _ in walk_stack(sys._getframe()):
        name = str(frame.f_globals.get("__name__"))
        if name.partition(".")[0] in ("emucoll", "importlib") and name not in _PASSING_ON:
            break
        if is_own_file(frame.f_code.co_filename):
            return frame
    return None


@contextmanager
def _point(operation: str, *paths: str) -> Iterator[None]:
    """Enclose a change to a file, before which a fault can strike."""
    process, on_end = CURRENT.get(), None
    if process is None:
        # The first import's changes are discarded, so each process has to make them again.
        copy_modules_if_imported_by(_users_caller())
    else:
        process.shared.usage.changes_files = True
        if operation == "rename" and _is_temporary(paths[0]) and not _is_temporary(paths[1]):
            process.shared.usage.moves_from_temporary.add(calling_line())
    # These two packages hold locks that all ranks share, so a rank must not stop within them.
    if process and current_thread() and not (_is_within("logging") or _is_within("importlib")):
        on_end = process.observe_call(LocalCall(*users_line(), operation), *map(shorten, paths))
        handle_signal(process)
    try:
        yield
    except TooLarge as error:
        raise NotEmulated("this change to a large file", str(error.strerror)) from None
    except OSError as error:
        if on_end is not None:
            on_end(error)
        raise
    if on_end is not None:
        on_end(None)


def _is_temporary(path: str) -> bool:
    return path.startswith(f"{tempfile.gettempdir()}/") and shorten(path) == path


class _Writer:
    """Takes the place of the method `write` of a file, below Python's buffers."""

    def __init__(self, descriptor: int, path: str, owner: EmulatedProcess) -> None:
        self._descriptor, self._path, self._owner = descriptor, path, owner
        self._writes = 0

    def __call__(self, data: Any) -> int:
        content = bytes(memoryview(data))
        if self._owner.is_dead:  # Python has freed a file whose buffer went with its process
            return len(content)
        self._writes += 1
        is_point = self._writes <= _FIRST_WRITES or self._writes.bit_count() == 1
        if not is_point or CURRENT.get() is not self._owner:
            return posix.write(self._descriptor, content)
        middle = len(content) // 2
        with _point(WRITE, self._path):
            written = posix.write(self._descriptor, content[: middle or None])
        if middle:
            # Other writers cannot get between the halves, since only a crash strikes here.
            with _point(HALF_WRITE, self._path):
                written += posix.write(self._descriptor, content[written:])
        return written


class ProgramFiles:
    """The files of one run. A method that gets an `original` function replaces that function."""

    def __init__(self, folder: str, confinement: Confinement) -> None:
        """`folder` is an empty one in a workspace."""
        tempfile.gettempdir()  # its test of the folder must be a real one
        self._folder, self._confinement = folder, confinement
        self._lock_holders: dict[int, EmulatedProcess] = {}
        self._thread = threading.get_ident()
        self._is_shown_to_all = False

    @cached_property
    def _layer(self) -> Layer:
        """Most programs use no files, and making a layer takes as long as one of their runs."""
        # In an empty context no rank is current, so that these calls reach the real files.
        was_shown, self._is_shown_to_all = self._is_shown_to_all, False
        direct = Context().run(direct_paths, self._folder, secrets.token_hex(8))
        layer = ObservedLayer(_point, self._folder, None, direct)
        Context().run(layer.create)
        layer.confine(self._confinement.without_namespace())
        self._is_shown_to_all = was_shown
        return layer

    @cached_property
    def _calls(self) -> interception.Calls:
        return interception.Calls(self._layer)

    @cached_property
    def _functions_of_os(self) -> dict[str, Callable[..., Any]]:
        return interception.functions_of_os(self._calls)

    def confining(self) -> AbstractContextManager[None]:
        """Enclose the user's code. Native code announces no write, so this cannot wait for one."""
        if not self._confinement.has_namespace:
            return nullcontext()
        gain_right_to_mount()
        return confining_this_thread(self._layer, self._confinement)

    def applies_to_caller(self) -> bool:
        """Return whether the running code is to see the layer, and not the real files."""
        if CURRENT.get() is not None:
            return True
        if threading.get_ident() != self._thread:
            return False
        return self._is_shown_to_all or _users_caller() is not None

    @contextmanager
    def shown_outside_of_ranks(self) -> Iterator[None]:
        """Let all code, such as an invariant, see the files that the ranks have left."""
        self._is_shown_to_all = True
        try:
            yield
        finally:
            self._is_shown_to_all = False

    def call_os(self, original: Any, /, *arguments: Any, **keywords: Any) -> Any:
        """Call a function of `os` that takes a path."""
        return self._functions_of_os[original.__name__](*arguments, **keywords)

    def open(self, original: Any, /, file: Any, *arguments: Any, **keywords: Any) -> Any:
        """Open a file object."""
        # The program's own opener calls `os.open`. As a positional argument, it is the last.
        if len(arguments) < 7 and keywords.get("opener") is None:
            keywords["opener"] = partial(self._functions_of_os["open"], mode=0o666)
        opened = original(file, *arguments, **keywords)
        writer = self._writer_for(opened.fileno()) if opened.writable() else None
        if writer is not None and (process := CURRENT.get()) is not None:
            buffer = getattr(opened, "buffer", opened)
            getattr(buffer, "raw", buffer).write = writer
            exit_handlers(process).insert(0, partial(_flush, weakref.ref(opened)))
        return opened

    def _path_of(self, descriptor: int) -> str | None:
        """Return the path of an open file, if that is in the layer."""
        with suppress(OSError):
            location = posix.readlink(f"/proc/self/fd/{descriptor}")
            if location.startswith(self._layer.tree):
                return visible_path(location)
            # The command's own output may go to a real file at such a path.
            is_mounted = self._layer.now.is_mounted(location)
            if is_mounted and os.path.samestat(posix.fstat(descriptor), posix.stat(location)):
                return location
        return None

    def _writer_for(self, descriptor: int) -> _Writer | None:
        path, process = self._path_of(descriptor), CURRENT.get()
        if path is None or process is None or _is_within("logging"):  # all ranks share a handler
            return None
        return _Writer(descriptor, path, process)

    def write(self, original: Any, descriptor: int, data: Any, /) -> Any:
        """Write to a descriptor."""
        writer = self._writer_for(descriptor)
        return original(descriptor, data) if writer is None else writer(data)

    def send_file(
        self, original: Any, /, out_fd: int, in_fd: int, offset: int | None, count: int
    ) -> Any:
        """Copy with an ordinary write, because no fault could strike within the kernel's copy."""
        writer = self._writer_for(out_fd)
        if writer is None:
            return original(out_fd, in_fd, offset, count)
        content = _read_for_copy(in_fd, count, offset)
        return writer(content) if content else 0

    def copy_range(
        self,
        original: Any,
        /,
        src: int,
        dst: int,
        count: int,
        offset_src: int | None = None,
        offset_dst: int | None = None,
    ) -> Any:
        """Do `os.copy_file_range` in the same way as `send_file`."""
        writer = self._writer_for(dst)
        if writer is None:
            return original(src, dst, count, offset_src, offset_dst)
        content = _read_for_copy(src, count, offset_src)
        if not content:
            return 0
        if offset_dst is None:
            return writer(content)
        position = posix.lseek(dst, 0, os.SEEK_CUR)
        posix.lseek(dst, offset_dst, os.SEEK_SET)
        written = writer(content)
        posix.lseek(dst, position, os.SEEK_SET)
        return written

    def control(self, original: Any, file: Any, request: int, /, *arguments: Any) -> Any:
        """Refuse to clone a file, as many file systems do. The caller then has to copy it."""
        if request == _FICLONE and self._path_of(file if isinstance(file, int) else file.fileno()):
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        return original(file, request, *arguments)

    def lock(self, original: Any, file: Any, operation: int, /, *part: int) -> None:
        """Lock a file while other ranks go on. Only `flock` excludes ranks that share a process."""
        process = CURRENT.get()
        if process is None or any(part):
            original(file, operation, *part)
            return
        descriptor = file if isinstance(file, int) else file.fileno()
        while True:
            try:
                _real_flock(descriptor, operation | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if operation & fcntl.LOCK_NB:
                    raise
            pause(process, _LOCK_POLL_S)
        self._lock_holders[descriptor] = process

    def release_locks(self) -> None:
        """Unlock the files of dead processes, as the kernel does."""
        for descriptor, process in list(self._lock_holders.items()):
            if process.is_dead:
                del self._lock_holders[descriptor]
                with suppress(OSError):  # the process had closed it
                    _real_flock(descriptor, fcntl.LOCK_UN)

    def register_at_exit(self, _original: Any, function: Any, /, *rest: Any, **options: Any) -> Any:
        """Keep an exit handler for its rank. At emucoll's exit, it would change the real files."""
        process = CURRENT.get()
        if process is None:
            copy_modules_if_imported_by(_users_caller())
        else:
            keep_exit_handler(process, partial(function, *rest, **options))
        return function

    def start_process(self, original: Any, /, *arguments: Any, **keywords: Any) -> None:
        """Start a subprocess."""
        self._calls.start_process(original, *arguments, **keywords)

    def run_shell(self, _original: Any, /, command: Any) -> int:
        """Run a command of `os.system`."""
        if (process := CURRENT.get()) is not None:
            process.shared.usage.subprocesses.add(calling_line())
        return self._calls.system(command)

    def open_database(self, original: Any, /, *arguments: Any, **keywords: Any) -> Any:
        """Connect to SQLite."""
        return self._calls.open_database(original, *arguments, **keywords)

    def save_tensors(self, original: Any, /, obj: Any, f: Any, *rest: Any, **options: Any) -> None:
        """Do `torch.save`. Its C++ would bypass the layer, and a rank cannot stop within that."""
        content = io.BytesIO()
        original(obj, content, *rest, **options)
        if hasattr(f, "write"):
            f.write(content.getbuffer())
            f.flush()
            return
        with open(f, "wb") as file:
            file.write(content.getbuffer())

    def write_natively(self, original: Any, /, data: Any, filename: Any, **options: Any) -> None:
        """Let safetensors write a file. Only since 0.8 does it replace the file in one step."""
        library = sys.modules["safetensors"]
        if tuple(map(int, library.__version__.split(".")[:2])) < (0, 8):
            content = bytes(library.serialize(data, **options))
            with open(filename, "wb") as file:
                file.write(content)
            return
        location = self._layer.locate_for_writing(os.fsdecode(filename), is_replaced=True)
        original(data, location, **options)

    def read_natively(self, original: Any, /, filename: Any, *rest: Any, **options: Any) -> Any:
        """Let native code read a file."""
        return original(self._layer.locate(os.fsdecode(filename)), *rest, **options)

    def map_natively(
        self, original: Any, /, filename: Any, shared: Any = False, *rest: Any, **options: Any
    ) -> Any:
        """Let PyTorch map a file, which it can change if the mapping is shared."""
        if shared:
            posix.close(self._layer.open(os.fsdecode(filename), os.O_RDWR | os.O_CREAT, 0o600))
        return self.read_natively(original, filename, shared, *rest, **options)

    def locate(self, _original: Any, path: str) -> str:
        """Return where native code can read a file."""
        with suppress(FileNotFoundError):  # the library has its own words for that
            return self._layer.locate(path)
        return path

    def locate_for_writing(self, _original: Any, path: str) -> str:
        """Return where native code has to write a file."""
        return self._layer.locate_for_writing(path)


def _read_for_copy(descriptor: int, count: int, offset: int | None) -> bytes:
    count = min(count, _MAX_COPY_BYTES)
    if offset is None:
        return posix.read(descriptor, count)
    return posix.pread(descriptor, count, offset)


def _flush(reference: "weakref.ref[Any]") -> None:
    file = reference()
    if file is not None and not file.closed:
        file.flush()


class _FileCall(Redirect):
    """Calls a method of the active `ProgramFiles`, if the running code is to see them."""

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        if _active is None or not _active.applies_to_caller():
            return self.__wrapped__(*arguments, **keywords)
        return self._emulated(_active, self.__wrapped__, *arguments, **keywords)


_LIBRARIES: dict[str, dict[str, Callable[..., Any]]] = {
    "sqlite3": {"connect": ProgramFiles.open_database},
    "torch.serialization": {"save": ProgramFiles.save_tensors},
    "torch": {},  # see `_patch_torch`
    "safetensors": {
        "serialize_file": ProgramFiles.write_natively,
        "safe_open": ProgramFiles.read_natively,
    },
}
"""The functions that reach files without Python's, by module."""


def _patch_torch(patches: Patches) -> None:
    torch = sys.modules["torch"]
    for_reading = _FileCall(os.fspath, ProgramFiles.locate)
    for_writing = _FileCall(os.fspath, ProgramFiles.locate_for_writing)
    for owner, name, function in functions_with_paths(torch, for_reading, for_writing):
        patches.set(owner, name, function)
    for owner in (torch, torch.UntypedStorage):
        patches.set(owner, "from_file", _FileCall(owner.from_file, ProgramFiles.map_natively))


def patch_files() -> Patches:
    """Lead the functions for files to the active `ProgramFiles`, until the result is closed."""
    patches = Patches(keepers=sys.stdlib_module_names)
    methods: dict[Any, Callable[..., Any]] = {
        **{getattr(posix, name): ProgramFiles.call_os for name in interception.NAMES_IN_OS},
        **dict.fromkeys((io.open, FileIO), ProgramFiles.open),
        **dict.fromkeys((fcntl.flock, fcntl.lockf), ProgramFiles.lock),
        os.write: ProgramFiles.write,
        os.sendfile: ProgramFiles.send_file,
        fcntl.ioctl: ProgramFiles.control,
        os.system: ProgramFiles.run_shell,
        atexit.register: ProgramFiles.register_at_exit,
    }
    del methods[posix.chdir]  # ranks may not call it at all
    if hasattr(os, "copy_file_range"):  # a Python that was built for an old C library lacks it
        methods[os.copy_file_range] = ProgramFiles.copy_range

    def patch_library(name: str) -> None:
        functions = _LIBRARIES[name].items()
        patches.rebind(_FileCall(getattr(sys.modules[name], key), new) for key, new in functions)
        if name == "torch":
            _patch_torch(patches)

    with patches.rebinding_together():
        patches.rebind(_FileCall(original, method) for original, method in methods.items())
        for name in _LIBRARIES.keys() & sys.modules.keys():
            patch_library(name)
    for owner, name, value in interception.hidden_references():
        patches.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)
    # An import writes its bytecode with this class, and renames it without the layer.
    patches.set(sys.modules["_io"], "FileIO", FileIO)
    start = _FileCall(subprocess.Popen.__init__, ProgramFiles.start_process)
    patches.set(subprocess.Popen, "__init__", lambda *given, **named: start(*given, **named))
    execute = SourceFileLoader.exec_module

    def execute_and_patch(loader: SourceFileLoader, module: ModuleType) -> None:
        execute(loader, module)
        if loader.name in _LIBRARIES:
            patch_library(loader.name)

    patches.set(SourceFileLoader, "exec_module", execute_and_patch)
    return patches


@contextmanager
def using_files(folder: str, confinement: Confinement) -> Iterator[ProgramFiles]:
    """Let the ranks that run within the block use a new layer, after `patch_files`."""
    files = ProgramFiles(folder, confinement)
    with ExitStack() as stack:
        with explaining_errors(folder):
            stack.enter_context(files.confining())
        yield stack.enter_context(_activating(files))


@contextmanager
def _activating(files: ProgramFiles) -> Iterator[ProgramFiles]:
    global _active
    _active = files
    earlier_handlers = list(vars(logging)["_handlerList"])
    try:
        yield _active
    finally:
        # What the program has left to be flushed or freed would later reach the real files.
        handlers = [ref for ref in vars(logging)["_handlerList"] if ref not in earlier_handlers]
        with _active.shown_outside_of_ranks():
            for handler in filter(None, (reference() for reference in reversed(handlers))):
                with suppress(OSError, ValueError):
                    handler.flush()
        gc.collect()
        _active = None


def import_privately(program: str, folder: str, confinement: Confinement) -> None:
    """Import a program without letting that change the real files. Raises UsageError."""
    with patch_files(), using_files(tempfile.mkdtemp(dir=folder), confinement):
        loaded = find_program(program)
    abandon(loaded)  # a command then ends without the finalizers of its objects


def import_before_run(program: str) -> None:
    """Do `import_privately` in a workspace of its own, and say what that has changed."""
    with workspace_for(program, obstacle_to_mounting()) as workspace:
        import_privately(program, workspace.new_folder(), workspace.confinement)
    for warning in workspace.warnings:
        if warning.code not in (NOT_CONFINED, READ_ONLY):  # the run will say that
            remark(warning.text, warning.code)


def error_of_confinement(
    failure: RunError | None, printed: str, confinement: Confinement, folder: str
) -> RunError | None:
    """Return the error of a run that is undecided, because its namespace has refused a write or may
    have caused the `failure`. `folder` is that of the layers.
    """
    if not confinement.has_namespace:
        return None
    lines = lines_with_limits(printed if failure is None else f"{failure.what}\n{printed}")
    limit = explain_limit(lines, confinement, has_failed=failure is not None)
    if limit is None and failure is not None:
        limit = find_full_disk(folder)
    if limit is None:
        return None
    error = failure or RunError(
        code=ErrorCode.UNDECIDED, what="The program could not write a file."
    )
    return replace(error, code=ErrorCode.UNDECIDED, evidence=limit, next=OVERLAY_ADVICE)


def obstacle_to_mounting() -> str | None:
    """Return why this process cannot mount overlays for itself. It would have to enter namespaces
    for good, which emucoll does not do to the process of another program.
    """
    if may_abandon() and can_gain_right_to_mount():
        return None
    return "the run shares its process with other code. To confine it, use the command line"


@contextmanager
def workspace_for(program: str, obstacle: str | None = None) -> Iterator[Workspace]:
    """Yield a workspace for layers that are discarded. It warns if native code has changed a real
    file meanwhile.
    """
    mentioned = mentioned_paths(_parse_program(program), ())
    with discarded_files() as workspace:
        workspace.has_short_runs = True
        with workspace.watching([os.getcwd()], mentioned, obstacle):
            yield workspace


def _parse_program(program: str) -> ast.Module | None:
    """Importing it would run it, before anything guards the paths that it names."""
    name = program.partition(":")[0].removesuffix(".py").replace(".", "/")
    for folder in (".", *sys.path):
        for file in (Path(folder, f"{name}.py"), Path(folder, name, "__init__.py")):
            with suppress(OSError, SyntaxError, ValueError):
                return ast.parse(file.read_bytes())
    return None
