"""Who comes for which view: early, late, silent, or for none at all."""

import asyncio

import pytest

from emucoll.errors import ConnectionClosed
from emucoll.faulttolerance.epoch_listener import EpochListener, hello_for
from emucoll.net.base import Channel, Network
from emucoll.trace import DroppedConnections
from emucoll.wire.nccl import SocketType, pack_hello
from tests.worlds import World, settle

MAGIC = 2**64 - 3
"""So that epochs go beyond its last bit."""


class Visitors:
    """A listener, and a network from which others come."""

    def __init__(self, world: World, handshake_s: float = 20.0) -> None:
        self.network: Network = world.network()
        self.strangers = DroppedConnections()
        self.listener = EpochListener(world.network().listen(), MAGIC, self.strangers, handshake_s)

    async def come(self, hello: bytes) -> Channel:
        """Connect, and say that."""
        channel = await self.network.connect(self.listener.address, 10.0)
        if hello:
            await channel.send(hello)
        return channel


async def is_turned_away(channel: Channel) -> bool:
    """Has the listener closed it? Waits until it does."""
    with pytest.raises(ConnectionClosed):
        await channel.recv(1)
    return True


async def test_everybody_gets_to_his_view(world: World) -> None:
    visitors = Visitors(world)
    for epoch in (9, 7, 8, 7):
        await (await visitors.come(hello_for(MAGIC, epoch))).send(bytes([epoch]))
    for epoch in (7, 7, 8, 9):
        assert await (await visitors.listener.accept(epoch)).recv(1) == bytes([epoch])
    assert not visitors.strangers


async def test_who_is_awaited_comes_later(world: World) -> None:
    visitors = Visitors(world)
    accepting = asyncio.ensure_future(visitors.listener.accept(2))
    early = await visitors.come(hello_for(MAGIC, 3))
    await settle(world)
    assert not accepting.done()
    await visitors.come(hello_for(MAGIC, 2))
    await accepting
    await early.send(b"!")
    assert await (await visitors.listener.accept(3)).recv(1) == b"!"


async def test_who_comes_for_a_view_that_is_over_need_not_wait(world: World) -> None:
    visitors = Visitors(world)
    here, later = [await visitors.come(hello_for(MAGIC, epoch)) for epoch in (4, 5)]
    accepting = asyncio.ensure_future(visitors.listener.accept(3))
    await settle(world)
    visitors.listener.end(4)
    with pytest.raises(ConnectionClosed):
        await accepting
    assert await is_turned_away(here)
    assert await is_turned_away(await visitors.come(hello_for(MAGIC, 4)))
    await later.send(b"!")
    assert await (await visitors.listener.accept(5)).recv(1) == b"!"
    assert not visitors.strangers


async def test_epochs_may_begin_anew(world: World) -> None:
    """As they do when a coordinator with torchft's rules was restarted."""
    visitors = Visitors(world)
    visitors.listener.end(40)
    visitors.listener.begin(1)
    await visitors.come(hello_for(MAGIC, 1) + b"anew")
    assert await (await visitors.listener.accept(1)).recv(4) == b"anew"


async def test_unexpected_clients_are_told_from_members(world: World) -> None:
    visitors = Visitors(world)
    accepting = asyncio.ensure_future(visitors.listener.accept(1))
    strangers = [
        b"GET / HTTP/1.1\r\n\r\n",
        pack_hello(MAGIC - 1, SocketType.BOOTSTRAP),
        pack_hello(MAGIC + 1, SocketType.PROXY),
    ]
    for hello in strangers:
        assert await is_turned_away(await visitors.come(hello))
    (await visitors.come(b"")).close()
    await visitors.come(hello_for(MAGIC, 1))
    await accepting
    await settle(world)
    assert visitors.strangers.in_all == 4
    assert "HTTP" in visitors.strangers[0]


async def test_a_silent_one_keeps_nobody_waiting(world: World) -> None:
    visitors = Visitors(world, handshake_s=0.05)
    silent = await visitors.come(b"")
    await visitors.come(hello_for(MAGIC, 1))
    await visitors.listener.accept(1)
    assert await is_turned_away(silent)
    assert visitors.strangers == ["the peer took longer than 0.05 s"]


async def test_early_ones_are_not_kept_without_end(world: World) -> None:
    visitors = Visitors(world)
    first = await visitors.come(hello_for(MAGIC, 100))
    accepting = asyncio.ensure_future(visitors.listener.accept(1))
    while not visitors.listener._early:  # hellos are read concurrently, and may overtake each other
        await settle(world)
    others = [await visitors.come(hello_for(MAGIC, 101 + index)) for index in range(16)]
    assert await is_turned_away(first)
    await others[0].send(b"!")
    assert await (await visitors.listener.accept(101)).recv(1) == b"!"
    accepting.cancel()


async def test_as_many_as_need_it_come_for_the_present_view(world: World) -> None:
    visitors = Visitors(world)
    visitors.listener.begin(5)
    for _ in range(20):
        await visitors.come(hello_for(MAGIC, 5))
    await visitors.listener.accept(5)
    await settle(world)  # all others have come, too
    for _ in range(19):
        await visitors.listener.accept(5)
    assert not visitors.strangers


async def test_a_listener_that_closes_ends_the_wait(world: World) -> None:
    network = world.network()
    listener = EpochListener(network.listen(), MAGIC, DroppedConnections(), 10.0)
    accepting = asyncio.ensure_future(listener.accept(1))
    await settle(world)
    world.close(network)
    with pytest.raises(ConnectionClosed):
        await accepting
