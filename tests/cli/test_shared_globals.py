"""A program is judged as separate processes would be, although its ranks share its globals."""

from pathlib import Path

import pytest

from tests.cli.command import Commands

pytestmark = pytest.mark.ci

OWN = """\
class Rounds:
    done = 0

def meet(store, members):
    Rounds.done += 1
    assert store.add(f"round/{Rounds.done}", 1) <= members
    assert Rounds.done <= 2, "too many rounds"

def correct(store, rank, n):
    meet(store, n)
    meet(store, n)

def one_too_many(store, rank, n):
    meet(store, n)
    meet(store, n)
    meet(store, n)

def holds(*_):
    return True
"""
WORLDS = {"virtual": ("--world", "virtual"), "one worker": ("--workers", 1)}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "own.py").write_text(OWN)
    return tmp_path


@pytest.mark.parametrize("function", ["correct", "one_too_many"])
@pytest.mark.parametrize("world", ["virtual", pytest.param("one worker", marks=pytest.mark.full)])
def test_the_answer_is_that_of_a_process_for_each_rank(
    emucoll: Commands, folder: Path, function: str, world: str
) -> None:
    command = "run", "-np", 3, "--program", f"own:{function}", "--json"
    separate = emucoll(*command, "--workers", 3, cwd=folder)
    shared = emucoll(*command, *WORLDS[world], cwd=folder)
    assert shared.exit_code == separate.exit_code == (0 if function == "correct" else 1)
    if function == "correct":
        assert "Rounds.done" in shared.warnings["modules-copied"]
    else:
        assert "line 16, in one_too_many" in "".join(shared.error["traceback"])


def test_a_failure_that_cannot_be_repeated_is_undecided(emucoll: Commands, folder: Path) -> None:
    flags = "-np", 3, "--world", "virtual", "--program", "own:correct", "--invariant", "own:holds"
    ended = emucoll("run", *flags, "--json", cwd=folder)
    assert (ended.exit_code, ended.error["shared_globals"]) == (4, ["Rounds.done"])
