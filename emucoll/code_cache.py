"""The files in which compiled code is kept, and the rule for trusting them.

Anyone who can write such a file can run code as the user who loads it. So a file is used only if it
belongs to this user or to root and no other user may write it, and if the same holds for the
folders and symbolic links that lead to it. Each of those is checked after it was opened, so that it
cannot be exchanged between the check and its use.

As in sshd, the folders above the user's home are not checked. Nor are those that hold emucoll's
source: anyone who can write there can change the program itself.
"""

import errno
import grp
import hashlib
import os
import pwd
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

SUFFIX = ".machine"
"""The end of the name of every file in the cache."""
WARNING_CODE = "untrusted-cache"
"""The code of the warning that `describe_ignored_files` returns."""
_DIGEST_BYTES = hashlib.sha256().digest_size
_KEPT_S = 30 * 86_400
"""A file that nobody has used for so long is removed. Its name cannot show that it is obsolete,
because other checkouts and other kinds of CPU share the folder.
"""
_MAX_LINKS = 40
"""The most symbolic links on the way to a folder, as in Linux."""


class Untrusted(PermissionError):
    """Another user could have written a file, or a folder that leads to it."""


class Folder(NamedTuple):
    """A folder of the cache."""

    start: Path
    """The folder that is trusted without a check."""
    rest: Path
    """The path below `start`, every step of which is checked."""


def folders_for(source: Path) -> list[Folder]:
    """Return where the compiled code of the modules in the folder `source` is kept: beside them for
    other users, and in the user's cache for other checkouts.
    """
    folders = []
    with suppress(OSError):
        # If another user has installed the package, the files beside it are that user's cache.
        if _is_trusted_user(source.stat().st_uid):
            folders.append(Folder(source, Path("__pycache__")))
    for variable in ("XDG_CACHE_HOME", "NUMBA_CACHE_DIR"):
        default = "~/.cache" if variable == "XDG_CACHE_HOME" else ""
        if named := os.environ.get(variable) or default:
            with suppress(RuntimeError, OSError):  # a user without a home, or a working folder
                folders.append(_user_folder(Path(named).expanduser().absolute() / "emucoll"))
    return folders


def _user_folder(path: Path) -> Folder:
    """Return `path` with the home folder as the first that is checked, if it lies within that."""
    home = Path(os.path.expanduser("~"))
    start = home.parent if path.is_relative_to(home) else Path("/")
    return Folder(start, path.relative_to(start))


def read(folders: Sequence[Folder], name: str) -> bytes | None:
    """Return the content of the first file of this name that is trusted and intact, or None. LLVM
    would end the process if it were given incomplete code.
    """
    for folder in folders:
        with suppress(OSError), _open_file(folder, name) as descriptor:
            with open(descriptor, "rb", closefd=False) as file:
                digest, content = file.read(_DIGEST_BYTES), file.read()
            if digest == _digest(name, content):
                _note_use(descriptor)
                return content
    return None


def _note_use(descriptor: int) -> None:
    """Keep a file from being removed as unused. Many file systems record no time of access."""
    with suppress(OSError):  # it is root's, or the file system is read-only
        os.utime(descriptor)


def write(folders: Sequence[Folder], name: str, content: bytes) -> None:
    """Write a file to each of the folders that is trusted and writable. It appears complete or not
    at all, since other processes may read it meanwhile. Files that are long unused are removed.
    """
    for folder in folders:
        with suppress(OSError), _new_file(folder) as (parent, temporary, descriptor):
            with open(descriptor, "wb", closefd=False) as file:
                file.write(_digest(name, content) + content)
            os.fchmod(descriptor, 0o644)  # all users who may read the source may use it
            os.replace(temporary, name, src_dir_fd=parent, dst_dir_fd=parent)
            # The time is the file system's, whose clock may differ from this host's.
            _remove_unused_files(folder, parent, now=os.fstat(descriptor).st_mtime)


def _remove_unused_files(folder: Folder, parent: int, now: float) -> None:
    """Remove the long unused files of a folder that is open as the descriptor `parent`."""
    for path in _files_in(folder):
        with suppress(OSError):  # another process may be doing the same
            used_at = os.stat(path.name, dir_fd=parent, follow_symlinks=False).st_mtime
            if now - used_at > _KEPT_S:
                os.unlink(path.name, dir_fd=parent)


def can_write(folders: Sequence[Folder]) -> bool:
    """Return whether one of the folders is trusted and writable."""
    for folder in folders:
        with suppress(OSError), _new_file(folder):
            return True
    return False


def trusted_user_folder(name: str) -> Path:
    """Return a trusted folder in the user's cache, for programs and libraries that are loaded by
    their path. It is made if it is missing. Raises Untrusted, or another OSError.
    """
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    path = Path(cache).absolute() / "emucoll" / name
    with _new_file(_user_folder(path)):
        return path


def is_trusted(path: Path) -> bool:
    """Return whether a file in a `trusted_user_folder` exists and may be loaded."""
    with suppress(OSError), _open_file(_user_folder(path.parent), path.name):
        return True
    return False


def describe_ignored_files() -> str | None:
    """Return a warning about the files in emucoll's caches that are not trusted; None if all are.

    A command calls this once, so that its processes need not each report the files they skipped.
    """
    sources = sorted(path.parent for path in Path(__file__).parent.glob("*/__pycache__"))
    ignored: list[tuple[Path, Untrusted]] = []
    for folder in dict.fromkeys(folder for source in sources for folder in folders_for(source)):
        ignored += _untrusted_files_in(folder)
    if not ignored:
        return None
    path, why = ignored[0]
    others = f" (and in {len(ignored) - 1} more)" if len(ignored) > 1 else ""
    return (
        f"The compiled code in {path}{others} is ignored, because {why}. Delete it, or set "
        "XDG_CACHE_HOME to a cache that only you can write."
    )


