"""Native code changes no real file beneath an overlay, nor under Landlock."""

import os
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from emucoll.harness.results.files import describe_file_changes
from emucoll.harness.runtime.layer.copying import MAX_COPIED_BYTES
from emucoll.harness.runtime.layer.workspace import DISCARD_VARIABLE
from tests.namespaces import (
    AS_ORDINARY_USER,
    WITHOUT_NAMESPACES,
    needs_root,
    require_landlock,
    with_mounts,
)
from tests.repositories import commit, git
from tests.unit.runtime.layer.folders import (
    contents,
    make,
    run,
    run_command,
    shell,
    warnings_of,
)

with_overlays = pytest.mark.usefixtures("confined")
without_overlays = pytest.mark.usefixtures("unconfined")


HARMFUL = {
    "overwrite": "echo emulated > ck/5/weights",
    "in place": "printf X | dd of=ck/5/weights conv=notrunc status=none",
    "remove": "rm -r ck",
    "replace a folder": "rm -r ck/5 && mkdir ck/5 && echo emulated > ck/5/other",
    "rename a file": "mv notes notes-of-yesterday",
    "rename a folder": "mv ck old",
    "add a checkpoint": "cp -r ck/5 ck/6",
    "through a hard link": "ln notes twin && echo more >> twin && rm twin",
    "mode": "chmod 600 notes",
    "through a link": "echo emulated > elsewhere/weights",
    "all": "rm -r ./*",
}


@pytest.mark.ci
@pytest.mark.sampled
@with_overlays
@pytest.mark.parametrize("name", HARMFUL)
def test_a_child_process_changes_no_real_file_and_the_next_run_sees_its_changes(
    name: str, job: Path
) -> None:
    make("ck/5/weights", "notes", "../storage/ck/weights")
    os.symlink("../storage/ck", "elsewhere")
    (twin := job.parent / "twin").mkdir()
    subprocess.run(["cp", "-a", job, job.parent / "storage", twin], check=True)
    subprocess.run(["sh", "-c", HARMFUL[name]], cwd=twin / "job", check=True)
    listing = "find -L . -type f -printf '%p %m ' -exec cat {} ';' -printf '\\n' | sort"
    expected = subprocess.check_output(listing, shell=True, cwd=twin / "job")
    before = contents(), contents(job.parent / "storage"), os.stat("notes").st_mode

    files = run(shell(HARMFUL[name]))
    assert (contents(), contents(job.parent / "storage"), os.stat("notes").st_mode) == before
    assert files.changes and files.changes.not_applied and not files.warnings
    run(f"assert subprocess.check_output(['sh'], input={listing.encode()!r}) == {expected!r}")


@with_overlays
def test_the_outputs_of_a_child_process_are_kept_without_traces_of_the_overlay() -> None:
    make("train.log")
    append = shell("printf ' child' >> train.log; mkdir plots; printf png > plots/loss.png")
    files = run(append + "write('train.log', ' script', 'a')")
    assert contents() == {"train.log": b"real"} and files.changes and not files.changes.overwritten
    kept = Path(f"{files.kept}/.emucoll-tree{os.getcwd()}")
    assert contents(kept) == {"train.log": b"real child script", "plots/loss.png": b"png"}
    assert not any(os.listxattr(path) for path in kept.rglob("*"))


@with_overlays
def test_native_code_sees_renamed_files_and_cannot_change_a_large_one_through_its_new_name() -> (
    None
):
    make("ck/small", "ck/large")
    os.truncate("ck/large", size := 2 * MAX_COPIED_BYTES)
    look = shell(
        "test ! -e ck && test ! -L old/small && test $(cat old/small) = real && "
        f"test $(head -c 4 old/large) = real && test $(wc -c < old/large) = {size} && "
        "! (echo emulated > old/large) 2> /dev/null"
    )
    run("os.rename('ck', 'old')\n" + look)
    run(look)
    assert sorted(os.listdir()) == ["ck"] and os.path.getsize("ck/large") == size


@with_overlays
def test_python_and_a_child_process_share_a_lock() -> None:
    run("""
        import fcntl
        fcntl.flock(held := open("job.lock", "w"), fcntl.LOCK_EX)
        assert subprocess.run(["sh"], input=b"flock -n job.lock true").returncode == 1
    """)


