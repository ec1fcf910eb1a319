"""Replaces Python's functions for files, so that the user's code has the layer, while emucoll still
has the real files in the same process.
"""

import atexit
import errno
import fcntl
import io
import os
import posix
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from importlib.machinery import SourceFileLoader
from io import FileIO
from pathlib import PurePath
from re import Pattern
from time import monotonic
from types import ModuleType
from typing import Any, Protocol

from emucoll.harness.runtime.layer import interception
from emucoll.harness.runtime.layer.journal import Record
from emucoll.harness.runtime.layer.observed import ObservedLayer
from emucoll.harness.runtime.layer.view import visible_path
from emucoll.harness.runtime.private_files.callers import is_users_call, is_within, users_frame
from emucoll.harness.runtime.private_files.crash_points import Writer, change_to_file
from emucoll.harness.runtime.private_files.unrestricted import UnrestrictedThread
from emucoll.harness.runtime.torch_files import functions_with_paths
from emucoll.programs.clocks import pause
from emucoll.programs.modules import copy_modules_if_imported_by, undo_if_copied
from emucoll.programs.patching import Patches, Redirect
from emucoll.programs.process import CURRENT, EmulatedProcess
from emucoll.programs.termination import exit_handlers, keep_exit_handler
from emucoll.programs.usage import calling_line

_MAX_COPY_BYTES = 1 << 26
"""Limits the memory that a copy takes. The kernel, too, may copy less than it was asked to."""
_LOCK_POLL_S = 0.1
_UNLAYERED_FOR_S = 0.05
"""Code that polls a file may notice this much later that another program has replaced it."""
_real_flock = fcntl.flock
_NEVER_REFUSED = (
    os.write,
    os.sendfile,
    os.stat,
    os.lstat,
    fcntl.flock,
    fcntl.lockf,
    atexit.register,
)
"""Landlock does not restrict these, and some of them may wait."""


