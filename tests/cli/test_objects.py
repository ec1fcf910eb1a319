"""AllGathers and formations that Python passes as objects, and the fixture's `check`."""

import importlib
import inspect
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from emucoll import api
from emucoll.collectives import ALL_ALLGATHERS
from emucoll.errors import UsageError
from emucoll.formation import FORMATIONS
from emucoll.harness import plugin
from emucoll.harness.plugin import Emucoll
from emucoll.harness.scaling.check import run as check_run
from emucoll.harness.scaling.check.schema import GATE_BY_RULE, CheckResult, GateResult
from examples.allgathers import hierarchical
from examples.backward import Backward
from tests.repositories import commit, write

OWN_ALGORITHMS = """
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from emucoll.collectives.rings import RING_BIDIR
from emucoll.collectives.bruck import Bruck
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.formation.store_client import StoreClient


class Chatty(TcpStoreRing):
    def __init__(self, writes=0):
        self.settings = SimpleNamespace(writes=writes, tags={"a", "b", "c"}, key=lambda: b"key")

    async def form(self, rank, job):
        store = await StoreClient.open(rank, job)
        for _ in range(self.settings.writes):
            await store.set(self.settings.key(), b"")
        store.close()
        return await super().form(rank, job)


class OwnBruck(Bruck):
    pass


async def doubling(comm, first=1):
    distance = first
    while distance < comm.nranks:
        await comm.sendrecv(comm.rank ^ distance, comm.have)
        distance *= 2


THREE, FIVE = Chatty(writes=3), Chatty(writes=5)
BOTH_WAYS = replace(RING_BIDIR, name="both-ways")
DOUBLING = partial(doubling, first=1)
"""


@pytest.fixture
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """A module that, like a test's, is found only through `sys.path`."""
    write(tmp_path, {"own_algorithms.py": OWN_ALGORITHMS})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("own_algorithms")
    del sys.modules["own_algorithms"]


def test_functions_classes_and_instances_get_their_names(own: ModuleType) -> None:
    allgathers = [hierarchical, own.OwnBruck, own.OwnBruck(), ALL_ALLGATHERS["ring"], "bruck"]
    assert [spec.allgather for spec in api.specs(np=8, allgather=allgathers)] == [
        "examples.allgathers:hierarchical",
        "own_algorithms:OwnBruck",
        "own_algorithms:OwnBruck",
        "ring",
        "bruck",
    ]
    formations = [Backward, Backward(), FORMATIONS["nccl-root"]]
    assert [spec.formation for spec in api.specs(np=8, formation=formations)] == [
        "examples.backward:Backward",
        "examples.backward:Backward",
        "nccl-root",
    ]


@pytest.mark.full
def test_workers_run_each_instance_with_its_own_state(own: ModuleType) -> None:
    three, five = Emucoll().runs(np=4, formation=[own.THREE, own.FIVE], allgather=own.DOUBLING)
    assert five.work.store.requests - three.work.store.requests == 4 * 2
    assert Emucoll().run(np=4, allgather=own.BOTH_WAYS).spec.allgather == "own_algorithms:BOTH_WAYS"


def test_an_instance_that_has_changed_since_its_import_is_refused(own: ModuleType) -> None:
    own.THREE.settings.writes = 4
    with pytest.raises(UsageError, match="own_algorithms:THREE: workers import this object anew"):
        api.spec(np=4, formation=own.THREE)


def nested_class() -> type:
    class Nested(Backward):
        pass

    return Nested


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("option", "make", "cause"),
    [
        ("allgather", lambda _: lambda comm: hierarchical(comm), "it is a lambda"),
        ("allgather", lambda own: partial(own.doubling, first=2), "no module holds it"),
        ("allgather", lambda own: replace(own.BOTH_WAYS, frames="bare"), "no module holds it"),
        ("allgather", lambda own: own.OwnBruck(frames="sized"), "no module holds it"),
        ("formation", lambda own: own.Chatty(writes=3), "no module holds it"),
        ("formation", lambda _: nested_class(), "inside a function.* Use a class"),
        ("formation", lambda _: nested_class()(), "inside a function.* Use a class"),
    ],
)
def test_an_object_that_workers_cannot_import_is_refused(
    own: ModuleType, option: str, make: Callable[[ModuleType], Any], cause: str
) -> None:
    for function in (api.spec, api.profile, api.project, api.check):
        with pytest.raises(UsageError, match=f"^{option} .*{cause}"):
            function(**{option: make(own)})


