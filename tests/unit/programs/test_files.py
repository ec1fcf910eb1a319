"""A program's private files, with the functions whose inner workings differ between Pythons."""

import ctypes
import errno
import os
import shutil
from pathlib import Path

import pytest

from tests.unit.programs import file_samples as samples
from tests.unit.programs.test_endings import files_after, files_in, folder  # noqa: F401


def copy_file_range(
    src: int, dst: int, count: int, offset_src: int | None = None, offset_dst: int | None = None
) -> int:
    offsets = [
        None if offset is None else ctypes.byref(ctypes.c_int64(offset))
        for offset in (offset_src, offset_dst)
    ]
    libc = ctypes.CDLL(None, use_errno=True)
    copied = libc.copy_file_range(src, offsets[0], dst, offsets[1], ctypes.c_size_t(count), 0)
    if copied < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return copied


@pytest.fixture(autouse=True)
def with_copy_file_range(monkeypatch: pytest.MonkeyPatch) -> None:
    """conda-forge's Python lacks this function, with which other builds of 3.14 copy files."""
    if hasattr(os, "copy_file_range"):
        return
    monkeypatch.setattr(os, "copy_file_range", copy_file_range, raising=False)
    monkeypatch.setattr(shutil, "_USE_CP_COPY_FILE_RANGE", True)


@pytest.mark.full
@pytest.mark.parametrize("way", samples.COPIES)
@pytest.mark.parametrize(("operation", "left"), [("write", ""), ("half-write", "12")])
def test_a_crash_tears_a_copy(way: str, operation: str, left: str, monkeypatch) -> None:
    monkeypatch.setenv("COPY", way)
    assert files_after(samples.copies) == {"model": "1234", "copy": "1234"}
    line = samples.COPIES[way].__code__.co_firstlineno
    torn = files_after(samples.copies, f"rank=0:crash@{operation}:file_samples.py:{line}")
    assert torn == {"model": "1234", "copy": left}


def test_a_copy_of_parts_does_what_the_kernel_does(tmp_path: Path, monkeypatch) -> None:
    (real := tmp_path / "real").mkdir()
    (real / "model").write_text("1234")
    with monkeypatch.context() as patch:
        patch.chdir(real)
        samples.with_descriptors(samples.copy_parts)
    assert files_after(samples.copies_parts) == files_in(real)


def test_a_file_cannot_be_cloned_on_any_file_system() -> None:
    assert files_after(samples.clones)["notes"] == os.strerror(errno.EOPNOTSUPP)


def test_pathlib_finds_the_private_files() -> None:
    assert files_after(samples.lists) == {}
