"""A ring AllReduce is the sum, whatever its size, in every world."""

import asyncio

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from emucoll.errors import ConnectionClosed
from emucoll.faulttolerance.allreduce import chunk_slices, reduce_in_ring
from emucoll.faulttolerance.gradients import Numbers, gradients
from emucoll.net.base import Channel, drive
from tests.worlds import World, make_world


async def ring(world: World, members: int) -> list[tuple[Channel, Channel]]:
    """Each member's channels: to the next one, and from the one before."""
    networks = [world.network() for _ in range(members)]
    listeners = [network.listen() for network in networks]
    to = [
        await network.connect(listeners[(index + 1) % members].address, 10.0)
        for index, network in enumerate(networks)
    ]
    return list(zip(to, [await listener.accept() for listener in listeners], strict=True))


async def reduced(world: World, numbers: Numbers) -> list[Numbers]:
    """What each member has in the end."""
    members = len(numbers)
    reducing = [
        drive(reduce_in_ring(numbers[index], index, members, to, source))
        for index, (to, source) in enumerate(await ring(world, members))
    ]
    return await asyncio.gather(*reducing)


@pytest.mark.parametrize("name", ["virtual", "tcp-uvloop-ipv4"])
@settings(max_examples=40)
@given(members=st.integers(1, 9), elements=st.integers(1, 40), seed=st.integers(0, 2**63))
def test_everybody_has_the_sum(name: str, members: int, elements: int, seed: int) -> None:
    numbers = gradients(seed, tuple(range(members)), 3, 7, elements)
    before = numbers.copy()
    world = make_world(name)
    for total in world.run(reduced(world, numbers)):
        assert np.array_equal(total, before.sum(axis=0))
    assert np.array_equal(numbers, before), "gradients are the caller's"


async def test_parts_that_are_larger_than_the_buffers(world: World) -> None:
    numbers = gradients(1, (0, 1, 2), 0, 0, 3 * 200_001)
    for total in await reduced(world, numbers):
        assert np.array_equal(total, numbers.sum(axis=0))


async def test_a_member_that_goes_ends_it_for_its_neighbours(world: World) -> None:
    numbers = gradients(1, (0, 1, 2), 0, 0, 5)
    channels = await ring(world, 3)
    reducing = [
        asyncio.ensure_future(drive(reduce_in_ring(numbers[index], index, 3, *channels[index])))
        for index in (0, 1)
    ]
    for channel in channels[2]:
        channel.close()
    with pytest.raises(ConnectionClosed):
        await reducing[0]
    for channel in channels[0]:
        channel.close()
    with pytest.raises(ConnectionClosed):
        await reducing[1]


@given(st.integers(0, 100), st.integers(1, 12))
def test_parts_are_even_and_all(elements: int, members: int) -> None:
    parts = chunk_slices(elements, members)
    assert [number for part in parts for number in range(elements)[part]] == list(range(elements))
    sizes = [part.stop - part.start for part in parts]
    assert max(sizes) - min(sizes) <= 1
