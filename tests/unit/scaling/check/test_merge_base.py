"""A check judges the author's change, and not what main has done since."""

import subprocess
from pathlib import Path

import pytest

from emucoll.harness.scaling.check.checkouts.merge_base import choose_base
from emucoll.harness.scaling.check.checkouts.worktrees import working_tree
from tests.repositories import commit, write


def git(*words: str) -> str:
    command = "git", "-c", "user.name=a", "-c", "user.email=a@example.org", *words
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture(autouse=True)
def behind_main(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    commit(tmp_path, {"job.py": "slow", "README": "one"})
    commit(tmp_path, {"job.py": "fast"})
    git("switch", "-c", "feature", "main~")


def test_a_change_is_compared_with_the_commit_that_it_began_at() -> None:
    write(Path.cwd(), {"README": "two"})
    uncommitted = choose_base(working_tree(), "main")
    git("commit", "-am", "Edit")
    assert choose_base(working_tree(), "main") == uncommitted
    assert uncommitted[0] == git("rev-parse", "main~")
    assert "where your branch left main 1 commit ago" in uncommitted[1]
    git("merge", "--no-commit", "main")
    assert choose_base(working_tree(), "main")[0] == git("rev-parse", "main")


def test_an_old_commit_is_compared_with_the_newer_one_and_not_with_itself() -> None:
    write(Path.cwd(), {"driver.py": "import job"})
    base, name, _ = choose_base(working_tree(), "main")
    assert base == git("rev-parse", "main") and "1 commit newer" in name


@pytest.mark.parametrize("cause", ["shallow", "unrelated"])
def test_a_missing_merge_base_is_named(cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if cause == "unrelated":
        git("checkout", "--orphan", "other")
    git("commit", "--allow-empty", "-m", "Edit")
    depth = ["--depth=1", "--no-single-branch"] if cause == "shallow" else []
    git("clone", *depth, Path.cwd().as_uri(), "clone")
    monkeypatch.chdir("clone")
    base, _, [warning] = choose_base(working_tree(), "origin/main")
    assert (base, warning.code) == (git("rev-parse", "origin/main"), "no-merge-base")
    assert cause in warning.text
