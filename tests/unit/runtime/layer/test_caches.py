"""A cache's folder may hold the user's files. Only what its library adds there becomes real."""

import os
import textwrap
from pathlib import Path

import pytest

from emucoll import code_cache
from emucoll.harness.runtime.layer.copying import MAX_COPIED_BYTES
from emucoll.harness.runtime.layer.places import cache_folders
from emucoll.harness.runtime.layer.workspace import DISCARD_VARIABLE
from tests.namespaces import AS_ORDINARY_USER, WITHOUT_NAMESPACES, require_overlays, with_mounts
from tests.unit.runtime.layer.folders import contents, make, run, run_command, shell, warnings_of

pytestmark = pytest.mark.ci

CACHES = (
    *(f".cache/huggingface/{name}" for name in ("hub", "datasets", "modules", "xet")),
    *(".cache/torch/hub", ".cache/torch_extensions", ".cache/emucoll", ".triton", "inductor"),
)
PREFIXES = {
    "overlay": (),
    "ordinary user": AS_ORDINARY_USER,
    "no overlay": with_mounts("mkdir -p ../state && mount -t ramfs none ../state"),
    "landlock": WITHOUT_NAMESPACES,
    "unconfined": ("env", "EMUCOLL_CONFINE=off"),
}
HARM = """
    write("overwritten"); write("appended", mode="a"); os.truncate("truncated", 1)
    os.remove("removed"); os.rename("renamed", "other"); shutil.rmtree("folder")
    write("temporary"); os.replace("temporary", "replaced"); os.chmod("mode", 0o600)
    os.remove("link"); os.remove("part.incomplete")
    write("empty.lock"); write("models--a/refs/main")
    assert (read("appended"), read("other"), read("removed")) == ("realemulated", "real", None)
"""
HARMED = (
    *("overwritten", "appended", "truncated", "removed", "renamed", "folder/file", "replaced"),
    *("mode", "part.incomplete", "models--a/refs/main"),
)


