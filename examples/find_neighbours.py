"""Start-up code for a ring, written against torch.distributed.Store, before and after a fix.

emucoll run -np 256 --program examples.find_neighbours:main
"""

import socket
from typing import Any


def main(store: Any, rank: int, world_size: int) -> bytes:
    """Publish this rank's address, and read those of all ranks to find the next one."""
    store.set(f"address/{rank}", socket.gethostname())
    addresses = [store.get(f"address/{peer}") for peer in range(world_size)]
    return addresses[(rank + 1) % world_size]


def fixed(store: Any, rank: int, world_size: int) -> bytes:
    """Read only the address that is needed."""
    store.set(f"address/{rank}", socket.gethostname())
    return store.get(f"address/{(rank + 1) % world_size}")
