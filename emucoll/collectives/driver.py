"""The driver that runs any schedule: it sends blocks from the table of records and verifies every
byte that it receives.

It runs in a rank's Task and steps the schedule's loops through `drive`. A wrong block is counted at
every rank that receives it, and is passed on as it was received. This module must not know which
network it runs on, nor of processes.
"""

import asyncio
from collections.abc import Awaitable, Coroutine
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import numpy as np

from emucoll.block_mismatch import BlockMismatch
from emucoll.collectives.rings import HEADER_BYTES
from emucoll.collectives.schedule import (
    NEXT,
    PREV,
    Line,
    Part,
    Schedule,
    Transfer,
    both_ways,
    keeps_connections,
    stream_lengths,
)
from emucoll.collectives.table import RecordTable, Rows, WrongBlocks
from emucoll.errors import ConnectionClosed
from emucoll.net.base import READY, Buffer, Channel, drive, drive_all
from emucoll.rank import Rank
from emucoll.trace import Metered

CHUNK_BYTES = 256 * 1024
"""The most bytes that a rank reads at once from a stream of blocks. With 64 KiB, the kernel's TCP
memory grows up to its pressure threshold, windows shrink and reads fall to 7 KB.
"""
PEER_CHUNK_BYTES = 64 * 1024
"""The most bytes of a message to a peer that a rank holds in memory at once. It is small because
all ranks send their messages at the same time.
"""


class Peers(Protocol):
    """Connections of a rank to others than its two neighbours in the ring."""

    async def connect(self, line: Line, tag: int) -> Channel:
        """Open a connection to rank + line."""

    async def accept(self, line: Line, tag: int) -> Channel:
        """Return the connection that rank + line opened with this tag."""


@dataclass(slots=True, eq=False)
class Collective:
    """One AllGather of one communicator, shared by the ranks of one process."""

    schedule: Schedule
    n: int
    """The number of ranks."""
    rounds: int
    """How many of the schedule's rounds to run: all of them, unless limited."""
    table: RecordTable
    """The expected content of every block."""
    wrong: WrongBlocks = field(default_factory=WrongBlocks)
    """The blocks that ranks of this process received with wrong content."""
    compiled_ranks: int = 0
    """The number of ranks of this process that an engine has run from the start to the end."""


class Place(NamedTuple):
    """The progress of one lane of a rank, in transfers (lockstep) or bytes (cut-through)."""

    sent: int = 0
    received: int = 0


_START = Place()


class Engine(Protocol):
    """A faster driver for the usual case."""

    def allocate_stream_table(self, size: int) -> Rows:
        """Return `size` bytes for the table of a pipelined ring, from which it sends fastest."""

    def take(
        self, rank: Rank, lines: dict[Line, Channel], collective: Collective
    ) -> Awaitable[None] | None:
        """Start a rank's part, or return None if that is not possible. The result must be awaited
        at once. Where the engine gives up, it goes on with `run_from`.
        """


def run(
    rank: Rank,
    lines: dict[Line, Channel],
    collective: Collective,
    peers: Peers | None = None,
    engine: Engine | None = None,
) -> Awaitable[object]:
    """Start `rank`'s part of the collective and return an awaitable for its end, which must be
    awaited at once.

    `lines` are the two connections of the ring; `peers` opens others and is needed if the schedule
    has peers. `engine` does as much of the work as it can.
    Raises ConnectionClosed when a neighbour is lost.

    This is not a coroutine function, because a hundred thousand ranks wait here at once and each
    would hold one more frame.
    """
    schedule = collective.schedule
    if collective.rounds == 0:
        return _no_rounds()
    if schedule.peers(collective.n):
        assert peers is not None, "this schedule needs more lines than the ring's"
        return _run_over_peers(rank, peers, collective)
    # A slow rank is slowed down by `Metered`, which wraps only Python's coroutines.
    if engine is not None and rank.slow == 1 and (taken := engine.take(rank, lines, collective)):
        return taken
    # The simulated network charges extra CPU time on connections that are used both ways.
    shared = both_ways(schedule, collective.n, collective.rounds)
    for line in lines.values():
        line.both_ways = shared
    return run_from(rank, lines, collective, [_START] * schedule.lanes)


def run_from(
    rank: Rank, lines: dict[Line, Channel], collective: Collective, places: list[Place]
) -> Awaitable[object]:
    """Run a ring's lanes from these places on."""
    run_lane = _run_cut_through if collective.schedule.flow == "cut-through" else _run_lockstep
    return _drive(
        rank,
        *(run_lane(rank.rank, lines, collective, lane, place) for lane, place in enumerate(places)),
    )


async def _no_rounds() -> None:
    """Return at once: no round is to be run."""


def _drive(rank: Rank, *loops: Coroutine[Any, Any, None]) -> Awaitable[object]:
    """Return an awaitable that runs the loops side by side and counts their CPU time for the rank's
    present phase.
    """
    if rank.slow > 1:
        loops = tuple(Metered(loop, rank) for loop in loops)
    resume = rank.trace.resumption(rank.phase)
    return drive(loops[0], resume) if len(loops) == 1 else drive_all(loops, resume)