@pytest.fixture(autouse=True)
def home(job: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The home directory has all caches. An installed library runs any code as its own."""
    for name in ("XDG_CACHE_HOME", "HF_HOME", "TORCH_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(folder := job.with_name("home")))
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(folder / "inductor"))
    (packages := folder / "site-packages").mkdir(parents=True)
    (packages / "datasets.py").write_text(
        "def load(code, names): exec(code, names)\ndef save_to_disk(*given): load(*given)"
    )
    return folder


@pytest.fixture
def cache(home: Path) -> Path:
    (folder := home / "inductor").mkdir()
    return folder


@pytest.fixture(params=PREFIXES)
def prefix(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, ...]:
    if request.param != "unconfined":
        require_overlays(tmp_path)
    return PREFIXES[request.param]


def by_library(code: str, function: str = "load", folder: str = "~/site-packages") -> str:
    """Return code that the library runs in the cache."""
    return (
        f"sys.dont_write_bytecode = True; sys.path.append(os.path.expanduser({folder!r}))\n"
        "os.chdir(os.environ['TORCHINDUCTOR_CACHE_DIR'])\n"
        f"import datasets; datasets.{function}({textwrap.dedent(code)!r}, globals())\n"
    )


def not_applied(prefix: tuple[str, ...], code: str) -> set[str]:
    """Make a run, and return the names of what it has not applied."""
    printed = run_command(prefix, f"print(*run({code!r}).changes.not_applied)")
    return set(map(os.path.basename, printed.split()))


@pytest.mark.sampled
def test_the_script_changes_no_earlier_file_in_any_cache(
    prefix: tuple[str, ...], home: Path
) -> None:
    code = ""
    for folder in CACHES:
        make(*(f"{home}/{folder}/{name}" for name in HARMED))
        (home / folder / "empty.lock").touch()
        (home / folder / "link").symlink_to("mode")
        code += f"os.chdir('{home}/{folder}')" + textwrap.dedent(HARM)
    before, mode = contents(home), (home / "inductor/mode").stat().st_mode
    assert not_applied(prefix, code) >= {"overwritten", "removed", "mode", "empty.lock", "main"}
    assert contents(home) == before
    assert {os.stat(home / folder / "mode").st_mode for folder in CACHES} == {mode}


@pytest.mark.sampled
@pytest.mark.parametrize("prefix", ["overlay", "ordinary user", "no overlay"], indirect=True)
def test_confined_native_code_changes_no_earlier_file_in_any_cache(
    prefix: tuple[str, ...], home: Path
) -> None:
    make(*(f"{home}/{folder}/{name}" for folder in CACHES for name in ("file", "own/file")))
    before = contents(home)
    harm = "(echo > file; echo > own/file; rm -r own file) 2> /dev/null; true"
    not_applied(prefix, "".join(shell(f"cd ~/{folder}; {harm}") for folder in CACHES))
    assert contents(home) == before


@pytest.mark.sampled
def test_a_library_adds_to_its_cache_even_in_a_check_and_the_script_does_not(
    prefix: tuple[str, ...], cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(DISCARD_VARIABLE, "1")
    make(f"{cache}/known/blob")
    code = by_library("""
        write("known/second.incomplete"); os.rename("known/second.incomplete", "known/second")
        os.mkdir("new"); os.symlink("../known/blob", "new/link")
    """)
    code += "write('known/own'); write('own/file'); write('new/link')\n"
    code += by_library("write('saved/file')", "save_to_disk")
    assert "blob" in not_applied(prefix, code)
    added = {"known/second": b"emulated", "new/link": "../known/blob"}
    assert contents(cache) == {"known/blob": b"real", **added}


@pytest.mark.sampled
@pytest.mark.parametrize("prefix", ["overlay", "ordinary user", "landlock"], indirect=True)
def test_a_library_shares_its_new_files_with_native_code(
    prefix: tuple[str, ...], cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(DISCARD_VARIABLE, "1")
    make(f"{cache}/builds/earlier")
    code = "write('builds/new/source')\n" + shell("cd builds/new && cp source binary")
    assert not not_applied(prefix, by_library(code))
    assert (cache / "builds/new/binary").read_text() == "emulated"


@pytest.mark.sampled
def test_a_late_rank_does_not_repeat_a_download(prefix: tuple[str, ...], cache: Path) -> None:
    make(f"{cache}/known/blob")
    code = by_library("write('known/download')") + "write('known/own'); layer.rewind()\n"
    not_applied(prefix, code + "assert list_folder('known') == ['blob', 'download']")


@pytest.mark.sampled
def test_a_library_changes_no_earlier_file_either(prefix: tuple[str, ...], cache: Path) -> None:
    make(*(f"{cache}/{name}" for name in ("overwritten", "moved", "repository/uv.lock")))
    before = contents(cache)
    code = "write('overwritten'); shutil.rmtree('repository'); os.rename('moved', 'entry')"
    assert not_applied(prefix, by_library(code)) == {"overwritten", "moved", "repository"}
    assert contents(cache) == before | {"entry": b"real"}


@pytest.mark.sampled
def test_a_librarys_locks_and_pointers_are_no_changes_of_the_script(
    prefix: tuple[str, ...], cache: Path
) -> None:
    make(f"{cache}/models--a/refs/main")
    (cache / "a.lock").touch()
    code = by_library("""
        write("a.lock", ""); os.remove("a.lock")
        write("models--a/refs/main", read("models--a/refs/main"))
    """)
    assert not not_applied(prefix, code)
    assert (cache / "models--a/refs/main").read_text() == "real"


@pytest.mark.usefixtures("unconfined")
def test_a_library_that_runs_its_compiler_in_an_earlier_folder_gets_no_warning(cache: Path) -> None:
    make(f"{cache}/build/source")
    code = "write('build/lock'); subprocess.run(['true'], cwd='build'); os.remove('build/lock')"
    assert not warnings_of(run(by_library(code)))


@pytest.mark.sampled
def test_a_resumed_download_never_reaches_the_cache_without_its_beginning(
    prefix: tuple[str, ...], cache: Path
) -> None:
    make(part := f"{cache}/blobs/a.incomplete")
    os.truncate(part, MAX_COPIED_BYTES + 1)
    code = f"""
        import contextlib
        write({part!r}, mode="a")
        with contextlib.suppress(OSError):
            os.rename({part!r}, "blobs/a")
    """
    not_applied(prefix, by_library(code))
    (file,) = (cache / "blobs").iterdir()
    assert file.read_bytes().startswith(b"real")


@pytest.mark.sampled
def test_a_library_fills_a_folder_again_that_the_script_has_made_and_removed(
    prefix: tuple[str, ...], cache: Path
) -> None:
    fill = by_library("write('folder/entry')")
    not_applied(prefix, f"os.mkdir('{cache}/folder')\n{fill}shutil.rmtree('folder')\n{fill}")
    assert contents(cache) == {"folder/entry": b"emulated"}


def test_the_users_own_module_is_no_library_whatever_its_name(
    either_way: str, cache: Path, job: Path, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(DISCARD_VARIABLE, "1")
    (home / "site-packages/datasets.py").rename("datasets.py")
    run(by_library("write('entry')", folder=str(job)))
    assert contents(cache) == {}


@pytest.mark.usefixtures("confined")
def test_emucoll_keeps_the_loops_that_it_compiles_during_a_run(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(DISCARD_VARIABLE, "1")
    (folder := home / ".cache/emucoll").mkdir(parents=True)
    run(shell(f"printf code > {folder}/loop{code_cache.SUFFIX}"))
    assert contents(folder) == {f"loop{code_cache.SUFFIX}": b"code"}


@pytest.mark.parametrize(
    ("variable", "below"),
    [("HUGGINGFACE_HUB_CACHE", ""), ("HF_XET_CACHE", ""), ("TRITON_HOME", ".triton")],
)
def test_a_variable_moves_a_cache(
    variable: str, below: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, str(tmp_path))
    assert str((tmp_path / below).resolve()) in cache_folders()


def test_a_user_without_a_name_has_inductors_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LOGNAME", "USER", "LNAME", "USERNAME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(os, "getuid", lambda: 54321)
    assert any(folder.endswith("/torchinductor_uid_54321") for folder in cache_folders())