def _untrusted_files_in(folder: Folder) -> Iterator[tuple[Path, Untrusted]]:
    """Yield the files that are not trusted, each with the reason. What cannot be read is left out,
    since it is not loaded either.
    """
    paths = _files_in(folder)
    if not paths:
        return
    try:
        with _open_folder(folder) as parent:
            for path in paths:
                try:
                    with _open_file_in(parent, path.name):
                        pass
                except Untrusted as reason:
                    yield path, reason
                except OSError:
                    continue
    except Untrusted as reason:
        yield from ((path, reason) for path in paths)
    except OSError:
        return


def _files_in(folder: Folder) -> list[Path]:
    path = folder.start / folder.rest
    try:
        return [path / name for name in sorted(os.listdir(path)) if name.endswith(SUFFIX)]
    except OSError:
        return []


def _digest(name: str, content: bytes) -> bytes:
    """Return a file's checksum. It covers the name, so that no file can stand in for another."""
    return hashlib.sha256(name.encode() + b"\0" + content).digest()


@contextmanager
def _open_file(folder: Folder, name: str) -> Iterator[int]:
    """Open a trusted file for reading. Raises Untrusted, or another OSError."""
    with _open_folder(folder) as parent, _open_file_in(parent, name) as descriptor:
        yield descriptor


@contextmanager
def _open_file_in(parent: int, name: str) -> Iterator[int]:
    """Do what `_open_file` does, in a trusted folder that is open as the descriptor `parent`."""
    try:
        # Without O_NONBLOCK, a FIFO of this name would block the process.
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise Untrusted("it is a symbolic link") from None
        raise
    try:
        if not stat.S_ISREG(_check(descriptor, "it").st_mode):
            raise Untrusted("it is not a regular file")
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _new_file(folder: Folder) -> Iterator[tuple[int, str, int]]:
    """Create a temporary file, and yield its folder's descriptor, its name and its descriptor. It
    is removed afterwards unless it was renamed. Raises OSError.
    """
    with _open_folder(folder, create=True) as parent:
        name = f"tmp{os.urandom(8).hex()}"
        descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)
        try:
            yield parent, name, descriptor
        finally:
            os.close(descriptor)
            with suppress(FileNotFoundError):
                os.unlink(name, dir_fd=parent)


@contextmanager
def _open_folder(folder: Folder, create: bool = False) -> Iterator[int]:
    """Open a folder step by step, and check each step. Raises Untrusted, or another OSError."""
    with ExitStack() as stack:
        path, steps, links = folder.start, list(folder.rest.parts), 0
        parent = os.open(path, os.O_PATH | os.O_DIRECTORY)
        stack.callback(os.close, parent)
        while steps:
            step = steps.pop(0)
            if create:
                with suppress(OSError):  # it exists, or opening it will fail
                    os.mkdir(step, 0o755, dir_fd=parent)
            # This opens a link itself, not its target. Links are resolved here instead of by the
            # kernel, so that the link and every folder in its target are checked too.
            opened = os.open(step, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
            stack.callback(os.close, opened)
            if not stat.S_ISLNK(_check(opened, str(path / step)).st_mode):
                parent, path = opened, path / step
            elif (links := links + 1) > _MAX_LINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            else:
                # The first step of an absolute target is "/", for which `dir_fd` is ignored.
                steps[:0] = Path(os.readlink("", dir_fd=opened)).parts
        yield parent


def _check(descriptor: int, called: str) -> os.stat_result:
    """Return the status of an open file, folder or link. Raises Untrusted if another user owns it
    or may write it.
    """
    status = os.fstat(descriptor)
    mode = status.st_mode
    if not _is_trusted_user(status.st_uid):
        raise Untrusted(f"{called} belongs to another user (uid {status.st_uid})")
    # A link's own mode means nothing, and in a sticky folder such as /tmp users cannot replace
    # each other's entries.
    if stat.S_ISLNK(mode) or (stat.S_ISDIR(mode) and mode & stat.S_ISVTX):
        return status
    if mode & stat.S_IWOTH or (mode & stat.S_IWGRP and not _has_private_group(descriptor)):
        raise Untrusted(f"other users may write {called} (mode {stat.S_IMODE(mode):o})")
    return status


def _is_trusted_user(uid: int) -> bool:
    return uid in (0, os.geteuid())


def _has_private_group(descriptor: int) -> bool:
    """Return whether this is a folder whose group consists of this user alone. Systems that give
    each user such a group set the umask to 002, so that all of a user's folders are group-writable.
    """
    status = os.fstat(descriptor)
    # Root's group is not private: containers often run other users in it.
    if not stat.S_ISDIR(status.st_mode) or status.st_gid == 0:
        return False
    try:
        user, group = pwd.getpwuid(os.geteuid()), grp.getgrgid(status.st_gid)
    except KeyError:
        return False
    with suppress(OSError):
        # With an access control list, the group's bits are a mask for other users' rights.
        if "system.posix_acl_access" in os.listxattr(f"/proc/self/fd/{descriptor}"):
            return False
    is_own = (group.gr_gid, group.gr_name) == (user.pw_gid, user.pw_name)
    return is_own and set(group.gr_mem) <= {user.pw_name}
