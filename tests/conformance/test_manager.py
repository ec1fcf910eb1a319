"""A replica's manager, whose ranks, coordinator and neighbours are the test."""

import pytest

from emucoll.errors import ConnectionClosed, EmucollError, RemoteProtocolError
from emucoll.faulttolerance.attempt import Attempt
from emucoll.faulttolerance.manager import Manager
from emucoll.faulttolerance.message_reader import MessageReader
from emucoll.faulttolerance.replica import Replica
from emucoll.wire.address import pack_address
from emucoll.wire.replicas import (
    Asking,
    Hello,
    Issued,
    Joining,
    Message,
    Placed,
    Plan,
    Ready,
    Skip,
    Table,
    Verdict,
    Vote,
    Where,
    pack,
)
from tests.background import in_background
from tests.worlds import World, settle

MAGIC = b"a leader"
DIGEST = bytes(8)


class Play:
    """Replica 1, with two ranks, and all others."""

    def __init__(self, world: World, deadline_s: float = 20.0, handshake_s: float = 20.0) -> None:
        self.network = world.network()
        self.coordinator = self.network.listen()
        self.here = pack_address(self.coordinator.address)
        """Where its ranks are said to listen, and its neighbours' managers."""
        self.attempts: list[Attempt] = []
        replica = Replica(1, 0, 2, MAGIC, self.coordinator.address, deadline_s, handshake_s)
        self.manager = Manager(world.network(), world.clock, replica, self.attempts.append)
        in_background(self.manager.serve())
        self.running = in_background(self.manager.run(steps=3))
        self.ranks: list[MessageReader] = []

    async def come(self, *messages: Message) -> MessageReader:
        """Connect to the manager, and say that."""
        talk = MessageReader(await self.network.connect(self.manager.address, 10.0))
        for message in messages:
            talk.channel.send(pack(message))
        return talk

    async def join(self, *steps: int) -> None:
        """Its ranks do, having kept so many steps."""
        for position, step in enumerate(steps):
            joining = Joining(MAGIC, position, self.here, self.here)
            self.ranks.append(await self.come(joining, Ready(step, DIGEST)))

    async def asked(self) -> tuple[MessageReader, Asking]:
        """It asks for a view, on a new connection."""
        talk = MessageReader(await self.coordinator.accept())
        assert await talk.receive(Hello) == Hello(MAGIC, 1, 0)
        return talk, await talk.receive(Asking)

    def placed(self, replica: int, step: int = 0) -> Placed:
        """A member of a view."""
        return Placed(replica, 0, step, self.here)


async def is_closed(talk: MessageReader) -> bool:
    """Waits until it is."""
    with pytest.raises(ConnectionClosed):
        await talk.receive(Plan)
    return True


async def test_unexpected_clients_do_no_harm(world: World) -> None:
    play = Play(world)
    here = play.here
    await play.join(0)
    http = await play.come()
    await http.channel.send(b"GET /status HTTP/1.1\r\n\r\n")
    for stranger in (
        http,
        await play.come(Joining(b"not this", 1, here, here)),
        await play.come(Joining(MAGIC, 2, here, here)),
        await play.come(Joining(MAGIC, 0, here, here)),
        await play.come(Joining(MAGIC, 1, bytes(28), here)),
        await play.come(Ready(0, DIGEST)),
        await play.come(Where(MAGIC)),  # one of its ranks is still to come
    ):
        assert await is_closed(stranger)
    assert play.manager.dropped.in_all == 7
    play.ranks.append(await play.come(Joining(MAGIC, 1, here, here), Ready(0, DIGEST)))
    await play.asked()
    assert (await (await play.come(Where(MAGIC))).receive(Table)).ring == here + here


async def test_a_silent_client_is_not_kept(world: World) -> None:
    play = Play(world, handshake_s=0.05)
    assert await is_closed(await play.come())
    assert play.manager.dropped == ["the peer took longer than 0.05 s"]


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["it goes", "it speaks out of turn"])
async def test_a_rank_that_is_lost_is_the_end(world: World, how: str) -> None:
    """Also while the manager waits for a view that may never come."""
    play = Play(world)
    await play.join(0, 0)
    await play.asked()
    if how == "it goes":
        play.ranks[1].channel.close()
    else:
        play.ranks[1].channel.send(pack(Ready(0, DIGEST)))
    with pytest.raises(ConnectionClosed, match="its rank 1 was lost"):
        await play.running


