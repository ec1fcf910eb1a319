"""The layers of one command, and what `run` leaves for the next run in its working folder.

All of this is in the state folder, where no real job searches for a checkpoint:

    files/running/HOST-XXXX     the layers of a command, which is alive while it locks its folder
    files/NAME-HASH/kept-apart  the changes of the runs in the working folder NAME
"""

import errno
import fcntl
import hashlib
import os
import pickle
import re
import socket
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from emucoll.errors import Undecided, UsageError
from emucoll.harness.formatting import join_words
from emucoll.harness.results.files import (
    FILES_CHANGED,
    NOT_CONFINED,
    READ_ONLY,
    REAL_FILES_CHANGED,
    FileChanges,
    describe_file_changes,
)
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.results.state import STATE_VARIABLE, state_folder
from emucoll.harness.runtime.layer.caches import is_bookkeeping
from emucoll.harness.runtime.layer.changes import earlier_files, find_changes
from emucoll.harness.runtime.layer.copying import remove_tree
from emucoll.harness.runtime.layer.coverage import plan_confinement, without_system_paths
from emucoll.harness.runtime.layer.kept import keep_changes, set_aside_if_outdated
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.limits import (
    FULL,
    FULL_DISK_MARK,
    explain_read_only,
    find_full_disk,
    is_disk_full,
)
from emucoll.harness.runtime.layer.mounts import is_within_any
from emucoll.harness.runtime.layer.names import shorten
from emucoll.harness.runtime.layer.places import direct_folders
from emucoll.harness.runtime.layer.real_files import FileWatch
from emucoll.harness.runtime.layer.view import Confinement
from emucoll.harness.runtime.processes.signals import postpone_signals
from emucoll.harness.spec.options.remarks import remark

DISCARD_VARIABLE = "_EMUCOLL_DISCARD_FILES"
"""Tells the runs of a check to start from the real files alone, and to leave nothing."""
OWNER_VARIABLE = "_EMUCOLL_KEPT_FOR"
"""Runs go on only from the changes of those that had the same value, such as the name of a test."""
_PARENT_VARIABLE = "_EMUCOLL_LAYERS"
"""Names the folder of a command for its other processes, which may be killed and leave theirs."""
_TEMPORARY_PREFIX = "emucoll-files-"
"""That of the folder that stands in for a state folder which cannot be written to."""
_current: ContextVar[Workspace | None] = ContextVar("workspace", default=None)