@pytest.mark.full
def test_sweep_profile_and_project_take_objects(own: ModuleType, tmp_path: Path) -> None:
    swept = api.sweep(api.specs(np=4, allgather=own.doubling), out=tmp_path / "sweep")
    assert [(run.ok, run.spec.allgather) for run in swept.points] == [
        (True, "own_algorithms:doubling")
    ]
    profiled = api.profile(np=[4, 8], target=16, allgather=own.OwnBruck, repeat=1, sample=False)
    assert profiled.spec.allgather == "own_algorithms:OwnBruck" and profiled.total_at_target_s
    job = {"np": 16, "cluster": "ethernet-64", "draws": 0, "formation": FORMATIONS["tcpstore"]}
    [plan] = api.project(allgather=ALL_ALLGATHERS["ring"], **job).plans
    assert plan.name == "tcpstore ring"
    unvalidated = api.project(allgather=own.OwnBruck, **job)
    assert [plan.name for plan in unvalidated.plans] == ["tcpstore own_algorithms:OwnBruck"]
    assert "validation-borrowed" in {warning.code for warning in unvalidated.warnings}


@pytest.mark.ci
def test_a_module_with_state_may_make_a_spec_with_its_own_name(tmp_path: Path) -> None:
    source = """\
from emucoll.api import run, spec
SEEN = []
def main(store, rank, n):
    SEEN.append(rank)
    assert SEEN == [rank]
SPEC = spec(np=4, program="mine:main", world="virtual")
if __name__ == "__main__":
    print(run(SPEC).ok)
"""
    write(tmp_path, {"mine.py": source})
    assert subprocess.check_output([sys.executable, "mine.py"], cwd=tmp_path) == b"True\n"


@pytest.mark.full
def test_a_script_may_pass_its_own_instance(tmp_path: Path) -> None:
    start = "from emucoll.api import run, spec; print(run(spec(np=2, formation=THREE)).ok)\n"
    files = {
        "guarded.py": f"{OWN_ALGORITHMS}if __name__ == '__main__':\n    {start}",
        "rebound.py": f"{OWN_ALGORITHMS}if __name__ == '__main__':\n    THREE = Chatty(9); {start}",
        "unguarded.py": OWN_ALGORITHMS + start,
    }
    write(tmp_path, files)

    def python(file: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([sys.executable, file], cwd=tmp_path, capture_output=True, text=True)

    assert python("guarded.py").stdout == "True\n"
    assert "workers import this object anew" in python("rebound.py").stderr
    assert 'if __name__ == "__main__"' in python("unguarded.py").stderr


@pytest.fixture
def judged(monkeypatch: pytest.MonkeyPatch) -> Callable[..., CheckResult]:
    """The fixture's `check`, whose only gate has the given verdict."""

    def check(verdict: Any, **options: Any) -> CheckResult:
        gate = GateResult(
            name=GATE_BY_RULE["unfinished-target"],
            metric="total_s",
            of="all",
            kind="exact",
            verdict=verdict,
        )
        result = CheckResult(ok=True, verdict=verdict, gates=[gate], base="main")
        monkeypatch.setattr(check_run, "check", lambda *_: result)
        monkeypatch.setattr(plugin, "_unreported_checks", [])  # not for the summary of these tests
        try:
            return Emucoll().check(allgather=hierarchical, base="main", **options)
        except pytest.skip.Exception as skipped:
            raise AssertionError("a skipped test would let the change through") from skipped

    return check


def test_only_a_check_that_passes_lets_its_test_pass(judged: Callable[..., CheckResult]) -> None:
    assert judged("pass").verdict == "pass"
    assert judged("inconclusive", inconclusive="pass").verdict == "inconclusive"
    with pytest.raises(pytest.fail.Exception, match=r"UNCLEAR .*did not finish the target"):
        judged("inconclusive")
    with pytest.raises(pytest.fail.Exception, match="FAILED"):
        judged("fail", inconclusive="pass")
    with pytest.raises(UsageError, match="expected 'pass' or 'fail'"):
        judged("inconclusive", inconclusive="skip")


@pytest.mark.full
def test_pytest_gates_a_change_of_an_allgather(tmp_path: Path) -> None:
    healthy = "from emucoll.collectives import Comm\n" + inspect.getsource(hierarchical)
    test = (
        "from mine import hierarchical\n"
        "def test_it(emucoll):\n"
        "    emucoll.check(allgather=hierarchical, base='main', max_np=128)\n"
    )
    commit(tmp_path, {"tests/mine.py": healthy, "tests/test_mine.py": test})

    def run_pytest() -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    passed = run_pytest()
    assert passed.returncode == 0 and "1 passed" in passed.stdout, passed.stdout
    assert "tests/test_mine.py::test_it: PASSED up to 128 ranks" in passed.stdout
    # Each leader now sends its blocks twice to the other ranks of its host.
    repeats = "    for rank in others:\n        await comm.send(rank, comm.have - rank)\n"
    wasteful = healthy.replace("await comm.recv(leader)", "[await comm.recv(leader) for _ in 'ab']")
    write(tmp_path, {"tests/mine.py": wasteful + repeats})
    failed = run_pytest()
    assert failed.returncode == 1 and "gates failed" in failed.stdout, failed.stdout
    assert "tests/test_mine.py::test_it: FAILED after" in failed.stdout