async def test_ranks_that_have_drifted_apart_are_the_end(world: World) -> None:
    play = Play(world)
    await play.join(1, 2)
    with pytest.raises(RemoteProtocolError, match="different steps"):
        await play.running


@pytest.mark.parametrize(
    ("vote", "commits"),
    [
        (Vote(2, 7, True, 0.0, 0.0, 0.0), True),
        (Vote(2, 7, False, 0.0, 0.0, 0.0), False),
        (Vote(1, 7, True, 0.0, 0.0, 0.0), False),
        (Vote(2, 6, True, 0.0, 0.0, 0.0), False),
    ],
)
async def test_a_step_is_kept_if_all_vote_for_it(world: World, vote: Vote, commits: bool) -> None:
    play = Play(world)
    await play.join(2, 2)
    coordinator, _ = await play.asked()
    coordinator.channel.send(pack(Issued(7, (play.placed(1, 2),))))
    for rank, said in zip(play.ranks, (Vote(2, 7, True, 0.0, 0.0, 0.0), vote), strict=True):
        await rank.receive(Plan)
        rank.channel.send(pack(said))
    for rank in play.ranks:
        assert await rank.receive(Verdict) == Verdict(commits)
        rank.channel.send(pack(Ready(2 + commits, DIGEST)))
    if commits:
        await play.running
    else:
        assert await coordinator.receive(Asking) == Asking(
            2, 2, 1, 7, pack_address(play.manager.address)
        )


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["silent", "gone", "other"])
async def test_a_neighbour_that_does_not_say_where_its_ranks_are(world: World, how: str) -> None:
    play = Play(world, deadline_s=0.05 if how == "silent" else 20.0)
    await play.join(0, 0)
    coordinator, _ = await play.asked()
    coordinator.channel.send(pack(Issued(3, (play.placed(0), play.placed(1)))))
    neighbour = MessageReader(await play.coordinator.accept())
    assert await neighbour.receive(Where) == Where(MAGIC)
    if how == "gone":
        neighbour.channel.close()
    elif how == "other":
        neighbour.channel.send(pack(Table(play.here, play.here)))  # of a replica of one rank
    for rank in play.ranks:
        assert await rank.receive(Skip) == Skip(3)
    assert (await coordinator.receive(Asking)).failures == 1
    assert [attempt.committed for attempt in play.attempts] == [False]


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["gone", "rubbish", "others"])
async def test_a_coordinator_that_is_of_no_use_is_asked_anew(world: World, how: str) -> None:
    play = Play(world)
    await play.join(0, 0)
    coordinator, first = await play.asked()
    if how == "gone":
        coordinator.channel.close()
    elif how == "rubbish":
        coordinator.channel.send(pack(Verdict(True)))
    else:
        coordinator.channel.send(pack(Issued(1, (play.placed(0),))))
    _, again = await play.asked()
    assert again == first


async def test_a_manager_without_a_listener_ends(world: World) -> None:
    network = world.network()
    replica = Replica(0, 0, 1, MAGIC, network.listen().address, 1.0)
    manager = Manager(network, world.clock, replica, print)
    serving = in_background(manager.serve())
    await settle(world)
    world.close(network)
    with pytest.raises(EmucollError):
        await serving


async def test_an_earlier_incarnation_in_a_view_is_somebody_else(world: World) -> None:
    """By torchft's rules one that has died may be named beside the one that has replaced it."""
    play = Play(world)
    await play.join(0, 0)
    coordinator, _ = await play.asked()
    other = Placed(1, 4, 0, play.here)
    coordinator.channel.send(pack(Issued(3, (other, play.placed(1)))))
    neighbour = MessageReader(await play.coordinator.accept())
    neighbour.channel.send(pack(Table(2 * play.here, 2 * play.here)))
    for rank in play.ranks:
        assert (await rank.receive(Plan)).index == 1
