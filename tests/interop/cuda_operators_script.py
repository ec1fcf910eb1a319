"""Compares the operators that only CUDA has with what PyTorch computes for tensors on the CPU."""

import itertools
import os
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import scaled_dot_product_attention as attention

NEEDS_REAL_GPU = {
    *("CUDAGraph", "GreenContext", "MemPool"),
    *("current_blas_handle", "current_solver_handle"),
    *(name for name in torch.cuda.__all__ if name.endswith("Storage")),
}


def attend(tensors: list[Any], device: str, dtype: Any, **options: Any) -> tuple[str, list[Any]]:
    leaves = [tensor.to(device, dtype, copy=True).requires_grad_() for tensor in tensors]
    if "attn_mask" in options:
        options["attn_mask"] = options["attn_mask"].to(device)
    output = attention(*leaves, **options)
    output.square().sum().backward()
    results = [output.detach(), *(leaf.grad for leaf in leaves)]
    return output.grad_fn.name(), [result.cpu().double() for result in results]


def check_attention() -> None:
    mask = torch.ones(5, 5, dtype=torch.bool).triu()
    cases: list[tuple[str, Any, int, int, dict[str, Any]]] = [
        ("Flash", torch.bfloat16, 4, 8, {"is_causal": True}),
        ("Flash", torch.bfloat16, 2, 8, {"enable_gqa": True, "scale": 0.5}),
        ("Cudnn", torch.bfloat16, 2, 8, {"attn_mask": mask, "enable_gqa": True}),
        ("Cudnn", torch.bfloat16, 4, 16, {}),
        ("Efficient", torch.float32, 4, 8, {"attn_mask": mask}),
    ]
    for backend, dtype, heads, value_size, options in cases:
        shapes = (2, 4, 5, 8), (2, heads, 5, 8), (2, heads, 5, value_size)
        tensors = [torch.randn(shape).to(dtype) for shape in shapes]
        name, results = attend(tensors, "cuda", dtype, **options)
        with sdpa_kernel(SDPBackend.MATH):
            _, expected = attend(tensors, "cpu", torch.float64, **options)
        assert backend in name, name
        tolerance = 1e-4 if dtype == torch.float32 else 0.15
        torch.testing.assert_close(results, expected, atol=tolerance, rtol=tolerance)


def check_sharded_attention() -> None:
    grid = dist.get_world_size() // 8, 8
    mesh = init_device_mesh("cuda", grid, mesh_dim_names=("dp", "tp"))["tp"]
    for dtype in (torch.float32, torch.bfloat16):
        local = torch.randn(1, 2, 16, 32, device="cuda", dtype=dtype, requires_grad=True)
        heads = DTensor.from_local(local, mesh, [Shard(1)])
        output = attention(heads, heads, heads, is_causal=True)
        output.to_local().sum().backward()
        assert (output.placements, local.grad.shape) == ((Shard(1),), local.shape)


def check_products() -> None:
    factor = torch.full((300, 300), 1 + 2**-7, dtype=torch.bfloat16, device="cuda")
    total = torch.zeros(300, 300, device="cuda")
    torch.addmm(total, factor, factor, out_dtype=torch.float32, out=total)
    batch = torch.bmm(factor[None], factor[None], out_dtype=torch.float32)
    # bfloat16 could not hold this number.
    assert total[0, 0].item() == batch[0, 0, 0].item() == 300 * (1 + 2**-7) ** 2


def check_autocast() -> None:
    data = torch.ones(2, 8, device="cuda")
    with torch.autocast("cuda", torch.bfloat16):
        short = data @ data.T
        wide = [short.softmax(0), short.sum(), short**2, nn.functional.layer_norm(short, (2,))]
    assert (short.dtype, {tensor.dtype for tensor in wide}) == (torch.bfloat16, {torch.float32})


def check_batch_norm() -> None:
    """If all ranks have the same batch, their statistics are those of one."""
    torch.manual_seed(1)
    data, weights, results = torch.randn(3, 2, 4), torch.randn(3, 2, 4), []
    for layer in (nn.SyncBatchNorm(2).cuda(), nn.BatchNorm1d(2)):
        leaf = data.to(layer.weight.device, copy=True).requires_grad_()
        output = layer(leaf)
        (output * weights.to(leaf.device)).sum().backward()
        tensors = output, leaf.grad, layer.weight.grad, layer.bias.grad, layer.running_mean
        results.append([tensor.detach().cpu() for tensor in tensors])
    torch.testing.assert_close(*results, atol=1e-4, rtol=1e-4)


def check_public_names() -> None:
    """Every function that needs no argument works, apart from those that need a real GPU."""
    for name in set(torch.cuda.__all__) - NEEDS_REAL_GPU:
        if callable(function := getattr(torch.cuda, name)):
            try:
                function()
            except TypeError as error:
                if "required positional" not in str(error):
                    raise
    for mode, share in itertools.product((1, 0), (0.5, 1.0)):
        torch.cuda.set_sync_debug_mode(mode)
        torch.cuda.set_per_process_memory_fraction(share)
        assert torch.cuda.get_sync_debug_mode() == mode
        assert torch.cuda.get_per_process_memory_fraction() == share


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    check_attention()
    check_sharded_attention()
    check_products()
    check_autocast()
    check_batch_norm()
    check_public_names()
