"""Applies random operations to the working folder, and prints what each has observed.

Usage: SEED COUNT [LAYER [LOWER_LAYER]]. Without a layer, the kernel answers.
"""

import errno
import glob
import io
import json
import os
import posix
import random
import shutil
import stat
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from emucoll.harness.runtime.layer import interception
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.view import Confinement

NAMES = "a", "b", "c"
seed, count, *layers = sys.argv[1:]
chance, top = random.Random(seed), os.getcwd()


def any_path() -> str:
    path = "/".join(chance.choices(NAMES, k=chance.choice((1, 1, 2, 2, 3))))
    spellings = path, path, path, f"./{path}", f"{top}/{path}", f"{chance.choice(NAMES)}/../{path}"
    return chance.choice(spellings)


def write(path: str, mode: str) -> object:
    with open(path, mode) as file:
        file.write(str(chance.randrange(1000)))
        return file.name == path, file.tell()


def write_raw(path: str) -> object:
    with io.FileIO(path, "w") as file:
        return file.write(b"raw")


def write_with_flags(path: str) -> object:
    optional = os.O_CREAT, os.O_EXCL, os.O_TRUNC, os.O_APPEND, os.O_NOFOLLOW
    flags = os.O_RDWR | sum(flag for flag in optional if chance.random() < 0.4)
    descriptor = os.open(path, flags, 0o640)
    try:
        return os.write(descriptor, b"flags"), os.pread(descriptor, 100, 0)
    finally:
        os.close(descriptor)


def write_after_rename(path: str) -> None:
    with open(path, "a") as file:
        os.rename(path, any_path())
        file.write("late")


def describe(status: os.stat_result) -> object:
    if stat.S_ISREG(status.st_mode):
        return status.st_mode, status.st_size, status.st_mtime == 7
    return stat.S_IFMT(status.st_mode)


def scan(path: str) -> object:
    with os.scandir(path) as entries:
        return sorted((e.name, e.is_symlink(), e.is_dir(follow_symlinks=False)) for e in entries)


def from_inside(path: str) -> object:
    os.chdir(path)
    try:
        return os.path.relpath(os.getcwd(), top), sorted(os.listdir()), write("b", "a")
    finally:
        os.chdir(top)


def by_descriptor(path: str) -> object:
    folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return sorted(os.listdir(folder)), os.unlink(chance.choice(NAMES), dir_fd=folder)
    finally:
        os.close(folder)


def set_attributes(path: str) -> None:
    if os.path.isfile(path):
        os.chmod(path, chance.choice((0o600, 0o755)))
        os.utime(path, (7, 7))


def match(search: Callable[[str], Iterable[Path]]) -> object:
    pattern = chance.choice(("*", "*/", "*/*", "a", "a/b", "*/c", "**", "**/b", "b/../*"))
    return pattern, sorted(map(str, search(pattern)))


def walk(path: str) -> object:
    steps = Path(path).walk()
    return sorted((str(folder), sorted(folders), sorted(files)) for folder, folders, files in steps)


def inspect(path: str) -> object:
    """`iterdir` fills in `info` from the entries of the folder, and other paths ask for it."""
    paths = [Path(path), *(sorted(Path(path).iterdir()) if os.path.isdir(path) else ())]
    infos = [(each.name, each.info) for each in paths]
    return [(name, i.exists(), i.is_dir(), i.is_file(), i.is_symlink()) for name, i in infos]


def copy_path(path: str) -> object:
    target = any_path()
    if Path(os.path.realpath(target)).is_relative_to(os.path.realpath(path)):
        return "into itself"  # that would not end
    # A broken link would stop the copy of a folder, at a point that depends on the listing's order.
    follows = chance.random() < 0.5 and not os.path.isdir(path)
    preserves = chance.random() < 0.5
    return str(Path(path).copy(target, follow_symlinks=follows, preserve_metadata=preserves))


