"""Nested and damaged archives, limits, and files that are skipped: what is not read is named."""

import gzip
import io
import os
import random
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from emucoll.harness.diagnosis.nccl_logs import archives
from emucoll.harness.diagnosis.nccl_logs.archives import CUT, MAX_DEPTH
from emucoll.harness.diagnosis.nccl_logs.files import read_files, unpack_file

Pack = Callable[[dict[str, bytes]], bytes]
NOISE = random.Random(0).randbytes(100_000)
LOG = NOISE.hex("\n", 40).encode()


def tar(members: dict[str, bytes]) -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        for name, data in members.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return file.getvalue()


def tgz(members: dict[str, bytes]) -> bytes:
    return gzip.compress(tar(members))


def zipped(members: dict[str, bytes]) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in members.items():
            archive.writestr(name, data)
    return file.getvalue()


def read(folder: Path, data: bytes | None = None) -> dict[str, tuple[int, str | None]]:
    """Return the number of lines and the problem of all in `folder`, with `data` as the file x."""
    if data is not None:
        (folder / "x").write_bytes(data)
    return {
        content.name.removeprefix(f"{folder}/"): (sum(1 for _ in content.lines()), content.problem)
        for content in read_files([str(folder)], lambda _: None)
    }


@pytest.mark.parametrize("packs", [(tgz, tgz), (tar, zipped), (zipped, zipped), (zipped, tgz)])
def test_archives_are_read_to_the_stated_depth(tmp_path: Path, packs: tuple[Pack, Pack]) -> None:
    data = gzip.compress(b"one\ntwo\n")
    for level in range(MAX_DEPTH):
        data = packs[level % 2]({"a": data})
    assert read(tmp_path, data) == {"x:a:a:a:a": (2, None)}
    assert read(tmp_path, tar({"a": data, "b": b"one"})) == {
        "x:a:a:a:a": (
            0,
            "this archive is nested in 4 others: unpack it yourself, and pass the directory",
        ),
        "x:b": (1, None),
    }


@pytest.mark.parametrize("pack", [tar, tgz, zipped])
def test_a_bad_member_hides_no_other(tmp_path: Path, pack: Pack) -> None:
    encrypted = bytearray(zipped({"secret": b"text"}))
    encrypted[encrypted.index(b"PK\x01\x02") + 8] |= 1
    members = {
        "zst": b"(\xb5/\xfd....",
        "broken": b"\x1f\x8b" + b"\7" * 40,
        "cut": gzip.compress(LOG)[:9000],
        "locked": bytes(encrypted),
        "core": NOISE,
        ".git/a": b"",
        ".git/b": b"",
        "../good": b"one\n",
    }
    found = read(tmp_path, pack(members))
    assert found.pop("x:../good") == (1, None)
    assert found["x:cut"][0] > 100
    expected = {"zst": "zstd -d", "broken": "broken", "cut": CUT, "locked:secret": "encrypted"}
    expected |= {"core": "binary", ".git": "hidden"}
    assert len(found) == len(expected)
    assert all(why in str(found[f"x:{name}"][1]) for name, why in expected.items())


def test_a_tar_archive_that_is_cut_or_damaged(tmp_path: Path) -> None:
    whole = tar({"a": b"one\n", "b": b"line\n" * 100, "c": b"one\n"})
    first = {"x:a": (1, None)}
    assert read(tmp_path, whole[: 3 * 512 + 50]) == first | {"x:b": (10, CUT), "x": (0, CUT)}
    assert read(tmp_path, whole[: 2 * 512]) == first | {"x": (0, CUT)}
    damaged = read(tmp_path, whole[:1024] + b"?" * 200 + whole[1224:])
    assert list(damaged) == ["x:a", "x:c", "x"]
    assert "header is invalid" in str(damaged["x"][1])
    packed = read(tmp_path, tgz({"a": b"one\n", "b": LOG})[:50_000])
    assert [problem for _, problem in packed.values()] == [None, CUT, CUT]


@pytest.mark.full
@pytest.mark.parametrize("filling", [b"\0", b"0\n"])
def test_a_bomb_is_stopped_early(tmp_path: Path, filling: bytes) -> None:
    """It would unpack to 10 GB or more."""
    data = gzip.compress(filling * 10**6) * 10**4
    ((lines, problem),) = read(tmp_path, data).values()
    assert "500 times its size" in str(problem)
    # gzip reads 128 KiB of packed data ahead, which count as already read.
    assert lines < 4 * 10**6


@pytest.mark.parametrize(("limit", "value"), [("MAX_UNPACKED_BYTES", 500_000), ("MAX_MEMBERS", 4)])
def test_limits_are_for_all_members_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(archives, limit, value)
    found = read(tmp_path, tar({str(number): tgz({"log": LOG}) for number in range(6)}))
    assert found["x:1:log"][1] is None
    assert "contains more than" in str(found["x"][1])
    assert not any(name.startswith("x:3") for name in found)


def test_a_log_that_compresses_well_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archives, "RATIO_FREE_BYTES", 0)
    text = b"node1:7:7 [0] NCCL INFO Connected all rings, use ring PXN 0 GDR 1\n" * 10**5
    assert len(text) > 200 * len(packed := gzip.compress(text))
    assert read(tmp_path, packed) == {"x": (10**5, None)}


def test_what_a_folder_has_besides_logs(tmp_path: Path) -> None:
    job = tmp_path / "job"
    (job / ".git").mkdir(parents=True)
    (job / "holes").write_bytes(b"\0" * 9000 + b"one\n\0\0\0two\n")
    (job / "wide").write_bytes("one\ntwo\n".encode("utf-16"))
    (job / "bars").write_bytes(b"\x1b[1m1/9\x1b[0m\b\b\b\b2/9\n" * 9)
    (job / "core").write_bytes(Path(sys.executable).read_bytes()[:9000])
    (job / "broken").symlink_to("nowhere")
    (job / "outside").symlink_to(tmp_path)
    (job / "self").symlink_to(job)
    os.mkfifo(job / "pipe")
    assert read(job) == {
        "holes": (2, None),
        "wide": (2, None),
        "bars": (9, None),
        "core": (0, "binary"),
        ".git": (0, "hidden"),
        "broken": (0, "a broken link"),
        "outside": (0, "a link to a directory, which is read only if you pass it as an argument"),
        "pipe": (0, "not a regular file"),
    }


def test_line_numbers_are_those_of_grep(tmp_path: Path) -> None:
    path = tmp_path / "log"
    parts = (b"mark\n", b"mark\r\n", b"10%\r20%\rmark\n", b"\n", b"\f\xc2\x85\n", b"." * 999)
    bar = b" 50%\r" * 300_000
    path.write_bytes(b"".join(random.Random(1).choices(parts, k=3000)) + bar + b"mark")
    grep = subprocess.run(["grep", "-ano", "mark", path], capture_output=True, check=True)
    numbers = [
        number
        for content in unpack_file(path)
        for number, line in content.numbered_lines()
        if "mark" in line
    ]
    assert numbers == [int(line.partition(b":")[0]) for line in grep.stdout.splitlines()]
