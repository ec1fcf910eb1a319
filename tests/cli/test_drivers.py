"""Which driver runs, that the result says so, and that the work is the same."""

import platform
import shutil
from itertools import product
from pathlib import Path

import pytest

from emucoll.collectives import ALLGATHERS
from emucoll.formation import FORMATIONS
from tests.cli.command import CHECKOUT, Commands

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="the engine is for x86-64")
RUN = ("run", "-np", 17, "--workers", 2, "--json")


@pytest.mark.parametrize(
    ("formation", "allgather"),
    [
        pytest.param(*pair, marks=() if pair == ("tcpstore", "ring") else pytest.mark.full)
        for pair in product(FORMATIONS, ALLGATHERS)
    ],
)
def test_all_ways_do_the_same_work(emucoll: Commands, formation: str, allgather: str) -> None:
    compiled, python, in_order = ways = [
        emucoll(*RUN, "--formation", formation, "--allgather", allgather, *flags)
        for flags in ((), ("--driver", "python"), ("--serve", "in-ring-order"))
    ]
    for role, count in product(
        ("ranks", FORMATIONS[formation].server), ("messages", "bytes", "connections", "requests")
    ):
        assert len({each.document["work"][role][count] for each in ways}) == 1
    drivers = [each.document["allgathers"][0]["driver"] for each in ways]
    assert drivers == ["compiled", "python", "compiled"]
    assert "in-ring-order" in in_order.warnings.keys() - compiled.warnings
    by_loop = [each.document["formation"]["compiled_requests"] for each in (compiled, python)]
    assert by_loop == ([5 * 17, 0] if formation == "tcpstore" else [None, None])


@pytest.mark.parametrize(
    ("flags", "driver", "compiled_ranks"),
    [
        ("--hop-delay 1ms", "python", 0),
        ("--allgather ring --inject rank=3:corrupt=header", "both", 15),
    ],
)
def test_what_python_takes_over(
    emucoll: Commands, flags: str, driver: str, compiled_ranks: int
) -> None:
    [gather] = emucoll(*RUN, *flags.split()).document["allgathers"]
    assert (gather["driver"], gather["compiled_ranks"]) == (driver, compiled_ranks)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("machine", "says"),
    [
        ("import platform; platform.machine = lambda: 'aarch64'", "machine is aarch64"),
        ("import sys; sys.modules['llvmlite'] = None", "llvmlite cannot be loaded"),
        ("import sys; sys.modules['numba'] = None", "could not be compiled"),
        ("import os; os.environ.update(XDG_CACHE_HOME='', HOME='/proc')", "no safe folder"),
    ],
)
def test_runs_fall_back_to_python_without_the_compiled_engine(
    emucoll: Commands, tmp_path: Path, machine: str, says: str
) -> None:
    site = tmp_path / "site"
    shutil.copytree(CHECKOUT / "emucoll", site / "emucoll")
    shutil.rmtree(site / "emucoll/engine/__pycache__", ignore_errors=True)
    (site / "emucoll/engine/__pycache__").write_text("a file, so that no folder can be there")
    (site / "sitecustomize.py").write_text(machine)
    environment = {"PYTHONPATH": str(site), "XDG_CACHE_HOME": str(tmp_path / "cache")}
    with emucoll.start(*RUN, "--driver=compiled", cwd=site, env=environment) as running:
        result = running.end().document
    [text] = [each["text"] for each in result["warnings"] if each["code"] == "python-driver"]
    assert says in text and result["ok"] and result["allgathers"][0]["driver"] == "python"