@with_overlays
def test_a_named_folder_can_be_replaced_as_a_whole(job: Path) -> None:
    make("../storage/ck/5.pt")
    folder = job.parent / "storage/ck"
    run(shell(f"mv {folder} {folder}.old && mkdir {folder} && echo > {folder}/6.pt"), str(folder))
    assert contents(job.parent / "storage") == {"ck/5.pt": b"real"}


@with_overlays
def test_python_can_remove_and_replace_the_top_of_a_mount(job: Path) -> None:
    """Its parent holds a mount, so an ordinary user gets an overlay for the folder by itself."""
    make("../ck/5.pt")
    folder = str(job.parent / "ck")
    remove = f"shutil.rmtree({folder!r}); assert not os.path.exists({folder!r})"
    replace = f"""
        assert not os.path.exists({folder!r})
        write("new/6.pt"); os.rename("new", {folder!r})
        assert subprocess.check_output(["sh"], input=b"ls {folder}") == b"6.pt\\n"
    """
    prefix = *with_mounts("mkdir ../volume && mount -t tmpfs none ../volume"), *AS_ORDINARY_USER
    run_command(prefix, f"for code in {remove, replace}: run(code, {folder!r})")
    assert contents(job.parent / "ck") == {"5.pt": b"real"}


@with_overlays
def test_a_thousand_folders_beside_a_mount_are_all_protected(job: Path) -> None:
    names = [f"{number:04}-{'user' * 30}" for number in range(1000)]
    make(*(f"../{name}/notes" for name in names))
    code = f"subprocess.run('echo harm > ../{names[-1]}/notes', shell=True, capture_output=True)"
    prefix = *with_mounts("mkdir ../volume && mount -t tmpfs none ../volume"), *AS_ORDINARY_USER
    run_command(prefix, f"run({code!r})")
    assert contents(job.parent / names[-1]) == {"notes": b"real"}


