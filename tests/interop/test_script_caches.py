"""No command harms an earlier file in a cache's folder, and a real download stays there."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.interop.script_runs import Scripts
from tests.namespaces import require_overlays
from tests.repositories import commit
from tests.unit.runtime.layer.folders import contents, make

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
full = pytest.mark.full

SCRIPT = """
    import numpy, pathlib, shutil
    scratch = pathlib.Path(os.environ["SCRATCH"])
    own, state = scratch / "datasets/wiki", scratch / "hub/state.pt"
    weights = torch.hub.load_state_dict_from_url(os.environ["WEIGHTS"], progress=False)
    model = torch.nn.Parameter(weights["w"])
    optimizer, first = torch.optim.SGD([model], lr=0.1), 0
    if state.exists():
        first, model.data = torch.load(state)
    if rank == 0 and (own / "old").exists():
        torch.save(1, scratch / "hub/checkpoints/earlier.pt")
        numpy.save(own / "index.npy", [1])
        shutil.rmtree(own / "old")
    for step in range(first, 3):
        model.sum().backward(); optimizer.step(); optimizer.zero_grad()
        dist.barrier()
        if rank == 0:
            torch.save((step + 1, model.data), f"{state}.new")
            os.replace(f"{state}.new", state)
"""
COMMANDS = {"run": (), "check": ("--base", "main"), "ft fuzz": ()}


@pytest.mark.full
@pytest.mark.parametrize(
    ("command", "confine"),
    [
        ("run", "on"),
        pytest.param("run", "off", marks=full),
        pytest.param("check", "off", marks=full),
        pytest.param("ft fuzz", "on", marks=full),
    ],
)
def test_only_the_download_reaches_a_scratch_folder_that_has_the_caches(
    command: str, confine: str, tmp_path: Path
) -> None:
    if confine == "on":
        require_overlays(tmp_path)
    scripts, scratch, weights = Scripts(tmp_path), tmp_path / "scratch", tmp_path / "weights.pt"
    variables = scripts.environment() | {"EMUCOLL_CONFINE": confine, "WEIGHTS": weights.as_uri()}
    variables |= dict.fromkeys(("SCRATCH", "HF_HOME", "TORCH_HOME"), str(scratch))
    variables["TORCHINDUCTOR_CACHE_DIR"] = str(tmp_path / "inductor")
    save = f"import torch; torch.save({{'w': torch.ones(2)}}, '{weights}')"
    subprocess.run([sys.executable, "-c", save], env=os.environ | variables, check=True)
    names = "datasets/wiki/index.npy", "datasets/wiki/old/rows", "hub/checkpoints/earlier.pt"
    make(*(f"{scratch}/{name}" for name in names))
    before, script = contents(scratch), scripts.write(SCRIPT)
    commit(scripts.folder, {})

    arguments = *command.split(), "--json", "-np", 16, "--script", script, *COMMANDS[command]
    ended = scripts.commands(*arguments, cwd=scripts.folder, env=variables)
    assert ended.document["error"] is None
    assert contents(scratch) == before | {"hub/checkpoints/weights.pt": weights.read_bytes()}
