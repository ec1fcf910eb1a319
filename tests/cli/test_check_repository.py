"""A check leaves the repository as it found it: in git's hooks, in a rebase, and when killed."""

import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.command import PATIENCE_S, Commands, send
from tests.cli.in_process import in_process, refusal
from tests.repositories import (
    add_submodule,
    commit,
    contents,
    git,
    needs_lfs,
    track_with_lfs,
    write,
    write_hook,
)

PROGRAM = """
import os

def main(store, rank, world_size):
    assert not {"GIT_DIR", "GIT_INDEX_FILE"} & os.environ.keys()
    store.set(f"here/{rank}", "1")
"""
RUNS = '[[runs]]\nnp = 2\nprogram = "hello:main"\nworld = "virtual"\n'
FILES = {
    ".gitignore": "__pycache__",
    "README.md": "one",
    "NEWS.md": "one",
    "sub/hello.py": PROGRAM,
    "sub/runs.toml": RUNS,
    "sub/tiny.toml": f'{RUNS}[[gates]]\nexact = ["store.requests"]\n',
}
CHECK = "check tiny.toml --base main"
COMPARE = "compare main HEAD --runs runs.toml"


@pytest.fixture
def top(tmp_path: Path) -> Path:
    """A repository whose branch `feature` is a commit ahead of main."""
    top = tmp_path / "top"
    commit(top, FILES)
    git(top, "switch", "--create", "feature")
    commit(top, {"feature.md": "new"})
    return top


def guarded(top: Path, command: str = CHECK) -> str:
    """Return a line for the shell that runs emucoll in the subfolder, and fails if that fails or
    changes any file of the repository. Otherwise it makes the file `passed` beside `top`.
    """
    checksums = f"$(find {shlex.quote(str(top / '.git'))} -type f -exec cksum {{}} + | sort)"
    emucoll = f"{shlex.quote(sys.executable)} -m emucoll.harness.cli.main {command}"
    passed = shlex.quote(str(top.parent / "passed"))
    steps = f"before={checksums}", "cd sub", emucoll, f'test "$before" = "{checksums}"'
    return " && ".join([*steps, f"touch {passed}"])


def committed(top: Path) -> list[str]:
    return git(top, "show", "--name-only", "--format=").split()


@pytest.mark.full
@pytest.mark.parametrize(
    ("words", "is_linked", "expected"),
    [
        (["--all"], False, ["NEWS.md", "README.md"]),
        pytest.param([], False, ["README.md"], marks=pytest.mark.ci),
        pytest.param(["NEWS.md"], False, ["NEWS.md"], marks=pytest.mark.ci),
        pytest.param(["--all"], True, ["NEWS.md", "README.md"], marks=pytest.mark.ci),
        pytest.param([], True, ["README.md"], marks=pytest.mark.full),
    ],
    ids=["all", "staged", "partial", "all-linked", "staged-linked"],
)
def test_a_pre_commit_hook_leaves_the_commit_as_it_is(
    top: Path, words: list[str], is_linked: bool, expected: list[str]
) -> None:
    write_hook(top / ".git", "pre-commit", guarded(top))
    if is_linked:
        git(top, "worktree", "add", "../linked")
        top = top.parent / "linked"
    write(top, {"README.md": "two", "NEWS.md": "two"})
    git(top, "add", "README.md")
    git(top, "commit", "-m", "an edit", *words)
    assert (top.parent / "passed").exists()
    assert committed(top) == expected


@pytest.mark.full
@pytest.mark.parametrize("command", [CHECK, COMPARE], ids=["check", "compare"])
def test_in_a_pre_push_hook(top: Path, command: str) -> None:
    git(top.parent, "init", "--bare", "remote")
    write_hook(top / ".git", "pre-push", guarded(top, command))
    git(top, "push", "../remote", "feature")
    assert (top.parent / "passed").exists()
    assert git(top.parent / "remote", "rev-parse", "feature") == git(top, "rev-parse", "HEAD")


