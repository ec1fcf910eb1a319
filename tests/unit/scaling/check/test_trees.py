"""Two trees of a repository: each runs its own code."""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.runtime.processes.signals import postpone_signals
from emucoll.harness.scaling.check.checkouts.worktrees import (
    SideBySide,
    count_changed_files,
    temporary_worktree,
    working_tree,
)

FORMATION = """
from emucoll.formation.tcpstore import TcpStoreRing

class Mine(TcpStoreRing):
    text = {text!r}
    {more}
"""


class Repository:
    """With a module `mine` in `folder`."""

    def __init__(self, top: Path, folder: str) -> None:
        self.top = top
        self.module = top / folder / "mine.py"
        self.module.parent.mkdir(parents=True, exist_ok=True)
        self.git("init", "-q", "-b", "main")
        self.write("old")
        self.commit()

    def git(self, *words: str) -> str:
        names = "-c", "user.name=one", "-c", "user.email=one@example.org"
        completed = subprocess.run(
            ["git", *names, *words], cwd=self.top, capture_output=True, check=True, text=True
        )
        return completed.stdout

    def write(self, text: str, more: str = "") -> None:
        self.module.write_text(FORMATION.format(text=text, more=more))

    def commit(self) -> None:
        self.git("add", "-A")
        self.git("commit", "-q", "-m", "a change")

    def worktrees(self) -> int:
        return len(self.git("worktree", "list").splitlines())


@pytest.fixture(params=["", "src"])
def repository(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Repository]:
    """The working folder; with `src` found by PYTHONPATH, as an editable installation is."""
    made = Repository(tmp_path / "repository", request.param)
    monkeypatch.chdir(made.top)
    if request.param:
        monkeypatch.setenv("PYTHONPATH", str(made.module.parent))
    yield made
    assert made.worktrees() == 1


@pytest.mark.ci
def test_each_has_its_own_module(repository: Repository) -> None:
    repository.write("new")
    here = working_tree()
    assert count_changed_files(here) == 1
    with temporary_worktree(here, "main") as base:
        assert repository.worktrees() == 1
        imports = SideBySide(here, [base, here]).imports
        [there] = imports[base].rules.sources["mine"]
        assert Path(there).is_relative_to(base.top)
        assert "'old'" in Path(there).read_text()
        assert imports[here].rules.sources["mine"] == [str(repository.module)]
        assert "emucoll" not in imports[here].rules.sources | imports[base].rules.sources
        assert base.revision == here.revision


@pytest.mark.full
@pytest.mark.parametrize("repository", [""], indirect=True)
def test_a_run_in_each(repository: Repository) -> None:
    """The base's has one more request a rank; the candidate's cannot be imported."""
    words = "-np", "2", "--formation", "mine:Mine", "--world", "virtual"
    words = *words, "--cluster", "ethernet-64"
    here = working_tree()
    with temporary_worktree(here, "HEAD") as base, SideBySide(here, [base, here]) as side_by_side:
        repository.write("new", more="oh no")
        before, after = side_by_side.run([(base, words), (here, words)])
    assert before.ok and before.work.store is not None
    assert not after.ok and after.error is not None
    assert "mine" in after.error.what


@pytest.mark.parametrize("repository", [""], indirect=True)
def test_what_cannot_be_checked_out(
    repository: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = working_tree()
    with (
        pytest.raises(UsageError, match="there is no revision 'nowhere' here"),
        temporary_worktree(here, "nowhere"),
    ):
        pass
    subprocess.run(["git", "branch", "-M", "main"], cwd=repository.top, check=True)
    with pytest.raises(UsageError, match="Did you mean 'main'"), temporary_worktree(here, "master"):
        pass
    (repository.top / "later").mkdir()
    monkeypatch.chdir(repository.top / "later")
    with (
        pytest.raises(UsageError, match=r"HEAD \(\w+\) has no folder later"),
        temporary_worktree(working_tree(), "HEAD"),
    ):
        pass


def test_outside_a_repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    here = working_tree()
    assert (here.revision, count_changed_files(here)) == (None, 0)
    with (
        pytest.raises(UsageError, match="is not in a git repository"),
        temporary_worktree(here, "HEAD"),
    ):
        pass


def test_ctrl_c_takes_precedence_over_the_error_it_causes() -> None:
    def start() -> None:
        with postpone_signals():
            signal.raise_signal(signal.SIGINT)
            raise OSError("the process that starts runs has ended")

    with pytest.raises(KeyboardInterrupt):
        start()


@pytest.mark.full
@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="one core cannot be shared out")
def test_each_run_sees_its_own_cores_alone() -> None:
    """From the beginning: workers are as many as cores."""
    here, words = working_tree(), ["-np", "16"]
    with SideBySide(here, [here]) as side_by_side:
        for _ in range(3):
            both = side_by_side.run([(here, words), (here, words)])
            expected = len(os.sched_getaffinity(0)) // 2
            assert [run.environment and run.environment.cores for run in both] == [expected] * 2
        [alone] = side_by_side.run([(here, words)])
        assert alone.environment is not None
        assert alone.environment.cores == len(os.sched_getaffinity(0))
