"""The layers of one command, and what the commands in one working folder leave for later ones.

All of this is in the state folder, where no real job searches for a checkpoint:

    files/running/HOST-XXXX     the layers of a command, which is alive while it locks its folder
    files/NAME-HASH/written     the files that emulated runs in the folder NAME have let appear
    files/NAME-HASH/kept-apart  the layer with their other changes, from which later runs start
    files/rescued-XXXX          the files of a command whose native code has changed real ones
"""

import fcntl
import hashlib
import json
import os
import re
import socket
import stat
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from emucoll.errors import UsageError
from emucoll.harness.formatting import join_words
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.results.script import (
    CHECKPOINT_CHANGED,
    FILES_CHANGED,
    NOT_CONFINED,
    READ_ONLY,
    REAL_FILES_CHANGED,
    FileChanges,
    describe_file_changes,
)
from emucoll.harness.results.state import STATE_VARIABLE, state_folder
from emucoll.harness.runtime.layer.caches import is_bookkeeping
from emucoll.harness.runtime.layer.checkpoints import (
    FileWatch,
    RealFiles,
    read_written,
    stamp_of,
)
from emucoll.harness.runtime.layer.copying import remove_tree
from emucoll.harness.runtime.layer.coverage import (
    NotConfined,
    plan_confinement,
    without_system_paths,
)
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.limits import explain_read_only
from emucoll.harness.runtime.layer.mounts import is_within_any
from emucoll.harness.runtime.layer.names import has_checkpoint_name, has_log_name, without_numbers
from emucoll.harness.runtime.layer.outputs import (
    Change,
    Sorter,
    appended_files,
    apply_to_layer,
    apply_to_real_files,
    earlier_files,
    fetch_renamed,
    find_changes,
    has_weights,
)
from emucoll.harness.runtime.layer.places import cache_folders, direct_folders
from emucoll.harness.runtime.layer.rescue import (
    ORIGINALS,
    harmed_paths,
    lost_originals,
    may_have_lost_files,
    rescue,
)
from emucoll.harness.runtime.layer.view import REAL, Confinement, View
from emucoll.harness.runtime.processes.signals import postpone_signals
from emucoll.harness.spec.options.remarks import remark

DISCARD_VARIABLE = "_EMUCOLL_DISCARD_FILES"
"""Tells the runs of a check to start from the real files alone, and to leave nothing."""
_current: ContextVar["Workspace | None"] = ContextVar("workspace", default=None)


