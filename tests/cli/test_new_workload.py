"""A new workload needs one module and its entries in the tables, and then works in the commands."""

import json
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.cli.command import CHECKOUT, Commands, Ended
from tests.repositories import commit, write

TABLE_ENTRIES = {
    "spec/workloads.py": "WORKLOADS = (toy.ToyWorkload, *WORKLOADS)",
    "runtime/workloads.py": (
        "RUNNERS[toy.ToyWorkload] = "
        "Runner(run='emucoll.harness.toy:run', examine='emucoll.harness.toy:examine')"
    ),
    "scaling/sweep/workloads.py": "SWEEPS[toy.ToyWorkload] = WorkloadSweep(toy.COLUMNS)",
    "scaling/check/workloads.py": "CHECKS[toy.ToyWorkload] = WorkloadCheck(toy.default_check)",
    "scaling/profile/workloads.py": "PROFILERS[toy.ToyWorkload] = toy.make_profiler()",
}
LINEAR = "3 n^1\n"
QUADRATIC = "3 n^1\n1 n^2\n"
TOY = ("--program", "start.cost")


@pytest.fixture(scope="module")
def source_with_toy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of emucoll with the toy. The copy is what the processes of a check import, too."""
    folder = tmp_path_factory.mktemp("source")
    harness = shutil.copytree(CHECKOUT / "emucoll", folder / "emucoll") / "harness"
    shutil.copy(CHECKOUT / "tests" / "toy_workload.py", harness / "toy.py")
    for table, entry in TABLE_ENTRIES.items():
        with (harness / table).open("a") as file:
            file.write(f"from emucoll.harness import toy\n{entry}\n")
    return folder


@pytest.fixture
def top(tmp_path: Path) -> Path:
    """The user's repository, in whose branch main the cost is linear."""
    commit(tmp_path / "repository", {"start.cost": LINEAR})
    return tmp_path / "repository"


@pytest.fixture
def with_toy(emucoll: Commands, source_with_toy: Path, top: Path) -> Callable[..., Ended]:
    """Starts a command of the copy in the user's repository."""
    return partial(emucoll, cwd=top, env={"PYTHONPATH": str(source_with_toy)})


@pytest.mark.ci
def test_it_runs(with_toy: Callable[..., Ended]) -> None:
    ended = with_toy("run", "-np", 1000, *TOY)
    assert ended.exit_code == 0, ended.err
    text = " ".join(ended.out.decode().replace("#", "").split())
    assert "All 1,000 ranks finished." in text
    assert "the costs in start.cost" in text
    assert "The run took 3 ms (simulated)." in text


@pytest.mark.ci
def test_doctor_examines_it(with_toy: Callable[..., Ended]) -> None:
    assert b"The costs can be read." in with_toy("doctor", "-np", 1000, *TOY).out


@pytest.mark.full
def test_a_sweep_finds_its_growth(with_toy: Callable[..., Ended], top: Path) -> None:
    write(top, {"start.cost": "2 n^2\n"})
    laws = with_toy("sweep", "-np", "8..128", *TOY, "--json").document["laws"]
    assert {law["metric"]: law["law"] for law in laws} == {"total_s": "n²", "ranks.messages": "n²"}


@pytest.mark.ci
def test_a_profile_names_its_lines(with_toy: Callable[..., Ended], top: Path) -> None:
    write(top, {"start.cost": "5 n^0\n60000 n^1\n1 n^2\n"})
    ended = with_toy("profile", *TOY, "--out", "kept")
    assert ended.exit_code == 0, ended.err
    document = json.loads((top / "kept" / "result.json").read_bytes())
    verdict = document["verdict"]
    assert (verdict["location"], verdict["law"]) == ("start.cost:3", "n²")
    assert verdict["at_target"] == pytest.approx(1e-6 * 98_304**2)
    # The linear line takes more than a quarter of the time, and the constant one next to nothing.
    for shown in (ended.out.decode(), (top / "kept" / "report.html").read_text()):
        assert "code is at start.cost:2" in shown and "code is at start.cost:1" not in shown


@pytest.mark.full
@pytest.mark.parametrize(
    ("costs", "verdict"), [(LINEAR, "pass"), (QUADRATIC, "fail")], ids=["same", "worse"]
)
def test_default_gates_check_it(
    with_toy: Callable[..., Ended], top: Path, costs: str, verdict: str
) -> None:
    write(top, {"start.cost": costs})
    ended = with_toy("check", *TOY, "--base", "main", "--json")
    assert ended.exit_code == {"pass": 0, "fail": 1}[verdict], ended.err
    gates = [gate for gate in ended.document["gates"] if gate["metric"] != "failed"]
    verdicts = {gate["kind"]: gate["verdict"] for gate in gates}
    assert verdicts == dict.fromkeys(("exact", "law", "projection"), verdict)
    assert ended.document["loaded"] == {"base": ["start.cost"], "candidate": ["start.cost"]}
