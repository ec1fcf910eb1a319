"""`emucoll ft fuzz --script` kills a trainer while it saves."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cases import in_full_tier
from tests.cli.command import Commands, Ended
from tests.interop.fetch import fetch_torch
from tests.interop.test_torch import emucoll, torch_path

__all__ = ["emucoll", "torch_path"]  # fixtures
pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
SAVING = Path(__file__).parent / "trainers" / "saving.py"


@pytest.fixture
def search(emucoll: Commands, torch_path: dict[str, str], tmp_path: Path):
    (folder := tmp_path / "job").mkdir()
    variables = torch_path | {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "inductor")}

    def run(*arguments: object) -> Ended:
        if len(arguments) == 1:
            arguments = "--script", SAVING, "-np", 16, "--", *arguments
        with emucoll.start("ft", "fuzz", "--json", *arguments, env=variables, cwd=folder) as job:
            ended = job.end(within_s=800)
        assert not list(folder.iterdir())
        return ended

    return run


@pytest.mark.full
def test_a_checkpoint_of_two_saves_is_found_although_it_loads(search) -> None:
    ended = search("two-files")
    [violation] = ended.document["violations"]
    assert (ended.exit_code, "incomplete checkpoint" in violation["what"]) == (1, True)
    assert violation["crash"]["steps"] == 2
    assert violation["crash"]["files"].keys() == {"state.pt", "optimizer.pt"}


@pytest.mark.full
def test_a_real_kill_at_that_point_changes_the_training(torch_path, tmp_path: Path) -> None:
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}

    def train(folder: str, **variables: str) -> bytes:
        (tmp_path / folder).mkdir(exist_ok=True)
        environment = {**os.environ, **torch_path, **alone, **variables}
        command = [sys.executable, SAVING, "two-files"]
        return subprocess.run(
            command, cwd=tmp_path / folder, env=environment, capture_output=True
        ).stdout

    assert train("killed", KILL_AT="2") == b""
    resumed, undisturbed = train("killed"), train("healthy")
    assert resumed.startswith(b"bias") and undisturbed.startswith(b"bias")
    assert resumed != undisturbed


@pytest.mark.full
@pytest.mark.parametrize(
    ("way", "what"), [("in-place", "saving.py"), ("removes-first", "began anew")]
)
def test_a_violation_is_found(search, way: str, what: str) -> None:
    [violation] = search(way).document["violations"]
    assert what in violation["what"]


@pytest.mark.full
def test_a_missing_barrier_is_found_and_its_command_repeats_that(search) -> None:
    [violation] = search("no-barrier").document["violations"]
    assert "shard-" in violation["what"]
    repeated = search(*shlex.split(violation["command"])[3:]).document
    assert [again["id"] for again in repeated["violations"]] == [violation["id"]]


@pytest.mark.full
def test_an_atomic_save_passes_at_all_its_states(search) -> None:
    ended = search("atomic")
    # Each of three saves opens, half writes, writes and renames one file.
    assert (ended.exit_code, ended.document["schedules"]) == (0, 3 * 4)


SHARDED = """
import glob, os, sys, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.tensor import Shard, ones
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
mesh = dist.init_device_mesh("cuda", (dist.get_world_size(),))
state = {"weight": ones(64, 8, device_mesh=mesh, placements=[Shard(0)]), "step": 0}
if found := sorted(glob.glob(sys.argv[1])):
    dcp.load(state, checkpoint_id=found[-1].removesuffix("/.metadata"))
dist.barrier()  # or a slow rank could find the folder of the first save
for step in range(state["step"] + 1, 3):
    state["step"] = step
    dcp.save(state, checkpoint_id=f"out/step-{step}")
"""


@pytest.mark.parametrize(
    ("pattern", "exit_code"),
    [("out/step-*", 1), pytest.param("out/step-*/.metadata", 0, marks=pytest.mark.full)],
)
def test_a_distributed_checkpoint_is_complete_only_with_its_metadata(
    search, tmp_path: Path, pattern: str, exit_code: int
) -> None:
    """PyTorch writes `.metadata` last, and refuses to load a folder without it."""
    (script := tmp_path / "sharded.py").write_text(SHARDED)
    writer = fetch_torch() / "torch/distributed/checkpoint/filesystem.py"
    line = writer.read_text().partition("path.open(mode)")[0].count("\n") + 1
    one_state = ("--crash-after", f"0:open:filesystem.py:{line}#3") if exit_code else ()
    ended = search("--script", script, "-np", 32, *one_state, "--", pattern)
    assert (ended.exit_code, len(ended.document["violations"])) == (exit_code, exit_code)
    assert ended.document["script_search"]["undecided"] == 0
    assert len(ended.document["script_search"]["spec"]["real_ranks"]) == 3


CAUSES = {
    "never": "never saves",
    "ignores": "ignores its checkpoint",
    "gigabytes": "saves more than",
    "fails": "fails without any fault",
}


@pytest.mark.parametrize("way", in_full_tier(*CAUSES))
def test_a_script_that_cannot_be_searched_is_no_violation(search, way: str) -> None:
    ended = search(way)
    assert (ended.exit_code, ended.document["violations"]) == (2, [])
    assert CAUSES[way] in ended.error["what"]