class Workspace:
    """Gives each run of a command a layer over the same files, and applies them at its end."""

    def __init__(self, keeps_apart: bool, is_discarded: bool = False) -> None:
        """`keeps_apart` says whether later commands see the changes that may not appear."""
        self.has_short_runs = False
        """If True, only the folders that the job seems to use get overlays, which take time."""
        self.changes: FileChanges | None = None
        """What the last run has changed. It is known once the command has ended."""
        self.warnings: list[RunWarning] = []
        self.root = self.home = ""
        """The folder for all working folders, and that for this one. The first run sets them."""
        self.confinement = Confinement()
        """What the current run has to mount."""
        self._chosen_for: object = None
        self._changed_for_real: set[str] = set()
        self._has_rescued = False
        self.is_discarded = is_discarded or bool(os.environ.get(DISCARD_VARIABLE))
        self._keeps_apart = keeps_apart and not self.is_discarded
        self._layers: list[Layer] = []
        self._cleanup = ExitStack()

    @property
    def kept(self) -> str | None:
        """The folder of the layer from which this command's layers start."""
        return None if self.is_discarded else f"{self.home}/kept-apart"

    def real_files(self) -> RealFiles:
        """Return a fresh look at the real folders."""
        return RealFiles(read_written(self.home), self._working_folder)

    @contextmanager
    def watching(
        self, paths: Sequence[str], mentioned: Sequence[str] = (), obstacle: str | None = None
    ) -> Iterator[None]:
        """Enclose one run, and warn if a real file changes meanwhile. It has to be at or below one
        of the `paths`, or be read by the script. The `mentioned` paths, too, are the first to get
        overlays, unless the caller has an `obstacle` to mounting any. Raises UsageError.
        """
        self.make_room()
        if not self.root:
            with explaining_errors(str(state_folder())):
                self._open()
        if self._chosen_for != (paths, mentioned):
            self._chosen_for = paths, mentioned
            with explaining_errors(self.root):
                self._plan_confinement(paths, mentioned, obstacle)
        self._watch, self._earlier_layers = FileWatch(self.real_files(), paths), len(self._layers)
        try:
            yield
        finally:
            with postpone_signals(), explaining_errors(self.root):
                self._report_real_changes()

    def _plan_confinement(
        self, paths: Sequence[str], mentioned: Sequence[str], obstacle: str | None
    ) -> None:
        bypasses, trials = direct_folders(self.root), tempfile.mkdtemp(dir=self._folder)
        try:
            if obstacle is not None:
                raise NotConfined(obstacle)
            plan = plan_confinement([*paths, *mentioned], bypasses, trials, self.has_short_runs)
        except NotConfined as cause:
            plan = Confinement(bypasses=tuple(bypasses), caches=tuple(cache_folders()))
            os.makedirs(f"{self._folder}/{ORIGINALS}", exist_ok=True)  # for `may_have_lost_files`
            text = f"Native code is not confined and can change your files, because {cause}."
            self._warn(text, NOT_CONFINED)
        remove_tree(trials)
        self.confinement = plan._replace(originals=f"{self._folder}/{ORIGINALS}")
        if sentence := explain_read_only([os.getcwd(), *without_system_paths(paths)], plan):
            self._warn(sentence, READ_ONLY)

    def _report_real_changes(self) -> None:
        real, watch = self.real_files(), self._watch
        for layer in self._layers[self._earlier_layers :]:
            for read in layer.journal.records():
                if read.kind == "read" and read.mtime_ns and real.is_data(read.path):
                    watch.stamps.setdefault(read.path, (read.size, read.mtime_ns))
        checkpoints = set(watch.changed_checkpoints(real))
        checkpoints.update(filter(real.is_data, lost_originals(self._folder)))
        expected = [*self.confinement.bypasses, os.path.realpath(state_folder())]
        cause = "Native code that was not confined, or another program, has done this."
        if self.confinement.has_namespace:  # it is no news that the user's editor changes a file
            expected, cause = ["/"], "Another program has done this."
        others = {*watch.changed_files(), *harmed_paths(self._folder)} - checkpoints
        others -= set(map(os.path.dirname, checkpoints | others))  # its files say more
        others = {path for path in others if not is_within_any(path, expected)}
        in_caches = (path for path in others if is_within_any(path, self.confinement.caches))
        others -= {path for path in in_caches if is_bookkeeping(path)}
        new = (checkpoints | others) - self._changed_for_real
        self._changed_for_real |= new
        may_be_lost = (path for path in new if not is_within_any(path, expected))
        needs_rescue = lost_originals(self._folder) or not all(map(has_log_name, may_be_lost))
        rescued = self._rescue(self._folder) if needs_rescue else ""
        if names := join_words(sorted(map(shorten, checkpoints & new))):
            self._warn(
                f"{names} changed during the run, and a real job may resume from that. {cause} "
                f"Check your checkpoint before you use it.{rescued}",
                CHECKPOINT_CHANGED,
            )
            rescued = ""
        if names := join_words(sorted(map(shorten, others & new))):
            self._warn(f"{names} changed during the run. {cause}{rescued}", REAL_FILES_CHANGED)

    def _rescue(self, folder: str) -> str:
        """Return sentences about where the files of a command now are, each after a blank."""
        restored, rescued = rescue(folder, self.root)
        text = "".join(
            f" What {shorten(old)} held is now in {shorten(new)}, as the script had renamed it."
            for old, new in restored.items()
        )
        if rescued is not None:
            self._has_rescued = True
            text += (
                f" What the script has copied or moved, with its other files, is below {rescued}."
            )
        return text

    def new_layer(self, direct: re.Pattern[str] | None = None) -> Layer:
        """Return an empty layer for an attempt of the current run. Raises UsageError."""
        with explaining_errors(self.root):
            layer = Layer(tempfile.mkdtemp(dir=self._folder), self.kept, direct)
            layer.create()
        self._layers.append(layer)
        return layer

    def new_folder(self) -> str:
        """Return an empty folder that lasts as long as the command. Raises UsageError."""
        with explaining_errors(self.root):
            return tempfile.mkdtemp(dir=self._folder)

    def discard_latest(self) -> None:
        """Drop the latest layer, as if its attempt had not happened."""
        self._report_real_changes()
        layer = self._layers.pop()
        _remove_stand_ins(layer)
        remove_tree(layer.folder)

    def make_room(self) -> None:
        """Reduce the layers so far to their logs, since only the last run's other outputs count."""
        for layer in self._layers:
            _remove_stand_ins(layer)
            logs = {layer.tree + path for path in appended_files(layer)}
            for folder, folders, names in os.walk(layer.tree, topdown=False):
                for path in (f"{folder}/{name}" for name in (*folders, *names)):
                    is_folder = stat.S_ISDIR(os.lstat(path).st_mode)
                    if path not in logs and not (is_folder and os.listdir(path)):
                        remove_tree(path)

    def _open(self) -> None:
        self._working_folder = os.getcwd()
        self.root = os.path.realpath(state_folder() / "files")
        try:
            os.makedirs(f"{self.root}/running", mode=0o700, exist_ok=True)
            self._folder = tempfile.mkdtemp(prefix=f"{socket.gethostname()}-", dir=self._running)
        except OSError as error:
            self._open_temporary(error)
        name = re.sub(r"\W", "_", os.path.basename(self._working_folder))[:40]
        digest = hashlib.sha256(os.fsencode(self._working_folder)).hexdigest()[:8]
        self.home = f"{self.root}/{name}-{digest}"
        self._cleanup.callback(remove_tree, self._folder)
        with _locked(self.root):
            self._cleanup.enter_context(_locked(self._folder))
            self._remove_dead_commands()
            if self.kept is not None and os.path.lexists(self.kept):
                self._check_kept(self.kept)

    @property
    def _running(self) -> str:
        return f"{self.root}/running"

    def _open_temporary(self, cause: OSError) -> None:
        """Use a temporary folder in place of a state folder that cannot be written to."""
        unusable, self.root = self.root, os.path.realpath(tempfile.mkdtemp(prefix="emucoll-"))
        self._cleanup.callback(self._close_temporary, f"{unusable} ({cause.strerror})")
        os.mkdir(self._running)
        self._folder = tempfile.mkdtemp(dir=self._running)

    def _close_temporary(self, unusable: str) -> None:
        if self.changes is None or self.changes.kept_apart is None:
            if not self._has_rescued:
                remove_tree(self.root)
            return
        self._warn(
            f"Later runs will not see the changes that were kept apart, because emucoll cannot "
            f"write to {unusable}. Set {STATE_VARIABLE} to another folder."
        )

    def _remove_dead_commands(self) -> None:
        """A lock on a folder may be unknown to other hosts, so each cleans up after itself."""
        for name in os.listdir(self._running):
            folder = f"{self._running}/{name}"
            if name.startswith(f"{socket.gethostname()}-"):
                with suppress(OSError), _locked(folder, waits=False):
                    for layer in (layers := os.listdir(folder)):
                        _remove_stand_ins(Layer(f"{folder}/{layer}"))
                    if may_have_lost_files(folder) and (rescued := self._rescue(folder)):
                        text = "Real files have changed since a killed command used them."
                        self._warn(text + rescued, REAL_FILES_CHANGED)
                    if layers:  # or else its command may be about to lock it
                        remove_tree(folder)

    def _check_kept(self, kept: str) -> None:
        """Set the kept changes aside if they no longer fit the real files, or are damaged."""
        try:
            with open(f"{kept}/state") as file:
                recorded = json.load(file)
            current = json.loads(json.dumps(_describe(Layer(kept), self.real_files())))
            if recorded["own"] != current["own"]:
                raise ValueError("some of their files are missing or have changed")
            paths = {*recorded["real"], *current["real"]}
            newer = sorted(p for p in paths if recorded["real"].get(p) != current["real"].get(p))
            if not newer:
                return
            reason = f"{shorten(newer[0])} has changed since"
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            reason = f"they are damaged: {getattr(error, 'strerror', None) or error}"
        remove_tree(aside := f"{self.home}/set-aside")
        os.rename(kept, aside)
        self._warn(
            f"The script started from the real files, and not from the changes that earlier runs "
            f"had kept apart, because {reason}. Those changes were moved to {aside}."
        )

    def _warn(self, text: str, code: str = "kept-apart") -> None:
        if (warning := RunWarning(code=code, text=text)) not in self.warnings:
            self.warnings.append(warning)

    def close(self, is_complete: bool) -> None:
        """Let the ordinary outputs appear. A command of several runs that has ended early leaves
        only its logs, so that it starts from the same files when it is resumed.
        """
        with postpone_signals(), self._cleanup:
            # A layer without a journal was damaged, which its run has reported.
            self._layers = [
                layer for layer in self._layers if os.path.exists(layer.journal.location)
            ]
            for layer in self._layers:
                _remove_stand_ins(layer)
            if not (is_complete or self._keeps_apart):
                self.make_room()
            if self._layers:
                with _locked(self.root):
                    self.changes = [self._apply(layer) for layer in self._layers][-1]
        has_own_verdict = is_complete and self._keeps_apart
        if self.changes is not None and not has_own_verdict:
            texts = describe_file_changes(self.changes, is_kept=self._keeps_apart)
            if texts:
                self._warn(" ".join(texts), FILES_CHANGED)

    def _apply(self, layer: Layer) -> FileChanges:
        real, changes = self.real_files(), find_changes(layer)
        has_kept = self.kept is not None and os.path.isdir(self.kept)
        kept = find_changes(Layer(str(self.kept))) if has_kept else []
        apart = Sorter(layer, real).kept_apart(changes, kept)
        earlier = [file for change in changes for file in earlier_files(layer, change)]
        saved, grown = [], []
        if self.kept is not None:
            for change in changes:
                fetch_renamed(layer, change, real)
            applied = sorted(set(changes).difference(apart))
            saved = [change.path for change in applied if has_weights(layer, change)]
            appended = (change.path for change in applied if change.appended_at is not None)
            grown = [
                path for path in appended if not (has_log_name(path) or real.is_emulated(path))
            ]
            apart += self._publish(layer, applied, real)
            if apart and self._keeps_apart:
                self._keep(layer, apart, Layer(self.kept))
        return FileChanges(
            kept_apart=self.kept if self.kept and os.path.exists(self.kept) else None,
            overwritten=sorted(shorten(path) for path, is_there in earlier if is_there),
            removed=sorted(shorten(path) for path, is_there in earlier if not is_there),
            emulated_checkpoints=sorted(map(shorten, saved)),
            appended=sorted(map(shorten, grown)),
            not_applied=sorted(shorten(change.path) for change in apart if not change.is_hidden),
            changed_for_real=sorted(map(shorten, self._changed_for_real)),
        )

    def _publish(self, layer: Layer, changes: list[Change], real: RealFiles) -> list[Change]:
        """Apply changes to the real files, and return those for which that has failed."""
        written, failed = read_written(self.home), list[Change]()
        for change in changes:
            if any(change.folder == other.folder for other in failed):
                failed.append(change)  # it may belong to that file
                continue
            is_emulated = change.appended_at is None or real.is_emulated(change.path)
            paths = list(_paths_in(layer.now, change.path)) if is_emulated else []
            try:
                apply_to_real_files(layer, change)
            except OSError as error:
                failed.append(change)
                self._warn(f"emucoll could not write {shorten(change.path)}: {error.strerror}.")
                continue
            written |= {path: stamp for path in paths if (stamp := stamp_of(path)) is not None}
        if changes:
            current = {path: stamp for path, stamp in written.items() if stamp_of(path) == stamp}
            with suppress(OSError):  # these files then count as the user's
                _save_json(current, f"{self.home}/written")
        return failed

    def _keep(self, layer: Layer, changes: list[Change], kept: Layer) -> None:
        try:
            kept.create()
            for change in changes:
                apply_to_layer(layer, change, kept)
            _save_json(_describe(kept, self.real_files()), f"{kept.folder}/state")
        except OSError as error:
            self._warn(f"emucoll could not keep all changes in {kept.folder}: {error.strerror}.")


