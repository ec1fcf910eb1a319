"""A log is read however it was stored."""

import bz2
import gzip
import io
import lzma
import tarfile
import zipfile
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.nccl_logs import archives
from emucoll.harness.diagnosis.nccl_logs.files import unpack_file
from emucoll.harness.scaling.compare.logs import compare_logs
from emucoll.harness.scaling.compare.operands import LogOperands
from tests.unit.diagnosis.logs.logs import complete

LINES = ["first", "", "second, größer", "last"]
TEXT = "\n".join(LINES)


def in_zip(name: str, data: bytes) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("logs/", b"")
        archive.writestr(f"logs/{name}", data)
        archive.writestr("__MACOSX/logs/._b", b"hidden")
    return file.getvalue()


def in_tar(name: str, data: bytes, mode: str = "w:gz") -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode=mode) as archive:  # type: ignore[call-overload]
        for path, content in ((f"./logs/{name}", data), ("./.hidden/b", b"hidden")):
            member = tarfile.TarInfo(path)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return file.getvalue()


def read(path: Path) -> dict[str, list[str]]:
    """The lines of each log, by its name within the folder."""
    return {
        content.name.removeprefix(f"{path.parent}/"): list(content.lines())
        for content in unpack_file(path)
        if not content.is_hidden
    }


def problem(path: Path) -> str:
    (content,) = unpack_file(path)
    return content.problem or ""


@pytest.mark.parametrize(
    ("data", "name"),
    [
        (TEXT.encode(), "log"),
        (TEXT.encode("utf-8-sig"), "log"),
        (TEXT.replace("\n", "\r\n").encode(), "log"),
        (TEXT.replace("\n", "\r").encode(), "log"),
        (TEXT.encode("utf-16"), "log"),
        (TEXT.encode("utf-16-be"), "log"),
        (gzip.compress(TEXT.encode()), "log"),
        (bz2.compress(TEXT.encode()), "log"),
        (lzma.compress(TEXT.encode()), "log"),
        (in_zip("a", TEXT.encode("utf-16")), "log:logs/a"),
        (in_tar("a", TEXT.encode()), "log:./logs/a"),
        (in_tar("a.gz", gzip.compress(TEXT.encode()), "w"), "log:./logs/a.gz"),
    ],
    ids=[
        *("utf-8", "utf-8-sig", "crlf", "cr", "utf-16", "utf-16-be"),
        *("gzip", "bz2", "xz", "zip", "tar.gz", "gz-in-tar"),
    ],
)
def test_a_log_is_read_as_it_is_stored(tmp_path: Path, data: bytes, name: str) -> None:
    path = tmp_path / "log"
    path.write_bytes(data)
    assert read(path) == {name: [line.lstrip("\ufeff") for line in LINES]}


def test_a_packed_log_that_was_cut_has_what_is_there(tmp_path: Path) -> None:
    path = tmp_path / "log.gz"
    lines = [f"line {number} {hash(str(number))}" for number in range(5000)]
    path.write_bytes(gzip.compress("\n".join(lines).encode())[:20_000])
    (found,) = read(path).values()
    assert 100 < len(found) < 5000
    assert found[:-1] == lines[: len(found) - 1]


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"(\xb5/\xfd" + b"\0" * 40, "zstd -d"),
        (b"7z\xbc\xaf\x27\x1c" + b"\0" * 40, "7z x"),
        (b"PK\x03\x04" + b"\0" * 40, "broken"),
        (b"\x1f\x8b" + b"\7" * 40, "broken"),
    ],
)
def test_what_cannot_be_unpacked_is_named(tmp_path: Path, data: bytes, expected: str) -> None:
    path = tmp_path / "log"
    path.write_bytes(data)
    assert expected in problem(path)


def test_the_unpacked_size_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archives, "MAX_UNPACKED_BYTES", 10**6)
    path = tmp_path / "log"
    path.write_bytes(gzip.compress(b"0\n" * 10**6))
    for content in unpack_file(path):
        with pytest.raises(UsageError, match=r"contains more than 976\.6 KiB"):
            content.read(limit=10**7)


def test_text_of_any_length_may_stand_before_a_line(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_text(
        "\r".join(f" {step}%|###" for step in range(10**4)) + "\r" + "." * 10**5 + "end"
    )
    assert read(path)["log"][-1] == "." * 10**5 + "end"


def test_one_file_of_a_folder_that_cannot_be_read_does_not_stop_the_others(tmp_path: Path) -> None:
    line = complete("ab7:61:71 [0]", 0, 1, "0xfade").encode()
    (tmp_path / "a.log").write_bytes(line)
    (tmp_path / "b.log.1.gz").write_bytes(gzip.compress(line))
    (tmp_path / "c.log.zst").write_bytes(b"(\xb5/\xfd")
    result = compare_logs(LogOperands(None, None, [str(tmp_path)]))
    assert [file.init_lines for file in result.files] == [1, 1]
    warnings = {warning.code: warning.text for warning in result.warnings}
    assert "zstd -d" in warnings["unreadable-files"]
    named = LogOperands(None, None, [str(tmp_path / "c.log.zst"), str(tmp_path / "a.log")])
    with pytest.raises(UsageError, match="zstd -d"):
        compare_logs(named)
    for name in ("a.log", "b.log.1.gz"):
        (tmp_path / name).unlink()
    with pytest.raises(UsageError, match="zstd -d"):
        compare_logs(LogOperands(None, None, [str(tmp_path)]))
