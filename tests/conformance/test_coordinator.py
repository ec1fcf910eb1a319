"""The coordinator, whose managers are the test."""

import pytest

from emucoll.errors import ConnectionClosed
from emucoll.faulttolerance.coordinator import KEEPALIVE_INTERVAL_S, Coordinator
from emucoll.faulttolerance.message_reader import MessageReader
from emucoll.faulttolerance.rounds import QuorumState
from emucoll.faulttolerance.views import BEGINNING, Limits, Policy, Situation, View, strict, torchft
from emucoll.wire.address import pack_address
from emucoll.wire.replicas import Asking, Beat, Hello, Issued, Message, Verdict, pack
from tests.background import in_background
from tests.worlds import World, make_world, settle

MAGIC = b"the lead"


class Play:
    """A coordinator, and a network from which managers ask."""

    def __init__(
        self, world: World, policy: Policy = strict, required: int = 1, handshake_s: float = 20.0
    ) -> None:
        self.network = world.network()
        listener = world.network().listen()
        self.address = listener.address
        self.asking = Asking(0, 1, 0, 0, pack_address(self.network.listen().address))
        """What each manager asks, with an address of the test's own."""
        self.views: list[Issued] = []
        self.coordinator = Coordinator(
            world.clock,
            QuorumState(policy, Limits(required, 20.0, 20.0), BEGINNING),
            MAGIC,
            lambda at_s, issued: self.views.append(issued),
            handshake_s=handshake_s,
        )
        self.serving = in_background(self.coordinator.serve(listener))

    async def come(self, *messages: Message) -> MessageReader:
        """Connect, and say that."""
        talk = MessageReader(await self.network.connect(self.address, 10.0))
        for message in messages:
            talk.channel.send(pack(message))
        return talk


async def is_closed(talk: MessageReader) -> bool:
    """Waits until it is."""
    with pytest.raises(ConnectionClosed):
        await talk.receive(Issued)
    return True


async def test_unexpected_clients_do_no_harm(world: World) -> None:
    play = Play(world, handshake_s=0.05)
    http = await play.come()
    await http.channel.send(b"GET / HTTP/1.1\r\n\r\n")
    for stranger in (
        http,
        await play.come(Hello(b"not this", 0, 0), play.asking),
        await play.come(play.asking),
        await play.come(),
        await play.come(Hello(MAGIC, 0, 0), Verdict(True)),
        await play.come(Hello(MAGIC, 0, 0), Asking(0, 1, 0, 0, bytes(28))),
    ):
        assert await is_closed(stranger)
    assert play.coordinator.dropped.in_all == 6
    manager = await play.come(Hello(MAGIC, 0, 0), play.asking)
    assert len((await manager.receive(Issued)).members) == 1


async def test_all_who_ask_hear_the_same(world: World) -> None:
    play = Play(world, required=3)
    managers = [await play.come(Hello(MAGIC, number, 0), play.asking) for number in (10, 9, 2)]
    answers = [await manager.receive(Issued) for manager in managers]
    assert answers == 3 * play.views
    assert [member.replica for member in answers[0].members] == [2, 9, 10]


async def test_an_earlier_incarnation_gets_no_answer_and_takes_none(world: World) -> None:
    play = Play(world, required=2)
    late = await play.come(Hello(MAGIC, 0, 0))
    await settle(world)
    newest = await play.come(Hello(MAGIC, 0, 1), play.asking)
    await settle(world)
    late.channel.send(pack(play.asking))
    assert await is_closed(late)
    other = await play.come(Hello(MAGIC, 1, 0), play.asking)
    assert await newest.receive(Issued) == await other.receive(Issued)


async def test_who_closes_has_given_up(world: World) -> None:
    play = Play(world, required=2)
    (await play.come(Hello(MAGIC, 0, 0), play.asking)).channel.close()
    await settle(world)
    await play.come(Hello(MAGIC, 1, 0), play.asking)
    await settle(world)
    assert not play.views
    again = await play.come(Hello(MAGIC, 0, 0), play.asking)
    assert len((await again.receive(Issued)).members) == 2


def broken(situation: Situation, limits: Limits) -> View | str:
    """A policy of a user's own."""
    raise LookupError("no idea")


async def test_a_policy_that_raises_ends_the_coordinator(world: World) -> None:
    play = Play(world, broken)
    manager = await play.come(Hello(MAGIC, 0, 0), play.asking)
    with pytest.raises(LookupError):
        await play.serving
    assert await is_closed(manager)


def test_who_waits_for_long_hears_that_the_coordinator_lives() -> None:
    world = make_world("virtual")

    async def wait() -> None:
        play = Play(world, torchft, required=2)
        manager = await play.come(Hello(MAGIC, 0, 0), play.asking)
        for _ in range(3):
            assert await manager.receive(Beat) == Beat()
        assert 3 * KEEPALIVE_INTERVAL_S <= world.clock.now() < 4 * KEEPALIVE_INTERVAL_S

    world.run(wait())
