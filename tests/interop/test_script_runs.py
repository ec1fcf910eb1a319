"""How a script is started and stopped."""

import json
import re
from pathlib import Path

import pytest

from tests.cli.command import CHECKOUT
from tests.interop.script_runs import Scripts, torch_environment

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]

TRAINER = """
import json, platform, sys
from . import steps
hosts = [None] * n
dist.all_gather_object(hosts, socket.gethostname())
names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK")
seen = {name: int(os.environ[name]) for name in names}
seen |= {"hosts": len(set(hosts)), "own": hosts[rank] == platform.node(), "argv": sys.argv[1:]}
with open(f"seen-{rank}.json", "w") as file:
    json.dump(seen, file)
try:
    steps.Trainer().step()
finally:
    open("too-far", "w").close()
"""
STEPS = '''\
class Trainer:
    def step(self):
        """The docstring stays."""
        raise SystemExit(1)
'''


def test_a_module_runs_as_under_torchrun_until_a_function(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    (scripts.folder / "job").mkdir()
    scripts.write(TRAINER, "job/train.py")
    scripts.write(STEPS, "job/steps.py", preamble="")
    arguments = ["--json", "a, b", "--", "-x"]
    options = ("--script", "job.train", "--until", "Trainer.step", "--ranks-per-host", 4)
    script = scripts.command("run", "-np", 4096, *options, "--", *arguments).document["script"]
    assert 2 < len(script["real_ranks"]) < 10
    for rank in script["real_ranks"]:
        assert json.loads((scripts.kept / f"seen-{rank}.json").read_text()) == {
            **{"RANK": rank, "WORLD_SIZE": 4096, "LOCAL_RANK": rank % 4, "LOCAL_WORLD_SIZE": 4},
            **{"GROUP_RANK": rank // 4, "hosts": 1024, "own": True, "argv": arguments},
        }
    assert {rank["stopped_at"] for rank in script["ranks"]} == {"job/steps.py:4"}
    assert not (scripts.kept / "too-far").exists()
    (call,) = script["collectives"]
    assert (call["op"], call["location"]) == ("all_gather_object", "job/train.py:7")
    assert (call["group_size"], call["answer"]) == (4096, "fitted")


@pytest.mark.full
def test_too_few_chosen_ranks_make_a_failure_undecided(tmp_path: Path) -> None:
    body = """
        total = torch.tensor(rank * rank % 1009, device="cuda")
        dist.all_reduce(total)
        assert total == sum(r * r % 1009 for r in range(n))
    """
    ended = Scripts(tmp_path).run(body, "--real-ranks", "5")
    assert (ended.exit_code, ended.document["script"]["real_ranks"]) == (4, [0, 5])
    assert [call["answer"] for call in ended.document["script"]["collectives"]] == ["guessed"]


@pytest.mark.full
@pytest.mark.parametrize("place", ["5", "train.py:5", "only_rank_0"])
def test_ranks_that_wait_for_a_stopped_rank_stop_too(place: str, tmp_path: Path) -> None:
    body = """
        def only_rank_0():
            raise SystemExit(1)
        if rank == 0:
            only_rank_0()
        dist.barrier()
        raise SystemExit(1)
    """
    script = Scripts(tmp_path).run(body, "--until", place).document["script"]
    assert script["ranks"][0]["stopped_at"] == "train.py:5"
    assert script["ranks"][1]["stopped_at"] == "train.py:8"


@pytest.mark.full
def test_a_stopped_rank_leaves_no_folder_of_its_data_loader(tmp_path: Path) -> None:
    body = """
        from multiprocessing.util import get_temp_dir
        from torch.utils.data import DataLoader
        workers = {"num_workers": 1, "multiprocessing_context": "fork"}
        batches = iter(DataLoader([0], **workers, collate_fn=lambda _: get_temp_dir()))
        os.symlink(next(batches), f"of-worker-{rank}")
        os.symlink(get_temp_dir(), f"of-rank-{rank}")
        raise SystemExit(1)
    """
    scripts = Scripts(tmp_path)
    assert scripts.run(body, "--until", 10, "--real-ranks", 1, np=16).document["error"] is None
    assert [link.exists() for link in scripts.kept.glob("of-*")] == [False] * 4


@pytest.mark.full
def test_a_place_that_is_never_reached_is_reported(tmp_path: Path) -> None:
    ended = Scripts(tmp_path).run("def step(): pass", "--until", "step")
    assert (ended.exit_code, ended.error["code"]) == (4, "until-not-reached")
    assert "until-not-reached" in ended.warnings


@pytest.mark.full
def test_a_later_rank_refutes_a_fitted_answer(tmp_path: Path) -> None:
    body = """
        odd = torch.tensor(int(rank == 333), device="cuda")
        dist.all_reduce(odd)
        dist.broadcast(torch.tensor(rank, device="cuda"), 333)
    """
    script = Scripts(tmp_path).run(body).document["script"]
    assert 333 in script["real_ranks"]
    assert script["collectives"][0]["answer"] == "guessed"
    assert "Rank 333" in script["collectives"][0]["reason"]


@pytest.mark.full
def test_a_checkpoint_of_98304_ranks_covers_its_tensor(tmp_path: Path) -> None:
    """53,248 rows leave almost half of the ranks with an empty shard."""
    body = """
        import torch.distributed.checkpoint as dcp
        from torch.distributed.fsdp import fully_shard
        model = fully_shard(torch.nn.Linear(16, 53_248, bias=False, device="meta"))
        metadata = dcp.save(model.to_empty(device="cuda").state_dict(), checkpoint_id="saved")
        chunks = [c for c in metadata.state_dict_metadata["weight"].chunks if c.sizes[0]]
        assert sorted(chunk.offsets[0] for chunk in chunks) == list(range(53_248))
        files = {index.offset[0]: at.relative_path for index, at in metadata.storage_data.items()}
        assert all(files[row] == f"__{row}_0.distcp" for row in range(53_248))
    """
    document = Scripts(tmp_path).run(body, np=98_304).document
    assert document["error"] is None
    assert {call["answer"] for call in document["script"]["collectives"]} == {"fitted"}


@pytest.mark.full
def test_a_mesh_and_ddp_among_98304_ranks_guess_only_gradients(tmp_path: Path) -> None:
    body = """
        from torch.distributed.device_mesh import init_device_mesh
        mesh = init_device_mesh("cuda", (16, n // 128, 8), mesh_dim_names=("pp", "dp", "tp"))
        dist.all_reduce(count := torch.ones(1, device="cuda"), group=mesh.get_group("dp"))
        assert count.item() == 768
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(80, 80).cuda())
        for _ in range(2):
            model(torch.randn(2, 80, device="cuda")).sum().backward()
    """
    script = Scripts(tmp_path).run(body, np=98_304).document["script"]
    shapes = [(groups["count"], groups["size"]) for groups in script["groups"]]
    assert shapes == [(98_304 // size, size) for size in (98_304, 16, 768, 8)]
    guessed = [call for call in script["collectives"] if call["answer"] == "guessed"]
    assert [(call["op"], call["bytes"]) for call in guessed] == [("all_reduce", 81 * 80 * 4)]


@pytest.mark.full
def test_a_job_on_the_cpu_uses_ddp_and_every_method_of_the_store(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    body = """
        import torch, torch.distributed as dist
        dist.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
        model(torch.ones(2)).sum().backward()
        assert dist.group.WORLD.name() == "gloo"
        store = dist.distributed_c10d._get_default_store()
        if dist.get_rank() == 0:
            before = store.num_keys()
            store.multi_set(["a", "b"], ["1", "2"])
            store.append("a", "0")
            assert store.multi_get(["a", "b"]) == [b"10", b"2"] and store.check(["a"])
            assert store.compare_set("b", "2", "3") == b"3" and store.add("b", 1) == 4
            assert store.num_keys() == before + 2
            assert store.delete_key("a") and not store.check(["a"])
        dist.barrier()
    """
    name = scripts.write(body, preamble="")
    assert scripts.command("run", "-np", 2, "--script", name).document["error"] is None


@pytest.mark.full
def test_a_late_rank_that_misses_a_file_is_not_blamed(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    body = """
        rank or open("config", "w").write(5000 * " ")  # too large for its old version to be kept
        dist.barrier()
        open("config").close()
        dist.barrier()
        rank or os.remove("config")
        dist.all_reduce(torch.ones(1, device="cuda"))
    """
    ended = scripts.run(body)
    assert ended.exit_code == 0 and "script-repeated" in ended.warnings


@pytest.mark.full
def test_the_guides_stand_in_replaces_a_package_that_needs_cuda(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    body = """
    from flash_attn import flash_attn_func
    from flash_attn.modules.mha import MHA
    class Attention(MHA):
        pass
    def step():
        flash_attn_func()
    step()
    """
    command = "run", "-np", 8, "--script", scripts.write(body), "--until", "step"
    refused = scripts.command(*command)
    assert refused.exit_code == 2 and "stand-in" in refused.error["next"]

    guide = (CHECKOUT / "docs/guides/test-your-training-script.md").read_text()
    [stand_in] = re.findall(r"```python\n(def __getattr__.*?)```", guide, re.DOTALL)
    (package := tmp_path / "stand-ins" / "flash_attn" / "modules").mkdir(parents=True)
    for file in (package.parent / "__init__.py", package / "mha.py"):
        file.write_text(stand_in)
    variables = scripts.environment() | torch_environment(tmp_path / "stand-ins")
    assert scripts.command(*command, env=variables).exit_code == 0
