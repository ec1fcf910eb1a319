r"""The rendezvous of `torchrun --rdzv-backend c10d`. Each rank is the agent of one node.

emucoll run -np 256 --ranks-per-host 1 --program examples.torchrun_rendezvous:main \
    --world virtual --cluster h100-roce-98k --charge-cpu
"""

import os

from torch.distributed import Store
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler


def main(store: Store, rank: int, world_size: int) -> None:
    """Join the rendezvous, and check that no other node has got the same rank."""
    parameters = RendezvousParameters(
        backend="c10d",
        endpoint=f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}",
        run_id="example",
        min_nodes=world_size,
        max_nodes=world_size,
    )
    handler = get_rendezvous_handler(parameters)
    joined = handler.next_rendezvous()

    assert joined.world_size == world_size
    assert 0 <= joined.rank < world_size
    assert store.add(f"taken/{joined.rank}", 1) == 1, f"two nodes have got rank {joined.rank}"
