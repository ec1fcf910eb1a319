"""`emucoll project --script`, with the real PyTorch."""

from pathlib import Path
from typing import Any

import pytest

from emucoll.harness import api
from tests.interop.script_runs import Scripts

FREE_CALLS = "h100-roce-98k+pytorch.new_group=0s+pytorch.new_group_rank=0s"
MESH = """
import sys
from torch.distributed.device_mesh import init_device_mesh
tp = int(sys.argv[1])
dist.barrier()
mesh = init_device_mesh("cuda", (n // tp, tp))
for dimension in (1, 0):
    dist.barrier(mesh.get_group(dimension))
"""


def _project(scripts: Scripts, body: str, *options: object) -> tuple[int, dict[str, Any]]:
    script = "--script", scripts.write(body), "--real-ranks", "0,9"
    ended = scripts.command("project", "--cluster", FREE_CALLS, *script, *options)
    return ended.exit_code, ended.document


@pytest.mark.full
def test_device_mesh_takes_as_long_as_its_grid(tmp_path: Path) -> None:
    _, result = _project(Scripts(tmp_path), MESH, "-np", 256, "--draws", 0, "--", 8)
    options = {"plan": "pytorch-2.16", "groups": "tp=8,dp=32", "group_init": "split_group"}
    (grid,) = api.project(256, FREE_CALLS, draws=0, advice=False, **options).plans
    (plan,) = result["plans"]
    outer_s = {phase["name"]: phase["seconds"] for phase in plan["phases"] if not phase["within"]}
    assert outer_s["store.connect"] + outer_s["groups"] == pytest.approx(grid.total_s, rel=0.05)
    assert sum(outer_s.values()) == pytest.approx(plan["total_s"])
    rows = result["script"]["groups"]
    assert [row["size"] for row in rows] == [256, 32, 8]
    assert sum(row["seconds"] for row in rows) == pytest.approx(outer_s["groups"])


@pytest.mark.full
def test_advice_and_interval_of_several_sizes(tmp_path: Path) -> None:
    body = """
    dist.new_group(backend="gloo", group_desc="idle")
    dist.barrier()
    """
    _, result = _project(Scripts(tmp_path), body, "-np", "64,4096", "--draws", 20, "--", "a b")
    assert [plan["n"] for plan in result["plans"]] == [64, 4096]
    assert (
        result["plans"][1]["low_s"] < result["plans"][1]["total_s"] < result["plans"][1]["high_s"]
    )
    (advice,) = result["advice"]
    assert "idle" in advice["setting"]
    assert advice["saves_s"] == pytest.approx(result["script"]["groups"][1]["seconds"])
    assert "--plan" not in advice["command"]
    assert advice["command"].endswith("-- 'a b'")


@pytest.mark.full
def test_failing_script_gives_its_own_error(tmp_path: Path) -> None:
    exit_code, result = _project(Scripts(tmp_path), "raise ValueError('no data')", "-np", 64)
    assert exit_code == 1
    assert "no data" in result["error"]["what"]


@pytest.mark.full
def test_script_without_a_process_group_has_no_limits(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    job = "-np", 64, "--cluster", "ethernet-64", "--draws", 2
    ended = scripts.command("project", *job, "--script", scripts.write("pass", preamble=""))
    assert "no-process-group" in ended.warnings
    assert ended.document["fails"] == ended.document["advice"] == []
