"""Which driver runs, that the result says so, and that the work is the same."""

import platform
import shutil
import signal
from collections.abc import Callable
from itertools import product
from pathlib import Path
from shutil import ignore_patterns

import pytest

from emucoll.collectives import ALLGATHERS
from emucoll.compiling import ALWAYS_VARIABLE, NOTICE
from emucoll.formation import FORMATIONS
from emucoll.harness.runtime.tcp import driver_choice
from emucoll.harness.spec.options.run import complete_spec
from tests.cli.command import CHECKOUT, Commands, Ended

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="the engine is for x86-64")
RUN = ("run", "-np", 17, "--workers", 2, "--json")


@pytest.mark.ci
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
    if formation == "host-leaders":  # the loop knows only how its three clients begin
        assert by_loop[1] == 0 <= by_loop[0] <= 3 * 3
    else:
        assert by_loop == ([5 * 17, 0] if formation == "tcpstore" else [None, None])


@pytest.mark.ci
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


@pytest.mark.full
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


@pytest.fixture
def new_installation(tmp_path: Path) -> dict[str, str]:
    """The environment of an installation that has no machine code yet."""
    site = tmp_path / "site"
    shutil.copytree(CHECKOUT / "emucoll", site / "emucoll", ignore=ignore_patterns("*.machine"))
    return {
        "PYTHONPATH": str(site),
        "XDG_CACHE_HOME": str(tmp_path / "cache"),
        "EMUCOLL_STATE": str(tmp_path / "state"),
        "EMUCOLL_HISTORY": "10",
    }


@pytest.fixture
def run(
    emucoll: Commands, tmp_path: Path, new_installation: dict[str, str]
) -> Callable[..., Ended]:
    def run(*arguments: object) -> Ended:
        with emucoll.start(*arguments, cwd=tmp_path, env=new_installation) as running:
            return running.end()

    return run


@pytest.mark.full
def test_a_short_run_does_not_wait_for_the_compiler(
    run: Callable[..., Ended], tmp_path: Path
) -> None:
    first = run(*RUN, "--out", "first")
    assert not list(tmp_path.rglob("*.machine"))
    compiling = run(*RUN, "--driver", "compiled")
    later = run(*RUN, "--out", "later")
    runs = first, compiling, later
    drivers = [ended.document["allgathers"][0]["driver"] for ended in runs]
    assert drivers == ["python", "compiled", "compiled"]
    assert ["not-compiled" in ended.warnings for ended in runs] == [True, False, False]
    assert [ended.err.count(NOTICE) for ended in runs] == [0, 1, 0]
    compared = run("compare", "first", "later", "--json")
    assert compared.document["ok"] and "not-compiled" in compared.warnings
    for metric, series in (("total_s", 2), ("ranks.requests", 1)):
        assert len(run("history", metric, "--json").document["series"]) == series


@pytest.mark.full
def test_an_interrupt_ends_the_compilers(
    emucoll: Commands, tmp_path: Path, new_installation: dict[str, str]
) -> None:
    with emucoll.start(*RUN, "--driver=compiled", cwd=tmp_path, env=new_installation) as running:
        running.until(lambda: NOTICE in running.err)
        running.process.send_signal(signal.SIGINT)
        assert running.end().exit_code == 130
    assert not list(tmp_path.rglob("*.machine")), "the command has waited for them"


@pytest.mark.full
def test_a_check_waits_for_the_compiler_only_if_it_judges_a_time(
    run: Callable[..., Ended], tmp_path: Path
) -> None:
    for kind, metric, compiles in (("exact", "ranks.requests", False), ("time", "total_s", True)):
        gate = f'[[gates]]\n{kind} = "{metric}"\nat-most = 500\n'
        (tmp_path / "check.toml").write_text(f"[[runs]]\nnp = 8\n{gate}")
        ended = run("check", "check.toml", "--json")
        assert ended.document["ok"] and (NOTICE in ended.err) == compiles
        assert any(tmp_path.rglob("*.machine")) == compiles


@pytest.mark.parametrize(
    ("options", "runs", "is_skipped"),
    [
        ({"nranks": 256}, 1, True),
        ({"nranks": 256}, 100, False),
        ({"nranks": 98304}, 1, False),
        ({"nranks": 1024, "allgather": "ring"}, 1, False),
        ({"nranks": 1024, "allgather": "bruck"}, 1, True),
    ],
)
def test_a_long_run_waits_for_the_compiler(
    options: dict[str, object], runs: int, is_skipped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver_choice, "needs_compiling", lambda: True)
    spec = complete_spec(options)
    assert driver_choice.is_faster_in_python(spec, runs) == is_skipped
    monkeypatch.setenv(ALWAYS_VARIABLE, "1")
    assert not driver_choice.is_faster_in_python(spec, runs)