@contextmanager
def explaining_errors(folder: str) -> Iterator[None]:
    """Turn an OSError about the layers in this folder into a UsageError."""
    try:
        yield
    except OSError as error:
        raise UsageError(
            f"cannot use the script's private layer of files in {folder}: {error.strerror}. "
            f"Nothing may remove it during a run. To move it, set {STATE_VARIABLE}."
        ) from None


@contextmanager
def private_files(keeps_apart: bool = False) -> Iterator[Workspace]:
    """Make all scripts that run within the block start from the same files. Their ordinary outputs
    appear when the outermost block ends.
    """
    if (outer := _current.get()) is not None:
        yield outer
        return
    workspace, is_complete = Workspace(keeps_apart), False
    token = _current.set(workspace)
    try:
        yield workspace
        is_complete = True
    finally:
        _current.reset(token)
        workspace.close(is_complete)
        if not (is_complete and keeps_apart):  # there may be no result to which they could be added
            for warning in workspace.warnings:
                remark(warning.text, warning.code)


@contextmanager
def discarded_files() -> Iterator[Workspace]:
    """Yield a workspace that starts from the real files alone, and leaves nothing."""
    workspace = Workspace(keeps_apart=False, is_discarded=True)
    has_result = False
    try:
        yield workspace
        has_result = True
    finally:
        workspace.close(is_complete=True)
        for warning in () if has_result else workspace.warnings:
            remark(warning.text, warning.code)


