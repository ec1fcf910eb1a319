"""Gives the calling thread a mount namespace of its own, in which all files are read-only, apart
from those beneath an overlay and a few writable folders.

It needs Linux 5.12, and no privileges where users may create namespaces. The mounts vanish with the
last process or descriptor that refers to the namespace, so even `kill -9` leaves none behind.

This file also runs as a program, which has to start quickly. It imports nothing of emucoll.
"""

import ctypes
import errno
import json
import os
import posix
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from io import FileIO
from typing import NamedTuple

REAL_MOUNT = "/proc/tty"
"""Where the namespace shows the real files, read-only. Every Linux has this folder, no job reads
it, and neither `tar` nor `rm -r` of a job's folders leads into it.
"""
_CLONE_FS, _CLONE_NEWNS, _CLONE_NEWUSER = 0x200, 0x20000, 0x10000000
_OPEN_TREE, _MOVE_MOUNT, _FSOPEN, _FSCONFIG, _FSMOUNT, _MOUNT_SETATTR = *range(428, 433), 442
"""The system calls for mounts, which have these numbers on all architectures."""
_AT_FDCWD, _AT_NO_FOLLOWING, _AT_RECURSIVE, _MS_PRIVATE = -100, 0x900, 0x8000, 0x40000
_CLONE = _CLOEXEC = _READ_ONLY = 1
_FROM_DESCRIPTOR, _SET_FLAG, _SET_STRING, _CREATE = 4, 0, 1, 6
_CAPABILITY_VERSION = 0x20080522
_libc = ctypes.CDLL(None, use_errno=True)
_has_user_namespace = False


class Overlay(NamedTuple):
    """The folders of one mount."""

    folder: str
    upper: str
    work: str
    between: str | None
    """Earlier changes, which cover the real files."""


class Namespace(NamedTuple):
    """The descriptors by which a process joins a namespace, and which keep that alive."""

    user: int | None
    mounts: int
    root: int

    @classmethod
    def of(cls, process: str) -> Namespace:
        """Open that of a process, which is named as in /proc."""
        own, other = (posix.readlink(f"/proc/{name}/ns/user") for name in ("self", process))
        return cls(
            None if own == other else posix.open(f"/proc/{process}/ns/user", os.O_RDONLY),
            posix.open(f"/proc/{process}/ns/mnt", os.O_RDONLY),
            posix.open(f"/proc/{process}/root", os.O_RDONLY),
        )

    def join(self, working_folder: str) -> None:
        """Move the calling thread there."""
        if self.user is not None:
            call_libc("setns", self.user, _CLONE_NEWUSER)
        with _using_capabilities():
            call_libc("unshare", _CLONE_FS)
            call_libc("setns", self.mounts, _CLONE_NEWNS)
            posix.fchdir(self.root)  # `setns` has undone any chroot
            posix.chroot(".")
        posix.chdir(working_folder)

    def close(self) -> None:
        """Close the descriptors."""
        for descriptor in self:
            if descriptor is not None:
                posix.close(descriptor)


def call_libc(name: str, *arguments: object) -> int:
    """Call a function that returns -1 for an error. Raises OSError."""
    result: int = getattr(_libc, name)(*arguments)
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def is_within(path: str, folder: str) -> bool:
    """Return whether a resolved path is this folder, or is below it."""
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")


def is_within_any(path: str, folders: Iterable[str]) -> bool:
    """Return whether it is within one of these."""
    return any(is_within(path, folder) for folder in folders)


def can_gain_right_to_mount() -> bool:
    """Return whether this process has that right, or has the single thread that it takes."""
    return posix.geteuid() == 0 or _has_user_namespace or len(posix.listdir("/proc/self/task")) == 1


def gain_right_to_mount() -> None:
    """Enter a user namespace for good, in which the process keeps its ids. Raises OSError."""
    global _has_user_namespace
    user, group = posix.geteuid(), posix.getegid()
    # In a user namespace, root would lose its access to the files of other users.
    if user == 0 or _has_user_namespace:
        return
    call_libc("unshare", _CLONE_NEWUSER | _CLONE_NEWNS)
    maps = {"setgroups": "deny", "uid_map": f"{user} {user} 1", "gid_map": f"{group} {group} 1"}
    for name, text in maps.items():
        with FileIO(posix.open(f"/proc/self/{name}", os.O_WRONLY), "w") as file:
            file.write(text.encode())
    _has_user_namespace = True
    _set_capabilities(are_effective=False)


def namespace_to_return_to() -> Namespace:
    """Open the calling thread's namespace. After `unshare --map-root-user`, nobody could join that
    again, so the thread first moves to a copy of it. Raises OSError.
    """
    namespace = Namespace.of("thread-self")
    try:
        namespace.join(posix.getcwd())
    except PermissionError:
        namespace.close()
        with _using_capabilities():
            call_libc("unshare", _CLONE_NEWNS)
        return Namespace.of("thread-self")
    return namespace


