"""A default check fails a change that loses a synchronization, or that fails in a worse way."""

from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import Commands
from tests.interop.fetch import FetchError, fetch_torch
from tests.planted import barriers
from tests.planted.barriers import OWNER
from tests.planted.ordinary import emucoll
from tests.repositories import commit, write

pytestmark = pytest.mark.ci

EVEN_RING = """\
async def gather(comm):
    n, newest = comm.nranks, comm.have
    assert n % 2 == 0, "the size is odd"
    for _ in range(n // 2 * 2 - 1):
        newest = await comm.sendrecv((comm.rank + 1) % n, newest, source=(comm.rank - 1) % n)
"""


def check(folder: Path, base: str, candidate: str, code: str, **env: str) -> Any:
    commit(top := folder / "repository", {"mine.py": base})
    write(top, {"mine.py": candidate})
    words = "check", *code.split(), "--base", "main", "--max-np", 128, "--json"
    with Commands(folder).start(*words, cwd=top, env=env) as running:
        return running.end().document


def torch_path() -> str:
    try:
        return str(fetch_torch())
    except FetchError as error:
        pytest.skip(str(error))


@pytest.mark.full
def test_a_broken_barrier_fails_with_a_command_that_shows_it(tmp_path: Path) -> None:
    base = barriers.change(0).base
    result = check(tmp_path, base, base.replace("{step}", ""), "--program mine:main")
    gate = result["gates"][0]
    assert (result["verdict"], gate["rule"], gate["nranks"]) == ("fail", "order", 2)
    _, shown = emucoll(tmp_path / "repository", *gate["command"].split()[1:])
    [barrier] = (each for each in shown["order"]["functions"] if each["function"] == "barrier")
    assert (barrier["barriers"], barrier["early_return"]["nth"]) == (1, 2)


@pytest.mark.full
def test_a_poll_that_counts_itself_is_no_barrier(tmp_path: Path) -> None:
    base = barriers.change(2).base.replace("0.05", "1")
    candidate = base.replace('    store.add(f"{name}/count", 1)\n', "").replace('", 0)', '", 1)')
    gate = check(tmp_path, base, candidate, "--program mine:main")["gates"][0]
    assert gate["rule"] == "order"


@pytest.mark.full
def test_an_owner_that_no_longer_waits_for_all_fails(tmp_path: Path) -> None:
    """Up to 8 ranks the change is harmless, and PyTorch's barrier before it passes."""
    candidate = OWNER.replace("range(n)", "range(min(n, 8))")
    result = check(tmp_path, OWNER, candidate, "--program mine:main", PYTHONPATH=torch_path())
    gate = result["gates"][0]
    assert (gate["rule"], gate["nranks"], gate["location"]) == ("order", 9, "mine.py:8")


def test_a_wrong_result_is_worse_than_the_bases_error(tmp_path: Path) -> None:
    candidate = EVEN_RING.replace("n % 2 == 0", "n")
    result = check(tmp_path, EVEN_RING, candidate, "--allgather mine:gather")
    assert result["verdict"] == "fail"
    assert "without block" in result["gates"][0]["note"]
    assert "the size is odd" in result["gates"][0]["note"]
