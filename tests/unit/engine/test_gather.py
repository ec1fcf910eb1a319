"""The compiled engine does what the Python driver does, over real sockets in one process."""

import asyncio
import os
import random
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from emucoll.collectives import ALLGATHERS, driver
from emucoll.collectives.driver import Collective, run
from emucoll.collectives.schedule import NEXT, PREV, Line
from emucoll.collectives.table import RecordTable
from emucoll.engine.gather import Engine
from emucoll.engine.program import translate
from emucoll.engine.table_file import TableFile
from emucoll.errors import ConnectionClosed
from emucoll.harness.runtime.ranks.fault_injection import _CorruptingChannel, _SentCount
from emucoll.harness.runtime.ranks.frames import waiting_frames
from emucoll.net.base import Channel
from emucoll.net.clock import TcpClock
from emucoll.net.tcp import TcpNetwork
from emucoll.net.waits import DirectTask
from emucoll.rank import Rank
from emucoll.trace import Trace
from tests.unit.engine.loops import compiled_loop

PIPELINED = ["ring-pipelined", "ring-bidir-pipelined"]
RINGS = ["ring", "ring-bidir", "ring-bidir-headerless", *PIPELINED]
MODES = ["message-a-visit", "in-ring-order"]


@dataclass
class Ring:
    network: TcpNetwork
    trace: Trace
    lines: list[dict[Line, Channel]]
    engine: Engine | None

    def start(self, number: int, *collectives: Collective) -> Awaitable[None]:
        rank = Rank(number, number, self.network, TcpClock(), self.trace, random.Random(1))

        async def gather() -> None:
            for index, collective in enumerate(collectives):
                with rank.span(f"gather{index}"):
                    await run(rank, self.lines[number], collective, engine=self.engine)

        return DirectTask(gather()) if number % 2 else asyncio.create_task(gather())

    def start_all(self, *collectives: Collective) -> Awaitable[object]:
        return asyncio.gather(*(self.start(r, *collectives) for r in range(len(self.lines))))

    async def until(self, counter: str, count: int) -> None:
        while getattr(self.network.counters, counter) < count:
            await asyncio.sleep(0)


@asynccontextmanager
async def ring_of(n: int, mode: str = MODES[0]) -> AsyncIterator[Ring]:
    compiled = compiled_loop("worker")
    trace = Trace(n)
    network = TcpNetwork("127.0.0.1", trace.to_loop)
    try:
        async with asyncio.timeout(60):
            listener, lines = network.listen(), [{} for _ in range(n)]
            for rank in range(n):
                lines[rank][NEXT] = await network.connect(listener.address, 10)
                lines[(rank + 1) % n][PREV] = await listener.accept()
                lines[rank][NEXT].bound = lines[(rank + 1) % n][PREV].bound = 1 << 23
            engine = Engine(compiled, network, trace, mode == "in-ring-order")
            yield Ring(network, trace, lines, None if mode == "python" else engine)
    finally:
        network.close()


def collective_of(name: str, n: int, size: int, steps: int = 1000) -> Collective:
    schedule, table = ALLGATHERS[name], RecordTable.derived(n, size, 1, 0, range(n), (n, n))
    return Collective(schedule, n, min(steps, schedule.rounds(n)), table)


@pytest.mark.ci
@settings(max_examples=60)
@given(
    st.integers(2, 9),
    st.lists(
        st.tuples(
            st.sampled_from(RINGS), st.sampled_from([0, 1, 2, 28, 262_144]), st.integers(1, 9)
        ),
        min_size=1,
        max_size=4,
    ),
    st.sampled_from(MODES),
)
def test_allgathers_in_a_row_send_what_their_schedules_say(
    n: int, gathers: list[tuple[str, int, int]], mode: str
) -> None:
    collectives = [collective_of(name, n, size, steps) for name, size, steps in gathers]
    traffic = [c.schedule.traffic(n, c.rounds, c.table.record_bytes) for c in collectives]

    async def main() -> None:
        async with ring_of(n, mode) as ring:
            await ring.start_all(*collectives)
            assert ring.network.counters.messages == n * sum(each.messages for each in traffic)
            assert ring.network.counters.bytes_sent == n * sum(each.sent_bytes for each in traffic)

    asyncio.run(main())
    assert {(each.compiled_ranks, each.wrong.count) for each in collectives} == {(n, 0)}


