"""Compiled code is loaded only from files that nobody else can write."""

import grp
import os
import pwd
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from emucoll import code_cache
from emucoll.code_cache import Folder

NAME, CODE = "loop.machine", b"some code"
OTHER_USER = 54321
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


@pytest.fixture
def folders(tmp_path: Path) -> list[Folder]:
    """A cache that holds one file."""
    found = [Folder(tmp_path, Path("cache/emucoll"))]
    code_cache.write(found, NAME, CODE)
    assert code_cache.read(found, NAME) == CODE
    return found


@contextmanager
def acting_as(uid: int) -> Iterator[None]:
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.parametrize("path", ["cache", "cache/emucoll", f"cache/emucoll/{NAME}"])
@pytest.mark.parametrize(
    "expose",
    [
        pytest.param(lambda path: path.chmod(0o757), id="all may write"),
        pytest.param(
            lambda path: (os.chown(path, -1, OTHER_USER), path.chmod(0o775)),
            id="a group may write",
            marks=needs_root,
        ),
        pytest.param(lambda path: os.chown(path, OTHER_USER, -1), id="owner", marks=needs_root),
    ],
)
def test_what_another_user_can_change_is_not_read(
    tmp_path: Path, folders: list[Folder], path: str, expose: Callable[[Path], object]
) -> None:
    expose(tmp_path / path)
    assert code_cache.read(folders, NAME) is None
    # A file can be replaced by a trusted one. A folder cannot.
    assert code_cache.can_write(folders) is path.endswith(NAME)
    code_cache.write(folders, NAME, b"new")
    assert code_cache.read(folders, NAME) == (b"new" if path.endswith(NAME) else None)
    assert os.listdir(tmp_path / "cache/emucoll") == [NAME]


def test_a_sticky_folder_is_trusted(tmp_path: Path, folders: list[Folder]) -> None:
    (tmp_path / "cache").chmod(0o1777)
    assert code_cache.read(folders, NAME) == CODE


@pytest.mark.parametrize("is_absolute", [False, True])
def test_the_way_of_a_linked_folder_is_checked(
    tmp_path: Path, folders: list[Folder], is_absolute: bool
) -> None:
    (tmp_path / "scratch").mkdir(mode=0o755)
    moved = (tmp_path / "cache").rename(tmp_path / "scratch/cache")
    (tmp_path / "cache").symlink_to(moved if is_absolute else "scratch/cache")
    assert code_cache.read(folders, NAME) == CODE
    (tmp_path / "scratch").chmod(0o777)
    assert code_cache.read(folders, NAME) is None


@needs_root
def test_another_users_link_is_not_followed(tmp_path: Path, folders: list[Folder]) -> None:
    (tmp_path / "cache").symlink_to((tmp_path / "cache").rename(tmp_path / "moved"))
    os.lchown(tmp_path / "cache", OTHER_USER, -1)
    assert code_cache.read(folders, NAME) is None


def test_a_loop_of_links_is_no_cache(tmp_path: Path) -> None:
    (tmp_path / "cache").symlink_to("cache")
    assert not code_cache.can_write([Folder(tmp_path, Path("cache"))])


def test_nothing_else_can_stand_in_for_a_file(tmp_path: Path, folders: list[Folder]) -> None:
    file = tmp_path / "cache/emucoll" / NAME
    other = file.rename(file.with_name("other.machine"))
    assert code_cache.read(folders, other.name) is None
    file.symlink_to(other)
    assert code_cache.read(folders, NAME) is None
    file.unlink()
    os.mkfifo(file)
    assert code_cache.read(folders, NAME) is None


@pytest.mark.parametrize("umask", [0o000, 0o002, 0o077])
def test_what_is_written_is_trusted_whatever_the_umask(tmp_path: Path, umask: int) -> None:
    folders, before = [Folder(tmp_path, Path("cache/emucoll"))], os.umask(umask)
    try:
        code_cache.write(folders, NAME, CODE)
    finally:
        os.umask(before)
    assert code_cache.read(folders, NAME) == CODE
    assert not any(path.stat().st_mode & 0o022 for path in tmp_path.rglob("*"))


@needs_root
def test_users_read_what_root_has_compiled(
    tmp_path: Path, folders: list[Folder], monkeypatch: pytest.MonkeyPatch
) -> None:
    for path in (tmp_path, tmp_path / "cache", tmp_path / "cache/emucoll"):
        path.chmod(0o755)
    monkeypatch.chdir(tmp_path)  # the folders above it are closed to other users
    installed = [Folder(Path(), Path("cache/emucoll"))]
    with acting_as(OTHER_USER):
        assert code_cache.read(installed, NAME) == CODE
        assert not code_cache.can_write(installed)


@needs_root
def test_a_users_private_group_may_write_the_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups = {(group.gr_name, group.gr_gid) for group in grp.getgrall() if not group.gr_mem}
    users = [u for u in pwd.getpwall() if u.pw_uid and (u.pw_name, u.pw_gid) in groups]
    if not users:
        pytest.skip("no user of this machine has a private group")
    (tmp_path / "cache").mkdir()
    (tmp_path / "cache").chmod(0o775)
    os.chown(tmp_path / "cache", users[0].pw_uid, users[0].pw_gid)
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    with acting_as(users[0].pw_uid):
        assert code_cache.can_write([Folder(Path(), Path("cache"))])


def test_files_that_nobody_has_used_for_a_month_are_removed(folders: list[Folder]) -> None:
    cache = folders[0].start / folders[0].rest
    for name in ("obsolete.machine", "recent.machine", "module.pyc"):
        (cache / name).touch()
    for file in cache.iterdir():
        used_at = time.time() - 86_400 * (20 if file.name == "recent.machine" else 40)
        os.utime(file, (used_at, used_at))
    assert code_cache.read(folders, NAME) == CODE  # old, but still in use
    code_cache.write(folders, "new.machine", CODE)
    assert set(os.listdir(cache)) == {NAME, "new.machine", "recent.machine", "module.pyc"}
