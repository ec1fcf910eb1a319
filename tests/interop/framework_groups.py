"""For a Python that has torch: lets Megatron Core or torchtitan make their process groups. It uses
nothing of emucoll's. NCCL's groups get PyTorch's fake back end.

`calls JOBS` prints for each job (module, ranks, sizes) the calls of `new_group` that rank 0 makes.
`gloo MODULE PORT SIZES` starts 8 processes, whose gloo groups are real and use the store at PORT.
Each prints how many sockets its groups have opened.
"""

import contextlib
import importlib.util
import json
import multiprocessing
import os
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore

# What the modules import from their own packages, and do not need in order to make groups.
UNUSED = (
    "megatron",
    "megatron.core.context_parallel.groups",
    "megatron.core.inference.symmetric_memory",
    "megatron.core.process_groups_config",
    "megatron.core.tensor_parallel.gtp_parallel_layout",
    "megatron.core.utils",
    "spmd_types",
    "torchtitan.config.configs",
    "torchtitan.tools.logging",
    "torchtitan.tools.utils",
)


def load(path: str) -> ModuleType:
    for name in UNUSED:  # PyTorch looks for `spmd_types` by its spec
        sys.modules[name] = mock.MagicMock(device_type="cpu", __spec__=ModuleSpec(name, None))
    package = "megatron.core" if path.endswith("parallel_state.py") else "torchtitan.distributed"
    spec = importlib.util.spec_from_file_location(f"{package}.{Path(path).stem}", path)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def make_groups(module: ModuleType, sizes: dict[str, int]) -> None:
    degrees = {"tp": 1, "cp": 1, "pp": 1, "ep": 1} | sizes
    if hasattr(module, "initialize_model_parallel"):
        module.initialize_model_parallel(
            tensor_model_parallel_size=degrees["tp"],
            context_parallel_size=degrees["cp"],
            pipeline_model_parallel_size=degrees["pp"],
            expert_model_parallel_size=degrees["ep"],
            expert_tensor_parallel_size=degrees.get("etp"),
            **({"create_gloo_process_groups": bool(sizes["gloo"])} if "gloo" in sizes else {}),
        )
        return
    mesh_type = getattr(module, "ParallelDims", None) or module.ParallelismContext
    defaults = {"dp_replicate": 1, "dp_shard": -1, "etp": 1, "enable_sequence_parallel": True}
    known = {key: value for key, value in defaults.items() if key in mesh_type.__annotations__}
    mesh_type(world_size=dist.get_world_size(), **known | degrees).build_mesh()


def record_calls(path: str, nranks: int, sizes: dict[str, int]) -> list[tuple]:
    calls, new_group = [], dist.new_group

    def record(ranks: list[int], backend: str | None = None, **options: Any) -> Any:
        calls.append((options["group_desc"], backend or "nccl", sorted(ranks)))  # it sorts, too
        return new_group(ranks)

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=nranks)
    with (
        mock.patch("torch.distributed.new_group", record),
        mock.patch("torch.distributed.device_mesh.new_group", record),
    ):
        make_groups(load(path), sizes)
    dist.destroy_process_group()
    return calls


def count_sockets() -> int:
    count = 0
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # that of the listing itself
            count += os.readlink(descriptor).startswith("socket:")
    return count


def be_rank(rank: int, path: str, port: int, sizes: dict[str, int], all_done: Any) -> None:
    # As under torchrun, every rank is a client of the store, and keys name the attempt.
    store = dist.TCPStore("127.0.0.1", port, 8, is_master=False)
    store = dist.PrefixStore("default_pg", dist.PrefixStore("/worker/attempt_0", store))
    dist.init_process_group("fake", store=store, rank=rank, world_size=8)
    before = count_sockets()
    make_groups(load(path), sizes)
    os.write(1, b"sockets %d\n" % (count_sockets() - before))
    all_done.wait()


def run_ranks(path: str, port: int, sizes: dict[str, int]) -> None:
    context = multiprocessing.get_context("fork")  # so torch is imported only once
    all_done = context.Barrier(8, timeout=300)
    ranks = [
        context.Process(target=be_rank, args=(rank, path, port, sizes, all_done), daemon=True)
        for rank in range(8)
    ]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
        if rank.exitcode:
            sys.exit(f"a rank has ended with {rank.exitcode}")


if __name__ == "__main__":
    if sys.argv[1] == "calls":
        json.dump([record_calls(*job) for job in json.loads(sys.argv[2])], sys.stdout)
    else:
        run_ranks(sys.argv[2], int(sys.argv[3]), json.loads(sys.argv[4]))
