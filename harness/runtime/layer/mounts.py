"""Gives the calling thread a mount namespace of its own, in which overlays cover some folders.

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
from contextlib import contextmanager
from io import FileIO
from typing import NamedTuple

REAL_MOUNT = "/proc/tty"
"""Where the namespace shows the real files, read-only. Every Linux has this folder, no job reads
it, and neither `tar` nor `rm -r` of a job's folders leads into it.
"""
_CLONE_FS, _CLONE_NEWNS, _CLONE_NEWUSER = 0x200, 0x20000, 0x10000000
_MS_BIND, _MS_REC, _MS_PRIVATE, _MS_SLAVE = 0x1000, 0x4000, 0x40000, 0x80000
_SYS_MOUNT_SETATTR, _AT_FDCWD, _AT_RECURSIVE, _MOUNT_ATTR_RDONLY = 442, -100, 0x8000, 1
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
    def of(cls, process: str) -> "Namespace":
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


def mount_overlays(overlays: list[Overlay], bypasses: list[str]) -> dict[str, int]:
    """Return 0 or the kernel's error for each folder that is not within a mounted one. Outer
    folders have to come first. The `bypasses` stay real. Raises OSError without a namespace.
    """
    working_folder = posix.getcwd()
    with _using_capabilities():
        call_libc("unshare", _CLONE_NEWNS)
        _mount(None, "/", _MS_REC | _MS_SLAVE)  # what an automounter adds later still arrives
        _mount("/", REAL_MOUNT, _MS_BIND | _MS_REC)
        attributes = (ctypes.c_uint64 * 4)(_MOUNT_ATTR_RDONLY, 0, _MS_PRIVATE, 0)
        place = _AT_FDCWD, os.fsencode(REAL_MOUNT), _AT_RECURSIVE
        call_libc("syscall", _SYS_MOUNT_SETATTR, *place, attributes, ctypes.c_size_t(32))

        errors: dict[str, int] = {}
        mounted: list[str] = []
        with _opened(bypasses) as real_folders:
            for overlay in overlays:
                if not is_within_any(overlay.folder, mounted):
                    errors[overlay.folder] = _try_overlay(overlay)
                    if not errors[overlay.folder]:
                        mounted.append(overlay.folder)
            for path, real_folder in zip(bypasses, real_folders, strict=True):
                if is_within_any(path, mounted):
                    _mount(real_folder, path, _MS_BIND | _MS_REC)
    posix.chdir(working_folder)  # until now, it was the folder beneath the mount
    return errors


def _try_overlay(overlay: Overlay) -> int:
    lower_folders = filter(None, (overlay.between, overlay.folder))
    try:
        with _opened([overlay.upper, overlay.work, *lower_folders]) as (upper, work, *lower):
            # Without `volatile`, the end of a run would flush the state folder's whole file system.
            options = f"upperdir={upper},workdir={work},lowerdir={':'.join(lower)},volatile"
            _mount("emucoll", overlay.folder, 0, "overlay", f"{options},userxattr")
    except OSError as error:
        return error.errno or errno.EINVAL
    is_read_only = posix.statvfs(overlay.folder).f_flag & os.ST_RDONLY
    return errno.EROFS if is_read_only else 0  # the kernel could not write to `work`


@contextmanager
def _opened(folders: list[str]) -> Iterator[list[str]]:
    """Yield names for folders that need no quoting, and that a later mount does not hide."""
    descriptors = []
    try:
        for folder in folders:
            descriptors.append(posix.open(folder, os.O_PATH))
        yield [f"/proc/self/fd/{descriptor}" for descriptor in descriptors]
    finally:
        for descriptor in descriptors:
            posix.close(descriptor)


def _mount(source: str | None, target: str, flags: int, kind: str = "", options: str = "") -> None:
    texts = (os.fsencode(text) if text else None for text in (source, target, kind))
    call_libc("mount", *texts, ctypes.c_ulong(flags), options.encode() or None)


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
    overlays, bypasses = json.loads(sys.stdin.readline())
    answer: dict[str, int] | int | None
    try:
        gain_right_to_mount()
        answer = mount_overlays([Overlay(*fields) for fields in overlays], bypasses)
        Namespace.of("self").join("/")  # as the ranks will, which takes one more right
    except OSError as error:
        answer = error.errno
    os.write(1, json.dumps(answer).encode() + b"\n")
    sys.stdin.read()


if __name__ == "__main__":
    _serve()