class Workspace:
    """Gives each run of a command a layer over the same files."""

    def __init__(self, keeps: bool = False) -> None:
        """Runs start from the real files and leave nothing, unless `keeps` is set. They then also
        see what earlier commands have kept, and the last run's changes are added to that.
        """
        self.keeps = keeps and not os.environ.get(DISCARD_VARIABLE)
        self.changes: FileChanges | None = None
        """What the latest run has changed."""
        self.warnings: list[RunWarning] = []
        self.root = self.folder = ""
        """The folder for all commands, and that for this one. `confine` sets them."""
        self.kept: str | None = None
        """The folder of the layer from which this command's layers start."""
        self.confinement = Confinement()
        self._parent = ""
        self._chosen_for: object = None
        self._unusable_state: str | None = None
        self._to_keep: Layer | None = None
        self._cleanup = ExitStack()

    def confine(self, paths: Sequence[str], obstacle: str | None = None) -> None:
        """Choose how native code is confined, and say at once if it is not. The `paths` are the
        first to get overlays, unless the caller has an `obstacle` to mounting any. Raises
        UsageError.
        """
        if not self.root:
            with explaining_errors(str(state_folder())):
                self._open()
        if self._chosen_for == paths:
            return
        with explaining_errors(self.root):
            self.confinement = self._plan(paths, obstacle)
        self._chosen_for = paths
        if not self.confinement.guards_files:
            cause = self.confinement.obstacle
            text = f"Native code is not confined and can change your files, because {cause}."
            self.warn(text, NOT_CONFINED)
            remark(text, NOT_CONFINED, is_urgent=True)

    def _plan(self, paths: Sequence[str], obstacle: str | None) -> Confinement:
        """The many processes of a check or a profile share a plan, which takes long to make."""
        bypasses = direct_folders(self.root)
        key = hashlib.sha256(ascii([os.getcwd(), paths, bypasses, obstacle]).encode()).hexdigest()
        saved = Path(self._parent or self.folder, key)
        if saved.exists():
            earlier: Confinement = pickle.loads(saved.read_bytes())
            return earlier
        trials = self.new_folder()
        plan = plan_confinement(paths, bypasses, trials, obstacle)
        Path(trials, key).write_bytes(pickle.dumps(plan))
        Path(trials, key).replace(saved)
        remove_tree(trials)
        return plan

    def include_other_processes(self) -> None:
        """Let the processes that this one starts put their layers into the command's folder."""
        os.environ[_PARENT_VARIABLE] = self._parent or self.folder

    @contextmanager
    def watching(self, paths: Sequence[str], mentioned: Sequence[str] = ()) -> Iterator[None]:
        """Enclose a run of a script that uses these `paths`, and may use the `mentioned` ones. If
        native code is not confined, warn of the real files that change meanwhile.
        """
        self.confine([*paths, *mentioned])
        folders = [os.getcwd(), *without_system_paths(paths)]
        if sentence := explain_read_only(folders, self.confinement):
            self.warn(sentence, READ_ONLY)
        watch = FileWatch(() if self.confinement.guards_files else paths)
        try:
            yield
        finally:
            self._report_real_changes(watch)

    def _report_real_changes(self, watch: FileWatch) -> None:
        expected = [*self.confinement.bypasses, os.path.realpath(state_folder())]
        changed = []
        for path in watch.changed_files():
            is_of_library = is_within_any(path, self.confinement.caches) and is_bookkeeping(path)
            if not (is_of_library or is_within_any(path, expected)):
                changed.append(shorten(path))
        if not changed:
            return
        self.warn(
            f"{join_words(changed)} changed during the run. Native code that was not confined, or "
            "another program, has done this.",
            REAL_FILES_CHANGED,
        )
        if self.changes is not None:
            self.changes.changed_for_real.extend(changed)

    def new_layer_folder(self) -> str:
        """Return the folder of an empty layer. Raises UsageError."""
        with explaining_errors(self.root):
            Layer(folder := self.new_folder()).create()
        return folder

    def new_folder(self) -> str:
        """Return an empty folder that lasts as long as the command. Raises UsageError."""
        with explaining_errors(self.root):
            return tempfile.mkdtemp(dir=self.folder)

    def discard(self, layer: Layer) -> None:
        """Remove a layer. If its disk is full, the runs beside it have to know that their writes
        may have failed, because they will find room at their end.
        """
        if is_disk_full(layer.folder):
            for owner in ("*", "*/*"):  # a command, or a process that it has started
                for mark in Path(self.root, "running").glob(f"{owner}/*/{FULL_DISK_MARK}"):
                    with suppress(OSError):  # that run has ended
                        os.truncate(mark, 1)  # unlike a write, this needs no room
        remove_tree(layer.folder)

    def finish(self, layer: Layer | None) -> None:
        """Note what a run has changed in its layer, if it has used one. Raises UsageError."""
        if self._to_keep is not None:
            self.discard(self._to_keep)
        self._to_keep, self.changes = None, FileChanges()
        if layer is not None:
            if not find_full_disk(layer.folder):  # the disk has to get its room back
                with explaining_errors(self.root):
                    self.changes = _describe_changes(layer)
                    has_changes = bool(find_changes(layer))
                self._to_keep = layer if self.keeps and has_changes else None
            if self._to_keep is None:
                self.discard(layer)
        if self.kept is None:
            if texts := describe_file_changes(self.changes):
                self.warnings = [w for w in self.warnings if w.code != FILES_CHANGED]
                self.warn(" ".join(texts), FILES_CHANGED)
        elif self._to_keep is not None or os.path.exists(self.kept):
            self.changes.kept_apart = self.kept
            if self._unusable_state is not None:
                self.warn(
                    "Later runs will not see the changes that were kept apart, because emucoll "
                    f"cannot write to {self._unusable_state}. Set {STATE_VARIABLE} to another "
                    "folder."
                )

    def _open(self) -> None:
        if os.path.isdir(parent := os.environ.get(_PARENT_VARIABLE, "")) and not self.keeps:
            self._parent, self.root = parent, os.path.dirname(os.path.dirname(parent))
            self.folder = tempfile.mkdtemp(dir=parent)
            self._cleanup.callback(remove_tree, self.folder)
            return
        self.root = os.path.realpath(state_folder() / "files")
        try:
            self._make_folder()
        except OSError as error:
            self._unusable_state = f"{self.root} ({error.strerror})"
            self.root = os.path.realpath(tempfile.mkdtemp(prefix=_TEMPORARY_PREFIX))
            for other in Path(self.root).parent.glob(f"{_TEMPORARY_PREFIX}*"):
                with suppress(OSError):  # it is in use, has kept changes, or is another user's
                    if other.lstat().st_uid == os.geteuid() and _remove_dead_commands(str(other)):
                        (other / "running").rmdir()
                        other.rmdir()
            self._cleanup.callback(self._remove_temporary_root)
            self._make_folder()
        if self.keeps:
            name = re.sub(r"\W", "_", os.path.basename(os.getcwd()))[:40]
            owner = os.getcwd() + os.environ.get(OWNER_VARIABLE, "")
            digest = hashlib.sha256(os.fsencode(owner)).hexdigest()[:8]
            self.kept = f"{self.root}/{name}-{digest}/kept-apart"
        self._cleanup.callback(remove_tree, self.folder)
        with _locked(self.root):
            self._cleanup.enter_context(_locked(self.folder))
            _remove_dead_commands(self.root)
            has_kept = self.kept is not None and os.path.lexists(self.kept)
            if has_kept and (sentence := set_aside_if_outdated(str(self.kept))):
                self.warn(sentence)

    def _remove_temporary_root(self) -> None:
        if self._to_keep is None:
            remove_tree(self.root)

    def _make_folder(self) -> None:
        running = f"{self.root}/running"
        os.makedirs(running, mode=0o700, exist_ok=True)
        self.folder = tempfile.mkdtemp(prefix=f"{socket.gethostname()}-", dir=running)

    def warn(self, text: str, code: str = "kept-apart") -> None:
        """Add a warning, unless it has been given."""
        if (warning := RunWarning(code=code, text=text)) not in self.warnings:
            self.warnings.append(warning)

    def close(self) -> None:
        """Keep the changes of the last run if that is wanted, and remove all layers."""
        with postpone_signals(), self._cleanup:
            if self._to_keep is None or self.kept is None:
                return
            try:
                with _locked(self.root):
                    keep_changes(self._to_keep, self.kept)
            except OSError as error:
                text = f"emucoll could not keep all changes in {self.kept}: {error.strerror}."
                self.warn(text)
                remark(text, "kept-apart", is_urgent=True)


