"""Workers hash strings as separate processes do, and a check takes them as the reference."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.repositories import commit, write

pytestmark = pytest.mark.ci

OWN = """\
import os

def main(store, rank, n):
    print("hash", hash("loss"), os.environ.get("PYTHONHASHSEED"))

async def in_any_order(comm):
    peers = {f"rank {peer}": peer for peer in range(comm.nranks) if peer != comm.rank}
    for name in set(peers):
        await comm.send(peers[name], comm.rank)
    for name in set(peers):
        await comm.recv(peers[name])
"""


def hash_with(seed: int) -> str:
    command = [sys.executable, "-c", "print(hash('loss'))"]
    environment = {**os.environ, "PYTHONHASHSEED": str(seed)}
    return subprocess.check_output(command, env=environment, text=True).strip()


@pytest.mark.full
@pytest.mark.parametrize(("variable", "seeds"), [("", (7, 8, 9)), ("5", (5, 5, 5))])
def test_each_worker_has_its_own_seed_unless_the_user_sets_one(
    tmp_path: Path, variable: str, seeds: tuple[int, ...]
) -> None:
    write(tmp_path, {"own.py": OWN})
    flags = "-np", 3, "--workers", 3, "--seed", 7, "--program", "own:main"
    # The fixture's commands are forks, whose seed the variable could no longer change.
    command = [sys.executable, "-m", "emucoll", "run", *map(str, flags)]
    environment = {**os.environ, "PYTHONHASHSEED": variable}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    for rank, seed in enumerate(seeds):
        assert f"[rank {rank}] hash {hash_with(seed)} {variable or None}" in ended.stderr


def test_an_allgather_may_take_its_peers_from_a_set(emucoll: Commands, tmp_path: Path) -> None:
    write(tmp_path, {"own.py": OWN})
    flags = "-np", 8, "--workers", 2, "--allgather", "own:in_any_order", "--json"
    document = emucoll("run", *flags, cwd=tmp_path).document
    assert (document["error"], document["wrong"]) == (None, 0)


@pytest.mark.full
def test_both_sides_of_a_check_have_the_same_order_of_a_set(
    emucoll: Commands, tmp_path: Path
) -> None:
    program = """\
def main(store, rank, n):
    for name in {f"group {number}" for number in range(30)}:
        store.add(name, 1)
        if name == "group 0":
            break
"""
    commit(tmp_path, {"own.py": program})
    write(tmp_path, {"own.py": program.replace("(name, 1)", "(name, 2)")})
    flags = "--program", "own:main", "--max-np", 128, "--base", "main", "--json"
    document = emucoll("check", *flags, cwd=tmp_path).document
    counts = [gate for gate in document["gates"] if gate["metric"].endswith(".requests")]
    assert document["verdict"] == "pass"
    assert {gate["ratio"] for gate in counts if gate["kind"] == "exact"} == {1}
