"""Checks, revisions and the Python API with programs that run over real sockets."""

import inspect
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import CHECKOUT, Commands, Ended
from tests.planted import startups
from tests.repositories import commit, write

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

CHECK = """
[[runs]]
np = 12
workers = 2
program = ["mine:polls", "mine:races"]

[[gates]]
exact = ["messages", "requests", "bytes", "connections"]
"""
SOURCE = inspect.getsource(startups)


class PatientCommands(Commands):
    """A check that repeats its runs takes longer than other commands may."""

    def __call__(self, *arguments: object, **popen: Any) -> Ended:
        with self.start(*arguments, **popen) as running:
            return running.end()


@pytest.fixture
def emucoll(tmp_path: Path) -> Commands:
    return PatientCommands(tmp_path)


@pytest.fixture
def top(tmp_path: Path) -> Path:
    commit(tmp_path / "repository", {"mine.py": SOURCE, "check.toml": CHECK})
    return tmp_path / "repository"


@pytest.mark.parametrize("base", [("--base", "main"), ()], ids=["revision", "baseline"])
def test_retries_fail_no_gate_and_hide_no_regression(
    emucoll: Commands, top: Path, base: tuple[str, ...]
) -> None:
    if not base:
        assert emucoll("check", "check.toml", "--update", cwd=top).exit_code == 0
    # As on a slower machine, the ranks poll many times more often.
    slower = SOURCE.replace('store.set("open"', 'time.sleep(0.1); store.set("open"')
    write(top, {"mine.py": slower})
    ended = emucoll("check", "check.toml", *base, "--json", cwd=top)
    assert ended.exit_code == 0, ended.error
    assert "check at mine.py:" in ended.warnings["timing-dependent"]

    twice = slower.replace(
        'store.set(f"came/{rank}", "1")', 'store.add(f"came/{rank}", 1); store.add("more", 1)'
    )
    write(top, {"mine.py": twice})
    gates = emucoll("check", "check.toml", *base, "--json", cwd=top).document["gates"]
    failed = {gate["name"]: gate for gate in gates if gate["verdict"] == "fail"}
    requests = failed["store.requests of mine:polls"]
    line = 1 + twice[: twice.index('"more"')].count("\n")
    assert (requests["candidate"] - requests["base"], requests["location"]) == (
        11,
        f"mine.py:{line}",
    )
    assert not [name for name in failed if "races" in name]


def test_two_revisions_are_compared_by_line(emucoll: Commands, top: Path) -> None:
    runs = (
        '[[runs]]\nnp = 8\nprogram = "mine:neighbour"\nworld = "virtual"\ncluster = "ethernet-64"'
    )
    commit(top, {"mine.py": f"{SOURCE}\nneighbour = everybody\n", "runs.toml": runs})
    document = emucoll(
        "compare", "HEAD~", "HEAD", "--runs", "runs.toml", "--json", cwd=top
    ).document
    worst = document["lines"][0]
    assert (worst["function"], worst["operation"], worst["candidate"]) == ("everybody", "get", 128)


def test_an_asyncio_program_is_gated_over_sockets(emucoll: Commands, top: Path) -> None:
    source = (CHECKOUT / "examples/asyncio_rendezvous.py").read_text()
    runs = '[[runs]]\nnp = 8\nworkers = 2\nprogram = "rendezvous:main"\n'
    gates = '[[gates]]\nexact = ["connections", "messages"]\n'
    commit(top, {"rendezvous.py": source, "check.toml": runs + gates})
    extra = """
once = main


async def main(rank, world_size):
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.close()
    await once(rank, world_size)
"""
    write(top, {"rendezvous.py": source + extra})
    document = emucoll("check", "check.toml", "--base", "main", "--json", cwd=top).document
    [failed] = [gate for gate in document["gates"] if gate["verdict"] == "fail"]
    assert (failed["metric"], failed["candidate"] - failed["base"]) == ("ranks.connections", 8)
    assert "open_connection(*server.sockets" in failed["note"]


def test_workers_find_a_function_of_a_test_or_a_script(top: Path) -> None:
    program = inspect.getsource(startups.neighbour)
    test = "def test_it(emucoll):\n    assert emucoll.run(np=4, program=neighbour).program.calls\n"
    start = "print(run(spec(np=4, program=neighbour)).work.store.requests)\n"
    script = f"from emucoll.api import run, spec\n{program}"
    files = {
        "tests/test_mine.py": program + test,
        "tools/guarded.py": f"{script}if __name__ == '__main__':\n    {start}",
        "tools/unguarded.py": script + start,
    }
    write(top, files)

    def python(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([sys.executable, *arguments], cwd=top, capture_output=True, text=True)

    tested = python("-m", "pytest", "tests/test_mine.py")
    assert tested.returncode == 0, tested.stdout
    assert python("tools/guarded.py").stdout == "12\n"
    assert 'if __name__ == "__main__"' in python("tools/unguarded.py").stderr
