"""Our messages and our client with torchft's real lighthouse and managers, of both releases."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import pytest

from emucoll.errors import CallFailed, ConnectionClosed, DeadlineExceeded, HarnessError
from emucoll.harness.runtime.external.torchft import (
    Lighthouse,
    Manager,
    TorchftProcess,
    run_torchft_server,
)
from emucoll.net.base import Address, Network
from emucoll.net.grpc import GrpcClient
from emucoll.wire.grpc import Method, Status
from emucoll.wire.torchft import (
    LIGHTHOUSE_HEARTBEAT,
    LIGHTHOUSE_QUORUM,
    MANAGER_CHECKPOINT_METADATA,
    MANAGER_QUORUM,
    MANAGER_SHOULD_COMMIT,
    CheckpointAsked,
    CheckpointMetadata,
    Heartbeat,
    Quorum,
    QuorumMember,
    RankQuorum,
    RankQuorumResult,
    Verdict,
    Vote,
)
from tests.interop.fetch import TORCHFT, FetchError, fetch_torchft
from tests.worlds import default_world

pytestmark = [pytest.mark.ci, pytest.mark.timeout(120)]

DEADLINE_S = 20.0
HEARTBEAT_S = 0.1
DEAD_AFTER_S = 1.0


@pytest.fixture(scope="module", params=TORCHFT)
def torchft(request: pytest.FixtureRequest) -> str:
    """Where a release is."""
    try:
        return str(fetch_torchft(request.param))
    except FetchError as error:
        pytest.skip(str(error))


@pytest.fixture
def coordinator(torchft: str) -> Any:
    """A lighthouse that wants two replicas."""
    asked = Lighthouse(2, join_timeout_s=30.0, heartbeat_timeout_s=DEAD_AFTER_S, tick_s=0.02)
    with run_torchft_server(torchft, asked) as lighthouse:
        yield lighthouse


def run(main: Callable[[Network], Coroutine[Any, Any, None]]) -> None:
    """On a network of its own, of which nothing may be left."""
    world = default_world()

    async def with_network() -> None:
        await main(world.network())

    world.run(with_network())


@asynccontextmanager
async def clients(network: Network, server: Address, count: int) -> AsyncIterator[list[GrpcClient]]:
    """Connections of so many replicas, or ranks."""
    made = [await GrpcClient.connect(network, server, DEADLINE_S) for _ in range(count)]
    try:
        yield made
    finally:
        for client in made:
            client.close()


async def ask(client: GrpcClient, member: QuorumMember) -> Quorum:
    return await client.call(LIGHTHOUSE_QUORUM, member, DEADLINE_S)


async def beat(client: GrpcClient, replica: str) -> None:
    """Until cancelled."""
    while True:
        await client.call(LIGHTHOUSE_HEARTBEAT, Heartbeat(replica), DEADLINE_S)
        await asyncio.sleep(HEARTBEAT_S)


@pytest.mark.full
def test_a_view_of_three_and_a_death(coordinator: TorchftProcess) -> None:
    members = [
        QuorumMember(name, f"http://{name}:1", f"{name}:2", 7, 2, data="{}", commit_failures=0)
        for name in "abc"
    ]
    members = [m._replace(reconfigure_handles=(f"{m.replica_id}0", "€1")) for m in members]
    passed_on = [
        m if coordinator.release.has_handles else m._replace(reconfigure_handles=())
        for m in members
    ]

    async def main(network: Network) -> None:
        async with clients(network, coordinator.address, 3) as replicas:
            # Who has not been heard of is not waited for: two would do.
            for client, member in zip(replicas, members, strict=True):
                await client.call(LIGHTHOUSE_HEARTBEAT, Heartbeat(member.replica_id), DEADLINE_S)
            beats = [
                asyncio.ensure_future(beat(client, member.replica_id))
                for client, member in zip(replicas, members, strict=True)
            ]
            for _ in range(2):
                views = await asyncio.gather(*map(ask, replicas, members, strict=False))
                assert len(set(views)) == 1
                assert views[0].quorum_id == 1
                assert list(views[0].participants) == passed_on
            beats[2].cancel()
            replicas[2].close()
            views = await asyncio.gather(*map(ask, replicas[:2], members, strict=False))
            assert views[0].quorum_id == 2
            assert list(views[0].participants) == passed_on[:2]
            assert not beats[0].done(), "a heartbeat failed"
            for each in beats:
                each.cancel()

    run(main)


def test_megabytes_both_ways(coordinator: TorchftProcess) -> None:
    """More than the windows of either side."""
    data = ["x" * 3_000_000, "y" * 3_900_000]

    async def main(network: Network) -> None:
        async with clients(network, coordinator.address, 2) as replicas:
            members = [QuorumMember(each[0], data=each) for each in data]
            for view in await asyncio.gather(*map(ask, replicas, members, strict=False)):
                assert [member.data for member in view.participants] == data

    run(main)


def test_what_a_lighthouse_refuses(coordinator: TorchftProcess) -> None:
    class Nobody:
        def pack(self, _: None) -> bytes:
            return b""

    async def main(network: Network) -> None:
        async with clients(network, coordinator.address, 1) as [client]:
            nobody: Method[Any, Quorum] = LIGHTHOUSE_QUORUM._replace(request=Nobody())
            with pytest.raises(CallFailed, match="missing requester") as caught:
                await client.call(nobody, None, DEADLINE_S)
            assert caught.value.status == Status.INVALID_ARGUMENT
            with pytest.raises(CallFailed) as caught:
                await client.call(MANAGER_SHOULD_COMMIT, Vote(), DEADLINE_S)
            assert caught.value.status == Status.UNIMPLEMENTED
            with pytest.raises(DeadlineExceeded):
                await client.call(LIGHTHOUSE_QUORUM, QuorumMember("alone"), 0.2)
            coordinator.process.kill()
            with pytest.raises(ConnectionClosed):
                await ask(client, QuorumMember("alone"))

    run(main)


def test_a_manager_needs_a_lighthouse(torchft: str) -> None:
    async def main(network: Network) -> None:
        listener = network.listen()
        listener.close()
        nobody = Manager("a", listener.address, "store", 1, connect_timeout_s=0.3)
        with (
            pytest.raises(HarnessError, match=r"Manager failed: .*connect"),
            run_torchft_server(torchft, nobody),
        ):
            pass

    run(main)


@pytest.mark.sampled
def test_managers(torchft: str, coordinator: TorchftProcess) -> None:
    """Two replicas of two ranks, one of them five steps behind."""
    at = coordinator.address
    with (
        run_torchft_server(torchft, Manager("r0", at, "store0:1", 2)) as first,
        run_torchft_server(torchft, Manager("r1", at, "store1:1", 2)) as second,
    ):
        managers = (first.address, second.address)
        has_handles = first.release.has_handles
        run(lambda network: _two_replicas(network, managers, has_handles))


async def _two_replicas(
    network: Network, managers: tuple[Address, Address], has_handles: bool
) -> None:
    async with (
        clients(network, managers[0], 2) as behind,
        clients(network, managers[1], 2) as ahead,
    ):
        views = await asyncio.gather(
            *(_ask_manager(client, rank, 0) for rank, client in enumerate(behind)),
            *(_ask_manager(client, rank, 5) for rank, client in enumerate(ahead)),
        )
        for rank in (0, 1):
            handles = (f"h{rank}@0", f"h{rank}@5") if has_handles else ()
            both = RankQuorumResult(
                quorum_id=1,
                store_address="store1:1",
                max_step=5,
                max_world_size=1,
                replica_world_size=2,
                replica_ids=("r0", "r1"),
                reconfigure_handles=handles,
            )
            assert views[rank] == both._replace(
                recover_src_manager_address=f"http://{managers[1]}",
                recover_src_replica_rank=1,
                heal=True,
            )
            assert views[2 + rank] == both._replace(
                recover_dst_replica_ranks=(0,), max_replica_rank=0, replica_rank=1
            )
        metadata = await ahead[0].call(MANAGER_CHECKPOINT_METADATA, CheckpointAsked(1), DEADLINE_S)
        assert metadata == CheckpointMetadata("checkpoint of 1")
        assert await _vote(ahead, Vote(True, 0, 5), Vote(True, 1, 5)) == [Verdict(True)] * 2
        assert await _vote(behind, Vote(True, 0, 5), Vote(False, 1, 5)) == [Verdict(False)] * 2
        # A manager does not look at the step, and counts a rank once.
        assert await _vote(ahead, Vote(True, 0, 7), Vote(True, 1, 9)) == [Verdict(True)] * 2
        with pytest.raises(DeadlineExceeded):
            await _vote(behind, Vote(True, 0, 6), Vote(True, 0, 6), deadline_s=0.3)


def _ask_manager(client: GrpcClient, rank: int, step: int) -> Awaitable[RankQuorumResult]:
    asked = RankQuorum(
        rank, step, f"checkpoint of {rank}", init_sync=True, reconfigure_handle=f"h{rank}@{step}"
    )
    return client.call(MANAGER_QUORUM, asked, DEADLINE_S)


async def _vote(
    ranks: list[GrpcClient], *votes: Vote, deadline_s: float = DEADLINE_S
) -> list[Verdict]:
    calls = (
        client.call(MANAGER_SHOULD_COMMIT, vote, deadline_s)
        for client, vote in zip(ranks, votes, strict=True)
    )
    return await asyncio.gather(*calls)
