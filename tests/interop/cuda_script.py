"""Uses CUDA as start-up code does. Each assertion states what PyTorch documents for a real GPU."""

import copy
import io
import os
from typing import Any
from unittest import TestCase

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp, tensor
from torch.distributed.device_mesh import init_device_mesh

LOCAL_RANK = int(os.environ["LOCAL_RANK"])
GPU, CPU = torch.device("cuda", LOCAL_RANK), torch.device("cpu")
raises = TestCase().assertRaisesRegex


def ones() -> Any:
    return torch.ones(4, 128, device="cuda")


def model() -> Any:
    return nn.Sequential(nn.Linear(128, 128), nn.LayerNorm(128))


def check_visible_devices() -> None:
    for hidden in ("", "-1", "0,0"):
        os.environ["CUDA_VISIBLE_DEVICES"] = hidden
        assert (torch.cuda.is_available(), torch.cuda.device_count()) == (False, 0)
        torch.manual_seed(1)
        with raises(RuntimeError, "No CUDA GPUs are available"):
            ones()
    os.environ["CUDA_VISIBLE_DEVICES"] = "0,2,-1,1"
    assert torch.cuda.device_count() == 2
    del os.environ["CUDA_VISIBLE_DEVICES"]


def works_in_forked_child() -> bool:
    if (child := os.fork()) == 0:
        try:
            ones()
        except RuntimeError as error:
            os._exit("Cannot re-initialize CUDA" in str(error))
        os._exit(0)
    return os.waitpid(child, 0)[1] == 0


def check_forks() -> None:
    assert works_in_forked_child()
    assert torch.cuda.is_available()
    assert not works_in_forked_child()


def check_memory() -> None:
    weights = torch.empty(1 << 20, dtype=torch.bfloat16, device="cuda")
    view, on_host = weights[5:], torch.empty(1 << 22)
    assert torch.cuda.memory_allocated() == 2 << 20
    weights.float()
    del weights, view, on_host
    assert (torch.cuda.memory_allocated(), torch.cuda.max_memory_allocated()) == (0, 6 << 20)
    assert torch.cuda.memory_stats()["allocation.all.current"] == 0


def check_groups() -> None:
    size = dist.get_world_size()
    host = dist.split_group(split_ranks=[list(range(i, i + 8)) for i in range(0, size, 8)])
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    options.config.max_ctas = 4
    everyone = dist.new_group(list(range(size)), backend="nccl", pg_options=options)
    for group, expected in ((host, 8), (everyone, size)):
        dist.all_reduce(count := torch.ones(1).cuda(), group=group)
        assert count.item() == expected
    if hasattr(dist, "gather_single"):  # since PyTorch 2.14
        gathered = torch.zeros(size).cuda()
        dist.gather_single(torch.ones(1).cuda(), gathered, 0)
        assert gathered.sum().item() == (size if dist.get_rank() == 0 else 0)


def check_devices() -> None:
    host = torch.ones(1)
    assert torch.device(0) == torch.device("cuda:0")
    moved = [host.cuda(), host.to(LOCAL_RANK), host.type_as(ones()), ones().half(), ones().new(2)]
    moved += [torch.empty(1, device=torch.cuda.current_device()), copy.deepcopy(ones())]
    with torch.device("cuda"):
        moved += [torch.tensor([1]), nn.Linear(2, 2).weight, nn.LSTM(128, 2)(ones())[0]]
        assert torch.zeros(1, device="cpu").device == ones().cpu().device == CPU
    torch.set_default_device("cuda")
    moved.append(torch.arange(2))
    torch.set_default_device(None)
    assert [each.device for each in moved] == [GPU] * len(moved)
    for source, target in ((CPU, GPU), (GPU, CPU)):
        leaf = torch.ones(2, device=source, requires_grad=True)
        leaf.to(target).sum().backward()
        assert leaf.grad.device == source


def check_loading() -> None:
    def load(saved: Any, location: Any = None) -> Any:
        torch.save(saved, file := io.BytesIO())
        return torch.load(io.BytesIO(file.getvalue()), map_location=location).device

    assert load(ones()) == load(torch.ones(1), GPU) == GPU
    assert load(torch.ones(1), lambda storage, _: storage.cuda()) == GPU
    assert load(ones(), "cpu") == CPU
    batches = torch.utils.data.DataLoader(torch.ones(4, 2), batch_size=2, pin_memory=True)
    assert [batch.is_pinned() for batch in batches] == [True, True]
    assert torch.empty(1, pin_memory=True).is_pinned()
    assert not torch.empty(1).is_pinned()


