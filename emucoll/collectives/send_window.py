"""Runs an AllGather that is written as a coroutine on thousands of ranks that share a process and a
kernel, in an amount of memory that does not grow with the ranks that wait.

If all ranks sent at once, each connection would fill its buffers. So the ranks of a process share a
window of bytes, and a message that does not fit into it is only a note of its blocks.

The window alone could deadlock: it could be full of messages whose receivers first wait for one
that is not sent yet. Every rank therefore reads and verifies each message as it arrives, as MPI's
progress engine does, and its function only waits until that is done.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Mapping
from functools import partial

from emucoll.collectives.comm_driver import NetworkComm
from emucoll.collectives.coroutine import CoroutineAllGather
from emucoll.collectives.driver import CHUNK_BYTES
from emucoll.collectives.script import Operation
from emucoll.collectives.table import RecordTable, WrongBlocks
from emucoll.net.base import READY, Buffer, Channel, begin_drive
from emucoll.net.waits import Pollable, wait_readable
from emucoll.rank import Rank

WINDOW_BYTES = 4 * CHUNK_BYTES
"""It is small enough for the bytes to be read while they are still in the processor's cache."""


class SendWindow:
    """The bytes that the ranks of one process may send in one AllGather before the process reads
    again. Those that the kernel has not taken yet go on counting.
    """

    def __init__(self) -> None:
        """Begin with nothing sent."""
        self._free_bytes, self._taken_bytes = WINDOW_BYTES, 0
        self._waiting: deque[Pollable] = deque()

    def room(self, is_begun: bool) -> Awaitable[None]:
        """Return what waits until a chunk may be sent. A message that `is_begun` goes first."""
        if self._free_bytes > 0:
            return READY
        turn = Pollable()
        if is_begun:
            self._waiting.appendleft(turn)
        else:
            self._waiting.append(turn)
        return wait_readable(turn)

    async def send(self, channel: Channel, chunk: Buffer, messages: int) -> None:
        """Send a chunk for which there was `room`, and wait until the kernel has taken it."""
        self._free_bytes -= len(chunk)
        try:
            await channel.send(chunk, messages)
        finally:
            if not self._taken_bytes:  # the event loop polls the sockets before its next turn
                asyncio.get_running_loop().call_soon(self._reopen)
            self._taken_bytes += len(chunk)

    def _reopen(self) -> None:
        self._free_bytes += self._taken_bytes
        self._taken_bytes = 0
        while self._waiting and self._free_bytes > 0:
            if (writer := self._waiting.popleft().reader) is not None:
                writer.step()


class WindowedComm(NetworkComm):
    """A rank that sends within the window of its process, and reads whatever arrives."""

    chunk_bytes = CHUNK_BYTES

    def __init__(
        self,
        rank: Rank,
        allgather: CoroutineAllGather,
        operations: bytes,
        channels: Mapping[int, Channel],
        table: RecordTable,
        wrong: WrongBlocks,
        window: SendWindow,
    ) -> None:
        """See NetworkComm. Begins to read at once."""
        super().__init__(rank, allgather, operations, channels, table, wrong)
        self._window, self._function_waits = window, Pollable()
        self._arrived: dict[int, int] = {}
        """By peer, the number of verified messages that the function has not received yet."""
        self._read_errors: dict[int, BaseException] = {}
        receives: defaultdict[int, list[Operation]] = defaultdict(list)
        script = list(self._script)
        self._script = iter(script)  # unpacking it again would take longer
        for operation in script:
            if not operation.is_send:
                receives[operation.peer].append(operation)
        for peer, messages in receives.items():
            self._arrived[peer] = 0
            begin_drive(self._read_all(messages), partial(self._fail_reading, peer), self._resume)

    def _room(self, is_begun: bool) -> Awaitable[None]:
        return self._window.room(is_begun)

    def _send_chunk(self, channel: Channel, chunk: Buffer, messages: int) -> Awaitable[None]:
        return self._window.send(channel, chunk, messages)

    async def _read_all(self, receives: list[Operation]) -> None:
        for receive in receives:
            await super()._receive(receive)
            self._arrived[receive.peer] += 1
            self._wake(receive.peer)

    def _fail_reading(self, peer: int, error: BaseException) -> None:
        self._read_errors[peer] = error
        self._wake(peer)

    def _wake(self, peer: int) -> None:
        if self._rank.peer == peer and (function := self._function_waits.reader) is not None:
            function.step()

    async def _receive(self, receive: Operation) -> None:
        while not self._arrived[receive.peer]:
            if receive.peer in self._read_errors:
                raise self._read_errors[receive.peer]
            await wait_readable(self._function_waits)
        self._arrived[receive.peer] -= 1
