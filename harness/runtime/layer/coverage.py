"""Divides the file system into folders that get an overlay, and the rest, which is read-only.

No real file depends on these choices. They only decide where native code can write at all.
"""

import errno
import os
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path

from emucoll.harness.results.state import STATE_VARIABLE
from emucoll.harness.runtime.layer.landlock import has_landlock
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.mounts import is_within, is_within_any
from emucoll.harness.runtime.layer.overlay import try_overlays
from emucoll.harness.runtime.layer.places import (
    cache_folders,
    nearest_folder,
    scratch_folders,
    with_parents,
)
from emucoll.harness.runtime.layer.real_files import MAX_ENTRIES, MAX_ENTRIES_OF_FOLDER, entries_of
from emucoll.harness.runtime.layer.view import Confinement, is_foreign

CONFINE_VARIABLE = "EMUCOLL_CONFINE"
"""With the value `off`, nothing is mounted."""
_MAX_FOLDERS = 64
"""Each overlay takes about a millisecond in every run."""
_MAX_NAMED_FOLDERS = 256
_LOCAL = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay")
"""Other file systems are left alone unless the job uses them, since a dead server blocks a call."""
_FAILING = {"gpfs": "GPFS", "lustre": "Lustre", "panfs": "PanFS", "ecryptfs": "eCryptfs"}
"""Apptainer refuses overlays on these. On GPFS, one can be mounted, and reads then get ESTALE."""
_NEVER = re.compile(r"/$|/(proc|sys)(/|$)|/dev(?!/shm/)(/|$)|/run(?!/media/)(/|$)")
"""Processes need the devices and the sockets in these folders."""
_SYSTEM = re.compile(rf"{_NEVER.pattern}|/(boot|etc|usr|s?bin|lib|lib64)(/|$)")
_NOT_SURVEYED = ("site-packages", "node_modules", "__pycache__", ".git")
_NO_NAMESPACE = (
    "this system does not allow a mount namespace ({}). Allow user namespaces, or give root in a "
    "container the capability SYS_ADMIN"
)
_OLD_KERNEL = "this kernel lacks what a mount namespace needs ({}). Use Linux 5.12 or newer"
_BAD_STATE = (
    "the state directory cannot hold an overlay ({}). "
    f"Set {STATE_VARIABLE} to a folder on a local file system such as ext4 or XFS"
)
_LEFT_OUT = "it has no overlay. To get one, name the folder in the code or in an argument"


class _NoNamespace(Exception):
    """There can be no namespace. The message gives the cause."""


def without_system_paths(paths: Iterable[str]) -> list[str]:
    """Leave out the paths that a job only names to read them, or that are no paths at all."""
    return [path for path in paths if not _SYSTEM.match(nearest_folder(path))]


def plan_confinement(
    paths: Sequence[str], bypasses: Sequence[str], trials: str, obstacle: str | None
) -> Confinement:
    """Return the best confinement for a job that may use these paths: a namespace, Landlock or
    none. `trials` is an empty folder in the state folder. The caller may know an `obstacle` to a
    namespace.
    """
    unconfined = Confinement(bypasses=tuple(bypasses), caches=tuple(cache_folders()))
    if os.environ.get(CONFINE_VARIABLE, "").strip().lower() in ("off", "0", "no", "false"):
        return unconfined._replace(obstacle=f"{CONFINE_VARIABLE} is off. Unset that variable")
    if obstacle is None:
        try:
            return _plan_namespace(paths, bypasses, trials)
        except _NoNamespace as cause:
            obstacle = str(cause)
    if not has_landlock():
        return unconfined._replace(obstacle=f"Landlock is not available, and {obstacle}")
    # Landlock cannot tell new files from earlier ones, so these folders are writable as a whole.
    devices = (entry.path for entry in entries_of("/dev") if not entry.is_symlink())
    exempt = [path for path in (*unconfined.caches, *devices) if not is_within(os.getcwd(), path)]
    return unconfined._replace(writable=(*bypasses, *exempt, "/proc"), obstacle=obstacle)


