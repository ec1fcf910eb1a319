"""Takes ranks and their connections into the compiled loop, runs it in turns of the event loop, and
gives them back when they have finished or need the Python driver.

A rank is in at most one collective at a time, but the ranks of a process may be in different ones.
"""

import math
import os
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from typing import Any

import numpy as np

from emucoll.collectives.driver import Collective, Place, run_from
from emucoll.collectives.rings import HEADER_BYTES
from emucoll.collectives.schedule import NEXT, PREV, Line, stream_lengths
from emucoll.collectives.table import Rows
from emucoll.engine import gather_loop as loop
from emucoll.engine import table_file
from emucoll.engine.calling import TURN_NS, CompiledLoop, collect_counts
from emucoll.engine.gather_loop import NO_END, Memory
from emucoll.engine.program import translate
from emucoll.engine.table_file import TableFile
from emucoll.libc import EVENT, Array
from emucoll.net.base import Channel
from emucoll.net.tcp import TcpChannel, TcpNetwork
from emucoll.net.waits import Stepped, running_waiter
from emucoll.rank import Rank
from emucoll.trace import Trace

_MAX_ARRIVED = 4096
"""The most integers that `Engine._arrived` buffers. Buffering all of a worker's ranks would take
megabytes.
"""


def allocate(count: int) -> Memory:
    """Return the loop's memory for `count` ranks. Arrays whose size depends on the ranks' work grow
    on demand.
    """
    return Memory(
        control=np.zeros(1, loop.CONTROL),
        counts=np.zeros(1, loop.COUNTS),
        ranks=np.zeros(count, loop.RANK),
        ends=np.zeros((count, 2), loop.END),
        lanes=np.zeros((count, loop.MAX_LANES), loop.LANE),
        is_marked=np.zeros(2 * count, np.bool_),
        left=np.zeros(count, np.int32),
        end_of_fd=np.zeros(0, np.int32),
        collectives=np.zeros((0, 2), loop.COLLECTIVE),
        programs=np.zeros((0, loop.MAX_LANES), loop.PROGRAM),
        transfers=np.zeros(0, loop.TRANSFER),
        spent_ns=np.zeros(0, np.int64),
        events=np.zeros(2 * loop.EVENTS_PER_POLL, EVENT),
        buffer=np.zeros(loop.READ_BYTES, np.uint8),
        scratch=np.zeros(2, np.int64),
    )


class Guest(Generator[object]):
    """A rank while it is in the loop. It is registered as the reader of its channels.

    The rank awaits this object, until it has left the loop. If it stopped early, the Python driver
    then continues in its place. A generator that did this would take three times the memory.
    """

    __slots__ = ("engine", "rank", "collective", "next", "prev", "waiter", "stop", "wrapped")
    waits_for = None

    def __init__(
        self,
        engine: Engine,
        rank: Rank,
        collective: Collective,
        to_next: TcpChannel,
        to_prev: TcpChannel,
    ) -> None:
        self.engine, self.rank, self.collective = engine, rank, collective
        self.next, self.prev = to_next, to_prev
        self.waiter: Stepped = running_waiter()
        self.stop: tuple[int, bytes, int] | None = None
        """Set if the rank stopped early: the connection, the bytes that were read from it but not
        accepted, and its errno.
        """
        self.wrapped: Coroutine[Any, Any, None] | None = None
        """The Python driver, once it has taken over."""

    def step(self) -> None:
        """Notify the engine that a channel was closed, or has an event that was polled before the
        rank entered the loop.
        """
        self.engine.notice(self)

    def __await__(self) -> Generator[object]:
        return self

    def send(self, value: None = None, /) -> object:
        """Suspend the rank if it is in the loop, and otherwise let it go on."""
        if self.wrapped is None:
            if self.engine.holds(self):
                return self.waiter.waits_for
            if self.stop is None:
                self.collective.compiled_ranks += 1
                raise StopIteration
            self.wrapped = self.engine.go_on_in_python(self)
        return self.wrapped.send(value)

    __next__ = send

    def throw(self, *error: Any) -> object:
        """Raise an exception in the rank, as when it is cancelled. It leaves the loop."""
        if self.wrapped is not None:
            return self.wrapped.throw(*error)
        self.engine.dismiss(self)
        raise error[0]


