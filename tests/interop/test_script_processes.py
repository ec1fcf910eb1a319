"""What sets the processes of a real job apart: their hash seeds, and how children are started."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.command import Ended
from tests.interop.script_runs import Scripts

pytestmark = [pytest.mark.ci, pytest.mark.timeout(300)]

LOOP_OVER_SET = """
host, _ = dist.new_subgroups(8)
for name in {"x" * size for size in range(1, 21)}:
    dist.all_reduce(torch.ones(len(name)).cuda(), group=host)
"""


def run_with_hash_seed(folder: Path, body: str, hash_seed: str = "", seed: int = 1) -> Ended:
    scripts = Scripts(folder)
    options = ("-np", 1024, "--seed", seed, "--script", scripts.write(body))
    environment = scripts.environment() | {"PYTHONHASHSEED": hash_seed}
    return scripts.command("run", *options, env=environment)


def test_collectives_in_the_order_of_a_set_disagree(tmp_path: Path) -> None:
    ended = run_with_hash_seed(tmp_path, LOOP_OVER_SET)
    assert (ended.exit_code, ended.error["code"]) == (1, "collective-mismatch")


@pytest.mark.full
def test_a_fixed_hash_seed_gives_all_ranks_one_order(tmp_path: Path) -> None:
    assert run_with_hash_seed(tmp_path, LOOP_OVER_SET, "0").exit_code == 0


@pytest.mark.full
def test_hashes_follow_the_seed_and_a_gathered_set_is_no_guess(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "print(hash('loss'))"]
    expected = int(subprocess.check_output(command, env={"PYTHONHASHSEED": "5"}))
    body = f"""
        assert (hash("loss") == {expected}) == (rank == 0)
        assert "PYTHONHASHSEED" not in os.environ
        dist.all_gather_object(sets := [None] * n, set("abcdefgh"))
        assert sets == [set("abcdefgh")] * n
    """
    document = run_with_hash_seed(tmp_path, body, seed=5).document
    assert document["error"] is None
    assert [call["answer"] for call in document["script"]["collectives"]] == ["fitted"]


@pytest.mark.full
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_new_interpreter_has_the_gpus_and_files_of_its_rank(tmp_path: Path, method: str) -> None:
    body = f"""
        import multiprocessing, torch
        assert torch.cuda.is_available() and torch.ones(1).cuda().is_cuda
        torch.save(__name__, "model.pt")
        if __name__ == "__main__":
            with multiprocessing.get_context("{method}").Manager():
                assert torch.load("model.pt") == "__mp_main__"
    """
    scripts = Scripts(tmp_path)
    (model := scripts.folder / "model.pt").write_text("real weights")
    ended = scripts.command("run", "-np", 1, "--script", scripts.write(body, preamble=""))
    assert ended.document["error"] is None
    assert model.read_text() == "real weights"


@pytest.mark.full
@pytest.mark.parametrize(("method", "exit_code"), [("fork", 1), ("spawn", 0)])
def test_only_a_spawned_loader_can_use_cuda(tmp_path: Path, method: str, exit_code: int) -> None:
    body = f"""
        import torch
        def collate(numbers):
            return torch.tensor(numbers).cuda().cpu()
        if __name__ == "__main__":
            torch.cuda.set_device(0)
            torch.distributed.init_process_group("nccl")
            options = dict(num_workers=1, collate_fn=collate, multiprocessing_context="{method}")
            assert sum(torch.utils.data.DataLoader([1, 2], **options)) == 3
    """
    scripts = Scripts(tmp_path)
    ended = scripts.command("run", "-np", 1, "--script", scripts.write(body, preamble=""))
    assert ended.exit_code == exit_code, ended.document["error"]
    assert exit_code == 0 or "Cannot re-initialize CUDA" in ended.error["what"]
