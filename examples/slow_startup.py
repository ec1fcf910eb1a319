"""Start-up code that takes milliseconds on 64 ranks, and many minutes on 98,304.

emucoll profile --program examples.slow_startup:main --out out/profile
"""

import socket
import time
from typing import Any


def main(store: Any, rank: int, world_size: int) -> None:
    """Register with the job, and wait until rank 0 has checked the registrations."""
    register(store, rank)
    if rank == 0:
        check_devices(collect(store, world_size))
        store.set("checked", "1")
    store.wait(["checked"])


def register(store: Any, rank: int) -> None:
    """Publish this rank's GPU, after a delay that spares the store."""
    time.sleep(0.0005 * rank)
    store.set(f"device/{rank}", f"{socket.gethostname()}:{rank % 8}")


def collect(store: Any, world_size: int) -> list[bytes]:
    """Return the GPUs of all ranks."""
    return [store.get(f"device/{peer}") for peer in range(world_size)]


def check_devices(devices: list[bytes]) -> None:
    """Raise ValueError if two ranks have the same GPU."""
    for index, device in enumerate(devices):
        for other in devices[:index]:
            if device == other:
                raise ValueError(f"two ranks use {device.decode()}")
