"""Calls to a gRPC server, in every world."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

import pytest
from h2.settings import SettingCodes

from emucoll.errors import (
    CallFailed,
    ConnectionClosed,
    DeadlineExceeded,
    RemoteProtocolError,
)
from emucoll.net.grpc import LARGEST_REPLY_BYTES, GrpcClient
from emucoll.wire.grpc import Method, frame
from tests.grpc_server import Answer, Call, GrpcServer
from tests.worlds import World, settle

DEADLINE_S = 30.0
MEGABYTES = bytes(range(256)) * (5 << 12)
"""More than any window."""


class _AsTheyAre:
    def pack(self, value: bytes) -> bytes:
        return value

    def unpack(self, data: bytes) -> bytes:
        return data


BYTES: Final = _AsTheyAre()
ECHO: Final = Method("/test.Service/Echo", BYTES, BYTES)


async def echo(call: Call) -> Answer:
    return Answer(call.body)


@asynccontextmanager
async def served(
    world: World,
    answer: Callable[[Call], Awaitable[Answer]] = echo,
    settings: dict[SettingCodes, int] | None = None,
    largest_reply: int = LARGEST_REPLY_BYTES,
) -> AsyncIterator[tuple[GrpcClient, GrpcServer]]:
    """A server that answers so, and a client of it."""
    here, there = world.network(), world.network()
    listener = there.listen()
    server = GrpcServer(answer, settings or {})
    serving = asyncio.ensure_future(server.serve(listener))
    channel = await here.connect(listener.address, DEADLINE_S)
    client = GrpcClient(channel, listener.address, largest_reply)
    try:
        yield client, server
    finally:
        client.close()
        await settle(world)
        listener.close()
        await serving


@pytest.mark.sampled
async def test_megabytes_there_and_back(world: World) -> None:
    async with served(world) as (client, _):
        assert await client.call(ECHO, MEGABYTES, DEADLINE_S) == MEGABYTES
        assert await client.call(ECHO, b"", DEADLINE_S) == b""


@pytest.mark.sampled
async def test_many_calls_at_a_time(world: World) -> None:
    """None is answered before all have come."""
    came = 0
    all_came = asyncio.Event()

    async def together(call: Call) -> Answer:
        nonlocal came
        came += 1
        if came == 50:
            all_came.set()
        await all_came.wait()
        return Answer(call.body)

    async with served(world, together) as (client, _):
        asked = [bytes([number]) * 2000 for number in range(50)]
        calls = [client.call(ECHO, each, DEADLINE_S) for each in asked]
        assert await asyncio.gather(*calls) == asked


async def test_no_more_calls_than_the_server_takes(world: World) -> None:
    under_way = most = 0

    async def counted(call: Call) -> Answer:
        nonlocal under_way, most
        under_way += 1
        most = max(most, under_way)
        await world.clock.sleep(0.001)
        under_way -= 1
        return Answer(call.body)

    async with served(world, counted, {SettingCodes.MAX_CONCURRENT_STREAMS: 3}) as (client, _):
        await client.call(ECHO, b"", DEADLINE_S)  # the server's settings have come
        asked = [bytes([number]) for number in range(20)]
        calls = [client.call(ECHO, each, DEADLINE_S) for each in asked]
        assert await asyncio.gather(*calls) == asked
    assert most == 3


async def test_a_deadline(world: World) -> None:
    timeouts = []

    async def never(call: Call) -> Answer:
        timeouts.append(call.headers["grpc-timeout"])
        if call.body == frame(b"now"):
            return Answer(call.body)
        await asyncio.get_running_loop().create_future()
        raise AssertionError

    async with served(world, never) as (client, server):
        with pytest.raises(DeadlineExceeded, match=r"Echo of .* was not answered within 0.05 s"):
            await client.call(ECHO, b"later", 0.05)
        assert await client.call(ECHO, b"now", DEADLINE_S) == b"now"
        assert server.given_up == 1
    assert timeouts == ["50m", "30000m"]


async def test_a_server_s_error(world: World) -> None:
    async def refuse(_: Call) -> Answer:
        return Answer(b"", (("grpc-status", "3"), ("grpc-message", "missing%20requester")))

    async with served(world, refuse) as (client, _):
        with pytest.raises(CallFailed, match=r"missing requester \(INVALID_ARGUMENT\)") as caught:
            await client.call(ECHO, b"", DEADLINE_S)
    assert caught.value.status == 3


@pytest.mark.sampled
async def test_an_answer_that_is_too_long(world: World) -> None:
    async with served(world, largest_reply=100_000) as (client, _):
        with pytest.raises(CallFailed, match="more than 100000 bytes"):
            await client.call(ECHO, MEGABYTES, DEADLINE_S)
        assert await client.call(ECHO, b"short", DEADLINE_S) == b"short"


async def test_a_server_that_goes(world: World) -> None:
    asked = asyncio.Event()

    async def never(_: Call) -> Answer:
        asked.set()
        await asyncio.get_running_loop().create_future()
        raise AssertionError

    async with served(world, never) as (client, server):
        calls = [asyncio.ensure_future(client.call(ECHO, b"", DEADLINE_S)) for _ in range(3)]
        await asked.wait()
        server.channels[0].close()
        for call in calls:
            with pytest.raises(ConnectionClosed, match="Echo of"):
                await call
        with pytest.raises(ConnectionClosed):
            await client.call(ECHO, b"", DEADLINE_S)


async def test_a_client_that_closes(world: World) -> None:
    asked = asyncio.Event()

    async def never(_: Call) -> Answer:
        asked.set()
        await asyncio.get_running_loop().create_future()
        raise AssertionError

    async with served(world, never) as (client, _):
        call = asyncio.ensure_future(client.call(ECHO, b"", DEADLINE_S))
        await asked.wait()
        client.close()
        client.close()
        with pytest.raises(ConnectionClosed, match="closed here"):
            await call


async def test_a_server_of_something_else(world: World) -> None:
    here, there = world.network(), world.network()
    listener = there.listen()
    client = await GrpcClient.connect(here, listener.address, DEADLINE_S)
    call = asyncio.ensure_future(client.call(ECHO, b"", DEADLINE_S))
    channel = await listener.accept()  # and it stays open
    await channel.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    with pytest.raises(RemoteProtocolError, match="does not speak HTTP/2"):
        await call
    client.close()