async def _run_lockstep(
    rank: int, lines: dict[Line, Channel], collective: Collective, lane: int, place: Place
) -> None:
    """Run one lane of a lockstep schedule: in each exchange send first, then wait for everything
    that is to be received. The transfers before `place` are passed over.
    """
    n, schedule, table = collective.n, collective.schedule, collective.table
    size = table.record_bytes
    header = size.to_bytes(HEADER_BYTES, "little")
    kept: dict[int, bytes] = {}
    """Blocks that were received wrong, by rank, to be sent on as they were received."""
    fresh: dict[int, bytes] = {}
    """Blocks received in the previous exchange, by rank: a ring sends these next, so the table need
    not be read.
    """
    several_lanes = schedule.lanes > 1
    sent_before, received_before = place
    for step in range(collective.rounds):
        for exchange in schedule.exchanges(n, step):
            if several_lanes:
                exchange = tuple(each for each in exchange if each.lane == lane)
            # `send` only queues, and is not awaited here: if all ranks waited for their data to
            # leave before they received, full buffers could block the whole ring.
            for transfer in exchange:
                if sent_before:
                    sent_before -= 1
                elif transfer.part is Part.HEADER:
                    lines[transfer.to].send(header)
                elif size:
                    block = transfer.sent_block(rank, n)
                    data = fresh.get(block) or kept.get(block) or table.record(block)
                    lines[transfer.to].send(data)
            # An exchange of sizes must not discard the blocks that the next exchange sends.
            if exchange and exchange[0].part is Part.DATA:
                fresh = {}
            for transfer in exchange:
                block = transfer.received_block(rank, n)
                if received_before:
                    received_before -= 1
                elif transfer.part is Part.HEADER:
                    arrived = await lines[transfer.source].recv(HEADER_BYTES)
                    if arrived != header:
                        announced = int.from_bytes(arrived, "little", signed=True)
                        what = f"the size was announced as {announced} instead of {size}"
                        peer = (rank + transfer.source) % n
                        collective.wrong.add(BlockMismatch(rank, block, what, peer, step))
                elif size:
                    arrived = fresh[block] = await lines[transfer.source].recv(size)
                    # The record of an external rank is not known in advance, so it is learned.
                    if not table.holds(block, arrived) and not table.learn(block, arrived):
                        kept[block] = arrived
                        what = _first_difference(arrived, table.record(block))
                        peer = (rank + transfer.source) % n
                        collective.wrong.add(BlockMismatch(rank, block, what, peer, step))
            for transfer in exchange:
                written = lines[transfer.to].flush()
                if written is not READY and not sent_before:
                    await written


def _first_difference(arrived: bytes, expected: bytes) -> str:
    """Return a message that names the first byte in which two blocks of equal length differ."""
    at = (np.frombuffer(arrived, np.uint8) != np.frombuffer(expected, np.uint8)).argmax()
    return f"data differs from byte {at} on"


