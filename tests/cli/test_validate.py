"""`emucoll validate`: what it tells, keeps and refuses; runs are few and short here."""

from pathlib import Path

import pytest

from emucoll.harness.results.environment import read_environment
from emucoll.harness.scaling.calibrate.host_profile import as_toml, to_host_machine
from emucoll.harness.spec.profiles.loader import Value
from tests.cli.command import Commands
from tests.cli.in_process import in_process, refusal
from tests.cli.test_wrong_ring import DIALS, RINGS
from tests.unit.scaling.validate.test_predict import COSTS

POINT = {
    *("regime", "formation", "allgather", "n", "phase", "predicted_s", "measured_s"),
    *("spread", "error"),
}
"""CONTRACT.md, emucoll.validate/1."""
QUICK = ("--regime", "latency-bound", "--repeat", 1)
OWN = """
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.plans import PLANS
from dataclasses import replace

class Mine(TcpStoreRing):
    name = "mine"

PLAN = replace(PLANS["ncclx"], name="mine", formation=Mine())
"""


@pytest.fixture
def calibration(tmp_path: Path) -> Path:
    """Of a machine that is not this one."""
    values = {
        **{name: Value(each, each, each, source="a run", why="a run") for name, each in LOOPS},
        **{
            name: Value(each, each, each, source="a run", why="a run")
            for name, each in COSTS.items()
        },
    }
    machine = to_host_machine(read_environment("uvloop"))._replace(cpu_model="Another CPU")
    path = tmp_path / "other.toml"
    path.write_text(as_toml("another machine", machine, values))
    return path


LOOPS = [
    (f"loop.{name}", 1e-9)
    for name in (
        *("ring_check", "ring_check_bitmap", "same_process"),
        *("duplicate_gpu", "node_numbering"),
    )
]


@pytest.mark.full
def test_a_projection_checks_the_ring(emucoll: Commands, tmp_path: Path, calibration: Path) -> None:
    (tmp_path / "rings.py").write_text(RINGS)
    formation = ("--formation", "rings:SplitsLargeJobs")
    flags = ("--calibration", calibration, "--out", tmp_path / "mine.json", "--json")
    emucoll("validate", *QUICK, *formation, *flags, cwd=tmp_path)
    where = ("--cluster", "h100-roce-98k", "--validation", "mine.json", "--json")
    ended = emucoll("project", *formation, "-np", 512, *where, cwd=tmp_path)
    assert (ended.exit_code, ended.error["code"]) == (1, "wrong-ring")
    assert ended.error["next"] == f"Look at {DIALS}."


@pytest.mark.full
def test_a_users_formation_is_validated_and_then_projected(
    emucoll: Commands, tmp_path: Path, calibration: Path
) -> None:
    (tmp_path / "mine.py").write_text(OWN)
    flags = ("--calibration", calibration, "--out", tmp_path / "mine.json", "--json")
    ended = emucoll("validate", *QUICK, "--formation", "mine:Mine", *flags, cwd=tmp_path)
    document = ended.document
    assert document["schema"] == "emucoll.validate/1"
    assert ended.exit_code == (0 if document["decided"] else 4)
    assert "other-machine" in ended.warnings
    assert [point["n"] for point in document["points"] if point["phase"] == "formation"] == [
        8,
        32,
        128,
    ]
    for point in document["points"]:
        assert point.keys() >= POINT
        assert (point["regime"], point["formation"]) == ("latency-bound", "mine:Mine")
        assert point["error"] == pytest.approx(point["predicted_s"] / point["measured_s"] - 1)

    plan = ("--plan", "mine:PLAN", "-np", 64, "--cluster", "ethernet-64", "--draws", 0, "--json")
    without = emucoll("project", *plan, cwd=tmp_path)
    assert (without.exit_code, without.document["ok"]) == (0, True)
    assert "validation-borrowed" in without.warnings
    projected = emucoll("project", *plan, "--validation", "mine.json", cwd=tmp_path).document
    assert projected["ok"]
    assert {ground["part"] for ground in projected["grounds"]} == {"mine:Mine", "ring-bidir"}
    codes = {warning["code"] for warning in projected["warnings"]}
    assert "validation-borrowed" not in codes
    assert ("validation-undecided" in codes) is not document["decided"]


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (("--regime", "latency"), "no regime is called 'latency'"),
        (("--formation", "tcpstor"), "no formation is called 'tcpstor'"),
        (("--allgather", "rings"), "no AllGather is called 'rings'"),
        (("--allgather", "mine/racks.py"), "as in mine.racks:NAME"),
        (("--repeat", 0), "--repeat is 0: expected 1 to 100"),
        (("--out", ""), "--out is empty"),
    ],
)
def test_what_there_is_not(flags: tuple[object, ...], says: str) -> None:
    assert says in refusal("validate", *flags)


def test_without_a_calibration_it_names_the_command(tmp_path: Path) -> None:
    ended = in_process("validate", *QUICK, "--calibration", "nowhere", "--json", cwd=tmp_path)
    assert ended.exit_code == 2
    assert "emucoll calibrate" in ended.document["error"]["what"]