def _remove_dead_commands(root: str) -> bool:
    """Return whether there were any. Other hosts may not see a lock, so each removes its own."""
    has_removed = False
    for entry in list(os.scandir(f"{root}/running")):
        if entry.name.startswith(f"{socket.gethostname()}-"):
            with suppress(OSError), _locked(entry.path, waits=False):
                if os.listdir(entry.path):  # or else its command may be about to lock it
                    remove_tree(entry.path)
                    has_removed = True
    return has_removed


def _describe_changes(layer: Layer) -> FileChanges:
    changes = [change for change in find_changes(layer) if not change.is_hidden]
    earlier = [file for change in changes for file in earlier_files(layer, change)]
    return FileChanges(
        overwritten=sorted(shorten(path) for path, is_there in earlier if is_there),
        removed=sorted(shorten(path) for path, is_there in earlier if not is_there),
        not_applied=sorted(shorten(change.path) for change in changes),
    )


@contextmanager
def explaining_errors(folder: str) -> Iterator[None]:
    """Turn an OSError about the layers in this folder into a UsageError, or into Undecided if the
    disk is full, which the code of another run may have done.
    """
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise Undecided(f"emucoll has no room for a private layer of files. {FULL}") from None
        raise UsageError(
            f"cannot use the private layer of files in {folder}: {error.strerror}. Nothing may "
            f"remove it during a run. To move it, set {STATE_VARIABLE}."
        ) from None


@contextmanager
def private_files(keeps: bool = False) -> Iterator[Workspace]:
    """Make all scripts that run within the block start from the same files. Of several such blocks,
    the outermost counts. See `Workspace` for `keeps`.
    """
    if (outer := _current.get()) is not None:
        yield outer
        return
    workspace = Workspace(keeps)
    token = _current.set(workspace)
    try:
        yield workspace
    except BaseException:
        for warning in workspace.warnings:  # there is no result to which they could be added
            remark(warning.text, warning.code)
        raise
    finally:
        _current.reset(token)
        workspace.close()


@contextmanager
def _locked(folder: str, waits: bool = True) -> Iterator[None]:
    """Lock a folder until the block or the process ends. Without `waits`, raise OSError unless that
    is possible at once.
    """
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        if waits:
            with suppress(OSError):  # some network file systems cannot lock folders
                fcntl.flock(descriptor, fcntl.LOCK_EX)
        else:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
