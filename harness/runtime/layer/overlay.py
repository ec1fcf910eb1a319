"""Mounts overlays beneath a layer, so that native code sees the layer and writes into it.

The layer's tree is their upper folder. After the run, `settle` turns the kernel's markers into the
layer's own, so that no later step has to know who has made a change.
"""

import errno
import json
import os
import shutil
import stat
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress

from emucoll import code_cache
from emucoll.harness.results.state import STATE_VARIABLE
from emucoll.harness.runtime.layer import mounts
from emucoll.harness.runtime.layer.changes import find_changes
from emucoll.harness.runtime.layer.copying import make_folders, remove_tree
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.mounts import (
    REAL_MOUNT,
    Namespace,
    Overlay,
    is_within,
    is_within_any,
)
from emucoll.harness.runtime.layer.names import UNFINISHED_PREFIX
from emucoll.harness.runtime.layer.opens import READ, triggered_watches, watch_opens, watching_opens
from emucoll.harness.runtime.layer.places import (
    nearest_folder,
    open_sockets,
    with_parents,
)
from emucoll.harness.runtime.layer.view import (
    GONE,
    MOVED_FROM,
    OPAQUE,
    OPAQUE_ATTRIBUTE,
    REAL,
    Confinement,
    Entry,
    View,
    error,
    is_foreign,
    is_whiteout,
    moved_from,
    opacity_of,
    visible_path,
)

_REFUSED = (
    "the kernel refuses an overlay there ({}). "
    f"Keep that folder and {STATE_VARIABLE} on local file systems"
)


def try_overlays(layer: Layer, plan: Confinement) -> Confinement:
    """Return the plan without the overlays that the kernel refuses. The layer is only for this
    trial. Raises OSError if there can be no namespace.
    """
    mounted, namespace = _mount_in_helper(layer, plan)
    namespace.close()
    return mounted


@contextmanager
def confining(
    layer: Layer, plan: Confinement, opens: int | None = None
) -> Iterator[Namespace | None]:
    """Yield the namespace that the user's code has to join, or None if there is none. All its
    processes must have ended by the end of the block. Raises OSError.
    """
    if not plan.has_namespace:
        layer.confine(plan._replace(opens=opens))
        with _existing([path for path in plan.writable if path in plan.caches], plan.bypasses):
            yield None
        return
    mounted, namespace = _mount_in_helper(layer, plan)
    with _using(layer, mounted._replace(opens=opens), namespace, plan):
        yield namespace


@contextmanager
def _existing(caches: Sequence[str], bypasses: Sequence[str]) -> Iterator[None]:
    """Make these folders for the time of a block, since Landlock can allow only what exists."""
    missing = sorted(
        path for path in with_parents([*caches, *bypasses]) if not os.path.exists(path)
    )
    for folder in missing:
        with suppress(OSError):
            os.mkdir(folder)
    try:
        yield
    finally:
        for folder in reversed(missing):
            with suppress(OSError):  # one that has been filled stays
                os.rmdir(folder)


@contextmanager
def mounting_in_this_process(layer: Layer, plan: Confinement) -> Iterator[Namespace]:
    """Do as `confining` does without the time that a helper takes to start, after
    `gain_right_to_mount`. The calling thread can join the namespace and leave it again.
    """
    working_folder = os.getcwd()
    with closing(mounts.namespace_to_return_to()) as outside:
        try:
            errors = mounts.mount_all(_prepare(layer, plan), *_real_paths(plan))
            namespace = Namespace.of("thread-self")
        finally:
            outside.join(working_folder)
    mounted = plan.without_overlays(_explain_refusals(errors))
    with _using(layer, mounted, namespace, plan):
        yield namespace


@contextmanager
def _using(
    layer: Layer, mounted: Confinement, namespace: Namespace, plan: Confinement
) -> Iterator[None]:
    try:
        with closing(namespace):
            layer.confine(mounted._replace(root=f"/proc/self/fd/{namespace.root}"))
            yield
    finally:
        layer.confine(plan.without_namespace())
        settle(layer, plan)


def prepare_native_code(confinement: Confinement, folder: str) -> dict[str, str]:
    """Return the variables that confined programs need. `folder` is a private one."""
    if confinement.has_namespace:  # git would stop at the top of an overlay
        return {"GIT_DISCOVERY_ACROSS_FILESYSTEM": "1"}
    if not confinement.writable:
        return {}
    os.makedirs(f"{folder}/tmp", exist_ok=True)
    return {"TMPDIR": f"{folder}/tmp"}


def protect_from_kept_changes(layer: Layer) -> None:
    """Treat the changes in the layer below like the run's own, where there is no overlay."""
    if not os.path.isdir(layer.before.trees[0]):
        return
    kept = Layer(os.path.dirname(layer.before.trees[0]))
    for change in find_changes(kept):
        for file in kept.before.files(change.before):
            layer.exposed.note_outdated(file)
    layer.exposed.watch_outdated()


