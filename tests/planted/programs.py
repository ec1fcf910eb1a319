"""Programs that scale badly, each in one way. The guilty line ends with its function's name."""

import asyncio
import os
import socket
import time
from typing import Any


def _barrier(store: Any, world_size: int) -> None:
    if store.add("arrived", 1) == world_size:
        store.set("go", "1")
    store.wait(["go"])


def all_read_all(store: Any, rank: int, world_size: int) -> None:
    store.set(f"key/{rank}", "1")
    for other in range(world_size):
        store.get(f"key/{other}")  # all_read_all


def large_values(store: Any, rank: int, world_size: int) -> None:
    if rank == 0:
        store.set("table", bytes(16_384 * world_size))
    store.get("table")  # large_values


def stagger(store: Any, rank: int, world_size: int) -> None:
    time.sleep(0.002 * rank)  # stagger
    _barrier(store, world_size)


def pairs(store: Any, rank: int, world_size: int) -> None:
    _barrier(store, world_size)
    sum(a ^ b for a in range(8 * world_size) for b in range(world_size))  # pairs


def leader(store: Any, rank: int, world_size: int) -> None:
    if rank == 0:
        sum(a ^ b for a in range(512 * world_size) for b in range(world_size))  # leader
    _barrier(store, world_size)


def tables(store: Any, rank: int, world_size: int) -> None:
    table = bytearray(b"1") * (65_536 * world_size)  # tables
    _barrier(store, world_size)
    del table


def real_socket(store: Any, rank: int, world_size: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        socket.create_connection(server.getsockname()).close()
    all_read_all(store, rank, world_size)


def small_jobs_only(store: Any, rank: int, world_size: int) -> None:
    if world_size > 16:
        raise ValueError("too many ranks")
    all_read_all(store, rank, world_size)


async def reconnects(rank: int, world_size: int) -> None:
    """Every rank makes a connection to rank 0 for each rank."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if rank == 0:
        await asyncio.start_server(answer, "0.0.0.0", port, backlog=world_size)
    done = 0
    while done < world_size:
        try:
            reader, writer = await asyncio.open_connection(host, port)  # reconnects
        except ConnectionRefusedError:
            await asyncio.sleep(0.001)
            continue
        await reader.read()
        writer.close()
        done += 1
