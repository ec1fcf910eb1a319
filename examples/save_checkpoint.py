"""Shards one large layer with FSDP2, and saves it with torch.distributed.checkpoint.

    emucoll profile --script examples/save_checkpoint.py -- FOLDER

The layer is the down projection of Llama 3.1 405B. Each real rank writes its own shard into FOLDER,
which is 3.3 MiB among 512 ranks and less in a larger job.
"""

import os
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard

HIDDEN, INTERMEDIATE = 16384, 53248


def main(folder: str) -> None:
    """Create the layer's shard on this rank's GPU, and save it."""
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    with torch.device("meta"):
        layer = torch.nn.Linear(INTERMEDIATE, HIDDEN, bias=False, dtype=torch.bfloat16)
    fully_shard(layer)
    layer.to_empty(device="cuda")
    dcp.save({"down_proj": layer.state_dict()}, checkpoint_id=folder)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
