"""Programs in which one line makes the whole job wait. That line ends with its function's name.

Most have a decoy as well, which takes longer in a small job or is where the other ranks wait.
"""

import asyncio
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any


def _barrier(store: Any, world_size: int) -> None:
    if store.add("arrived", 1) == world_size:
        store.set("go", "1")
    store.wait(["go"])


def chain(store: Any, rank: int, world_size: int) -> None:
    before = int(store.get(f"sum/{rank - 1}")) if rank else 0  # chain
    store.set(f"sum/{rank}", str(before + rank))


def host_chain(store: Any, rank: int, world_size: int) -> None:
    time.sleep(1)
    if rank % 8 == 0:
        if rank:
            store.wait([f"host/{rank - 8}"])
        time.sleep(0.01)  # host_chain
        store.set(f"host/{rank}", "1")
    _barrier(store, world_size)


def spin_lock(store: Any, rank: int, world_size: int) -> None:
    store.compare_set("owner", "", "nobody")
    while store.compare_set("owner", "nobody", str(rank)) != str(rank).encode():
        time.sleep(0.01)
    time.sleep(0.03)  # spin_lock
    store.set("owner", "nobody")


def hidden_loop(store: Any, rank: int, world_size: int) -> None:
    if rank == 3:
        for pair in range(world_size * world_size):  # hidden_loop
            assert pair >= 0  # hidden_loop
    else:
        time.sleep(2)
    _barrier(store, world_size)


def loop_in_chain(store: Any, rank: int, world_size: int) -> None:
    time.sleep(3)
    if rank:
        store.wait([f"done/{rank - 1}"])
    for other in range(world_size):  # loop_in_chain
        assert other >= 0  # loop_in_chain
    store.set(f"done/{rank}", "1")


def work_in_c(store: Any, rank: int, world_size: int) -> None:
    if rank == 0:
        sum(range(64 * world_size * world_size))  # work_in_c
    _barrier(store, world_size)


def joined_thread(store: Any, rank: int, world_size: int) -> None:
    def work() -> None:
        time.sleep(0.001 * world_size)  # joined_thread

    thread = threading.Thread(target=work)
    thread.start()
    time.sleep(5)
    thread.join()


def background_thread(store: Any, rank: int, world_size: int) -> None:
    threading.Thread(target=time.sleep, args=(world_size,), daemon=True).start()
    time.sleep(30)  # background_thread


def timeout(store: Any, rank: int, world_size: int) -> None:
    with suppress(RuntimeError):
        store.wait(["never"], timedelta(seconds=20))  # timeout


def polling(store: Any, rank: int, world_size: int) -> None:
    store.add("count", 1)
    while store.add("count", 0) < world_size:  # polling
        time.sleep(0.02)


def large_table(store: Any, rank: int, world_size: int) -> None:
    time.sleep(1e-3 * rank)
    table = bytearray(64 * world_size * world_size)  # large_table
    _barrier(store, world_size)
    del table


def two_sleepers(store: Any, rank: int, world_size: int) -> None:
    if rank == 0:
        time.sleep(0.001 * world_size)  # two_sleepers
    if rank == 1:
        time.sleep(0.00099 * world_size)  # hidden by two_sleepers
    _barrier(store, world_size)


def waves(store: Any, rank: int, world_size: int) -> None:
    """Ranks take turns in groups that are as large as the scale model."""
    wave = rank // 64
    if wave:
        store.wait([f"wave/{wave - 1}"])
    time.sleep(2)  # waves
    if store.add(f"done/{wave}", 1) == min(64, world_size - 64 * wave):
        store.set(f"wave/{wave}", "1")


def waits_for_all_keys(store: Any, rank: int, world_size: int) -> None:
    """The store reads both requests together."""
    store.set(f"ready/{rank}", "1")
    store.wait([f"ready/{other}" for other in range(world_size)])  # waits_for_all_keys


def long_upload(store: Any, rank: int, world_size: int) -> None:
    """A rank is already in the barrier while its uploads are still on their way."""
    for part in range(100):
        store.set(f"part/{part}", bytes(65536))  # long_upload
    _barrier(store, world_size)


def long_read(store: Any, rank: int, world_size: int) -> None:
    prefix = "card" * 20
    store.set(f"{prefix}/{rank}", "1")
    if rank == 0:
        store.multi_get([f"{prefix}/{other}" for other in range(world_size)])  # long_read


def long_request(store: Any, rank: int, world_size: int) -> None:
    """The request fits into one read of the store up to about 32 ranks."""
    if rank == 0:
        keys = [f"place/{other}" for other in range(world_size)]
        store.multi_set(keys, ["x" * 100] * world_size)  # long_request
    store.get(f"place/{rank}")


def waits_for_all_hosts(store: Any, rank: int, world_size: int) -> None:
    if rank % 8 == 0:
        store.set(f"host/{rank}", "up")
        store.wait([f"host/{leader}" for leader in range(0, world_size, 8)])
    store.set(f"address/{rank}", "here")
    store.get(f"address/{(rank + 1) % world_size}")


def names_all_hosts(store: Any, rank: int, world_size: int) -> None:
    """No reply shows when the store has handled the long request."""
    if rank % 8 == 0:
        keys = [f"host/{leader}" for leader in range(0, world_size, 8)]
        store.multi_set(keys, ["up"] * len(keys))
    store.set(f"address/{rank}", "here")
    store.get(f"address/{(rank + 1) % world_size}")


def race(store: Any, rank: int, world_size: int) -> None:
    seen = store.compare_set("slot", "", "0")
    while True:
        wanted = f"{int(seen.split(b':')[0]) + 1}:{rank}".encode()
        if (seen := store.compare_set("slot", seen, wanted)) == wanted:  # race
            return


def own_tracer(store: Any, rank: int, world_size: int) -> None:
    previous = sys.gettrace()
    sys.settrace(lambda *_: None)
    time.sleep(0.002 * rank)  # own_tracer
    sys.settrace(previous)


def not_deterministic(store: Any, rank: int, world_size: int) -> None:
    time.sleep(0.002 * rank + int.from_bytes(os.urandom(4)) / 2**32)


def erratic(store: Any, rank: int, world_size: int) -> None:
    """The second sleep is small in all small jobs, but it has grown steeply at the last size."""
    time.sleep(50)
    time.sleep({8: 0.004, 16: 0.001, 32: 0.002}.get(world_size, 1e-4 * world_size))


async def _check_in(rank: int, world_size: int, on_client: Callable[[], Awaitable[None]]) -> None:
    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    lock = asyncio.Lock()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        async with lock:
            await on_client()
        writer.close()

    if rank == 0:
        await asyncio.start_server(serve, "0.0.0.0", port, backlog=world_size)
    while True:
        try:
            reader, writer = await asyncio.open_connection(host, port)
            break
        except OSError:
            await asyncio.sleep(0.05)
    writer.write(b"hello\n")
    await reader.read()
    writer.close()


async def slow_server(rank: int, world_size: int) -> None:
    async def look_up() -> None:
        await asyncio.sleep(0.003)  # slow_server

    await _check_in(rank, world_size, look_up)