async def _run_cut_through(
    rank: int, lines: dict[Line, Channel], collective: Collective, lane: int, place: Place
) -> None:
    """Run one direction of a pipelined ring: receive a stream of blocks from one neighbour, and
    forward it to the other as it arrives, from `place` on. Lane 1 goes backward.
    """
    n, size = collective.n, collective.table.record_bytes
    lengths = stream_lengths(collective.schedule, n, collective.rounds)
    if not size or lane >= len(lengths):
        return
    if lane == 0:
        line, table, own_block = NEXT, collective.table, rank
    else:
        line, table, own_block = PREV, collective.table.mirrored(), n - 1 - rank
    to, source, peer = lines[line], lines[-line], (rank - line) % n
    total, (sent, got) = lengths[lane] * size, place
    while sent < (has := min(total, size + got)):  # at first, the rank's own block
        piece = table.piece(table.stream(own_block) + sent, has - sent)
        to.send(piece, messages=(sent + len(piece)) // size - sent // size)
        sent += len(piece)
    # The rank's own block went first, so the last block that it receives is not forwarded.
    forward = total - size
    at = table.stream(own_block - 1)
    last_wrong = -1
    while got < total:
        data = await recv_piece(source, peer, got, total)
        if collective.table.unknown and (missing := -(got + len(data)) % size):
            data = bytes(data) + await source.recv(missing)  # a record is learned only as a whole
        count = len(data)
        if not table.matches(at + got, data):
            for differing in table.differences(at + got, data):
                step = (own_block - 1 - differing) % n
                block = (peer - line * step) % n
                if block in collective.table.unknown:
                    # The engine may have received its first bytes, which then equal the table's.
                    patch = {got: bytearray(data)}
                    record = with_patches(table.record(differing), step * size, patch)
                    collective.table.learn(block, record)
                elif block != last_wrong:  # a block can span several reads, but is reported once
                    collective.wrong.add(BlockMismatch(rank, block, "data differs", peer, step))
                    last_wrong = block
        if got < forward:
            # Count completed blocks, so that the messages do not depend on how reads cut the
            # stream.
            blocks = min(got + count, forward) // size - got // size
            await to.send(
                data if got + count <= forward else data[: forward - got], messages=blocks
            )
        got += count
    await to.flush()


async def recv_piece(source: Channel, peer: int, got: int, total: int) -> Buffer:
    """Receive the next bytes of a stream of `total` bytes, of which `got` have been received.
    Raises ConnectionClosed if `peer` ends the stream early.
    """
    data = await source.recv_some(min(CHUNK_BYTES, total - got))
    if not len(data):
        raise ConnectionClosed(f"rank {peer} closed its connection after {got} of {total} bytes")
    return data


async def _run_over_peers(rank: Rank, peers: Peers, collective: Collective) -> None:
    """Run a schedule whose ranks exchange one message of many blocks per round, each over a new
    connection unless the schedule keeps them.

    Each rank sends and receives at the same time. If all ranks sent first, full buffers could block
    them all.
    """
    if not collective.table.record_bytes:
        return
    corrupted: dict[int, bytearray] = {}
    keeps, n = keeps_connections(collective.schedule), collective.n
    # The kept connections, by the peer's offset: two lines may lead to the same peer.
    outgoing: dict[int, Channel] = {}
    incoming: dict[int, Channel] = {}

    def keep_or_close(kept: dict[int, Channel], line: Line, channel: Channel) -> None:
        if keeps:
            kept[line % n] = channel
        else:
            channel.close()

    async def send(transfer: Transfer, step: int, wrong_before: dict[int, bytearray]) -> None:
        to = outgoing.get(transfer.to % n) or await peers.connect(transfer.to, step)
        to.bound = 0  # send a chunk only once the network has taken the previous one
        await _drive(rank, _send_blocks(rank.rank, to, transfer, collective, wrong_before))
        keep_or_close(outgoing, transfer.to, to)

    async def receive(transfer: Transfer, step: int) -> None:
        source = incoming.get(transfer.source % n) or await peers.accept(transfer.source, step)
        blocks = _receive_blocks(rank.rank, source, transfer, step, collective, corrupted)
        await _drive(rank, blocks)
        keep_or_close(incoming, transfer.source, source)

    for step in range(collective.rounds):
        for exchange in collective.schedule.exchanges(collective.n, step):
            for transfer in exchange:
                await _run_concurrently(
                    send(transfer, step, corrupted.copy()), receive(transfer, step)
                )
    for channel in (*outgoing.values(), *incoming.values()):
        channel.close()


async def _run_concurrently(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run the coroutines in a Task each. The first error ends the others and is raised as it is."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def _send_blocks(
    rank: int,
    to: Channel,
    transfer: Transfer,
    collective: Collective,
    corrupted: dict[int, bytearray],
) -> None:
    """Send one message, beginning with the highest block, since that is the order of the table.
    Blocks that were received wrong are sent on as they were received.
    """
    table = collective.table
    size, last = table.record_bytes, transfer.sent_block(rank, collective.n) + transfer.blocks - 1
    at, total = table.stream(last % collective.n), transfer.blocks * size
    wrong_at = {(last - block) % collective.n * size: data for block, data in corrupted.items()}
    sent = 0
    while sent < total:
        chunk = table.piece(at + sent, min(PEER_CHUNK_BYTES, total - sent))
        if wrong_at:
            chunk = with_patches(chunk, sent, wrong_at)
        await to.send(chunk, messages=not sent)
        sent += len(chunk)
    await to.flush()


def with_patches(chunk: bytes, at: int, patches: dict[int, bytearray]) -> bytes:
    """Return `chunk`, which begins at byte `at` of its message, with the patches that overlap it
    put in place. `patches` has the new content by its position in the message.
    """
    result = bytearray(chunk)
    for start, data in patches.items():
        low, high = max(start, at), min(start + len(data), at + len(chunk))
        if low < high:
            result[low - at : high - at] = data[low - start : high - start]
    return bytes(result)


async def _receive_blocks(
    rank: int,
    source: Channel,
    transfer: Transfer,
    step: int,
    collective: Collective,
    corrupted: dict[int, bytearray],
) -> None:
    """Receive and verify one message of `_send_blocks`. A wrong block is reconstructed in
    `corrupted` from the table and the pieces that differ.
    """
    n, table = collective.n, collective.table
    size, last = table.record_bytes, transfer.received_block(rank, n) + transfer.blocks - 1
    at, total = table.stream(last % n), transfer.blocks * size
    peer = (rank + transfer.source) % n
    got = 0
    while got < total:
        data = await recv_piece(source, peer, got, total)
        count = len(data)
        if not table.matches(at + got, data):
            for block in table.differences(at + got, data):
                if block not in corrupted:
                    collective.wrong.add(BlockMismatch(rank, block, "data differs", peer, step))
                    corrupted[block] = bytearray(table.record(block))
                start = (last - block) % n * size
                low, high = max(start, got), min(start + size, got + count)
                corrupted[block][low - start : high - start] = data[low - got : high - got]
        got += count
