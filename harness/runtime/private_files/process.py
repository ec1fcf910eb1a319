"""Confines a process of emucoll from the moment at which it first loads the user's code.

A mount namespace can be left again, so the process is in it only while that code runs. Landlock
stays, so emucoll's own calls then go to a thread that it does not restrict.

Mounting takes longer than a small run, and most code changes no file. So a layer serves one run
after the other, until one of them has changed it.
"""

import ast
import atexit
import gc
import os
import pickle
import posix
import secrets
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from re import Pattern
from threading import get_ident  # bound before the threads of ranks get ids of their own
from typing import NamedTuple

from emucoll.errors import UsageError
from emucoll.guard import start_watcher
from emucoll.harness.runtime.layer.changes import find_changes, find_own_entries, move_changes
from emucoll.harness.runtime.layer.landlock import restrict_writes
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.limits import OVERLAY_ADVICE, explain_limit, lines_with_limits
from emucoll.harness.runtime.layer.mounts import (
    Namespace,
    can_gain_right_to_mount,
    gain_right_to_mount,
)
from emucoll.harness.runtime.layer.overlay import mounting_in_this_process, prepare_native_code
from emucoll.harness.runtime.layer.places import direct_paths, mentioned_paths
from emucoll.harness.runtime.layer.view import Confinement
from emucoll.harness.runtime.layer.workspace import Workspace, explaining_errors
from emucoll.harness.runtime.private_files.calls import LayerCalls, patch_files
from emucoll.harness.runtime.private_files.unrestricted import UnrestrictedThread
from emucoll.harness.runtime.processes import file_protection
from emucoll.harness.runtime.processes.file_protection import SHARED_LAYER_VARIABLE
from emucoll.loading import named_modules

_HAS_THREADS = "this process has threads, which keep it from entering a user namespace"
_STARTS_PROGRAMS = "this process starts programs that do not work in a user namespace"


class SharedLayer(NamedTuple):
    """How the workers of a run open its layer."""

    folder: str
    below: str | None
    direct: Pattern[str]
    confinement: Confinement
    namespace: tuple[str | None, str, str] | None
    """The controller's descriptors, as paths in /proc."""
    repeats_import: bool
    """Whether each rank makes the changes of the first import again."""

    def join(self) -> None:
        """Enter the namespace for good, if there is one."""
        if self.namespace is not None:
            user, mounts, root = self.namespace
            opened = Namespace(
                None if user is None else posix.open(user, os.O_RDONLY),
                posix.open(mounts, os.O_RDONLY),
                posix.open(root, os.O_RDONLY),
            )
            with closing(opened):
                opened.join(os.getcwd())


class _MountedLayer(ExitStack):
    """A layer of this process alone. Closing it unmounts it."""

    def __init__(self, workspace: Workspace, below: str | None) -> None:
        super().__init__()
        plan, direct = workspace.confinement, direct_paths(workspace.root, secrets.token_hex(8))
        self.calls = LayerCalls(workspace.new_layer_folder(), below, direct)
        self.layer = layer = self.calls.layer
        self.namespace: Namespace | None = None
        if plan.has_namespace:
            with explaining_errors(workspace.root):
                self.namespace = self.enter_context(mounting_in_this_process(layer, plan))
            plan = layer.confinement._replace(root="")  # the user's calls are made within it
        layer.confine(plan)
        self._unused = {folder: set(names) for folder, names, _ in os.walk(layer.tree)}

    def is_used(self) -> bool:
        """Return whether Python or native code has changed anything in it."""
        try:
            has_records = posix.stat(self.layer.journal.location).st_size > 0
            return has_records or any(set(posix.listdir(f)) != n for f, n in self._unused.items())
        except OSError:
            return True


