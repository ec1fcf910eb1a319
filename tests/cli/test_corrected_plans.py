"""A sweep and a baseline that were stored before the plans were corrected go on as they began."""

import shutil
from pathlib import Path

import pytest

from emucoll import api
from emucoll.harness.results.storage import load
from tests.cli.command import CHECKOUT, Commands
from tests.cli.in_process import in_process

SWEEP = "sweep --plan nccl-2.22.3 --world virtual --cluster h100-roce-16k --repeat 1 --json"


@pytest.fixture
def stored(tmp_path: Path) -> Path:
    """A copy of what a release with the first revision of the plans has stored."""
    return Path(shutil.copytree(CHECKOUT / "tests" / "released" / "de2dbb6", tmp_path / "stored"))


def test_a_stored_sweep_resumes_with_its_own_plan(stored: Path) -> None:
    resume = (*SWEEP.split(), "-np", "16,32", "--out", "sweep-plan", "--resume")
    (removed,) = stored.glob("sweep-plan/runs/*-32-*")
    before = load(removed)[0]
    shutil.rmtree(removed)
    ended = in_process(*resume, cwd=stored)
    again = ended.document["points"][1]
    assert (again["total_s"], again["trace_hash"]) == (before.total_s, before.trace_hash)
    assert removed.is_dir()
    assert "has been corrected since" in ended.warnings["corrected-plan"]
    assert "older-cluster" in ended.warnings


@pytest.mark.full
def test_a_new_sweep_has_the_corrected_plan(emucoll: Commands, stored: Path) -> None:
    for sizes in ("16", "16,32"):
        ended = emucoll(*SWEEP.split(), "-np", sizes, "--out", "new", "--resume", cwd=stored)
        assert not {"corrected-plan", "older-cluster"} & ended.warnings.keys()
        assert "topo" in [phase["name"] for phase in ended.document["points"][-1]["phases"]]
    compared = emucoll("compare", "sweep-plan", "new", "--json", cwd=stored)
    assert "corrected-plan" in compared.warnings


@pytest.mark.ci
def test_a_stored_baseline_is_checked_with_its_own_plan(emucoll: Commands, stored: Path) -> None:
    ended = emucoll("check", "checks/plans.toml", "--json", cwd=stored)
    assert ended.document["verdict"] == "pass"
    totals = [gate for gate in ended.document["gates"] if gate["metric"] == "total_s"]
    assert totals and all(gate["candidate"] == gate["base"] for gate in totals)
    assert "`emucoll check checks/plans.toml --update`" in ended.warnings["corrected-plan"]


@pytest.mark.full
def test_an_updated_baseline_has_the_corrected_plan(emucoll: Commands, stored: Path) -> None:
    assert emucoll("check", "checks/plans.toml", "--update", cwd=stored).exit_code == 0
    ended = emucoll("check", "checks/plans.toml", "--json", cwd=stored)
    assert ended.document["verdict"] == "pass"
    assert "corrected-plan" not in ended.warnings


def test_the_first_revision_has_the_loop_costs_of_its_time() -> None:
    """The cluster had 2.7 ns for the ring check, which walked two channels, and 1 ns for a pair."""
    options = {"world": "virtual", "cluster": "h100-roce-98k", "plan_revision": 1}
    result = api.run(api.spec(np=16, plan="nccl-2.22.3", **options))
    phases = {phase.name: phase.mean_s for phase in result.phases}
    assert phases["allgathers.ring_check"] == pytest.approx(2 * (16 * 17 / 2 + 16) * 2.7e-9)
    assert phases["rest.same_process"] == pytest.approx((16 * 15 / 2 + 16) * 1e-9)


@pytest.mark.parametrize(
    ("workload", "trace_hash"),
    [
        ({"plan": "ncclx-2025"}, "ba75cd8bea2885ef7ce41376d0e24915"),
        ({"allgather": "ring-bidir-headerless"}, "cad5804419aec773b87630f9d6bb4e37"),
    ],
)
def test_the_second_revision_has_ncclx_as_it_was(workload: dict[str, str], trace_hash: str) -> None:
    """The hashes come from the code before the third revision."""
    old, new = (
        api.run(api.spec(np=16, world="virtual", plan_revision=revision, **workload))
        for revision in (2, 3)
    )
    assert old.trace_hash == trace_hash != new.trace_hash
    assert "corrected-plan" in [warning.code for warning in old.warnings]


def test_a_plan_that_no_later_revision_has_changed_gets_no_warning() -> None:
    result = api.run(api.spec(np=4, world="virtual", plan="nccl-2.22.3", plan_revision=2))
    assert "corrected-plan" not in [warning.code for warning in result.warnings]


@pytest.mark.ci
def test_a_baseline_from_before_shared_links_is_checked_without_them(
    emucoll: Commands, tmp_path: Path
) -> None:
    stored = shutil.copytree(CHECKOUT / "tests" / "released" / "ae788ca1", tmp_path / "stored")
    ended = emucoll("check", "checks/large-records.toml", "--json", cwd=stored)
    assert ended.document["verdict"] == "pass"
    assert "older-cluster" in ended.warnings
    (before,) = (gate for gate in ended.document["gates"] if gate["metric"] == "total_s")
    assert before["candidate"] == before["base"]
    assert emucoll("check", "checks/large-records.toml", "--update", cwd=stored).exit_code == 0
    ended = emucoll("check", "checks/large-records.toml", "--json", cwd=stored)
    assert "older-cluster" not in ended.warnings
    (after,) = (gate for gate in ended.document["gates"] if gate["metric"] == "total_s")
    assert after["candidate"] == after["base"] > 1.1 * before["base"]


@pytest.mark.ci
def test_a_baseline_from_before_small_writes_used_the_link_keeps_its_times(
    emucoll: Commands, tmp_path: Path
) -> None:
    stored = shutil.copytree(CHECKOUT / "tests" / "released" / "0f29caee", tmp_path / "stored")

    def totals() -> list[tuple[float, float]]:
        document = emucoll("check", "checks/small-writes.toml", "--json", cwd=stored).document
        assert document["verdict"] == "pass"
        gates = (gate for gate in document["gates"] if gate["metric"] == "total_s")
        return [(gate["base"], gate["candidate"]) for gate in gates]

    before = totals()
    assert len(before) == 2 and all(new == pytest.approx(old, rel=1e-12) for old, new in before)
    assert emucoll("check", "checks/small-writes.toml", "--update", cwd=stored).exit_code == 0
    assert totals()[0][0] != before[0][0], "the correction matters for this run"