class LayerCalls:
    """A layer, and the calls that use it. A method that gets an `original` replaces that."""

    def __init__(self, folder: str, below: str | None, direct: Pattern[str]) -> None:
        """See `Layer`."""
        self.layer = ObservedLayer(self._observe, folder, below, direct)
        self.has_crash_points = False
        """Whether a fault can strike before each change."""
        self.is_import_repeated = False
        """True if an import has made changes that each rank's own import will make again."""
        self._has_started_program = False
        self._moment: object = None
        self._unlayered: dict[str, bool] = {}
        self._calls = interception.Calls(self.layer)
        self._functions_of_os = interception.functions_of_os(self._calls)
        self._with_exit_handlers: dict[int, EmulatedProcess] = {}
        self._lock_holders: dict[int, EmulatedProcess] = {}
        self._written_files: weakref.WeakSet[Any] = weakref.WeakSet()

    def _observe(self, operation: str, *paths: str) -> AbstractContextManager[None]:
        if CURRENT.get() is None:
            undo_if_copied(partial(setattr, self, "is_import_repeated", True))
            if not is_within("logging"):  # one handler can serve all ranks
                copy_modules_if_imported_by(users_frame())
        return change_to_file(self.has_crash_points, operation, *paths)

    def end_processes(self) -> None:
        """Do what Python does when the ranks exit: run their handlers, and flush their files."""
        while self._with_exit_handlers:
            _, process = self._with_exit_handlers.popitem()
            has_exited = not (process.is_dead or self.has_crash_points)
            for handler in reversed(exit_handlers(process)) if has_exited else ():
                with suppress(Exception, SystemExit):  # it does not change a process's exit code
                    _call_for_user(handler)
        for file in list(self._written_files):
            with suppress(OSError, ValueError):  # the disk is full, or it has been closed
                file.flush()

    def _is_unlayered(self, path: object) -> bool:
        """Return whether the kernel finds at a path what the layer shows there. The answer holds
        for a moment, since 100,000 ranks may read one file, and the layer is ten times as slow.
        """
        if not isinstance(path, str | PurePath):
            return False
        moment = self.layer.version(), monotonic() // _UNLAYERED_FOR_S
        if moment != self._moment:
            self._moment, self._unlayered = moment, {}
        if (name := str(path)) not in self._unlayered:
            shown = _identity_of(partial(self.layer.locate, name))
            self._unlayered[name] = shown == _identity_of(lambda: name)
        return self._unlayered[name]

    def call_os(self, original: Any, /, *arguments: Any, **keywords: Any) -> Any:
        """Call a function of `os` that takes a path."""
        if original is posix.stat and not keywords and self._is_unlayered(*arguments):
            return original(*arguments)
        return self._functions_of_os[original.__name__](*arguments, **keywords)

    def open(self, original: Any, /, file: Any, *arguments: Any, **keywords: Any) -> Any:
        """Open a file object."""
        mode = arguments[0] if arguments else keywords.get("mode", "r")
        if mode in ("r", "rb", "rt") and self._is_unlayered(file):
            return original(file, *arguments, **keywords)
        # The program's own opener calls `os.open`. As a positional argument, it is the last.
        if len(arguments) < 7 and keywords.get("opener") is None:
            keywords["opener"] = partial(self._functions_of_os["open"], mode=0o666)
        opened = original(file, *arguments, **keywords)
        if not opened.writable():
            return opened
        self._written_files.add(opened)
        writer = self._writer_for(opened.fileno())
        if writer is not None and (process := CURRENT.get()) is not None:
            buffer = getattr(opened, "buffer", opened)
            getattr(buffer, "raw", buffer).write = writer
            exit_handlers(process).insert(0, partial(_flush, weakref.ref(opened)))
        return opened

    def _path_of(self, descriptor: int) -> str | None:
        """Return the path of an open file, if that is in the layer."""
        with suppress(OSError):
            location = posix.readlink(f"/proc/self/fd/{descriptor}")
            if location.startswith(self.layer.tree):
                return visible_path(location)
            # The command's own output may go to a real file at such a path.
            is_mounted = self.layer.now.is_mounted(location)
            if is_mounted and os.path.samestat(posix.fstat(descriptor), posix.stat(location)):
                return location
        return None

    def _writer_for(self, descriptor: int) -> Writer | None:
        if not self.has_crash_points:
            return None
        path, process = self._path_of(descriptor), CURRENT.get()
        if path is None or process is None or is_within("logging"):  # all ranks share a handler
            return None
        return Writer(descriptor, path, process)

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
        if request == fcntl.FICLONE and self._path_of(
            file if isinstance(file, int) else file.fileno()
        ):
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

    def register_at_exit(self, original: Any, function: Any, /, *rest: Any, **options: Any) -> Any:
        """Keep a rank's exit handler for the end of its run. Any other gets the layer, too."""
        process, handler = CURRENT.get(), partial(function, *rest, **options)
        if process is None:
            copy_modules_if_imported_by(users_frame())
        elif keep_exit_handler(process, handler) or self.has_crash_points:
            self._with_exit_handlers[id(process)] = process
            return function
        original(_ExitHandler(handler))
        return function

    def _note_start(self) -> None:
        if not self._has_started_program:
            self._has_started_program = True
            self.layer.journal.note(Record("started", ""))

    def start_process(self, original: Any, /, *arguments: Any, **keywords: Any) -> None:
        """Start a subprocess."""
        self._note_start()
        self._calls.start_process(original, *arguments, **keywords)

    def run_shell(self, _original: Any, /, command: Any) -> int:
        """Run a command of `os.system`."""
        if (process := CURRENT.get()) is not None:
            process.shared.usage.subprocesses.add(calling_line())
        self._note_start()
        return self._calls.system(command)

    def make_temporary_folder(
        self, original: Any, /, suffix: Any = None, prefix: Any = None, dir: Any = None
    ) -> Any:
        """Make a real folder in the command's own, since a library may use it in later runs."""
        if dir is None and not self.has_crash_points:
            is_bytes = isinstance(suffix or prefix, bytes)
            parent = os.path.dirname(self.layer.folder)
            dir = os.fsencode(parent) if is_bytes else parent
        return original(suffix, prefix, dir)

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
        location = self.layer.locate_for_writing(os.fsdecode(filename), is_replaced=True)
        original(data, location, **options)

    def read_natively(self, original: Any, /, filename: Any, *rest: Any, **options: Any) -> Any:
        """Let native code read a file."""
        return original(self.layer.locate(os.fsdecode(filename)), *rest, **options)

    def map_natively(
        self, original: Any, /, filename: Any, shared: Any = False, *rest: Any, **options: Any
    ) -> Any:
        """Let PyTorch map a file, which it can change if the mapping is shared."""
        if shared:
            posix.close(self.layer.open(os.fsdecode(filename), os.O_RDWR | os.O_CREAT, 0o600))
        return self.read_natively(original, filename, shared, *rest, **options)

    def locate(self, _original: Any, path: str) -> str:
        """Return where native code can read a file."""
        with suppress(FileNotFoundError):  # the library has its own words for that
            return self.layer.locate(path)
        return path

    def locate_for_writing(self, _original: Any, path: str) -> str:
        """Return where native code has to write a file."""
        return self.layer.locate_for_writing(path)


def _identity_of(locate: Callable[[], str]) -> object:
    try:
        status = posix.stat(locate())
    except OSError as error:
        return error.errno
    return status.st_dev, status.st_ino


def _read_for_copy(descriptor: int, count: int, offset: int | None) -> bytes:
    count = min(count, _MAX_COPY_BYTES)
    if offset is None:
        return posix.read(descriptor, count)
    return posix.pread(descriptor, count, offset)


def _flush(reference: weakref.ref[Any]) -> None:
    file = reference()
    if file is not None and not file.closed:
        file.flush()