@with_overlays
def test_git_and_imports_are_no_changes_of_the_script(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    Path("module.py").write_text("")
    subprocess.run("git init -q && git add module.py && touch module.py", shell=True, check=True)
    before = contents(Path(".git"))
    files = run("import module\n" + shell("git status > /dev/null && git tag -l && git gc -q"))
    assert contents(Path(".git")) == before and list(Path("__pycache__").glob("module.*.pyc"))
    assert files.changes and not describe_file_changes(files.changes)


@with_overlays
def test_git_finds_its_checkout_from_a_subfolder_and_harms_none_of_it() -> None:
    make("untracked", "training/notes")
    subprocess.run(["git", "init", "-q"], check=True)
    os.chdir("training")
    run(shell("git clean -fq :/ && test ! -e ../untracked"))
    assert Path("../untracked").exists()


@with_overlays
def test_git_changes_nothing_of_the_repository_of_a_linked_checkout(job: Path) -> None:
    commit(main := job.parent / "main", {"notes": "real"})
    git(main, "worktree", "add", "--detach", str(job))
    before = contents(main)
    run(shell("git tag run-1 && git gc -q && test $(git tag) = run-1"))
    assert contents(main) == before


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("name", ["study.db", "metrics.db", "logs/metrics", "train.log"])
@pytest.mark.parametrize("rows", [1, 1500])  # SQLite copies its journal into the file after 1,000
def test_an_unfinished_journal_never_reaches_the_real_database(
    name: str, rows: int, either_way: str
) -> None:
    os.mkdir("logs")
    with closing(sqlite3.connect(name)) as database:
        database.executescript(
            "pragma journal_mode=wal; create table t(x); insert into t values(1)"
        )
    before = contents()
    run(f"""
        import sqlite3
        (database := sqlite3.connect("{name}")).execute("pragma synchronous=off")
        for _ in range({rows}):
            database.executescript("insert into t values(2)")
        os._exit(0)
    """)
    assert contents() == before
    with closing(sqlite3.connect(name)) as database:
        assert database.execute("select x from t").fetchall() == [(1,)]


def test_direct_folders_stay_real(either_way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    make("shared/value")
    monkeypatch.setenv("EMUCOLL_DIRECT", "shared:new/cache")
    monkeypatch.setenv(DISCARD_VARIABLE, "1")
    run(shell("printf changed > shared/value; mkdir -p new/cache; printf x > new/cache/entry"))
    assert contents() == {"shared/value": b"changed", "new/cache/entry": b"x"}


@with_overlays
def test_a_folder_that_holds_the_state_directory_is_covered_and_shows_what_was_kept_apart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    make("5.pt")
    monkeypatch.setenv("EMUCOLL_STATE", ".local/state")
    assert not run(shell("rm 5.pt && echo emulated > 6.pt")).warnings
    assert not run(shell("test ! -e 5.pt && test $(cat 6.pt) = emulated && echo > 6.pt")).warnings
    assert sorted(os.listdir()) == [".local", "5.pt"]


@with_overlays
def test_an_ordinary_user_is_confined_and_keeps_their_id_and_their_limits() -> None:
    make("ck/5.pt", "read-only")
    os.chmod("read-only", 0o444)
    command = "test $(id -u) = 1234 && rm ck/5.pt && ! (echo > read-only) 2> /dev/null"
    assert run_command(AS_ORDINARY_USER, f"print(run(shell({command!r})).warnings)") == "[]\n"
    assert contents() == {"ck/5.pt": b"real", "read-only": b"real"}


@with_overlays
@needs_root
def test_python_can_change_the_files_of_another_owner_which_a_group_shares() -> None:
    make("team/ck/latest", "team/ck/5.pt", "team/train.log")
    subprocess.run("chown -R 4321:4321 team && chmod -R a+rwX team", shell=True, check=True)
    code = """
        write("team/train.log", "+", "a"); write("team/ck/latest")
        os.chown("team/ck/latest", -1, 4321)
        os.rename("team/ck/5.pt", "team/ck/old.pt")
        command = b"cd team/ck && cat latest old.pt > new && rm old.pt && cat new"
        assert subprocess.check_output(["sh"], input=command) == b"emulatedreal"
    """
    run_command(AS_ORDINARY_USER, f"run({code!r})")
    real = {"team/ck/latest": b"real", "team/ck/5.pt": b"real", "team/train.log": b"real"}
    assert contents() == real


@pytest.mark.full
@with_overlays
@pytest.mark.parametrize("user", [(), AS_ORDINARY_USER], ids=["root", "ordinary"])
@pytest.mark.parametrize("name", [name for name in HARMFUL if name != "mode"])
def test_where_namespaces_are_forbidden_the_files_are_read_only_for_native_code(
    name: str, user: tuple[str, ...], job: Path
) -> None:
    require_landlock()
    make("ck/5/weights", "notes", "../storage/ck/weights")
    os.symlink("../storage/ck", "elsewhere")
    before = contents(), contents(job.parent / "storage")
    code = shell(f"! ({HARMFUL[name]}) 2> /dev/null && rm $(mktemp)")
    printed = run_command((*WITHOUT_NAMESPACES, *user), f"print(*run({code!r}).warnings)")
    assert (contents(), contents(job.parent / "storage")) == before
    assert f"{job} is read-only for native code" in printed and "Allow user namespaces" in printed


@without_overlays
def test_unconfined_code_is_announced_before_it_starts(capfd: pytest.CaptureFixture[str]) -> None:
    run("print('started', file=sys.stderr)")
    said = capfd.readouterr().err
    assert said.startswith("WARNING not-confined: Native code") and said.endswith("\nstarted\n")


ROTATIONS = {
    "rename": "os.replace('out/last', 'out/previous')",
    "rename the folder": "os.rename('out', 'out.old'); os.mkdir('out')",
    "rename over a backup": "os.replace('out/last', 'out/backup')",
    "copy": "shutil.copy('out/last', 'out/previous')",
}


@pytest.mark.ci
@pytest.mark.sampled
@without_overlays
@pytest.mark.parametrize("name", ROTATIONS)
def test_a_run_keeps_the_backup_if_unconfined_code_overwrites_the_real_file(name: str) -> None:
    make("out/backup")
    Path("out/last").write_text("weights")
    files = run(ROTATIONS[name] + "\n" + shell("echo emulated > out/last"))
    assert b"weights" in contents(Path(str(files.kept))).values()
    assert files.changes and files.changes.changed_for_real == ["out/last"]
    assert "as they were" not in " ".join(describe_file_changes(files.changes))


@pytest.mark.sampled
@without_overlays
@pytest.mark.parametrize("command", ["rm ck/5/model.pt", "echo >> notes", "chmod 600 notes"])
def test_every_file_that_unconfined_code_changes_is_reported(command: str) -> None:
    make("ck/5/model.pt", "notes")
    (warning,) = warnings_of(run(f"os.system({command!r})"))
    assert (warning.code, warning.text.split()[0]) == ("real-files-changed", command.split()[-1])