def shorten(path: str) -> str:
    """Return a path from the working folder, if it is below that."""
    return path.removeprefix(os.getcwd().rstrip("/") + "/")


def _paths_in(view: View, path: str) -> Iterator[str]:
    yield path
    if (entry := view.at(path)).is_folder:
        for child in view.children(entry):
            yield from _paths_in(view, child.path)


def _describe(kept: Layer, real: RealFiles) -> dict[str, Any]:
    """Return the sizes of a layer's files, and the real files that its changes were made among."""
    own = {
        path.removeprefix(kept.tree): os.lstat(path).st_size
        for folder, _, names in os.walk(kept.tree)
        for path in (f"{folder}/{name}" for name in names)
    }
    view, around = View((REAL,)), dict[str, object]()
    paths = {change.path for change in find_changes(kept) if not change.is_hidden}
    patterns = set(map(without_numbers, paths))
    for folder in set(map(os.path.dirname, paths)):
        for path in real.paths_in(folder):
            is_related = without_numbers(path) in patterns or has_checkpoint_name(path)
            if is_related and (path in paths or real.has_data(path)):
                around |= {file.path: stamp_of(file.path) for file in view.files(view.at(path))}
    return {"own": own, "real": around}


def _remove_stand_ins(layer: Layer) -> None:
    """Remove the real folders that were made for a layer. One that native code has used stays."""
    with suppress(FileNotFoundError):
        for record in reversed(layer.journal.records()):
            if record.kind == "stand-in":
                with suppress(OSError):
                    if (mode := os.lstat(record.path).st_mode) & stat.S_ISVTX:
                        os.chmod(record.path, mode & ~stat.S_ISVTX)
                        os.rmdir(record.path)


def _save_json(value: object, path: str) -> None:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(f"{path}.new", "w") as file:
        json.dump(value, file)
    os.replace(f"{path}.new", path)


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