@contextmanager
def watching_reads(layer: Layer) -> Iterator[set[str]]:
    """Yield a set that finally has the files of the layer below that were read through an overlay.
    A file that cannot be watched counts as read.
    """
    reads: set[str] = set()
    paths: dict[int, list[str]] = defaultdict(list)  # hard links share a watch
    with watching_opens() as descriptor:
        for file in _files_below(layer):
            if stat.S_ISREG(file.mode) and layer.now.is_mounted(file.path):
                reads.add(file.path)
                with suppress(OSError):
                    if descriptor is not None:
                        paths[watch_opens(descriptor, layer.reach(file), READ)].append(file.path)
                        reads.remove(file.path)
        yield reads
        for watch in () if descriptor is None else triggered_watches(descriptor):
            reads.update(paths[watch])


def _files_below(layer: Layer) -> Iterator[Entry]:
    for folder, _, names in os.walk(layer.before.trees[0]):  # the real tree has no name to walk
        yield from (layer.before.at(visible_path(f"{folder}/{name}")) for name in names)


def _explain_refusals(errors: dict[str, int]) -> dict[str, str]:
    return {folder: _REFUSED.format(os.strerror(n)) for folder, n in errors.items() if n}


def _real_paths(plan: Confinement) -> tuple[list[str], list[str]]:
    """Return the paths that stay writable, and those that have to be shown read-only on top."""
    for folder in (*plan.bypasses, *plan.scratch):
        if plan.why_read_only(folder) or is_foreign(nearest_folder(folder)):
            with suppress(OSError):  # a cache could not be begun later
                os.makedirs(folder, exist_ok=True)
    writable = list(filter(os.path.exists, plan.bypasses))
    hidden = (*dict(plan.read_only), *open_sockets())
    guarded = [path for path in hidden if is_within_any(path, plan.folders)]
    # Processes need new files there. A mount on each earlier one keeps it from being removed, too.
    for folder in plan.scratch:
        if not is_within_any(folder, writable):
            with suppress(OSError):
                guarded += [f"{folder}/{name}" for name in os.listdir(folder)]
                writable.append(folder)
    return writable, guarded


def _mount_in_helper(layer: Layer, plan: Confinement) -> tuple[Confinement, Namespace]:
    """The caller stays outside, where it sees and finally changes the real files."""
    request = json.dumps([_prepare(layer, plan), *_real_paths(plan)])
    command = [sys.executable, "-I", "-S", mounts.__file__]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True) as helper:
        assert helper.stdin and helper.stdout
        helper.stdin.write(request.encode() + b"\n")
        helper.stdin.flush()
        # A filter of system calls may kill the helper instead of refusing.
        answer = json.loads(helper.stdout.readline() or str(errno.EPERM))
        if isinstance(answer, int):
            raise error(answer)
        return plan.without_overlays(_explain_refusals(answer)), Namespace.of(str(helper.pid))


def _prepare(layer: Layer, plan: Confinement) -> list[Overlay]:
    overlays = []
    for number, folder in enumerate(plan.folders):
        _make_upper_folder(layer, folder)
        work = f"{layer.folder}/work-{number}"
        between, entry = None, layer.before.at(folder)
        if entry.trees != (REAL,):
            between = f"{layer.folder}/between-{number}"
            _translate_lower_layer(layer.before, entry, between)
        overlays.append(Overlay(folder, layer.tree + folder, work, between))
    # The kernel would refuse to copy these folders, and so any change below them.
    for folder in plan.foreign:
        if layer.before.at(folder).is_folder:
            _make_upper_folder(layer, folder)
    for folder in reversed(plan.foreign + plan.folders):
        with suppress(FileNotFoundError):
            _copy_access(folder, layer.tree + folder)
    return overlays


def _make_upper_folder(layer: Layer, folder: str) -> None:
    make_folders(layer.tree + folder)
    while not layer.before.at(folder).is_folder:  # an earlier run has removed it
        os.setxattr(layer.tree + folder, OPAQUE_ATTRIBUTE, GONE.encode())
        folder = os.path.dirname(folder)


def _copy_access(folder: str, upper: str) -> None:
    """The user owns the upper folder, which still must allow only what the real one does."""
    status = os.stat(folder)
    writes = stat.S_IWUSR if os.access(folder, os.W_OK) else 0
    os.chmod(upper, stat.S_IMODE(status.st_mode) & ~stat.S_IWUSR | 0o500 | writes)
    os.utime(upper, ns=(status.st_atime_ns, status.st_mtime_ns))


def _translate_lower_layer(view: View, folder: Entry, target: str) -> None:
    """Repeat a folder of the layer below with the kernel's markers. No content is copied."""
    os.mkdir(target)
    names: set[str] = set()
    if view.trees[0] in folder.trees and folder.is_folder:
        names.update(os.listdir(view.trees[0] + folder.path))
    if REAL not in folder.trees and os.path.isdir(folder.path):
        names.update(os.listdir(folder.path))
    for name in names:
        entry = view.child(folder, name) if folder.is_folder else Entry(name)
        if not entry.location:
            os.mknod(f"{target}/{name}", stat.S_IFCHR, 0)
        elif entry.is_folder:
            _translate_lower_layer(view, entry, f"{target}/{name}")
        elif entry.is_elsewhere:
            os.symlink(REAL_MOUNT + entry.location, f"{target}/{name}")
        elif not entry.is_real:
            os.link(entry.location, f"{target}/{name}", follow_symlinks=False)