def _plan_namespace(paths: Sequence[str], bypasses: Sequence[str], trials: str) -> Confinement:
    """Return what can be mounted. Raises _NoNamespace."""
    named = [folder for folder in map(nearest_folder, paths) if not _NEVER.match(folder)]
    scratch, caches = scratch_folders(), cache_folders()
    tops = [os.getcwd(), *(path for path in without_system_paths(named) if path not in scratch)]
    linked, foreign = _survey(tops, bypasses)
    # Libraries fill caches in the home directory, and Python writes bytecode beside its modules.
    usual = map(nearest_folder, [os.path.expanduser("~"), *scratch, *caches, *sys.path])
    on_the_way = with_parents([*tops, *named, *linked, *foreign, *usual])

    # Only root may cover a folder that has mounts below it, and not in every container. If the
    # kernel refuses that, a second plan divides such folders and covers their subfolders.
    attempts = (False, True) if os.geteuid() == 0 else (True,)
    for may_divide in attempts:
        tree = _MountTree(on_the_way, may_divide)
        plan = tree.choose_overlays({*tops, *linked}, bypasses)
        undivided = [folder for folder in plan.folders if folder in tree.inner_mount]
        if file_system := _FAILING.get(tree.kind_of(trials)):
            reason = _BAD_STATE.format(f"it is on {file_system}")
            plan = plan.without_overlays(dict.fromkeys(plan.folders, reason))
        plan = _try(Layer(f"{trials}/{may_divide}"), plan)
        if not any(plan.why_read_only(folder) for folder in undivided):
            break

    covered = [path for path in on_the_way - {*plan.folders} if plan.why_read_only(path) is None]
    # Without an overlay, each earlier entry of a cache needs a mount that guards it.
    for folder in filter(plan.why_read_only, caches):
        is_small = len(entries_of(folder, MAX_ENTRIES_OF_FOLDER)) < MAX_ENTRIES_OF_FOLDER
        if is_small and not any(is_within(top, folder) for top in tops):
            scratch.append(folder)
    return plan._replace(
        foreign=tuple(sorted(filter(is_foreign, covered))),
        bypasses=tuple(bypasses),
        caches=tuple(caches),
        scratch=tuple(filter(plan.why_read_only, scratch)),
    )


def _try(trial: Layer, plan: Confinement) -> Confinement:
    """Return the part of a plan that the kernel allows. Raises _NoNamespace."""
    trial.create()
    try:
        os.setxattr(trial.folder, "user.emucoll", b"")  # an overlay needs such attributes
    except OSError as error:
        plan = plan.without_overlays(dict.fromkeys(plan.folders, _BAD_STATE.format(error.strerror)))
    try:
        return try_overlays(trial, plan)
    except OSError as error:
        text = _OLD_KERNEL if error.errno == errno.ENOSYS else _NO_NAMESPACE
        # This is how the kernel says that the limit of namespaces is 0.
        cause = "its limit is reached" if error.errno == errno.ENOSPC else error.strerror
        raise _NoNamespace(text.format(cause)) from None


