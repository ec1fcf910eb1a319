"""The ranks of a process share a window of bytes, over real sockets."""

import asyncio
import random

import pytest

from emucoll.collectives import Comm, CoroutineAllGather
from emucoll.collectives.driver import CHUNK_BYTES
from emucoll.collectives.script import peers_in
from emucoll.collectives.send_window import WINDOW_BYTES, SendWindow, WindowedComm
from emucoll.collectives.table import RecordTable, WrongBlocks
from emucoll.errors import ConnectionClosed
from emucoll.net.base import Buffer, Channel
from emucoll.net.clock import TcpClock
from emucoll.net.tcp import TcpNetwork
from emucoll.rank import Rank
from emucoll.trace import Trace


async def star(comm: Comm) -> None:
    others = range(1, comm.nranks)
    if comm.rank:
        await comm.sendrecv(0, comm.rank)
        return
    for peer in reversed(others):  # those that send first are received last
        await comm.recv(peer)
    for peer in others:
        await comm.send(peer, comm.have - peer)


class CountingTable(RecordTable):
    verified_bytes = 0

    def matches(self, at: int, data: Buffer) -> bool:
        self.verified_bytes += len(data)
        return super().matches(at, data)


async def gather(n: int, record_bytes: int, lost: int | None = None) -> tuple[int, int]:
    """Return the verified bytes, and the most that were sent but not verified after any turn."""
    network, trace, window = TcpNetwork("127.0.0.1"), Trace(n), SendWindow()
    allgather, wrong = CoroutineAllGather.of(star), WrongBlocks()
    table = CountingTable.derived(n, record_bytes, 1, 0, range(n), (n, n))
    assert isinstance(table, CountingTable)
    scripts, listener = allgather.script(n).pack(range(n)), network.listen()
    channels: list[dict[int, Channel]] = [{} for _ in range(n)]
    for peer in peers_in(scripts[0]):
        channels[peer][0] = await network.connect(listener.address, 10.0)
        channels[0][peer] = await listener.accept()

    async def run(number: int) -> None:
        rank = Rank(number, number, network, TcpClock(), trace, random.Random(0))
        if number == lost:
            channels[number][0].close()
            return
        own = scripts[number], channels[number]
        await WindowedComm(rank, allgather, *own, table, wrong, window).run()

    ranks, most = asyncio.gather(*map(run, range(n))), 0
    try:
        while not ranks.done():
            await asyncio.sleep(0)
            most = max(most, network.counters.bytes_sent - table.verified_bytes)
        await ranks
    finally:
        network.close()
    assert not wrong.count
    return table.verified_bytes, most


@pytest.mark.parametrize("n", [32, 128])
def test_the_bytes_in_flight_do_not_grow_with_the_ranks_that_wait(n: int) -> None:
    verified_bytes, most = asyncio.run(gather(n, 16_384))
    assert verified_bytes == n * (n - 1) * 16_384
    assert 0 < most <= 4 * (WINDOW_BYTES + CHUNK_BYTES) < verified_bytes / 3


def test_messages_that_nobody_waits_for_yet_do_not_block_the_window() -> None:
    """Each is larger than the kernel's buffers, and together they are larger than the window."""
    n, record_bytes = 7, 12 << 20
    assert asyncio.run(gather(n, record_bytes))[0] == n * (n - 1) * record_bytes


def test_a_lost_peer_is_an_error_of_the_receive_that_needs_it() -> None:
    with pytest.raises(ConnectionClosed, match="rank 2 closed its connection"):
        asyncio.run(gather(4, 100, lost=2))
