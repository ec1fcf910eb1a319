"""One rank, whose manager and peers are the test."""

import random

import pytest

from emucoll.errors import ConnectionClosed, EmucollError
from emucoll.faulttolerance.epoch_listener import hello_for
from emucoll.faulttolerance.gradients import apply_gradients, digest, gradients, initial_state
from emucoll.faulttolerance.message_reader import MessageReader
from emucoll.faulttolerance.peers import magic_of
from emucoll.faulttolerance.trainer import Trainer, Training
from emucoll.net.base import Channel
from emucoll.rank import Rank
from emucoll.trace import Unmetered
from emucoll.wire.address import pack_address, unpack_address
from emucoll.wire.replicas import Joining, Plan, Ready, Skip, Verdict, Vote, pack
from tests.background import in_background
from tests.worlds import World

MAGIC = b"one rank"
ELEMENTS = 6
FRESH = initial_state(ELEMENTS)


class Play:
    """A rank at position 0 of replica 0, and all others."""

    def __init__(self, world: World, collective_s: float = 20.0) -> None:
        self.world = world
        self.network = world.network()
        self.manager = self.network.listen()
        self.peer = self.network.listen()
        """Where the rank finds whoever it is to find."""
        trace = Unmetered(1, world.clock.now)
        rank = Rank(0, 0, world.network(), world.clock, trace, random.Random(1))
        self.wrong: list[tuple[int, int]] = []
        training = Training(MAGIC, 1, 2, 0.0, ELEMENTS, collective_s)
        trainer = Trainer(rank, training, lambda *where: self.wrong.append(where))
        self.running = in_background(trainer.run(self.manager.address))

    async def begin(self) -> Ready:
        """The rank joins, and is ready for its first step."""
        self.leader = MessageReader(await self.manager.accept())
        self.joining = await self.leader.receive(Joining)
        return await self.leader.receive(Ready)

    def plan(
        self, epoch: int, step: int = 0, others: int = 1, heals: bool = False, receivers: int = 0
    ) -> None:
        """Tell the rank its part in a view."""
        where = pack_address(self.peer.address)
        replicas, counts = tuple(range(1 + others)), (not heals, *[True] * others)
        plan = Plan(epoch, step, 0, replicas, counts, where, where if heals else None, receivers)
        self.leader.channel.send(pack(plan))

    async def come(self, what: bytes, epoch: int) -> Channel:
        """Connect to the rank, as a neighbour in its ring or as who needs its state."""
        address = self.joining.ring if what == b"ring" else self.joining.state
        channel = await self.network.connect(unpack_address(address), 10.0)
        await channel.send(hello_for(magic_of(MAGIC, what), epoch))
        return channel

    async def came(self) -> Channel:
        """The rank has connected."""
        channel = await self.peer.accept()
        await channel.recv(12)
        return channel

    async def voted(self, commit: bool = False) -> tuple[Vote, Ready]:
        """Its vote, and with what it goes on after the verdict."""
        vote = await self.leader.receive(Vote)
        self.leader.channel.send(pack(Verdict(commit)))
        return vote, await self.leader.receive(Ready)


async def test_a_state_counts_only_when_the_step_does(world: World) -> None:
    play = Play(world)
    assert await play.begin() == Ready(0, digest(FRESH))
    play.plan(epoch=1, step=1, heals=True)
    after, before = await play.came(), await play.come(b"ring", 1)
    source = await play.came()
    await source.send(bytes(range(8 * ELEMENTS)))
    await after.recv(8)  # it reduces already
    before.close()
    vote, ready = await play.voted()
    assert not vote.ok
    assert ready == Ready(0, digest(FRESH))
    play.plan(epoch=2, step=0, others=0)
    total = gradients(1, (0,), 0, 0, ELEMENTS)[0]
    vote, ready = await play.voted(commit=True)
    assert vote.ok
    assert ready == Ready(1, digest(apply_gradients(FRESH, total)))


@pytest.mark.sampled
@pytest.mark.parametrize("phase", ["ring", "giving", "taking", "reducing"])
async def test_who_falls_silent_is_given_up(world: World, phase: str) -> None:
    play = Play(world, collective_s=0.05)
    await play.begin()
    heals, receivers = phase == "taking", int(phase == "giving")
    play.plan(epoch=1, step=int(heals), heals=heals, receivers=receivers)
    after = await play.came()
    if phase != "ring":
        await play.come(b"ring", 1)
    vote, _ = await play.voted()
    assert not vote.ok
    with pytest.raises(ConnectionClosed):  # so others need not wait
        await after.recv(1000)


async def test_a_view_that_is_skipped_keeps_nobody_waiting(world: World) -> None:
    play = Play(world)
    await play.begin()
    waits = await play.come(b"ring", 3)
    play.leader.channel.send(pack(Skip(3)))
    with pytest.raises(ConnectionClosed):
        await waits.recv(1)
    play.plan(epoch=4, others=0)
    assert (await play.voted())[0].ok


async def test_a_ring_that_was_lost_is_not_formed_again(world: World) -> None:
    """Its other members may hold on to what is left of it: only another view is sure."""
    play = Play(world)
    await play.begin()
    play.plan(epoch=1)
    (await play.came()).close()
    assert not (await play.voted())[0].ok
    play.plan(epoch=1)
    assert not (await play.voted())[0].ok


async def test_a_wrong_sum_is_no_step(world: World) -> None:
    play = Play(world)
    await play.begin()
    play.plan(epoch=1)
    after, before = await play.came(), await play.come(b"ring", 1)
    await before.send(bytes(8 * ELEMENTS))
    await after.recv(8 * ELEMENTS)
    assert not (await play.voted())[0].ok
    assert play.wrong == [(0, 0)]


async def test_a_step_out_of_order_is_not_done(world: World) -> None:
    play = Play(world)
    await play.begin()
    play.plan(epoch=1, step=1, others=0)
    assert not (await play.voted())[0].ok


async def test_a_rank_ends_with_its_manager(world: World) -> None:
    play = Play(world)
    await play.begin()
    play.leader.channel.close()
    with pytest.raises(EmucollError):
        await play.running


async def test_no_verdict_makes_a_step_out_of_none(world: World) -> None:
    play = Play(world)
    await play.begin()
    play.plan(epoch=1, step=1, others=0)
    await play.leader.receive(Vote)
    play.leader.channel.send(pack(Verdict(commit=True)))
    with pytest.raises(EmucollError):
        await play.running
    with pytest.raises(ConnectionClosed):  # so its manager knows
        await play.leader.receive(Ready)