def is_incidental(layer: Layer, path: str) -> bool:
    """Return whether a path in the tree is no change of the script's. Python writes its bytecode
    whenever it imports, and git its index whenever it looks at the files. Some of git's changes
    without the others would also damage the repository.
    """
    if layer.now.is_direct(path) or layer.now.is_cache_entry(path):
        return True
    if os.path.basename(path).startswith(UNFINISHED_PREFIX):
        return True
    if path.endswith(code_cache.SUFFIX):  # emucoll compiles its loops while a program runs
        return is_within_any(path, layer.confinement.caches)
    if path.endswith("/.git"):
        return REAL in layer.now.at(path).trees
    if path.endswith("/__pycache__"):
        return layer.now.at(path).is_folder and REAL in layer.now.at(os.path.dirname(path)).trees
    return False


def settle(layer: Layer, plan: Confinement) -> None:
    """Leave a tree as the layer alone would have made it."""
    with suppress(OSError):  # the layer was removed, which its command reports
        records = layer.journal.records()
        noted = {record.path for record in records if record.kind in ("change", "append")}
        for name in os.listdir(layer.tree):
            _settle_path(layer, f"/{name}", noted)
        # An unused upper folder would bring back a real one that another program has removed.
        for folder in sorted(with_parents(plan.folders + plan.foreign) - noted - {"/"})[::-1]:
            with suppress(OSError):
                os.rmdir(layer.tree + folder)


def _settle_path(layer: Layer, path: str, noted: set[str]) -> None:
    location = layer.tree + path
    status = os.lstat(location)
    if stat.S_ISDIR(status.st_mode):
        os.chmod(location, stat.S_IMODE(status.st_mode) | stat.S_IRWXU)
    opacity = opacity_of(location) if stat.S_ISDIR(status.st_mode) else ""
    if is_incidental(layer, path):
        _release(layer, path)
    elif is_whiteout(status) or opacity == GONE:
        remove_tree(location)
        layer.erase(path)
    elif stat.S_ISDIR(status.st_mode):
        for name in os.listdir(location):
            with suppress(OSError):  # on a full disk, the other paths still have to be settled
                _settle_path(layer, f"{path}/{name}", noted)
        if opacity == OPAQUE:
            layer.cover(location, layer.before.at(path))
        _remove_kernels_attributes(location)
    elif stat.S_ISLNK(status.st_mode):
        if (content := moved_from(os.readlink(location))) is not None:
            os.unlink(location)
            os.symlink(MOVED_FROM + content, location)
    elif stat.S_ISREG(status.st_mode):
        _remove_kernels_attributes(location)
        if _is_native_cache_entry(layer, path, noted):
            _release(layer, path)
    else:  # a socket or a pipe, whose process has ended
        os.unlink(location)


def _is_native_cache_entry(layer: Layer, path: str, noted: set[str]) -> bool:
    """Libraries also fill their caches with native code, which claims no entry."""
    caches = (cache for cache in layer.confinement.caches if not is_within(os.getcwd(), cache))
    return is_within_any(path, caches) and not (os.path.lexists(path) or is_within_any(path, noted))


def _remove_kernels_attributes(location: str) -> None:
    with suppress(OSError):  # a read-only file keeps them, which does no harm
        for name in os.listxattr(location):
            if name.startswith("user.overlay."):
                os.removexattr(location, name)


def _release(layer: Layer, path: str) -> None:
    """Let bytecode and new cache entries become real, as they do without an overlay."""
    location = layer.tree + path
    with suppress(OSError):
        if path.endswith("/__pycache__"):
            os.makedirs(path, exist_ok=True)
            for name in os.listdir(location):
                if name.endswith(".pyc") and os.path.isfile(f"{location}/{name}"):
                    unfinished = shutil.copy(f"{location}/{name}", f"{path}/{name}.{os.getpid()}")
                    os.replace(unfinished, f"{path}/{name}")
        elif UNFINISHED_PREFIX not in path and not os.path.lexists(path):
            is_marker = not View((layer.tree,)).at(path).location
            if not is_marker:
                _publish(location, path)
    remove_tree(location)


def _publish(location: str, path: str) -> None:
    """Another job must not find half of a file or of a folder."""
    folder = os.path.dirname(path)
    os.makedirs(folder, exist_ok=True)
    unfinished = f"{folder}/{UNFINISHED_PREFIX}{os.urandom(4).hex()}"
    try:
        shutil.move(location, unfinished)
        os.rename(unfinished, path)
    finally:
        remove_tree(unfinished)
