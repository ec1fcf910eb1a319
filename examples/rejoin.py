r"""A job in which all ranks exchange their addresses again when one of them has been restarted.

emucoll profile --program examples.rejoin:main --inject rank=1:crash@wait,back=5s
"""

import os
import socket
from datetime import timedelta
from typing import Any

TRAINING = timedelta(seconds=60)


def main(store: Any, rank: int, world_size: int) -> None:
    """Start up and train, and join a second round if a new process asks for one."""
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        store.barrier("started", world_size)
        try:
            store.wait(["restarted"], TRAINING)
        except RuntimeError:  # the training has ended without a failure
            return
    else:
        store.set("restarted", "1")
    store.set(f"address/{rank}", socket.gethostname())
    if rank == 0:
        hosts = {store.get(f"address/{peer}") for peer in range(world_size)}
        store.set("hosts", str(len(hosts)))
    store.get("hosts")
