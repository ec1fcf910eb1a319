"""Measures what a key of a batch costs PyTorch's TCPStore, in CPU time of the server's thread and
of the client: the source of the `[store]` values of the cluster files.

    PYTHONPATH=FOLDER_WITH_TORCH python -m benchmarks.store_batches
"""

import argparse
import time
from collections.abc import Callable
from dataclasses import asdict, fields
from importlib import import_module
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from emucoll.sim.cost import BatchCosts
from emucoll.wire.tcpstore import Op, Request

SIZES = (1, 10, 100, 300, 1000, 3000, 10_000)
KEY_BYTES = (12, 40)
"""C++ keeps a string of up to 15 bytes without allocating. Keys with a prefix are longer."""
VALUE = b"v" * 32
SERVER_THREAD = "pt_tcpstore_uv"


class Point(NamedTuple):
    """The CPU time of one call."""

    operation: str
    key_bytes: int
    keys: int
    server_s: float
    client_s: float


def server_clock() -> int:
    """Return the CPU clock of the store's thread, as pthread_getcpuclockid computes it."""
    tasks = Path("/proc/self/task").iterdir()
    (thread,) = (task for task in tasks if (task / "comm").read_text().strip() == SERVER_THREAD)
    return ~int(thread.name) << 3 | 6


def calls(store: Any, keys: list[str]) -> dict[str, Callable[[], object]]:
    """Return a call of each operation. `multi_set` has no reply, so `num_keys` waits for it."""
    values = [VALUE] * len(keys)
    return {
        "multi_set": lambda: (store.multi_set(keys, values), store.num_keys()),
        "check": lambda: store.check(keys),
        "wait": lambda: store.wait(keys),
        "multi_get": lambda: store.multi_get(keys),
    }


def measure(store: Any, key_bytes: int) -> list[Point]:
    """Time each operation at each size. Small sizes are called more often, for their median."""
    clock, points = server_clock(), []
    for size in SIZES:
        keys = [f"{index:0{key_bytes - 1}}" for index in range(size)]  # the client adds a slash
        for operation, call in calls(store, keys).items():
            samples = []
            for _ in range(min(21, max(SIZES) // size)):
                server_s, client_s = time.clock_gettime(clock), time.thread_time()
                call()
                client_s = time.thread_time() - client_s
                samples.append((time.clock_gettime(clock) - server_s, client_s))
            points.append(Point(operation, key_bytes, size, *np.median(samples, axis=0)))
    return points


def modelled_s(costs: BatchCosts, point: Point) -> tuple[float, float]:
    """Return the server's and the client's seconds beyond those of a call with one key."""
    keys, further = (b"k" * point.key_bytes,) * point.keys, point.keys - 1
    requests, sent, received = {
        "check": ([Request(Op.CHECK, keys)], further, 0),
        "wait": ([Request(Op.WAIT, keys)], further, 0),
        "multi_get": ([Request(Op.WAIT, keys), Request(Op.MULTI_GET, keys)], 2 * further, further),
        "multi_set": ([Request(Op.MULTI_SET, keys, (VALUE,) * point.keys)], 2 * further, 0),
    }[point.operation]
    return sum(map(costs.store_s, requests)), costs.client_s(sent, received)


def fit(points: list[Point]) -> BatchCosts:
    """Return the costs with the least relative error in the times of one `measure`."""
    # The values here are too short to show the time of copying them.
    names = [field.name for field in fields(BatchCosts) if field.name != "copy_s"]
    single = {point.operation: point for point in points if point.keys == 1}
    rows, targets = [], []
    for point in points:
        measured = np.array([point.server_s, point.client_s])
        base = single[point.operation]
        units = np.array([modelled_s(BatchCosts(**{name: 1.0}), point) for name in names])
        rows += list((units / measured).T)
        targets += list(1 - np.array([base.server_s, base.client_s]) / measured)
    solution = np.linalg.lstsq(np.array(rows), np.array(targets), rcond=None)[0]
    return BatchCosts(**dict(zip(names, solution, strict=True)))


def main() -> None:
    """Print the fitted costs with their range, and the measured times beside the model's."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeat", type=int, default=5, help="rounds for each length of keys")
    repeat = parser.parse_args().repeat
    store = import_module("torch.distributed").TCPStore("127.0.0.1", 0, is_master=True)
    rounds = [measure(store, key_bytes) for _, key_bytes in product(range(repeat), KEY_BYTES)]
    fits = [asdict(fit(points)) for points in rounds]
    medians = {}
    for name in fits[0]:
        low, medians[name], high = np.quantile([costs[name] for costs in fits], (0, 0.5, 1))
        print(f"{name:17} {medians[name] * 1e9:6.0f} ns  ({low * 1e9:.0f} to {high * 1e9:.0f})")
    print("\nCPU in ms; the model's is without the cost of a call with one key")
    print("operation  key bytes    keys    server     model    client     model")
    for first in range(len(KEY_BYTES)):
        for repeats in zip(*rounds[first :: len(KEY_BYTES)], strict=True):
            point = repeats[0]
            measured = np.median([(run.server_s, run.client_s) for run in repeats], axis=0)
            pairs = zip(measured, modelled_s(BatchCosts(**medians), point), strict=True)
            times = "".join(f"{seconds * 1e3:10.3f}" for pair in pairs for seconds in pair)
            print(f"{point.operation:10} {point.key_bytes:9} {point.keys:7}{times}")


if __name__ == "__main__":
    main()
