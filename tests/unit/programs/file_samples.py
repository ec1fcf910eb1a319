"""Programs that list and copy files, in a folder whose only file is `model`."""

import fcntl
import os
import shutil
from pathlib import Path

FICLONE = 0x40049409


def with_descriptors(copy) -> None:
    with open("model", "rb") as source, open("copy", "wb") as target:
        copy(source.fileno(), target.fileno())


COPIES = {
    "shutil": lambda: shutil.copy("model", "copy"),
    "sendfile": lambda: with_descriptors(lambda old, new: os.sendfile(new, old, 0, 100)),
    "copy_file_range": lambda: with_descriptors(lambda old, new: os.copy_file_range(old, new, 100)),
}
if hasattr(Path, "copy"):
    COPIES["pathlib"] = lambda: Path("model").copy("copy")


def copies(store, rank, world_size) -> None:
    if rank == 0:
        COPIES[os.environ["COPY"]]()


def copy_parts(source: int, target: int) -> None:
    """Copy with and without offsets, and note what each call returns and where it leaves both."""
    calls = (
        lambda: os.sendfile(target, source, 2, 100),
        lambda: os.sendfile(target, source, None, 1),
        lambda: os.copy_file_range(source, target, 1),
        lambda: os.copy_file_range(source, target, 2, offset_src=0, offset_dst=1),
        lambda: os.copy_file_range(source, target, 1 << 40),
        lambda: os.copy_file_range(source, target, 1),
        lambda: os.sendfile(target, source, 4, 1),
    )
    notes = [(call(), *(os.lseek(fd, 0, os.SEEK_CUR) for fd in (source, target))) for call in calls]
    Path("notes").write_text(str(notes))


def copies_parts(store, rank, world_size) -> None:
    if rank == 0:
        with_descriptors(copy_parts)


def clones(store, rank, world_size) -> None:
    with open("model", "rb") as source, open("copy", "wb") as target:
        try:
            # A file system would refuse this descriptor with another error.
            fcntl.ioctl(target, FICLONE, source.fileno() + 10_000)
        except OSError as error:
            Path("notes").write_text(os.strerror(error.errno))


def lists(store, rank, world_size) -> None:
    if rank == 0:
        os.mkdir("saved")
        os.rename("model", "saved/new")
        assert sorted(map(str, Path().rglob("*"))) == ["saved", "saved/new"]
        assert list(map(str, Path().glob("saved/new"))) == ["saved/new"]
        assert not list(Path().glob("model"))
        shutil.rmtree("saved")