class Engine:
    """The compiled loop of one process (implements `emucoll.collectives.driver.Engine` and
    `emucoll.net.dispatch.Borrower`).
    """

    def __init__(
        self,
        compiled: CompiledLoop,
        network: TcpNetwork,
        trace: Trace,
        in_ring_order: bool,
        fewest_pieces: int | None = None,
    ) -> None:
        """Serve the ranks of `trace`. `in_ring_order` lets each take all its messages at a visit.

        The blocks of a pipelined ring go round in one piece for each process. If fewer pieces can
        keep all cores busy, `fewest_pieces` is that number, and pieces are merged down to it.
        """
        self.can_go_on = False
        self._fewest_pieces = fewest_pieces
        self._compiled, self._network, self._trace = compiled, network, trace
        self._memory = allocate(trace.count)
        self._memory.control["epoll"] = network.epoll.fileno()
        self._memory.control["in_ring_order"] = in_ring_order
        self._serve = compiled(self._memory)
        self._guests: list[Guest | None] = [None] * trace.count
        self._guest_count = 0
        self._arrived: list[int] = []
        """For each rank that is not in the memory yet: its slot, then the first fields of its RANK
        and of both ENDs. Writing many ranks at once is faster than writing each.
        """
        self._numbers: dict[Collective, int | None] = {}
        """The index of each collective; None if the loop cannot run it."""
        self._programs: dict[tuple[int, int, int], list[tuple[int, int]] | None] = {}
        """The programs by schedule id, number of ranks and rounds. They are cached because process
        groups run the same schedule many times.
        """
        self._transfer_count = 0

    def allocate_stream_table(self, size: int) -> Rows:
        """See driver.Engine.allocate_stream_table."""
        if size >= table_file.MIN_BYTES:
            with suppress(OSError):  # a sandbox may forbid files in memory
                return TableFile.create(size)
        return bytearray(size)

    # -- ranks enter

    def take(
        self, rank: Rank, lines: dict[Line, Channel], collective: Collective
    ) -> Awaitable[None] | None:
        """See driver.Engine.take. Channels with delays or faults have other types, so their ranks
        are left to the Python driver.
        """
        to_next, to_prev = lines[NEXT], lines[PREV]
        if type(to_next) is not TcpChannel or type(to_prev) is not TcpChannel or to_next is to_prev:
            return None
        if collective not in self._numbers:
            self._numbers[collective] = self._add_collective(collective)
        number = self._numbers[collective]
        if number is None or not (to_next.is_idle() and to_prev.is_idle()):
            return None
        for source, to in ((to_prev, to_next), (to_next, to_prev))[: collective.schedule.lanes]:
            if self._piece_ranks(collective) > 1:
                source.delay_acknowledgements()
            if isinstance(collective.table.memory, TableFile):
                # The loop may use sendfile, which has no MSG_DONTWAIT flag.
                to.never_block()
        if not self.can_go_on or not self._guest_count:
            self.can_go_on = True
            self._network.dispatcher.lend(self)
        guest = self._guests[rank.slot] = Guest(self, rank, collective, to_next, to_prev)
        self._guest_count += 1
        self._arrived += (
            rank.slot,
            number,
            rank.rank,
            rank.phase,
            *to_next.lend(guest),
            *to_prev.lend(guest),
        )
        if len(self._arrived) >= _MAX_ARRIVED:
            self._admit_arrived()
        return guest

    def holds(self, guest: Guest) -> bool:
        """Return whether a rank is still in the loop."""
        return self._guests[guest.rank.slot] is guest

    def dismiss(self, guest: Guest) -> None:
        """Take a rank out of the loop before its collective is over, unless it has left already."""
        if self.holds(guest):
            self._release([guest.rank.slot])

    async def go_on_in_python(self, guest: Guest) -> None:
        """Run the rest of a stopped rank's collective in the Python driver."""
        assert guest.stop is not None
        places = self._hand_over(guest, *guest.stop)
        await run_from(guest.rank, {NEXT: guest.next, PREV: guest.prev}, guest.collective, places)

    def _add_collective(self, collective: Collective) -> int | None:
        """Describe a collective to the loop, and return its index; None if it cannot be run."""
        number = len(self._numbers)
        streams = stream_lengths(collective.schedule, collective.n, collective.rounds)
        programs = [] if streams else self._programs_of(collective)
        if programs is None:
            return None
        # The record of an external rank stops the first rank that receives it. The Python driver
        # then enters it into the table, so that the other ranks can stay in the loop.
        for direction, blocks in enumerate(streams or [0]):
            table = collective.table if direction == loop.TO_NEXT else collective.table.mirrored()
            rows = np.frombuffer(table.rows, np.uint8)
            self._with_room("collectives", number + 1)[number, direction] = (
                collective.n,
                table.record_bytes,
                rows.ctypes.data,
                len(rows),
                table.memory.descriptor if isinstance(table.memory, TableFile) else loop.NO_FILE,
                table.first,
                blocks * table.record_bytes,
                len(programs),
                self._piece_ranks(collective),
            )
        self._with_room("programs", number + 1)[number, : len(programs)] = programs
        return number

    def _piece_ranks(self, collective: Collective) -> int:
        """Return how many ranks' blocks start as one piece; 1 leaves that to the order of visits.

        A socket's state has left the processor's caches before the next piece arrives, so few large
        pieces cost less than many small ones.
        """
        n, size = collective.n, collective.table.record_bytes
        schedule = collective.schedule
        is_whole_stream = schedule.flow == "cut-through" and collective.rounds == schedule.rounds(n)
        if self._fewest_pieces is None or not is_whole_stream:
            return 1
        pieces = max(self._fewest_pieces, math.ceil(n * size / loop.PIECE_BYTES))
        piece_ranks = math.ceil(n / pieces)
        return piece_ranks if piece_ranks > self._trace.count else 1

    def _programs_of(self, collective: Collective) -> list[tuple[int, int]] | None:
        """Return each lane's first transfer in the memory and their number, or None."""
        # The id cannot be reused: `_numbers` keeps every collective, and so its schedule, alive.
        key = id(collective.schedule), collective.n, collective.rounds
        if key not in self._programs:
            programs = []
            for rows in translate(collective.schedule, collective.n, collective.rounds) or ():
                first, end = self._transfer_count, self._transfer_count + len(rows)
                self._with_room("transfers", end)[first:end] = rows
                self._transfer_count = end
                programs.append((first, len(rows)))
            self._programs[key] = programs or None
        return self._programs[key]

    def _with_room(self, name: str, length: int, fill: int = 0) -> Array:
        """Return one of the memory's arrays, grown to at least `length`."""
        array: Array = getattr(self._memory, name)
        if len(array) < length:
            more = max(length - len(array), len(array))
            array = np.concatenate((array, np.full((more, *array.shape[1:]), fill, array.dtype)))
            # The bound loop holds the arrays' addresses, so it has to be bound again.
            self._memory = self._memory._replace(**{name: array})
            self._serve = self._compiled(self._memory)
        return array

    def _admit_arrived(self) -> None:
        """Write the newly arrived ranks into the loop's memory, and mark them."""
        if not self._arrived:
            return
        # `take` adds three rows of four integers for each rank: the rank, and its two ends.
        columns, self._arrived = np.array(self._arrived, np.int64).reshape(-1, 3, 4), []
        slots, ends = columns[:, 0, 0], columns[:, 1:]
        self._with_room("spent_ns", len(self._trace.names))
        self._with_room("end_of_fd", int(ends[..., 0].max()) + 1, NO_END)
        memory = self._memory
        memory.ranks[slots] = memory.ends[slots] = memory.lanes[slots] = 0
        _as_integers(memory.ranks)[slots, :3] = columns[:, 0, 1:]
        _as_integers(memory.ends)[slots, :, :4] = ends
        memory.end_of_fd[ends[..., 0]] = 2 * slots[:, None] + (loop.TO_NEXT, loop.TO_PREV)
        self._mark(slots)

    def _mark(self, slots: Array) -> None:
        """Let the loop visit these ranks, and their backward streams if they have any."""
        memory = self._memory
        memory.is_marked[slots] = True
        backward = memory.collectives[memory.ranks["collective"][slots], loop.TO_PREV]
        memory.is_marked[::-1][slots] = backward["stream_bytes"] > 0

    # -- the dispatcher's side

    def turn(self, postpone: Callable[[list[tuple[int, int]]], None]) -> None:
        """See Borrower.turn."""
        self._trace.to_loop()
        left = self._call(TURN_NS)
        # This must precede resuming any rank, which could close the descriptors of these events.
        postpone(self._foreign_events())
        memory, phases = self._memory, self._memory.spent_ns.nonzero()[0]
        if len(phases):
            self._trace.share_out({each: memory.spent_ns.item(each) for each in phases.tolist()})
            memory.spent_ns[phases] = 0
        if not left:
            return
        guests = self._release(left)
        # The loop returns as soon as a rank stops, so only the last one to leave can have stopped.
        if memory.ranks[left[-1]]["state"] == loop.STOPPED:
            connection, count, errno = memory.control[["unread_on", "unread_bytes", "errno"]].item()
            guests[-1].stop = connection, memory.buffer[:count].tobytes(), errno
        for guest in guests:
            guest.waiter.step()

    def poll(self) -> list[tuple[int, int]]:
        """See Borrower.poll."""
        self._call(0)
        return self._foreign_events()

    def _call(self, budget_ns: int) -> list[int]:
        """Run the loop and count what it did. Return the slots of the ranks that have left."""
        self._admit_arrived()
        self.can_go_on = bool(self._serve(budget_ns))
        left = collect_counts(self._memory.counts, self._network.counters)["left"]
        slots: list[int] = self._memory.left[:left].tolist()
        return slots

    def _foreign_events(self) -> list[tuple[int, int]]:
        """Take the descriptors and events that the loop has kept."""
        kept = self._memory.control["foreign"]
        count, kept[0] = kept.item(), 0
        return [(fd, event) for event, fd, _ in self._memory.events[:count].tolist()]

    def notice(self, guest: Guest) -> None:
        """Update the loop with events that a rank's channels received outside it."""
        self._admit_arrived()
        for end, channel in zip(
            self._memory.ends[guest.rank.slot], (guest.next, guest.prev), strict=True
        ):
            fd, is_readable, is_gone, _ = channel.lend(guest)
            if fd < 0:
                guest.stop = 0, b"", 0
                self.dismiss(guest)
                guest.waiter.step()
                return
            end["is_readable"] |= is_readable
            end["is_gone"] |= is_gone
        self._mark(np.array([guest.rank.slot]))
        self.can_go_on = True

    # -- ranks leave

    def _release(self, slots: list[int]) -> list[Guest]:
        """Take ranks out of the loop, and give their connections back to the channels."""
        # A cancelled rank may still be in `_arrived`, and its state is read from the memory below.
        self._admit_arrived()
        memory, guests = self._memory, list(filter(None, (self._guests[slot] for slot in slots)))
        self._guest_count -= len(guests)
        ends = _as_integers(memory.ends)[slots]
        memory.end_of_fd[ends[..., 0]] = NO_END
        memory.is_marked[slots] = memory.is_marked[::-1][slots] = False
        for guest, (to_next, to_prev) in zip(guests, ends[..., 1:4].tolist(), strict=True):
            self._guests[guest.rank.slot] = None
            guest.next.take_back(*to_next)
            guest.prev.take_back(*to_prev)
        if not self._guest_count:
            self._network.dispatcher.lend(None)
        return guests

    def _hand_over(self, guest: Guest, connection: int, unread: bytes, errno: int) -> list[Place]:
        """Return the place at which each lane of a stopped rank continues. In lockstep the Python
        driver handles only whole messages, so a partly received message is put back into its
        channel, and a partly sent one is completed.
        """
        memory, channels, collective = self._memory, (guest.next, guest.prev), guest.collective
        table = collective.table
        if errno:  # the kernel reports a socket's error only once, so Python would not see it
            raise channels[connection].error_for(OSError(errno, os.strerror(errno)))
        channels[connection].put_back(unread)
        lanes = memory.lanes[guest.rank.slot, : collective.schedule.lanes].tolist()
        if collective.schedule.flow == "cut-through":
            return [Place(sent_bytes, received_bytes) for _, sent_bytes, _, received_bytes in lanes]
        number, rank, *_ = memory.ranks[guest.rank.slot].item()
        header, places = table.record_bytes.to_bytes(HEADER_BYTES, "little"), []
        for lane, (sent, sent_bytes, received, received_bytes) in enumerate(lanes):
            transfers = memory.transfers[memory.programs[number, lane]["first"] :]
            if sent_bytes:
                to, is_header, offset, _, _ = transfers[sent].item()
                channels[to].send(
                    (header if is_header else table.record(rank + offset))[sent_bytes:]
                )
            if received_bytes:
                to, is_header, _, offset, _ = transfers[received].item()
                # These bytes were not kept, but they matched the table, so they can be rebuilt.
                # `put_back` prepends, which places them before `unread`.
                whole = header if is_header else table.record(rank + offset)
                channels[1 - to].put_back(whole[:received_bytes])
            places.append(Place(sent + bool(sent_bytes), received))
        return places


def _as_integers(records: Array) -> Array:
    """Return a view of a structured array whose last axis is the fields, which have one type."""
    return records.view(records.dtype[0]).reshape(*records.shape, -1)