@pytest.mark.full
@pytest.mark.parametrize("is_stopped", [False, True], ids=["exec", "stopped"])
def test_during_a_rebase(top: Path, is_stopped: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    git(top, "switch", "main")
    commit(top, {"feature.md" if is_stopped else "other.md": "theirs"})
    git(top, "switch", "feature")
    if is_stopped:
        with pytest.raises(AssertionError, match="CONFLICT"):
            git(top, "rebase", "main")
        subprocess.run(guarded(top), shell=True, cwd=top, check=True)
        git(top, "add", "feature.md")
        monkeypatch.setenv("GIT_EDITOR", "true")
        git(top, "rebase", "--continue")
    else:
        git(top, "rebase", "--exec", guarded(top), "main")
    assert (top.parent / "passed").exists()
    assert (committed(top), git(top, "status", "--porcelain")) == (["feature.md"], "")


def test_a_build_does_not_get_the_index_of_the_commit(
    top: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build = "echo index=${GIT_INDEX_FILE:-none} hooks=$(git config core.hooksPath); false"
    runs = f'[[runs]]\nnp = 2\nlibrary = "lib.so"\nbuild = "{build}"\n'
    write(top, {"build.toml": f'{runs}[[gates]]\nexact = "messages"\n'})
    monkeypatch.setenv("GIT_INDEX_FILE", str(top / ".git" / "index.lock"))
    monkeypatch.chdir(top)
    assert "index=none hooks=/dev/null\n" in refusal("check", "build.toml", "--update") + "\n"


@pytest.mark.ci
def test_a_killed_check_changes_nothing_and_the_next_one_removes_its_files(
    top: Path, tmp_path: Path, emucoll: Commands
) -> None:
    before = contents(top / ".git")
    with emucoll.start(*CHECK.split(), cwd=top / "sub") as running:
        running.until(lambda: any(tmp_path.glob("command-1/tmp/emucoll-imports-*/*")))
        send(running.process.pid, signal.SIGKILL)
    temporary = tmp_path / "command-1" / "tmp"
    assert any(temporary.glob("emucoll-checkout-*/top/README.md"))
    assert contents(top / ".git") == before
    assert emucoll(*CHECK.split(), cwd=top / "sub", env={"TMPDIR": str(temporary)}).exit_code == 0
    assert list(temporary.iterdir()) == []


@pytest.mark.full
def test_the_runs_of_a_killed_check_end_with_it(
    top: Path, tmp_path: Path, emucoll: Commands
) -> None:
    (direct := tmp_path / "direct").mkdir()
    has_begun, env = direct / "has-begun", {"EMUCOLL_DIRECT": str(direct)}
    endless = f"open('{has_begun}', 'w').close()\n    while True: pass"
    write(top, {"sub/hello.py": f"{PROGRAM}    {endless}\n"})
    with emucoll.start(*CHECK.split(), cwd=top / "sub", env=env) as running:
        running.until(has_begun.exists)
        send(running.process.pid, signal.SIGKILL)
        running.no_process_left(within_s=PATIENCE_S)


@pytest.fixture
def of_another_owner(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)  # which may trust every folder
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    if os.geteuid() == 0:
        for path in (top, *top.rglob("*")):
            os.chown(path, 12345, 12345)
    else:
        monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")


@pytest.mark.ci
@pytest.mark.usefixtures("of_another_owner")
@pytest.mark.parametrize("command", ["check plain.toml --base main", COMPARE])
def test_gits_reason_for_refusing_a_repository_is_shown(top: Path, command: str) -> None:
    write(top, {"plain.toml": '[[runs]]\nnp = 2\n[[gates]]\nexact = "messages"\n'})
    ended = in_process(*command.split(), "--json", cwd=top)
    assert ended.exit_code == 2
    assert "dubious ownership" in ended.error["what"]
    assert f"git config --global --add safe.directory {top}" in ended.error["evidence"]


@pytest.mark.full
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a repository away")
@pytest.mark.usefixtures("of_another_owner")
def test_a_repository_of_another_owner_is_checked_once_it_is_trusted(
    top: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GIT_CONFIG_COUNT", "1")
    monkeypatch.setenv("GIT_CONFIG_KEY_0", "safe.directory")
    monkeypatch.setenv("GIT_CONFIG_VALUE_0", str(top))
    subprocess.run(guarded(top), shell=True, cwd=top, check=True)


@pytest.mark.full
@needs_lfs
def test_a_run_that_reads_an_lfs_pointer_gives_no_verdict(
    emucoll: Commands, top: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    track_with_lfs(top, "*.txt")
    commit(top, {"sub/shards.txt": "a\n" * 50, "unused.txt": "b"})
    monkeypatch.setenv("GIT_LFS_SKIP_SMUDGE", "1")
    git(tmp_path, "clone", top.as_uri(), "clone")
    folder, check = tmp_path / "clone" / "sub", ("check", "tiny.toml", "--base", "HEAD", "--json")
    unread = emucoll(*check, cwd=folder)
    assert unread.exit_code == 0
    assert "pointers for sub/shards.txt and unused.txt" in " ".join(unread.document["not_checked"])

    # The pointer makes the program fail, for which the change is not to blame.
    write(folder, {"hello.py": f"{PROGRAM}    assert len(open('shards.txt').readlines()) == 50\n"})
    read = emucoll(*check, "--inconclusive", "pass", cwd=folder)
    assert (read.exit_code, read.document["error"]["code"]) == (4, "no-evidence")
    assert "has read sub/shards.txt, of which the working tree" in read.document["error"]["what"]


@pytest.mark.full
def test_the_base_imports_an_unchanged_submodule_and_its_built_files(
    emucoll: Commands, top: Path, tmp_path: Path
) -> None:
    commit(tmp_path / "library", {".gitignore": "built.py", "keys.py": "import built"})
    add_submodule(top, tmp_path / "library")
    imports = "import sys\nsys.path.insert(0, __file__.replace('sub/hello.py', 'library'))\n"
    commit(top, {"sub/hello.py": f"{imports}import keys{PROGRAM}"})
    write(top, {"library/built.py": "", "settings.yaml": ""})
    ended = emucoll("check", "tiny.toml", "--base", "HEAD", "--json", cwd=top / "sub")
    assert (ended.exit_code, ended.document["left_out"]) == (0, 0)