def everything() -> object:
    found = {}
    for folder, folders, files in os.walk("."):
        for path in (Path(folder, name) for name in (*folders, *files)):
            if path.is_symlink():
                found[str(path)] = os.readlink(path)
            else:
                found[str(path)] = path.is_file() and (path.read_text(), describe(path.stat()))
    return sorted(found.items())


OPERATIONS: dict[str, Callable[[str], object]] = {
    **{f"open {mode}": lambda path, mode=mode: write(path, mode) for mode in ("w", "a", "x", "r+")},
    "FileIO": write_raw,
    "os.open": write_with_flags,
    "write after rename": write_after_rename,
    "read": lambda path: Path(path).read_text(),
    "stat": lambda path: describe(os.stat(path)),
    "lstat": lambda path: describe(os.lstat(path)),
    "access": lambda path: os.access(path, os.W_OK),
    "realpath": lambda path: os.path.relpath(os.path.realpath(path), top),
    "listdir": lambda path: sorted(os.listdir(os.fsencode(path))),
    "scandir": scan,
    "glob": lambda _: sorted(glob.glob("*/*")),
    "mkdir": lambda path: os.mkdir(path),
    "makedirs": lambda path: os.makedirs(path, exist_ok=True),
    "makedirs again": lambda path: Path(path).mkdir(parents=True, exist_ok=True),
    "remove": lambda path: os.remove(path),
    "rmdir": lambda path: os.rmdir(path),
    "rmtree": lambda path: shutil.rmtree(path),
    "rename": lambda path: os.rename(path, any_path()),
    "replace": lambda path: Path(path).replace(any_path()) and None,
    "copy": lambda path: shutil.copy2(path, any_path()) and None,
    "symlink": lambda path: os.symlink(
        "/".join(chance.choices(NAMES, k=chance.randint(1, 2))), path
    ),
    "truncate": lambda path: os.truncate(path, chance.randrange(3)),
    "attributes": set_attributes,
    "chdir": from_inside,
    "dir_fd": by_descriptor,
    "Path.iterdir": lambda path: sorted(map(str, Path(path).iterdir())),
    "Path.glob": lambda path: match(Path(path).parent.glob),
    "Path.rglob": lambda path: match(Path(path).parent.rglob),
    "Path.walk": walk,
    "Path.info": inspect,
    "Path.copy": copy_path,
    "Path.move": lambda path: str(Path(path).move(any_path())),
}

confinement = Confinement(*json.loads(os.environ.get("CONFINEMENT", "[]")))
# Without an overlay, Python's functions have to stand in for the kernel's.
native: Any = posix if confinement.folders else os


def write_natively(path: str) -> object:
    flags = os.O_RDWR | os.O_CREAT | chance.choice((0, os.O_TRUNC, os.O_APPEND))
    descriptor = native.open(path, flags, 0o644)
    try:
        return os.write(descriptor, b"native"), os.pread(descriptor, 100, 0)
    finally:
        os.close(descriptor)


def rename_natively(path: str) -> None:
    if os.path.isfile(path):  # an overlay does not move every folder
        native.rename(path, any_path())


OPERATIONS |= {
    "native write": write_natively,
    "native rename": rename_natively,
    "native listdir": lambda path: sorted(native.listdir(path)),
    "native stat": lambda path: describe(native.lstat(path)),
    "native mkdir": lambda path: native.mkdir(path),
    "native remove": lambda path: native.unlink(path),
    "native rmdir": lambda path: native.rmdir(path),
}

if layers:
    (layer := Layer(*layers)).confine(confinement)
    interception.install(layer)
for _ in range(int(count)):
    name, path = chance.choice(list(OPERATIONS)), any_path()
    try:
        observed = OPERATIONS[name](path)
    except OSError as error:
        observed = errno.errorcode.get(error.errno, "refused"), error.filename, error.filename2
    print(f"{name} {path}: {observed}".replace(top, "TOP"))
print(everything())
