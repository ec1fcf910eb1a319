"""Files that are refused for `--library` before anything starts, and the stand-in's own build."""

import shutil
import subprocess
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.runtime.library.bootstrap import link
from emucoll.harness.runtime.library.build import C_FLAGS, SOURCES, STANDIN, prepare
from tests.real_nccl import compile_shared

pytestmark = pytest.mark.skipif(not shutil.which("cc"), reason="it needs a C compiler")
LIKE_NCCL = """
int cudaGetDevice(int *), %(imported)s(void);
int ncclGetUniqueId(void) { int device; return cudaGetDevice(&device); }
int ncclCommInitRank(void) { return %(imported)s(); }
"""


def like_nccl(folder: Path, imported: str = "cudaGetLastError") -> str:
    return str(compile_shared(LIKE_NCCL % {"imported": imported}, folder / "libnccl.so"))


def archive_of(folder: Path, source: str) -> str:
    (folder / "init.c").write_text(source)
    subprocess.run("cc -fPIC -c init.c && ar rc nccl.a init.o", shell=True, cwd=folder, check=True)
    return str(folder / "nccl.a")


def test_the_bootstrap_refuses_other_processors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    with pytest.raises(UsageError, match=r"needs an x86-64 processor.*--real one"):
        link.link("libnccl_static.a", roots=1)


@pytest.mark.full
def test_the_stand_in_compiles_without_warnings() -> None:
    subprocess.run(["cc", *C_FLAGS, "-Werror", "-fsyntax-only", *SOURCES.glob("*.c")], check=True)
    names = '-DBOOTSTRAP_INIT="init"', '-DALL_GATHER="gather"'
    sources = link.SOURCES.glob("*.c")
    subprocess.run(["cc", *C_FLAGS, "-Werror", "-fsyntax-only", *names, *sources], check=True)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (None, "there is no such file"),
        (b"", "neither a static archive nor a shared library"),
        (b"!<arch>\ndebian-binary   1720", "it is a Debian package"),
        (b"\x7fELF and no more", "its symbols cannot be read"),
        (b"!<arch>\n", "it is not NCCL"),
        (b"!<thin>\n", "it is a thin archive"),
    ],
)
def test_a_file_that_is_no_library(content: bytes | None, reason: str, tmp_path: Path) -> None:
    if content is not None:
        (tmp_path / "file").write_bytes(content)
    with pytest.raises(UsageError, match=reason):
        prepare(str(tmp_path / "file"))


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("int other(void) { return 0; }", "it is not NCCL"),
        ("void ncclGetUniqueId(void) {} void ncclCommInitRank(void) {}", "closed CUDA runtime"),
        ("void hipSetDevice(void); void ncclCommInitRank(void) { hipSetDevice(); }", "it is RCCL"),
    ],
)
@pytest.mark.parametrize("is_archive", [False, True])
def test_a_library_that_cannot_run(
    source: str, reason: str, is_archive: bool, tmp_path: Path
) -> None:
    file = archive_of(tmp_path, source) if is_archive else compile_shared(source, tmp_path / "a.so")
    with pytest.raises(UsageError, match=reason):
        prepare(str(file))


def test_without_a_compiler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    library = like_nccl(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(UsageError, match=r"needs a C compiler.*apt install gcc"):
        prepare(library)


def test_a_cache_that_others_can_write_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cache").mkdir()
    (tmp_path / "cache").chmod(0o777)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with pytest.raises(UsageError, match="other users may write"):
        prepare(like_nccl(tmp_path))


@pytest.mark.ci
def test_an_archive_is_linked_once_and_again_when_it_has_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    archive = archive_of(tmp_path, LIKE_NCCL % {"imported": "cudaGetLastError"})
    notes: list[str] = []
    first, again = prepare(archive, notes.append), prepare(archive, notes.append)
    assert first == again and [note.split()[0] for note in notes] == ["compiling", "linking"]
    assert first.digest == subprocess.check_output(["sha256sum", archive], text=True).split()[0]

    archive_of(tmp_path, LIKE_NCCL % {"imported": "cudaDeviceSynchronize"})
    assert prepare(archive).library != first.library

    Path(first.library).chmod(0o666)  # anybody could have changed it
    archive_of(tmp_path, LIKE_NCCL % {"imported": "cudaGetLastError"})
    assert Path(prepare(archive).library).stat().st_mode & 0o022 == 0
    assert Path(first.folder, STANDIN).stat().st_mode & 0o022 == 0