class ProcessFiles:
    """The layers of one process."""

    def __init__(self, workspace: Workspace) -> None:
        self.workspace = workspace
        self.unrestricted: UnrestrictedThread | None = None
        self.lasting_calls: LayerCalls | None = None
        """Those for the rest of the process's life, as in a worker, which has the run's layer."""
        self.shared: SharedLayer | None = None
        self.repeats_import = False
        self._mounted: _MountedLayer | None = None
        self._after_imports: str | None = None
        """The layer with the kept changes and those of imports, if an import has made any."""
        self._is_from_dry_run = False
        self._threads_inside: dict[int, ExitStack] = {}
        """For each thread within a layer, what leads it out again."""

    def confine(self, confinement: Confinement, folder: str) -> None:
        """Confine this process for good, as far as that does not take mounts."""
        for name, value in prepare_native_code(confinement, folder).items():
            os.putenv(name, value)
        if confinement.writable:
            for bypass in confinement.bypasses:
                with suppress(OSError):  # Landlock can allow only what exists
                    os.makedirs(bypass, exist_ok=True)
            tempfile.gettempdir()  # it keeps the folder, which it finds by writing to it
            self.unrestricted = UnrestrictedThread()
            restrict_writes(confinement.writable)

    @property
    def calls(self) -> LayerCalls:
        """The functions for files that the user's code has at present."""
        return self.lasting_calls or self._mount().calls

    def _mount(self) -> _MountedLayer:
        if self._mounted is None:
            self._mounted = _MountedLayer(
                self.workspace, self._after_imports or self.workspace.kept
            )
        return self._mounted

    @property
    def is_inside(self) -> bool:
        """True while the calling thread runs the user's code."""
        return self.lasting_calls is not None or get_ident() in self._threads_inside

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Let native code that the calling thread runs within the block see the layer."""
        with ExitStack() as stack:
            if not self.is_inside:
                if (namespace := self._mount().namespace) is not None:
                    before = stack.enter_context(closing(Namespace.of("thread-self")))
                    stack.callback(before.join, working_folder := posix.getcwd())
                    namespace.join(working_folder)
                self._threads_inside[get_ident()] = stack
                stack.callback(self._threads_inside.pop, get_ident())
            yield

    def begin(self, is_dry_run: bool = False, replays_dry_run: bool = False) -> None:
        """Discard what earlier code has changed, unless that was a dry run which now counts."""
        goes_on = replays_dry_run and self._is_from_dry_run
        if not goes_on and (layer := self.take_used_layer()) is not None:
            self.workspace.discard(layer)
        self._is_from_dry_run = is_dry_run

    def take_used_layer(self) -> Layer | None:
        """Unmount and return the present layer if it has been used. A new one takes its place."""
        if (mounted := self._mounted) is None or not mounted.is_used():
            return None
        with self.inside():
            mounted.calls.end_processes()
            gc.collect()  # finalizers may write, too
        self._mounted = None
        mounted.close()
        return mounted.layer

    def finish_import(self) -> None:
        """Let all later runs start from what an import has changed, such as the folder that a
        library has made for itself, unless each rank will make these changes again.
        """
        is_repeated = self.calls.is_import_repeated
        self.repeats_import |= is_repeated
        if (layer := self.take_used_layer()) is None:
            return
        with explaining_errors(self.workspace.root):
            if not is_repeated and (entries := find_own_entries(layer)):  # they may be open
                if self._after_imports is None:
                    self._after_imports = self._copy_layer(self.workspace.kept)
                move_changes(layer, entries, Layer(self._after_imports))
            self.workspace.discard(layer)

    @contextmanager
    def beside_shared_layer(self, shared: SharedLayer) -> Iterator[None]:
        """Keep what Python changes in a worker's first import out of the ranks' files."""
        ours, folder = self.lasting_calls, tempfile.mkdtemp(dir=shared.folder)
        self.shared, self.lasting_calls = None, LayerCalls(folder, shared.below, shared.direct)
        self.lasting_calls.layer.create()
        without_overlays = dict.fromkeys(shared.confinement.folders, "of a first import")
        self.lasting_calls.layer.confine(shared.confinement.without_overlays(without_overlays))
        try:
            yield
        finally:
            self.shared, self.lasting_calls = shared, ours

    def with_changes_of_imports(self, layer: Layer | None) -> Layer | None:
        """Return all that `run` has to keep. Ranks may write to a log that an import has opened."""
        if self._after_imports is None or not self.workspace.keeps:
            return layer
        with explaining_errors(self.workspace.root):
            combined = Layer(self._copy_layer(self._after_imports), self.workspace.kept)
            if layer is not None:
                move_changes(layer, find_changes(layer), combined)
                shutil.copy(layer.journal.location, combined.journal.location)
        return combined

    def _copy_layer(self, folder: str | None) -> str:
        copy = Layer(self.workspace.new_layer_folder())
        if folder is not None and os.path.isdir(tree := Layer(folder).tree):
            shutil.copytree(
                tree, copy.tree, symlinks=True, copy_function=os.link, dirs_exist_ok=True
            )
        return copy.folder

    def close(self) -> None:
        """Keep or discard the layers."""
        if (inside := self._threads_inside.get(get_ident())) is not None:
            inside.close()  # the guard ends the process from within the user's code
        mounted, self._mounted = self._mounted, None
        if mounted is not None:
            mounted.close()
        # A finalizer that runs even later can use no files.
        self.lasting_calls = LayerCalls(os.devnull, None, direct_paths(os.devnull, os.devnull))
        if self.unrestricted is None:
            self.workspace.close()
        else:
            self.unrestricted.call(self.workspace.close)


_files: ProcessFiles | None = None


def files_of_process() -> ProcessFiles | None:
    """Return the files of this process, or None if it belongs to another program. The first call
    confines it. Raises UsageError.
    """
    global _files
    if _files is not None or (protection := file_protection.protection) is None:
        return _files
    start_watcher(os.getpid())  # if it started within a layer, it would keep that mounted
    files = ProcessFiles(Workspace(protection.keeps_changes))
    if path := os.environ.get(SHARED_LAYER_VARIABLE):
        shared: SharedLayer = pickle.loads(Path(path).read_bytes())
        files.lasting_calls = LayerCalls(shared.folder, shared.below, shared.direct)
        files.lasting_calls.layer.confine(shared.confinement)
        files.shared = shared
        files.confine(shared.confinement, shared.folder)
        atexit.register(files.lasting_calls.end_processes)
    else:
        atexit.register(_close_in, os.getpid(), files)
        workspace = files.workspace
        workspace.confine(paths_in_modules(), _obstacle_to_namespace(protection))
        workspace.include_other_processes()
        if workspace.confinement.writable:  # Landlock can allow only the folders that exist
            caches = tuple(filter(os.path.isdir, workspace.confinement.caches))
            workspace.confinement = workspace.confinement._replace(caches=caches)
        with explaining_errors(workspace.root):
            if workspace.confinement.has_namespace:
                gain_right_to_mount()
            files.confine(workspace.confinement, workspace.folder)
    patch_files(files)  # for good, since the code's finalizers and threads may run at any time
    _files = files
    return files


def _close_in(pid: int, files: ProcessFiles) -> None:
    if os.getpid() == pid:  # and not in a fork
        files.close()


def _obstacle_to_namespace(protection: file_protection.Protection) -> str | None:
    if not can_gain_right_to_mount():
        return _HAS_THREADS
    return _STARTS_PROGRAMS if protection.avoids_user_namespace and os.geteuid() != 0 else None


def paths_in_modules() -> list[str]:
    """Return the paths that the user's modules may mean. They have not been imported yet."""
    paths = []
    for name in (module.replace(".", "/") for module in named_modules()):
        files = (
            Path(f, n) for f in (".", *sys.path) for n in (f"{name}.py", f"{name}/__init__.py")
        )
        with suppress(OSError, SyntaxError, ValueError, StopIteration):
            paths += mentioned_paths(ast.parse(next(filter(Path.exists, files)).read_bytes()), ())
    return paths


@contextmanager
def outside_of_run(is_dry_run: bool) -> Iterator[None]:
    """Enclose an import or a dry run. See `emucoll.private_files`."""
    files = files_of_process()
    assert files is not None
    if files.shared is not None and files.shared.repeats_import:
        with files.beside_shared_layer(files.shared):
            yield
        return
    if files.is_inside:
        yield
        return
    files.begin(is_dry_run)
    try:
        with files.inside():
            yield
        if not is_dry_run:
            files.finish_import()
    except UsageError as error:
        lines = lines_with_limits(str(error))
        if limit := explain_limit(lines, files.workspace.confinement, has_failed=True):
            error.args = (f"{error}\n{limit} {OVERLAY_ADVICE}",)
        raise
