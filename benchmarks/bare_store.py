"""The least that simulating a program's store calls can cost, and a program of realistic length.

    python -m benchmarks.bare_store RANKS [REPEATS]

Each rank is a greenlet, and each request is a single event. There are no connections, bytes,
timeouts, phases, counts by line or CPU clocks, and the store charges nothing for a reply.
"""

import gc
import heapq
import json
import socket
import sys
import time
from collections import defaultdict
from itertools import count
from typing import Any

from greenlet import getcurrent, greenlet

LATENCY_S, SERVICE_S = 50e-6, 23e-6
GROUP_SIZES = (8, 32, 128, 1024, 8192)


def start_up(store: Any, rank: int, world_size: int) -> None:
    """Read the settings, report the rank's health, and join five groups: 35 calls in all."""
    settings = [f"settings/{name}" for name in ("job", "model", "data", "seed")]
    if rank == 0:
        for key in settings:
            store.set(key, "a setting")
    for key in settings:
        store.get(key)
    store.set(f"status/{rank}", json.dumps({"gpu": "healthy", "links": 8}))
    meet(store, "checked", world_size)
    for size in GROUP_SIZES:
        join_group(store, rank, range(rank - rank % size, world_size)[:size])
    meet(store, "joined", world_size)
    store.set(f"position/{rank}", str(rank * 4096))
    store.get(f"position/{(rank + 1) % world_size}")
    store.set(f"status/{rank}", "training")
    store.add("training", 1)
    meet(store, "started", world_size)


def join_group(store: Any, rank: int, members: range) -> None:
    """Fetch the group's id from its first member, and the address of the next member."""
    group = f"group/{members.start}-{members.stop}"
    if rank == members.start:
        store.set(f"{group}/id", bytes(128))
    store.get(f"{group}/id")
    store.set(f"{group}/address/{rank}", f"{socket.gethostname()}:{40000 + rank % 8}")
    store.get(f"{group}/address/{rank + 1 if rank + 1 in members else members.start}")
    store.add(f"{group}/size", 1)


def meet(store: Any, name: str, world_size: int) -> None:
    """Wait for all ranks."""
    if store.add(f"{name}/arrived", 1) == world_size:
        store.set(f"{name}/open", "")
    store.wait([f"{name}/open"])


class BareStore:
    """A store that all ranks share, and the event loop that runs them."""

    def __init__(self) -> None:
        self.requests = 0
        self._now_s = self._free_at_s = 0.0
        self._events: list[tuple[float, int, greenlet]] = []
        self._order = count()
        self._values: dict[str, object] = {}
        self._waiters: defaultdict[str, list[greenlet]] = defaultdict(list)
        self._loop = getcurrent()

    def run(self, nranks: int) -> None:
        """Run `start_up` on all ranks."""
        for rank in range(nranks):
            thread = greenlet(lambda rank=rank: start_up(self, rank, nranks))
            self._events.append((0.0, next(self._order), thread))
        while self._events:
            self._now_s, _, thread = heapq.heappop(self._events)
            thread.switch()
        assert not self._waiters

    def _wait_for_turn(self) -> None:
        self.requests += 1
        self._free_at_s = max(self._free_at_s, self._now_s + LATENCY_S) + SERVICE_S
        heapq.heappush(self._events, (self._free_at_s, next(self._order), getcurrent()))
        self._loop.switch()

    def _write(self, key: str, value: object) -> None:
        self._values[key] = value
        for thread in self._waiters.pop(key, ()):
            heapq.heappush(self._events, (self._now_s + LATENCY_S, next(self._order), thread))

    def set(self, key: str, value: object) -> None:
        """See TCPStore."""
        self._wait_for_turn()
        self._write(key, value)

    def add(self, key: str, amount: int) -> int:
        """See TCPStore."""
        self._wait_for_turn()
        total = self._values.get(key, 0) + amount
        self._write(key, total)
        return total

    def wait(self, keys: list[str]) -> None:
        """See TCPStore."""
        self._wait_for_turn()
        for key in keys:
            if key not in self._values:
                self._waiters[key].append(getcurrent())
                self._loop.switch()

    def get(self, key: str) -> object:
        """See TCPStore. As there, this takes two requests."""
        self.wait([key])
        self._wait_for_turn()
        return self._values[key]


def main() -> None:
    """Print the requests and the CPU time of one simulation."""
    nranks, repeats = int(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 1
    gc.disable()
    began_s = time.process_time()
    for _ in range(repeats):
        store = BareStore()
        store.run(nranks)
    print(f"requests={store.requests} cpu_s={(time.process_time() - began_s) / repeats}")


if __name__ == "__main__":
    main()
