"""A rendezvous in plain asyncio, which knows nothing of emucoll.

Every rank opens a server and tells the coordinator on rank 0 where it is. When all have done so,
each learns the address of the next rank, and the ranks greet each other around that ring.

    cd examples
    emucoll run -np 1024 --program asyncio_rendezvous:main
    emucoll run -np 1024 --program asyncio_rendezvous:main --world virtual --cluster h100-roce-98k
"""

import asyncio
import json
import os
import socket

RETRY_S = 0.1


async def start_coordinator(port: int, world_size: int) -> asyncio.Server:
    """Collect the addresses of all ranks, then answer each with that of its successor."""
    addresses: dict[int, tuple[str, int]] = {}
    all_have_joined = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        rank, host, own_port = json.loads(await reader.readline())
        addresses[rank] = host, own_port
        if len(addresses) == world_size:
            all_have_joined.set()
        await all_have_joined.wait()
        writer.write(json.dumps(addresses[(rank + 1) % world_size]).encode())
        writer.close()

    # asyncio's default backlog is 100. With it, ranks that connect at once wait for seconds.
    return await asyncio.start_server(serve, "0.0.0.0", port, backlog=world_size)


async def connect(host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to a server that may not have started yet."""
    while True:
        try:
            return await asyncio.open_connection(host, port)
        except ConnectionRefusedError:
            await asyncio.sleep(RETRY_S)


async def main(rank: int, world_size: int) -> None:
    """Join the ring, and check that the previous rank has found this one."""
    master_host, master_port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if rank == 0:
        await start_coordinator(master_port, world_size)

    greeted_by: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def receive_greeting(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        greeted_by.set_result(int(await reader.read()))
        writer.close()

    async with await asyncio.start_server(receive_greeting, "0.0.0.0", 0) as server:
        own_port = server.sockets[0].getsockname()[1]
        reader, writer = await connect(master_host, master_port)
        writer.write(json.dumps([rank, socket.gethostname(), own_port]).encode() + b"\n")
        next_host, next_port = json.loads(await reader.read())
        writer.close()

        _, writer = await asyncio.open_connection(next_host, next_port)
        writer.write(b"%d" % rank)
        writer.close()
        await writer.wait_closed()
        assert await greeted_by == (rank - 1) % world_size