def mount_all(overlays: list[Overlay], writable: list[str], guarded: list[str]) -> dict[str, int]:
    """Return 0 or the kernel's error for each overlay. The `writable` paths stay real. The
    `guarded` ones are shown read-only, even within one of the others. Raises OSError.
    """
    working_folder = posix.getcwd()
    with _using_capabilities(), ExitStack() as stack:
        call_libc("unshare", _CLONE_NEWNS)
        _set_everywhere(propagation=_MS_PRIVATE)  # a mount that arrived later would be writable
        detached = {path: _clone(path, stack) for path in ("/proc", *writable)}
        errors = {overlay.folder: 0 for overlay in overlays}
        # The kernel logs a warning if an upper folder is within one that is in use.
        for overlay in sorted(overlays, reverse=True):
            try:
                detached[overlay.folder] = _make_overlay(overlay, stack)
            except OSError as error:
                errors[overlay.folder] = error.errno or errno.EINVAL
        _set_everywhere(attributes=_READ_ONLY)
        real_files = _clone("/", stack)
        _attach(detached.pop("/proc"), "/proc")
        _attach(real_files, REAL_MOUNT)
        for path in sorted({*detached, *errors, *guarded}):  # outer paths come first
            with ExitStack() as closing, _ignoring_unreachable_paths():
                _attach(detached.get(path) or _clone(REAL_MOUNT + path, closing), path)
    posix.chdir(working_folder)  # until now, it was the folder beneath the mount
    return errors


def _make_overlay(overlay: Overlay, stack: ExitStack) -> int:
    """Return a mount that is not attached yet."""
    folder, upper, work, between = overlay
    lower = [folder] if between is None else [between, folder]
    if between is not None and is_within(between, folder):
        # A lower folder must not be within another one, but an upper one may.
        inner = _make_overlay(Overlay(folder, between, f"{work}-between", None), stack)
        _attach(inner, between)
        lower = [between]
    posix.mkdir(work)
    # Without `volatile`, the end of a run would flush the state folder's whole file system.
    options = {"source": "emucoll", "index": "off", "volatile": "", "userxattr": ""}
    for key, folders in {"upperdir": [upper], "workdir": [work], "lowerdir": lower}.items():
        # These names need no quoting.
        opened = (_closing(posix.open(path, os.O_PATH), stack) for path in folders)
        options[key] = ":".join(f"/proc/self/fd/{descriptor}" for descriptor in opened)
    context = _closing(_syscall(_FSOPEN, b"overlay", _CLOEXEC), stack)
    for key, value in options.items():
        command = _SET_STRING if value else _SET_FLAG
        _syscall(_FSCONFIG, context, command, key.encode(), value.encode() or None, 0)
    _syscall(_FSCONFIG, context, _CREATE, None, None, 0)
    mount = _closing(_syscall(_FSMOUNT, context, _CLOEXEC, 0), stack)
    if posix.fstatvfs(mount).f_flag & os.ST_RDONLY:  # the kernel could not write to `work`
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))
    return mount


@contextmanager
def _ignoring_unreachable_paths() -> Iterator[None]:
    """A path may have gone, or be on a dead server. The user's code cannot change it either."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.ENOMEM, errno.EMFILE):
            raise


def _clone(path: str, stack: ExitStack) -> int:
    flags = _CLONE | os.O_CLOEXEC | _AT_RECURSIVE | _AT_NO_FOLLOWING
    return _closing(_syscall(_OPEN_TREE, _AT_FDCWD, os.fsencode(path), flags), stack)


def _attach(mount: int, path: str) -> None:
    _syscall(_MOVE_MOUNT, mount, b"", _AT_FDCWD, os.fsencode(path), _FROM_DESCRIPTOR)


def _set_everywhere(attributes: int = 0, propagation: int = 0) -> None:
    fields = (ctypes.c_uint64 * 4)(attributes, 0, propagation, 0)
    _syscall(_MOUNT_SETATTR, _AT_FDCWD, b"/", _AT_RECURSIVE, fields, ctypes.c_size_t(32))


def _syscall(number: int, *arguments: object) -> int:
    return call_libc("syscall", number, *arguments)


def _closing(descriptor: int, stack: ExitStack) -> int:
    stack.callback(posix.close, descriptor)
    return descriptor


@contextmanager
def _using_capabilities() -> Iterator[None]:
    """Have them only in the block, since they would let the user's code ignore files' modes."""
    _set_capabilities(are_effective=True)
    try:
        yield
    finally:
        _set_capabilities(are_effective=False)


def _set_capabilities(are_effective: bool) -> None:
    if posix.geteuid() == 0:
        return
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)
    halves = (ctypes.c_uint32 * 3 * 2)()
    call_libc("capget", header, halves)
    for sets in halves:  # the effective, the permitted and the inheritable one
        sets[0] = sets[1] if are_effective else 0
    call_libc("capset", header, halves)


def _serve() -> None:
    """Mount what the first line of the input asks for, answer, and wait for the input's end."""
    overlays, writable, guarded = json.loads(sys.stdin.readline())
    answer: dict[str, int] | int | None
    try:
        gain_right_to_mount()
        answer = mount_all([Overlay(*fields) for fields in overlays], writable, guarded)
        Namespace.of("self").join("/")  # as the ranks will, which takes one more right
    except OSError as error:
        answer = error.errno
    os.write(1, json.dumps(answer).encode() + b"\n")
    sys.stdin.read()


if __name__ == "__main__":
    _serve()