class Files(Protocol):
    """What the replacements need of `ProcessFiles`."""

    unrestricted: UnrestrictedThread | None

    @property
    def calls(self) -> LayerCalls:
        """The present layer."""

    @property
    def is_inside(self) -> bool:
        """True within `inside`."""

    def inside(self) -> AbstractContextManager[None]:
        """Let native code see the layer."""


_active: Files | None = None


def _call_for_user(handler: Callable[[], object]) -> None:
    """Make a call count as the user's, even if it is one of `shutil.rmtree` itself."""
    weakref.finalize(handler, handler)()  # see `is_users_call`


class _ExitHandler:
    """Runs an exit handler of the user's code within the layer."""

    def __init__(self, handler: partial[Any]) -> None:
        self._handler = handler

    def __call__(self) -> None:
        if _active is not None:
            with _active.inside():
                _call_for_user(self._handler)

    def __eq__(self, function: object) -> bool:  # for `atexit.unregister`
        return bool(function == self._handler.func)


class _FileCall(Redirect):
    """Calls a method of the active `LayerCalls` for the user's code, and else the original."""

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        files, original = _active, self.__wrapped__
        if files is None:
            return original(*arguments, **keywords)
        if is_users_call():
            if files.is_inside:
                return self._emulated(files.calls, original, *arguments, **keywords)
            with files.inside():
                return self._emulated(files.calls, original, *arguments, **keywords)
        if files.unrestricted is None or original in _NEVER_REFUSED:
            return original(*arguments, **keywords)
        if self._emulated is LayerCalls.open_database:
            return files.unrestricted.connect(original, *arguments, **keywords)
        return files.unrestricted.call(original, *arguments, **keywords)


_LIBRARIES: dict[str, dict[str, Callable[..., Any]]] = {
    "sqlite3": {"connect": LayerCalls.open_database},
    "torch.serialization": {"save": LayerCalls.save_tensors},
    "torch": {},  # see `_patch_torch`
    "safetensors": {
        "serialize_file": LayerCalls.write_natively,
        "safe_open": LayerCalls.read_natively,
    },
}
"""The functions that reach files without Python's, by module."""


def _patch_torch(patches: Patches) -> None:
    torch = sys.modules["torch"]
    for_reading = _FileCall(os.fspath, LayerCalls.locate)
    for_writing = _FileCall(os.fspath, LayerCalls.locate_for_writing)
    for owner, name, function in functions_with_paths(torch, for_reading, for_writing):
        patches.set(owner, name, function)
    for owner in (torch, torch.UntypedStorage):
        patches.set(owner, "from_file", _FileCall(owner.from_file, LayerCalls.map_natively))


def patch_files(files: Files) -> Patches:
    """Lead the functions for files to these, until the result is closed."""
    tempfile.gettempdir()  # its test of the folder must be a real one
    patches = Patches(keepers=sys.stdlib_module_names)
    patches.set(sys.modules[__name__], "_active", files)
    methods: dict[Any, Callable[..., Any]] = {
        **{getattr(posix, name): LayerCalls.call_os for name in interception.NAMES_IN_OS},
        **dict.fromkeys((io.open, FileIO), LayerCalls.open),
        **dict.fromkeys((fcntl.flock, fcntl.lockf), LayerCalls.lock),
        os.write: LayerCalls.write,
        os.sendfile: LayerCalls.send_file,
        fcntl.ioctl: LayerCalls.control,
        tempfile.mkdtemp: LayerCalls.make_temporary_folder,
        os.system: LayerCalls.run_shell,
        atexit.register: LayerCalls.register_at_exit,
    }
    del methods[posix.chdir]  # ranks may not call it at all
    if hasattr(os, "copy_file_range"):  # a Python that was built for an old C library lacks it
        methods[os.copy_file_range] = LayerCalls.copy_range

    def patch_library(name: str) -> None:
        functions = _LIBRARIES[name].items()
        patches.rebind(_FileCall(getattr(sys.modules[name], key), new) for key, new in functions)
        if name == "torch":
            _patch_torch(patches)

    redirects = [_FileCall(original, method) for original, method in methods.items()]
    for supporting in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        supporting.update(call for call in redirects if call.__wrapped__ in supporting)
    with patches.rebinding_together():
        patches.rebind(redirects)
        for name in _LIBRARIES.keys() & sys.modules.keys():
            patch_library(name)
    for owner, name, value in interception.hidden_references():
        patches.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)
    # An import writes its bytecode with this class, and renames it without the layer.
    patches.set(sys.modules["_io"], "FileIO", FileIO)
    start = _FileCall(subprocess.Popen.__init__, LayerCalls.start_process)
    patches.set(subprocess.Popen, "__init__", lambda *given, **named: start(*given, **named))
    execute = SourceFileLoader.exec_module

    def execute_and_patch(loader: SourceFileLoader, module: ModuleType) -> None:
        execute(loader, module)
        if loader.name in _LIBRARIES:
            patch_library(loader.name)

    patches.set(SourceFileLoader, "exec_module", execute_and_patch)
    return patches
