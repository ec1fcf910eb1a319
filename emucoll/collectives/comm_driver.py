"""Runs an AllGather that is written as a coroutine over connections, and verifies every byte.

A message is the bare records of its blocks, in the table's order. The receiver knows from its
message list which blocks these are. A send only queues its set of blocks: the bytes are read from
the table, one chunk at a time, as the connection takes them. So no send waits for its receiver, and
a rank holds at most one chunk for each peer. This module must not know which network it runs on.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Mapping

from emucoll.block_mismatch import BlockMismatch
from emucoll.collectives.blocks import Blocks
from emucoll.collectives.comm import NO_BLOCKS, Comm, CommMisuse
from emucoll.collectives.coroutine import CoroutineAllGather
from emucoll.collectives.driver import PEER_CHUNK_BYTES, recv_piece, with_patches
from emucoll.collectives.script import Operation, unpack_operations
from emucoll.collectives.table import RecordTable, WrongBlocks
from emucoll.net.base import READY, Buffer, Channel, begin_drive
from emucoll.rank import Rank


class NetworkComm(Comm):
    """A rank whose messages travel as bytes."""

    chunk_bytes = PEER_CHUNK_BYTES

    def __init__(
        self,
        rank: Rank,
        allgather: CoroutineAllGather,
        operations: bytes,
        channels: Mapping[int, Channel],
        table: RecordTable,
        wrong: WrongBlocks,
    ) -> None:
        """`operations` are the rank's part of the message list, and `channels` lead to all peers in
        it. `table` has the records of all ranks. Blocks that differ from it are added to `wrong`.
        """
        super().__init__(rank.rank, table.n, allgather.ranks_per_host)
        self._rank, self._function, self._modules = rank, allgather.start, rank.modules
        self._script = unpack_operations(operations)
        self._postponed: dict[tuple[bool, int], deque[Operation]] = {}
        """The operations that the function has passed over, by their direction and their peer."""
        self._channels, self._table, self._wrong = channels, table, wrong
        self._corrupted: dict[int, bytearray] = {}
        """Wrong blocks by their position in the table. They are sent on as they were received."""
        self._unsent: dict[int, deque[Blocks]] = {}
        """The messages that the network has not taken yet, by peer."""
        self._send_error: BaseException | None = None
        self._sends_ended: asyncio.Future[None] | None = None

    async def run(self) -> None:
        """Run the rank's function, and wait until the network has taken all that it has sent."""
        await self._function(self)
        self._check_awaited()
        if (skipped := self._next_due()) is not None:
            raise self._deviation("returns", skipped)
        if self._unsent and self._send_error is None:
            self._rank.peer = next(iter(self._unsent))
            self._sends_ended = asyncio.get_running_loop().create_future()
            await self._sends_ended
        if self._send_error is not None:
            raise self._send_error

    async def _exchange(self, peer: int | None, blocks: Blocks, source: int | None) -> Blocks:
        self._unawaited = None
        if peer is not None:
            operation = Operation(True, peer, blocks)
            # Messages have no header, so the receiver would misread a send that deviates from the
            # message list.
            if (expected := self._take(True, peer)) != operation:
                raise self._deviation(str(operation), expected or self._next_due())
            self._queue(peer, blocks)
        if self._send_error is not None:
            raise self._send_error
        if source is None:
            return NO_BLOCKS
        expected = self._take(False, source)
        if expected is None:
            raise self._deviation(f"receives from rank {source}", self._next_due())
        self._rank.peer = source
        await self._receive(expected)
        self._have |= expected.blocks
        return expected.blocks

    def _take(self, is_send: bool, peer: int) -> Operation | None:
        """Return the next send to a peer, or receive from it. The peers may come in another order
        than in the dry run, whose process had another hash seed for its sets.
        """
        if postponed := self._postponed.get((is_send, peer)):
            return postponed.popleft()
        for operation in self._script:
            if operation.peer == peer and operation.is_send == is_send:
                return operation
            key = operation.is_send, operation.peer
            self._postponed.setdefault(key, deque()).append(operation)
        return None

    def _next_due(self) -> Operation | None:
        """Return an operation that the function has not made, if there is one."""
        postponed = (queue[0] for queue in self._postponed.values() if queue)
        return next(postponed, None) or next(self._script, None)

    def _deviation(self, action: str, expected: Operation | None) -> CommMisuse:
        self._rank.peer = None  # the peer of the last receive is not to blame
        return CommMisuse(
            f"{action}, but in the dry run it {expected or 'returns'}. An AllGather must do the "
            "same each time that it runs, and in each process, although hash() of a string differs",
            self._line,
        )

    def _segments(self, blocks: Blocks) -> list[range]:
        """Return the positions in the table of a message's bytes, in reverse order of sending."""
        # The table is sorted by descending rank, so a range begins at its highest block.
        table, bounds, segments = self._table, blocks.with_step(1).bounds, []
        for index in range(0, len(bounds), 2):
            start = table.stream(bounds[index + 1] - 1)
            size = (bounds[index + 1] - bounds[index]) * table.record_bytes
            segments.append(range(start, start + size))
        return segments

    def _resume(self) -> None:
        """Count the CPU time as this rank's where the network resumes code outside its task."""
        self._rank.trace.switch(self._rank.phase)

    # -- receiving

    async def _receive(self, receive: Operation) -> None:
        """Read and verify one message."""
        channel, segments = self._channels[receive.peer], self._segments(receive.blocks)
        got, total = 0, sum(map(len, segments))
        while got < total:
            data = await recv_piece(channel, receive.peer, got, total)
            self._verify(data, segments, receive)
            got += len(data)

    def _verify(self, data: Buffer, segments: list[range], receive: Operation) -> None:
        """Compare the next bytes of a message with the table, and take them off `segments`, which
        has the next one last.
        """
        rest = memoryview(data)
        while rest:
            segment = segments.pop()
            piece, rest = rest[: len(segment)], rest[len(segment) :]
            if len(piece) < len(segment):
                segments.append(segment[len(piece) :])
            if not self._table.matches(segment.start, piece):
                self._note_wrong_blocks(segment.start, piece, receive)

    def _note_wrong_blocks(self, at: int, piece: memoryview, receive: Operation) -> None:
        table = self._table
        for block in table.differences(at, piece):
            start = table.stream(block)
            # A block can span several reads, but is reported only once.
            if start not in self._corrupted:
                self._wrong.add(
                    BlockMismatch(self.rank, block, "data differs", receive.peer, receive.step)
                )
                self._corrupted[start] = bytearray(table.record(block))
            received = with_patches(bytes(self._corrupted[start]), start, {at: bytearray(piece)})
            self._corrupted[start][:] = received

    # -- sending

    def _queue(self, peer: int, blocks: Blocks) -> None:
        # Each peer has a writer of its own: one that is slow to read must not hold up the others.
        if peer in self._unsent:
            self._unsent[peer].append(blocks)
        else:
            self._unsent[peer] = deque((blocks,))
            begin_drive(self._write_queued(peer), self._end_sends, self._resume)

    async def _write_queued(self, peer: int) -> None:
        channel, queue = self._channels[peer], self._unsent[peer]
        while queue:
            segments, is_begun = self._segments(queue.popleft()), False
            while segments and self._table.record_bytes:
                await self._room(is_begun)  # first, since a chunk may be a copy
                await self._send_chunk(channel, self._take_chunk(segments), int(not is_begun))
                is_begun = True
        del self._unsent[peer]
        if not self._unsent:
            self._end_sends(self._send_error)

    def _room(self, is_begun: bool) -> Awaitable[None]:
        """Return what waits until the next chunk of a message may be sent."""
        return READY

    def _send_chunk(self, channel: Channel, chunk: Buffer, messages: int) -> Awaitable[None]:
        return channel.send(chunk, messages)

    def _end_sends(self, error: BaseException | None) -> None:
        self._send_error = error
        if self._sends_ended is not None and not self._sends_ended.done():
            self._sends_ended.set_result(None)

    def _take_chunk(self, segments: list[range]) -> Buffer:
        """Take the next `chunk_bytes` of a message off `segments`, or else all that are left."""
        pieces: list[Buffer] = []
        room = self.chunk_bytes
        while segments and room:
            segment = segments.pop()
            if len(segment) > room:
                segments.append(segment[room:])
                segment = segment[:room]
            piece: Buffer = self._table.rows[segment.start : segment.stop]
            if self._corrupted:
                piece = with_patches(bytes(piece), segment.start, self._corrupted)
            pieces.append(piece)
            room -= len(segment)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)
