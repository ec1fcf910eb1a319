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

def imports_late(store, rank, n):
    for expected in ("1", "2"):
        from names import next_name
        assert next_name() == expected
        store.set(f"{expected}/{rank}", "here")
        store.get(f"{expected}/{(rank + 1) % n}")

def shuffles(store, rank, n):
    import random
    random.seed(7)
    store.set(f"seeded/{rank}", "yes")
    store.get(f"seeded/{(rank + 1) % n}")
    assert random.sample(range(99), 9) == random.Random(7).sample(range(99), 9)
"""
NAMES = """\
import numbering

def next_name():
    return str(next(numbering.NUMBERS))
"""
WORLDS = {"virtual": ("--world", "virtual"), "one worker": ("--workers", 1)}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "own.py").write_text(OWN)
    (tmp_path / "names.py").write_text(NAMES)
    (tmp_path / "numbering.py").write_text("import itertools\nNUMBERS = itertools.count(1)\n")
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


def test_a_module_that_a_function_imports_is_copied_too(emucoll: Commands, folder: Path) -> None:
    flags = "-np", 3, "--world", "virtual", "--program", "own:imports_late"
    ended = emucoll("run", *flags, "--json", cwd=folder)
    assert ended.exit_code == 0
    assert "numbering.NUMBERS" in ended.warnings["modules-copied"]


def test_ranks_with_the_same_seed_draw_the_same_numbers(emucoll: Commands, folder: Path) -> None:
    flags = "-np", 3, "--world", "virtual", "--program", "own:shuffles"
    assert emucoll("run", *flags, cwd=folder).exit_code == 0


def test_a_failure_that_cannot_be_repeated_is_undecided(emucoll: Commands, folder: Path) -> None:
    flags = "-np", 3, "--world", "virtual", "--program", "own:correct", "--invariant", "own:holds"
    ended = emucoll("run", *flags, "--json", cwd=folder)
    assert (ended.exit_code, ended.error["shared_globals"]) == (4, ["Rounds.done"])
