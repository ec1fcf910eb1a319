"""Sweeps and baselines from before a correction of the model open, and mislead nobody."""

import json
import shutil
from pathlib import Path

import pytest

from tests.cli.command import CHECKOUT, Commands
from tests.cli.in_process import in_process

SWEEP = "sweep --plan nccl-2.22.3 --world virtual --cluster h100-roce-16k --repeat 1 --json"


def stored_by(release: str, folder: Path) -> Path:
    return Path(shutil.copytree(CHECKOUT / "tests" / "released" / release, folder / "stored"))


def test_a_stored_sweep_is_ranked_again_but_gets_no_new_runs(tmp_path: Path) -> None:
    stored = stored_by("de2dbb6", tmp_path)

    def stored_runs() -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in stored.glob("sweep-plan/runs/*/result.json")}

    runs = stored_runs()
    resume = (*SWEEP.split(), "--out", "sweep-plan", "--resume")
    whole = in_process(*resume, "-np", "16,32", cwd=stored)
    assert len(whole.document["points"]) == len(runs) == 2
    assert "earlier-model" in whole.warnings

    larger = in_process(*resume, "-np", "16,32,64", cwd=stored)
    assert larger.exit_code == 2
    assert "new runs would not fit them" in larger.document["error"]["what"]
    assert stored_runs() == runs


@pytest.mark.full
def test_a_new_sweep_has_the_corrected_plan(emucoll: Commands, tmp_path: Path) -> None:
    stored = stored_by("de2dbb6", tmp_path)
    for sizes in ("16", "16,32"):
        ended = emucoll(*SWEEP.split(), "-np", sizes, "--out", "new", "--resume", cwd=stored)
        assert "earlier-model" not in ended.warnings
        assert "topo" in [phase["name"] for phase in ended.document["points"][-1]["phases"]]
    compared = emucoll("compare", "sweep-plan", "new", "--json", cwd=stored)
    assert "corrected-plan" in compared.warnings


@pytest.mark.full
@pytest.mark.parametrize(
    ("release", "name"),
    [("de2dbb6", "plans"), ("ae788ca1", "large-records"), ("0f29caee", "small-writes")],
)
def test_a_baseline_of_an_earlier_model_asks_for_an_update(
    emucoll: Commands, tmp_path: Path, release: str, name: str
) -> None:
    stored, check = stored_by(release, tmp_path), ("check", f"checks/{name}.toml")
    before = emucoll(*check, "--json", cwd=stored).document
    assert before["verdict"] == "inconclusive"
    assert all(gate["metric"] != "total_s" for gate in before["gates"])
    assert "--update" in before["error"]["next"]

    assert emucoll(*check, "--update", cwd=stored).exit_code == 0
    after = emucoll(*check, "--json", cwd=stored).document
    assert after["verdict"] == "pass"
    assert any(gate["metric"] == "total_s" for gate in after["gates"])


@pytest.mark.full
def test_a_baseline_of_an_earlier_cluster_still_gates_its_counts(
    emucoll: Commands, tmp_path: Path
) -> None:
    stored, check = stored_by("0f29caee", tmp_path), ("check", "checks/small-writes.toml")
    with (stored / check[1]).open("a") as file:
        file.write('\n[[gates]]\nexact = ["ranks.bytes"]\n')
    assert emucoll(*check, "--update", cwd=stored).exit_code == 0
    path = stored / "baselines" / "small-writes.json"
    baseline = json.loads(path.read_text()) | {"cluster_revision": 2}
    for run in baseline["runs"]:
        run["metrics"]["ranks.bytes"][0][0] /= 2
    path.write_text(json.dumps(baseline))
    gates = emucoll(*check, "--json", cwd=stored).document["gates"]
    assert {gate["metric"] for gate in gates if gate["verdict"] == "fail"} == {"ranks.bytes"}