class _MountTree:
    """The mounts of this process. No file system but that of a divided folder is touched."""

    def __init__(self, on_the_way: set[str], may_divide: bool) -> None:
        self._on_the_way, self._may_divide = on_the_way, may_divide
        self._kinds: dict[str, str] = {}
        self._read_only: dict[str, bool] = {}
        for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
            fields = line.split(b" ")
            unescaped = re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), fields[4])
            point = os.fsdecode(unescaped)
            self._kinds[point] = os.fsdecode(fields[fields.index(b"-") + 1])
            self._read_only[point] = b"ro" in (fields[5][:2], fields[-1][:2])
        self.inner_mount = {str(f): point for point in self._kinds for f in Path(point).parents}
        """A mount for each folder that has any below it."""

    def kind_of(self, folder: str) -> str:
        """Return the type of a folder's file system."""
        while folder not in self._kinds and folder != "/":
            folder = os.path.dirname(folder)
        return self._kinds.get(folder, "")

    def is_local(self, folder: str) -> bool:
        """Return whether a folder is on a file system that answers at once."""
        return self.kind_of(folder) in _LOCAL

    def choose_overlays(self, used: set[str], bypasses: Sequence[str]) -> Confinement:
        """Return the folders that should get an overlay, and why each other one is read-only."""
        reasons = {path: why for path, why in self.parts() if not is_within_any(path, bypasses)}
        possible = [path for path, why in reasons.items() if why == _LEFT_OUT]
        possible.sort(key=lambda path: path.count("/"))
        # The number of overlays is limited, so those that the job most likely needs come first.
        wanted = [path for path in possible if path in self._on_the_way]
        wanted += [path for path in possible if is_within_any(path, used)]
        wanted += [path for path in possible if self.is_local(path) and not _SYSTEM.match(path)]
        usable = (path for path in dict.fromkeys(wanted) if os.access(f"{path}/.", os.X_OK))
        folders = tuple(sorted(islice(usable, _MAX_FOLDERS)))
        # The plan has to fit into a variable of the environment. A folder that it leaves out is
        # read-only for the same reason as the divided one around it.
        others = (path for path in dict.fromkeys((*wanted, *possible)) if path not in self._kinds)
        omitted = {*folders, *islice(others, _MAX_NAMED_FOLDERS, None)}
        read_only = tuple((path, why) for path, why in reasons.items() if path not in omitted)
        return Confinement(folders, read_only)

    def parts(self) -> Iterator[tuple[str, str]]:
        """Yield folders that make up the whole tree, each with the reason for being read-only."""
        for point in {"/": "", **self._kinds}:
            if self._read_only.get(point):
                yield point, ""
            elif name := _FAILING.get(self.kind_of(point)):
                yield point, f"it is on {name}, where overlays fail. Use a local file system"
            else:
                yield from self._divide(point)

    def _divide(self, folder: str) -> Iterator[tuple[str, str]]:
        if folder in self.inner_mount and (self._may_divide or folder == "/"):
            yield folder, f"{self.inner_mount[folder]} is mounted within it. Use a subfolder"
        elif _NEVER.match(folder) and folder != os.getcwd():
            yield folder, "it belongs to the system"
        else:
            yield folder, _LEFT_OUT
            return
        # A folder that the user may not list can still lead to one of theirs.
        children = {path for path in self._on_the_way if os.path.dirname(path) == folder}
        if folder in self._on_the_way or (self.is_local(folder) and not _SYSTEM.match(folder)):
            entries = entries_of(folder, MAX_ENTRIES_OF_FOLDER)
            children.update(entry.path for entry in entries if entry.is_dir(follow_symlinks=False))
        for child in sorted(children - {folder, *self._kinds}):
            yield from self._divide(child)


def _survey(tops: list[str], bypasses: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the folders to which links lead, and the foreign ones that the user may write to."""
    pending, seen, count = deque(tops), set(), 0
    linked, writable = [], []
    while pending and count < MAX_ENTRIES:
        folder = pending.popleft()
        if folder in seen or is_within_any(folder, bypasses):
            continue
        seen.add(folder)
        if is_foreign(folder) and os.access(folder, os.W_OK):
            writable.append(folder)
        entries = entries_of(folder, MAX_ENTRIES_OF_FOLDER)
        if any(entry.name in ("pyvenv.cfg", "conda-meta") for entry in entries):
            entries = [entry for entry in entries if entry.name != "bin"]  # it links to Python
        for entry in entries:
            count += 1
            if entry.is_symlink():
                if not _SYSTEM.match(target := nearest_folder(entry.path)):
                    linked.append(target)
                    pending.append(target)
            elif entry.is_dir() and entry.name not in _NOT_SURVEYED:
                pending.append(entry.path)
    return linked, writable
