"""What a user sees who runs pytest on tests that use the fixture `emucoll`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.interop.script_runs import torch_environment
from tests.repositories import commit, write

PROGRAMS = """
import posix, signal

def main(store, rank, world_size):
    store.set(f"here/{rank}", "1")

def fails(store, rank, world_size):
    raise ValueError

def interrupts(store, rank, world_size):
    if rank == 0:
        posix.kill(posix.getpid(), signal.SIGINT)  # those of `os` are emulated
    main(store, rank, world_size)
"""
TESTS = """
import pytest

# The test turns confinement off, so that each run has a warning.
PRIVATE = {"np": 2, "world": "virtual", "private_files": True}

def test_passes(emucoll):
    emucoll.run(program="programs:main", **PRIVATE)

def test_fails(emucoll):
    emucoll.run(program="programs:fails", **PRIVATE)

@pytest.mark.filterwarnings("ignore::emucoll.testing.EmucollWarning")
def test_ignores(emucoll):
    emucoll.run(program="programs:main", **PRIVATE)

@pytest.mark.filterwarnings("error::emucoll.testing.EmucollWarning")
def test_is_strict(emucoll):
    emucoll.run(program="programs:main", **PRIVATE)

def test_checks(emucoll):
    emucoll.check("check.toml", base="main")

def test_is_interrupted(emucoll):
    emucoll.run(program="programs:interrupts", np=2, world="virtual")

def test_is_not_reached():
    pass
"""
CHECK = '[[runs]]\nnp = 2\nworld = "virtual"\n[[gates]]\nexact = ["ranks.messages"]\n'
SCRIPT = """
import os, torch.distributed as dist
dist.init_process_group("gloo")
if dist.get_rank() == 0:
    os.system("for file in data/*; do echo new >> $file; done")
"""


def run_pytest(folder: Path, *options: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *options],
        cwd=folder,
        env={**os.environ, "EMUCOLL_STATE": f"{folder}-state", **variables},
        capture_output=True,
        text=True,
    )


@pytest.mark.ci
def test_warnings_are_shown_but_are_no_errors_and_ctrl_c_stops_pytest(tmp_path: Path) -> None:
    files = {"programs.py": PROGRAMS, "test_mine.py": TESTS, "check.toml": CHECK}
    commit(tmp_path / "top", files)
    # pytest has a warning of its own about an editable installation.
    filters = "-W", "error", "-W", "ignore::pytest.PytestAssertRewriteWarning"
    done = run_pytest(tmp_path / "top", *filters, EMUCOLL_CONFINE="off")
    assert done.returncode == pytest.ExitCode.INTERRUPTED, done.stdout
    assert "test_mine.py .F.F.\n" in done.stdout
    summary = done.stdout.partition("warnings summary")[2].partition("short test summary")[0]
    assert "test_mine.py:8: EmucollWarning: not-confined: " in summary
    assert "test_mine.py:11: EmucollWarning: not-confined: " in summary
    assert "test_mine.py:22: EmucollWarning: no-own-code: " in summary
    assert "test_ignores" not in summary


@pytest.mark.full
def test_every_real_file_that_has_changed_is_named(tmp_path: Path) -> None:
    data = {f"data/{number}.txt": "old" for number in range(50)}
    test = "def test_train(emucoll):\n    emucoll.run(np=2, script='train.py')\n"
    write(tmp_path / "job", {**data, "train.py": SCRIPT, "test_train.py": test})
    done = run_pytest(tmp_path / "job", EMUCOLL_CONFINE="off", **torch_environment())
    assert done.returncode == 0, done.stdout
    assert [name for name in data if name not in done.stdout] == []


COUNTING = """
def main(store, rank, world_size):
    with open("runs", "a+") as file:
        file.write("x")
        print("runs so far:", file.tell())
"""
COUNTING_TESTS = """
import pytest

@pytest.mark.parametrize("attempt", range(2))
def test_resumes(emucoll, capsys, attempt):
    for runs in (1, 2):
        emucoll.run(program="counting:main", np=1, world="virtual")
        assert f"runs so far: {runs}" in capsys.readouterr().err
"""


@pytest.mark.full
def test_changes_to_files_last_until_the_end_of_a_test(tmp_path: Path) -> None:
    write(tmp_path / "job", {"counting.py": COUNTING, "test_counting.py": COUNTING_TESTS})
    done = run_pytest(tmp_path / "job")
    assert done.returncode == 0, done.stdout
    assert not list(tmp_path.rglob("runs"))
