"""Saves sharded weights, on GPUs if there are any. Usage: FOLDER REPLICAS SHAPE...

Under the real torchrun, each rank also writes what PyTorch's flight recorder has seen.
"""

import json
import os
import pickle
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

folder, replicas, *shapes = sys.argv[1:]
device = "cuda" if torch.cuda.is_available() else "cpu"
dist.init_process_group("nccl" if device == "cuda" else "gloo")
grid = int(replicas), dist.get_world_size() // int(replicas)
mesh = init_device_mesh(device, grid, mesh_dim_names=("replicate", "shard"))
dist.all_reduce(torch.ones(3, device=device), group=mesh.get_group("shard"))
sizes = (tuple(map(int, shape.split("x"))) for shape in shapes)
model = torch.nn.Sequential(*(torch.nn.Linear(columns, rows) for rows, columns in sizes))
fully_shard(model, mesh=mesh if grid[0] > 1 else mesh["shard"])
dcp.save({"model": model.state_dict(), "step": 7}, checkpoint_id=folder)
dist.barrier()

if "TORCH_FR_BUFFER_SIZE" in os.environ:
    trace = pickle.loads(torch._C._distributed_c10d._dump_fr_trace(includeStackTraces=False))
    names = dist.distributed_c10d._world.pg_names
    trace["groups"] = {name: dist.get_process_group_ranks(group) for group, name in names.items()}
    with open(f"{folder}.{dist.get_rank()}.json", "w") as file:
        json.dump(trace, file)
dist.destroy_process_group()
