"""Shards a transformer with FSDP2 within groups of 64 ranks, and replicates it across them.

    emucoll profile --script examples/hybrid_shards.py

The model has 384 parameters, and PyTorch makes a mesh for each of them.
"""

import os

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

LAYERS, WIDTH, HEADS, SHARDS = 32, 4096, 32, 64


def main() -> None:
    """Build the model without its weights, and shard it."""
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    shape = dist.get_world_size() // SHARDS, SHARDS
    mesh = init_device_mesh("cuda", shape, mesh_dim_names=("replicate", "shard"))
    with torch.device("meta"):
        layers = [torch.nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH) for _ in range(LAYERS)]
    model = torch.nn.Sequential(*layers)
    for layer in layers:
        fully_shard(layer, mesh=mesh)
    fully_shard(model, mesh=mesh)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
