"""Settings with which torchtitan 0.4.0 starts 98,304 ranks. docs/topics/scripts.md has the command.

The default attention would import FlashAttention.
"""

from torchtitan.config.parallelism import ParallelismConfig
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def hsdp() -> object:
    """Return a small Llama 3 with 192 replicas."""
    parallelism = ParallelismConfig(
        tensor_parallel_degree=8,
        pipeline_parallel_degree=2,
        num_pp_microbatches=2,
        data_parallel_shard_degree=32,
        data_parallel_replicate_degree=192,
    )
    return llama3_debugmodel(attn_backend="flex", parallelism=parallelism)
