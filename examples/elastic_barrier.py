"""PyTorch's elastic barrier, at which torchrun's agents meet before they exit.

emucoll run -np 10000 --program examples.elastic_barrier:main
"""

from torch.distributed import Store
from torch.distributed.elastic.utils.store import barrier


def main(store: Store, rank: int, world_size: int) -> None:
    """Wait until all ranks have arrived."""
    barrier(store, world_size, key_prefix="example")
