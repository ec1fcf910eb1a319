"""No descriptor is left to accept with, for a moment: nobody who waits at the listener is lost."""

import pytest

from emucoll.errors import ListenFailed
from emucoll.faulttolerance.clients import Clients
from emucoll.faulttolerance.epoch_listener import EpochListener, hello_for
from emucoll.net.base import Address, Channel, Listener
from emucoll.trace import DroppedConnections
from tests.background import in_background
from tests.worlds import World


class FullOnce:
    """A listener whose first `accept` fails."""

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._is_full = True

    @property
    def address(self) -> Address:
        return self._listener.address

    async def accept(self) -> Channel:
        if self._is_full:
            self._is_full = False
            raise ListenFailed("no descriptor left to accept with")
        return await self._listener.accept()

    def close(self) -> None:
        self._listener.close()


async def test_a_server_goes_on(world: World) -> None:
    async def answer(channel: Channel) -> None:
        await channel.send(await channel.recv(1))
        await channel.flush()

    listener = FullOnce(world.network().listen())
    in_background(Clients(world.clock, answer).serve(listener))
    client = await world.network().connect(listener.address, 10.0)
    await client.send(b"!")
    assert await client.recv(1) == b"!"


async def test_a_rank_gives_up_one_view_and_takes_the_next(world: World) -> None:
    listener = EpochListener(FullOnce(world.network().listen()), 7, DroppedConnections(), 10.0)
    neighbour = await world.network().connect(listener.address, 10.0)
    await neighbour.send(hello_for(7, 2))
    with pytest.raises(ListenFailed):
        await listener.accept(1)
    await listener.accept(2)