def check_streams_and_properties() -> None:
    stream, start, end = torch.cuda.Stream(), torch.cuda.Event(True), torch.cuda.Event(True)
    with torch.cuda.stream(stream):
        assert torch.cuda.current_stream() == stream
        start.record()
        end.record()
    end.synchronize()
    assert start.elapsed_time(end) >= 0
    with raises(ValueError, "enable_timing=True"):
        start.elapsed_time(stream.record_event())
    with raises(ValueError, "must be recorded"):
        start.elapsed_time(torch.cuda.Event(enable_timing=True))
    assert len({str(torch.cuda.get_device_properties(index).uuid) for index in range(8)}) == 8
    assert torch.cuda.current_stream() == torch.cuda.default_stream()
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]):
        ones()
    assert torch.cuda.get_device_capability() == (9, 0)
    assert torch.cuda.device_count() == int(os.environ["LOCAL_WORLD_SIZE"])


def check_random_numbers() -> None:
    torch.manual_seed(1)
    host_state, state = torch.get_rng_state(), torch.cuda.get_rng_state()
    first, second = torch.rand(4, device="cuda"), torch.rand(4, device="cuda")
    assert not torch.equal(first, second)
    assert torch.equal(host_state, torch.get_rng_state())
    generator = torch.Generator("cuda")
    generator.set_state(state)
    for each in (copy.deepcopy(generator), generator.clone_state(), generator):
        assert torch.equal(first, torch.rand(4, device="cuda", generator=each))
    torch.cuda.set_rng_state(state)
    assert torch.equal(first, torch.rand(4, device="cuda"))


def check_dtensor(mesh: Any) -> None:
    weight = tensor.empty(
        64, 64, device_mesh=mesh, placements=[tensor.Replicate(), tensor.Shard(0)]
    )
    first = weight.normal_().to_local().clone()
    # If the draws were the same, `trunc_normal_` would never end.
    assert not torch.equal(first, weight.normal_().to_local())
    assert (weight.device, weight.cpu().device, first.shape) == (GPU, CPU, (8, 64))


def check_steps(mesh: Any) -> None:
    ddp = nn.parallel.DistributedDataParallel
    for wrapped in (
        ddp(model().cuda(), device_ids=[LOCAL_RANK], gradient_as_bucket_view=True),
        fsdp.FullyShardedDataParallel(model(), device_id=LOCAL_RANK),
        fsdp.fully_shard(model(), mesh=mesh),
        torch.compile(model().cuda()),
    ):
        optimizer = torch.optim.AdamW(wrapped.parameters())
        wrapped(torch.randn(4, 128, device="cuda")).square().sum().backward()
        optimizer.step()
        for weight in wrapped.parameters():
            assert weight.device == weight.grad.device == GPU
            assert optimizer.state[weight]["exp_avg"].device == GPU


def check_mixed_precision() -> None:
    layer, scaler = nn.Linear(128, 1).cuda(), torch.amp.GradScaler(init_scale=4.0)
    with torch.autocast("cuda"):
        assert torch.is_autocast_enabled("cuda")
        output = layer(ones())
    assert output.dtype == torch.float16
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.1)
    scaler.scale(output.sum()).backward()
    assert layer.bias.grad.item() == 16
    scaler.step(optimizer)
    assert layer.bias.grad.item() == 4
    heads = ones().view(1, 2, 16, 16)
    with nn.attention.sdpa_kernel(nn.attention.SDPBackend.CUDNN_ATTENTION):
        assert nn.functional.scaled_dot_product_attention(heads, heads, heads).device == GPU


if __name__ == "__main__":
    check_visible_devices()
    check_forks()
    torch.cuda.set_device(LOCAL_RANK)
    check_memory()
    dist.init_process_group("nccl", device_id=GPU)
    check_groups()
    check_devices()
    check_loading()
    check_streams_and_properties()
    check_random_numbers()
    check_mixed_precision()
    hosts_by_gpus = init_device_mesh(
        "cuda", (dist.get_world_size() // 8, 8), mesh_dim_names=("hosts", "gpus")
    )
    check_dtensor(hosts_by_gpus)
    check_steps(hosts_by_gpus)