async def with_flip(name: str, n: int, size: int, line: Line, at: int, mode: str) -> object:
    """Return what is found if rank 1 flips the byte `at` of those that it sends on a line."""
    async with ring_of(n, mode) as ring:
        ring.lines[1][line] = _CorruptingChannel(ring.lines[1][line], {at}, _SentCount())
        flipped, after = collective_of(name, n, size), collective_of("ring", n, 3)
        await ring.start_all(flipped, after)
        assert flipped.wrong.count and not after.wrong.count
        assert after.compiled_ranks == (0 if mode == "python" else n - 1)
        counters = ring.network.counters
        return sorted(map(repr, flipped.wrong.named)), counters.messages, counters.bytes_sent


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("name", RINGS)
def test_every_byte_is_compared_and_named_as_in_python(name: str) -> None:
    n, size, schedule = 5, 3, ALLGATHERS[name]
    lines = (NEXT, PREV) if "bidir" in name else (NEXT,)
    for line in lines:
        for at in range(schedule.traffic(n, schedule.rounds(n), size).sent_bytes // len(lines)):
            expected, *found = (
                asyncio.run(with_flip(name, n, size, line, at, mode)) for mode in ("python", *MODES)
            )
            assert found == [expected] * 2


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("name", RINGS)
def test_python_goes_on_within_records_that_exceed_the_sockets(name: str) -> None:
    expected, found = (
        asyncio.run(with_flip(name, 3, 6 << 20, NEXT, 300_000, mode))
        for mode in ("python", MODES[0])
    )
    assert found == expected


@pytest.mark.parametrize("name", RINGS)
@pytest.mark.parametrize(
    ("who", "line", "how"), [(0, NEXT, "close"), (0, NEXT, "abort"), (1, PREV, "close")]
)
def test_a_connection_that_ends_within_a_message(name: str, who: int, line: Line, how: str) -> None:
    async def error(mode: str) -> str:
        async with ring_of(3, mode) as ring:
            collective = collective_of(name, 3, 28)
            is_sized = collective.schedule.frames == "sized"
            waiting = ring.start(1, collective)
            ring.lines[0][NEXT].send(b"\x1c\0" if is_sized else collective.table.record(0)[:2])
            await ring.until("reads", 1)
            getattr(ring.lines[who][line], how)()
            with pytest.raises(ConnectionClosed) as raised:
                await waiting
            return str(raised.value)

    assert asyncio.run(error(MODES[0])) == asyncio.run(error("python"))


def test_other_sockets_are_served_and_a_cancelled_rank_keeps_its_own() -> None:
    async def main() -> None:
        async with ring_of(4) as ring:
            waiting = ring.start(1, collective_of("ring", 4, 28))
            await ring.until("writes", 1)
            ring.lines[3][PREV].send(b"beside")
            assert await ring.lines[2][NEXT].recv(6) == b"beside"
            waiting.cancel()
            await asyncio.wait([waiting])
            ring.lines[0][NEXT].send(b"after")
            assert await ring.lines[1][PREV].recv(5) == b"after"

    asyncio.run(main())


@pytest.mark.parametrize("number", [1, 2], ids=["direct task", "task of asyncio"])
def test_a_rank_that_python_took_over_shows_its_stack_and_can_be_cancelled(number: int) -> None:
    async def main() -> None:
        async with ring_of(4) as ring:
            collective = collective_of("ring-pipelined", 4, 28)
            waiting = ring.start(number, collective)
            ring.lines[number - 1][NEXT].send(b"no record begins with this")
            while all(f.f_code.co_filename != driver.__file__ for f in waiting_frames(waiting)):
                await asyncio.sleep(0)  # `ring_of` fails the test if that frame never shows
            waiting.cancel()
            await asyncio.wait([waiting])
            assert waiting.cancelled()
            assert ring.lines[number][PREV].is_idle()

    asyncio.run(main())


def test_cpu_goes_to_the_phase_that_has_used_it() -> None:
    async def main() -> dict[str, float]:
        async with ring_of(100) as ring:
            await ring.start_all(collective_of("ring", 100, 28), collective_of("ring", 100, 28, 2))
            return dict(zip(ring.trace.names, ring.trace.cpu, strict=True))

    cpu_s = asyncio.run(main())
    assert cpu_s["gather0"] > 3 * cpu_s["gather1"] > 0


async def in_processes_of_one(
    n: int, pieces: int | None, flip_at: int | None, size: int = 28, name: str = "ring-pipelined"
) -> tuple[int, object]:
    """Run a pipelined ring with a network and an engine for each rank. Return its writes, and what
    must not depend on them. Rank 1 flips the byte `flip_at`.
    """
    networks = [TcpNetwork("127.0.0.1") for _ in range(n)]
    collective = collective_of(name, n, size)
    try:
        listeners = [network.listen() for network in networks]
        to_next = [await networks[r].connect(listeners[(r + 1) % n].address, 10) for r in range(n)]
        if flip_at is not None:
            to_next[1] = _CorruptingChannel(to_next[1], {flip_at}, _SentCount())

        async def gather(number: int) -> None:
            network, trace = networks[number], Trace(1)
            lines = {NEXT: to_next[number], PREV: await listeners[number].accept()}
            engine = Engine(compiled_loop("worker"), network, trace, False, pieces)
            rank = Rank(number, 0, network, TcpClock(), trace, random.Random(1))
            await run(rank, lines, collective, engine=engine)

        runs = [gather(number) for number in reversed(range(n))]  # so that nothing merges by chance
        await asyncio.wait_for(asyncio.gather(*runs), 60)
    finally:
        for network in networks:
            network.close()
    sent = [(each.counters.messages, each.counters.bytes_sent) for each in networks]
    found = sorted(map(repr, collective.wrong.named))
    return sum(each.counters.writes for each in networks), (sent, found)


@pytest.mark.parametrize("flip_at", [None, 0, 100])
def test_merged_pieces_change_nothing_but_the_writes(flip_at: int | None) -> None:
    (many, expected), (few, found) = (
        asyncio.run(in_processes_of_one(16, pieces, flip_at)) for pieces in (None, 2)
    )
    assert found == expected
    assert few < many / 2


@pytest.mark.parametrize(("n", "pieces"), [(7, 2), (10, 3), (9, 1)])
def test_a_piece_is_forwarded_only_when_it_is_whole(n: int, pieces: int) -> None:
    """The pieces exceed a new connection's window, so that they arrive in parts."""
    size = 70_000
    writes, (sent, wrong) = asyncio.run(in_processes_of_one(n, pieces, None, size))
    assert sent == [(n - 1, (n - 1) * size)] * n
    assert not wrong
    assert writes <= n * (pieces + 1)


@pytest.mark.parametrize(("n", "pieces"), [(7, 2), (16, 4), (9, 1)])
def test_pieces_are_merged_in_both_directions(n: int, pieces: int) -> None:
    size, blocks = 70_000, n // 2 * 2
    run_ring = in_processes_of_one(n, pieces, None, size, "ring-bidir-pipelined")
    writes, (sent, wrong) = asyncio.run(run_ring)
    assert sent == [(blocks, blocks * size)] * n
    assert not wrong
    assert writes <= n * (pieces + 2)


@pytest.mark.parametrize("mode", ["python", MODES[0]])
@pytest.mark.parametrize("name", ["ring-bidir-headerless", "ring-bidir-pipelined"])
@pytest.mark.parametrize("is_consistent", [True, False])
def test_the_record_of_an_external_rank_is_learned_once(
    name: str, mode: str, is_consistent: bool
) -> None:
    """Rank 0 runs the two loops of NCCLX, byte by byte. Its record begins as the table's does."""
    n = 8
    collective = collective_of(name, n, 6)
    collective.table.unknown.add(0)
    records = [collective.table.record(rank) for rank in range(n)]
    own = records[0][:2] + b"mine"

    async def one_direction(lines: dict[Line, Channel], to: Line, block: bytes) -> None:
        for step in range(n // 2):
            for byte in block:
                await lines[to].send(bytes([byte]))
                await asyncio.sleep(0)
            block = await lines[-to].recv(len(block))
            assert block == records[-to * (step + 1)]

    async def main() -> None:
        async with ring_of(n, mode) as ring:
            await asyncio.gather(
                *(ring.start(rank, collective) for rank in range(1, n)),
                one_direction(ring.lines[0], NEXT, own),
                one_direction(ring.lines[0], PREV, own if is_consistent else own[:-1] + b"?"),
            )

    asyncio.run(main())
    if is_consistent:
        assert (collective.table.learned, collective.wrong.count) == ({0: own}, 0)
        assert mode == "python" or collective.compiled_ranks >= n - 3  # all but its neighbours
    else:
        assert [wrong.block for wrong in collective.wrong.named] == [0] * (n // 2)


async def from_a_file(name: str, mode: str, flip_at: int | None) -> tuple[int, int, list[str]]:
    """Run a pipelined ring whose records exceed the sockets' buffers, with accepted connections as
    those to the next rank. Return its compiled ranks, its bytes and the wrong blocks.
    """
    n, size = 3, 6 << 20
    async with ring_of(n, mode) as ring:
        ring.lines[:] = [{NEXT: old[PREV], PREV: old[NEXT]} for old in reversed(ring.lines)]
        for lines in ring.lines:
            lines[NEXT].bound = 2 * size
        if flip_at is not None:
            ring.lines[1][NEXT] = _CorruptingChannel(ring.lines[1][NEXT], {flip_at}, _SentCount())
        allocate = bytearray if ring.engine is None else ring.engine.allocate_stream_table
        table = RecordTable.derived(n, size, 1, 0, range(n), (n, n), allocate)
        assert isinstance(table.memory, TableFile) == (mode != "python")
        collective = Collective(ALLGATHERS[name], n, ALLGATHERS[name].rounds(n), table)
        await ring.start_all(collective)
        wrong = sorted(map(repr, collective.wrong.named))
        return collective.compiled_ranks, ring.network.counters.bytes_sent, wrong


@pytest.mark.ci
@pytest.mark.parametrize("name", PIPELINED)
def test_a_table_in_a_file_is_sent_and_compared_as_any_other(name: str) -> None:
    assert asyncio.run(from_a_file(name, MODES[0], None)) == (3, 6 * (6 << 20), [])
    (_, *expected), (_, *found) = (
        asyncio.run(from_a_file(name, mode, 300_000)) for mode in ("python", MODES[0])
    )
    assert found == expected
    assert found[1]


def test_a_table_file_is_closed_with_its_table() -> None:
    file = TableFile.create(3 << 20)
    descriptor = file.descriptor
    file[-3:] = b"end"
    assert os.pread(descriptor, 3, (3 << 20) - 3) == b"end"
    del file
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)


def test_schedules_that_are_left_to_python() -> None:
    class TwoLanesOneWay:
        lanes = 2

        def exchanges(self, n: int, step: int) -> tuple:
            [[transfer]] = ALLGATHERS["ring-pipelined"].exchanges(n, step)
            return ((replace(transfer, lane=step % 2),),)

    assert translate(TwoLanesOneWay(), 4, 1) == [[(0, False, 0, 3, 0)], []]
    assert translate(TwoLanesOneWay(), 4, 2) is None
    assert translate(ALLGATHERS["bruck"], 8, 3) is None
