"""The AllGathers' inner loop and the layout of its memory. `emucoll.machine_code` compiles `serve`.

Ranks that can make progress are marked, and visited in the order of their slots. A rank forwards
blocks from the table of records instead of keeping what it received. This is correct because every
received byte is compared with the table. At the first mismatch the rank leaves the loop, with that
read still in the buffer.

The backward stream of a pipelined ring is run as the forward stream of the ring's mirror image. It
has a table of its own, and visits of its own in the opposite order.

The sockets stay in their network's epoll instance, edge-triggered, and are read as `TcpChannel`
reads them. Events of other sockets are kept for Python.
"""

from errno import EAGAIN
from typing import NamedTuple

from emucoll.libc import (
    EPOLL_CTL_MOD,
    EPOLLERR,
    EPOLLET,
    EPOLLHUP,
    EPOLLIN,
    EPOLLOUT,
    EPOLLRDHUP,
    MSG_DONTWAIT,
    MSG_NOSIGNAL,
    Array,
    Record,
    address_of,
    epoll_wait,
    integers,
    last_errno,
    memchr,
    memcmp,
    now_ns,
    recv,
    send,
    sendfile,
    watch,
)

TO_NEXT, TO_PREV = 0, 1
"""The indices of a rank's two connections, and of the streams that it sends on them."""
MAX_LANES = 2
NO_BYTE = NO_END = NO_FILE = -1
EVENTS_PER_POLL = 1024
PIECE_BYTES = 704 * 1024
"""The most bytes of a stream that a rank takes at one visit, rounded up to a block if pieces are
merged.
"""
READ_BYTES = 192 * 1024
"""The most bytes of one read, so that the buffer fits into the processor's cache beside a piece."""
SENDFILE_BYTES = 32 * 1024
"""From this size on, referring to the pages of the table's file is cheaper than copying them."""
WINDOW_BYTES = 32 * 1024
"""After a read of this size, the peer may have been blocked by the receive window, and then sends
more at once. Reading that as well keeps a piece whole as it travels round the ring.
"""
RUNNING, FINISHED, STOPPED = range(3)
"""The states of a rank. One that is STOPPED has met a case that the Python driver must handle."""

TRANSFER = integers(
    "to",  # the connection on which it is sent; it is received on the other one
    "is_header",
    "sends",  # the blocks, as offsets from the rank
    "receives",
    "after",  # how many of its lane's transfers belong to earlier exchanges
)
COLLECTIVE = integers(
    "n",
    "record_bytes",
    "table",  # the address of the records, which are sorted by descending rank
    "table_bytes",
    "table_file",  # the descriptor of a file that has the same pages, or NO_FILE
    "first_block",  # the rank whose record is at that address
    "stream_bytes",  # what a rank sends in a cut-through ring; 0 in lockstep
    "lanes",
    "piece_ranks",  # the number of consecutive ranks whose blocks travel as one piece of a stream
)
PROGRAM = integers("first", "count")
"""The transfers of one lane of a collective."""
RANK = integers("collective", "number", "phase", "state", bits=32)
END = integers(
    "fd",
    "is_readable",  # False once a read has emptied the socket, until its next event
    "is_gone",  # the peer has closed, so there will be no further event
    "ahead",  # the byte that was read beyond the last message, or NO_BYTE
    "is_full",  # True once a write has filled the socket, until its next event
    "hears_of_room",  # epoll reports EPOLLOUT
    bits=32,
)
"""A rank's end of a connection."""
LANE = integers("sent", "sent_bytes", "received", "received_bytes")
"""How many transfers are complete, and how many bytes of the next. A stream is one transfer."""
COUNTS = integers("reads", "writes", "other", "messages", "bytes_sent", "left")
"""What one call has done. `left` counts the ranks that have finished or stopped."""
CONTROL = integers(
    "epoll",
    "in_ring_order",
    "next_mark",  # where the round of visits continues
    "foreign",  # how many of the first events are those of other sockets
    "unread_on",  # of the rank that has stopped: the connection whose bytes are in the buffer,
    "unread_bytes",  # their number,
    "errno",  # and the error of its socket, if it had one
)


class Memory(NamedTuple):
    """All that the loop reads and writes."""

    control: Array
    counts: Array
    ranks: Array
    """By slot, as are the next two."""
    ends: Array
    lanes: Array
    is_marked: Array
    """One mark for each slot, and then one for each slot's backward stream, the last slot first."""
    left: Array
    """The slots of the ranks that have left in this call."""
    end_of_fd: Array
    """2 × slot + connection for each descriptor, or NO_END."""
    collectives: Array
    """By collective and direction. Only a backward stream fills the second direction."""
    programs: Array
    """By collective and lane."""
    transfers: Array
    spent_ns: Array
    """The time of this call by phase."""
    events: Array
    buffer: Array
    scratch: Array
    """Two integers, for what the C library takes or gives by address."""


def serve(
    control: Array,
    counts: Array,
    ranks: Array,
    ends: Array,
    lanes: Array,
    is_marked: Array,
    left: Array,
    end_of_fd: Array,
    collectives: Array,
    programs: Array,
    transfers: Array,
    spent_ns: Array,
    events: Array,
    buffer: Array,
    scratch: Array,
    budget_ns: int,
) -> int:
    """Poll, then visit ranks until none can make progress, one has stopped, or `budget_ns` have
    passed. Return 1 if marked ranks may be left, else 0.
    """
    memory = Memory(
        control,
        counts,
        ranks,
        ends,
        lanes,
        is_marked,
        left,
        end_of_fd,
        collectives,
        programs,
        transfers,
        spent_ns,
        events,
        buffer,
        scratch,
    )
    began = now = now_ns(scratch)
    _poll(memory)
    while now - began < budget_ns:
        mark = _next_marked(memory, control[0].next_mark)
        if mark < 0:
            _poll(memory)
            mark = _next_marked(memory, 0)
            if mark < 0:
                return 0
        is_marked[mark], control[0].next_mark = False, mark + 1
        slot, direction = mark, TO_NEXT
        if mark >= len(ranks):
            slot, direction = len(is_marked) - 1 - mark, TO_PREV
        _visit(memory, slot, direction)
        before, now = now, now_ns(scratch)
        spent_ns[ranks[slot].phase] += now - before
        # `buffer` and `control` hold the state of one stopped rank, and a visit would overwrite it.
        if ranks[slot].state == STOPPED:
            break
    return int(_next_marked(memory, 0) >= 0)


def _next_marked(memory: Memory, start: int) -> int:
    """Return the first mark that is set from `start` on, or -1."""
    marks = address_of(memory.is_marked)
    found = memchr(marks + start, 1, len(memory.is_marked) - start)
    return found - marks if found else -1


def _poll(memory: Memory) -> None:
    """Mark the ranks whose sockets have events, and keep the other events while there is room."""
    control, events, count = memory.control[0], memory.events, EVENTS_PER_POLL
    while count == EVENTS_PER_POLL and control.foreign + EVENTS_PER_POLL <= len(events):
        start = control.foreign
        memory.counts[0].other += 1
        count = epoll_wait(control.epoll, address_of(events) + start * events.itemsize, count, 0)
        for index in range(start, start + count):
            fd, event = events[index].fd, events[index].events
            if fd >= len(memory.end_of_fd) or memory.end_of_fd[fd] == NO_END:
                events[control.foreign].fd, events[control.foreign].events = fd, event
                control.foreign += 1
                continue
            slot, connection = divmod(memory.end_of_fd[fd], 2)
            end = memory.ends[slot, connection]
            end.is_gone |= event & (EPOLLRDHUP | EPOLLHUP | EPOLLERR) != 0
            end.is_readable |= event != EPOLLOUT
            # A hangup or an error also clears `is_full`, so that the next write reports it.
            end.is_full &= event == EPOLLIN
            rank = memory.ranks[slot]
            if rank.state != RUNNING:
                continue
            # Mere input concerns only one stream, and a needless visit would cost a poll.
            has_two_streams = memory.collectives[rank.collective, TO_PREV].stream_bytes > 0
            if not has_two_streams or event != EPOLLIN or connection == TO_PREV:
                memory.is_marked[slot] = True
            if has_two_streams and (event != EPOLLIN or connection == TO_NEXT):
                memory.is_marked[-1 - slot] = True


def _visit(memory: Memory, slot: int, direction: int) -> None:
    """Advance one rank: its stream in this direction, or all its lanes in lockstep."""
    rank = memory.ranks[slot]
    collective = memory.collectives[rank.collective, direction]
    is_finished = True
    if collective.stream_bytes:
        _step_stream(memory, slot, collective, direction)
        for each in range(MAX_LANES):
            stream = memory.lanes[slot, each]
            total = memory.collectives[rank.collective, each].stream_bytes
            is_finished &= stream.sent_bytes == stream.received_bytes == total
    for lane in range(collective.lanes):
        if rank.state == RUNNING:
            is_finished &= _step_lane(memory, slot, collective, lane)
    if rank.state == RUNNING and is_finished:
        rank.state = FINISHED
    if rank.state != RUNNING:
        memory.is_marked[slot] = memory.is_marked[-1 - slot] = False
        memory.left[memory.counts[0].left] = slot
        memory.counts[0].left += 1
    if collective.stream_bytes or memory.control[0].in_ring_order:
        _poll(memory)  # so that the next rank takes what this one has sent, in this same round


def _stop(memory: Memory, slot: int, unread_on: int, unread_bytes: int, errno: int) -> None:
    """Leave a rank to the Python driver."""
    control, memory.ranks[slot].state = memory.control[0], STOPPED
    control.unread_on, control.unread_bytes, control.errno = unread_on, unread_bytes, errno


# -- cut-through


def _step_stream(memory: Memory, slot: int, collective: Record, direction: int) -> None:
    """Read one piece of a pipelined ring's stream, and forward everything that is ready."""
    rank, lane, source = memory.ranks[slot], memory.lanes[slot, direction], 1 - direction
    number, mark = rank.number, slot
    if direction == TO_PREV:
        number, mark = collective.n - 1 - rank.number, -1 - slot
    size, total = collective.record_bytes, collective.stream_bytes
    # The table is sorted in the order in which a ring delivers blocks. The rank sends the slice
    # that starts at its own block, and receives the one that starts a block later.
    own_at = (collective.first_block - number) % collective.n * size
    end, piece_end = memory.ends[slot, source], min(total, lane.received_bytes + PIECE_BYTES)
    piece_start, has_fixed_pieces = lane.received_bytes, collective.piece_ranks > 1
    if has_fixed_pieces:
        piece_start, piece_end = _piece_around(collective, number, lane.received_bytes)
    while lane.received_bytes < piece_end and _has_input(end) and rank.state == RUNNING:
        count = _read(memory, slot, source, piece_end - lane.received_bytes)
        if not _equals_table(memory, collective, own_at + size + lane.received_bytes, count):
            _stop(memory, slot, source, count, 0)
            return
        lane.received_bytes += count
        is_whole = has_fixed_pieces and lane.received_bytes == piece_end
        end.is_readable |= count >= WINDOW_BYTES and not is_whole
    memory.is_marked[mark] = lane.received_bytes < total and _has_input(end)
    has = min(total, size + lane.received_bytes)
    if has_fixed_pieces and lane.received_bytes < piece_end:
        # Hold back an incomplete piece: if a part were forwarded now, it would stay separate from
        # the rest all the way round the ring.
        has = size + piece_start
    while lane.sent_bytes < has and rank.state == RUNNING:
        at = (own_at + lane.sent_bytes) % collective.table_bytes
        count = min(has - lane.sent_bytes, collective.table_bytes - at)
        if collective.table_file != NO_FILE and count >= SENDFILE_BYTES:
            count = _write(memory, slot, direction, collective.table_file, at, count)
        else:
            count = _write(memory, slot, direction, NO_FILE, collective.table + at, count)
        if not count:
            break
        memory.counts[0].messages += (lane.sent_bytes + count) // size - lane.sent_bytes // size
        lane.sent_bytes += count


def _piece_around(collective: Record, rank: int, received_bytes: int) -> tuple[int, int]:
    """Return the start and end, in a rank's incoming stream, of the piece that contains its next
    byte. The rank's own block counts as lying just before that stream.
    """
    size, piece_ranks = collective.record_bytes, collective.piece_ranks
    blocks = received_bytes // size
    block = (rank - 1 - blocks) % collective.n
    lowest = block - block % piece_ranks
    highest = min(lowest + piece_ranks, collective.n) - 1
    start, end = max(-1, blocks - (highest - block)), blocks + 1 + block - lowest
    return start * size, min(end * size, collective.stream_bytes)


def _equals_table(memory: Memory, collective: Record, start: int, count: int) -> bool:
    """Return whether the buffer's first bytes match the table from `start` on, wrapping round."""
    done = 0
    while done < count:
        at = (start + done) % collective.table_bytes
        part = min(count - done, collective.table_bytes - at)
        if memcmp(address_of(memory.buffer) + done, collective.table + at, part):
            return False
        done += part
    return True


# -- lockstep


def _step_lane(memory: Memory, slot: int, collective: Record, index: int) -> bool:
    """Receive one message of a lane, or in ring order all that have arrived, and send what is due.
    Return whether the lane has ended.
    """
    rank, lane = memory.ranks[slot], memory.lanes[slot, index]
    program, may_read = memory.programs[rank.collective, index], True
    while True:
        # A full socket does not keep the rank from reading: all ranks could be sending at once.
        while lane.sent < program.count:
            transfer = memory.transfers[program.first + lane.sent]
            if lane.received < transfer.after or not _send(
                memory, slot, collective, lane, transfer
            ):
                break
        if rank.state != RUNNING or lane.received == program.count:
            return bool(lane.sent == program.count)
        transfer = memory.transfers[program.first + lane.received]
        if lane.sent < transfer.after:
            return False
        # An empty block is not sent, so there is nothing to wait for.
        if not (transfer.is_header or collective.record_bytes):
            lane.received += 1
        elif not may_read:
            memory.is_marked[slot] |= _has_input(memory.ends[slot, 1 - transfer.to])
            return False
        elif _receive(memory, slot, collective, lane, transfer):
            may_read = memory.control[0].in_ring_order != 0
        else:
            return False


def _message(
    memory: Memory, slot: int, collective: Record, is_header: int, offset: int
) -> tuple[int, int]:
    """Return the address and length of a header, or of the block of rank + `offset`. If the table
    lacks that block, the rank is stopped.
    """
    size = collective.record_bytes
    if is_header:
        # A header is the size as 4 little-endian bytes. `last_errno` overwrites `scratch[0]`.
        memory.scratch[1] = size
        return address_of(memory.scratch) + 8, 4
    at = (collective.first_block - memory.ranks[slot].number - offset) % collective.n * size
    if at + size > collective.table_bytes:
        _stop(memory, slot, 0, 0, 0)
    return collective.table + at, size


def _send(memory: Memory, slot: int, collective: Record, lane: Record, transfer: Record) -> bool:
    """Send as much of a transfer as the socket takes. Return whether it is complete."""
    address, size = _message(memory, slot, collective, transfer.is_header, transfer.sends)
    while lane.sent_bytes < size:
        start = address + lane.sent_bytes
        count = _write(memory, slot, transfer.to, NO_FILE, start, size - lane.sent_bytes)
        if not count:
            return False
        lane.sent_bytes += count
    memory.counts[0].messages += size > 0
    lane.sent, lane.sent_bytes = lane.sent + 1, 0
    return True


def _receive(memory: Memory, slot: int, collective: Record, lane: Record, transfer: Record) -> bool:
    """Read and compare as much of a transfer as has arrived. Return whether it is complete."""
    address, size = _message(memory, slot, collective, transfer.is_header, transfer.receives)
    while lane.received_bytes < size:
        count = _read(memory, slot, 1 - transfer.to, size - lane.received_bytes)
        if not count:
            return False
        if memcmp(address_of(memory.buffer), address + lane.received_bytes, count):
            _stop(memory, slot, 1 - transfer.to, count, 0)
            return False
        lane.received_bytes += count
    lane.received, lane.received_bytes = lane.received + 1, 0
    return True


# -- sockets


def _has_input(end: Record) -> bool:
    return bool(end.is_readable or end.ahead != NO_BYTE)


def _read(memory: Memory, slot: int, connection: int, limit: int) -> int:
    """Read up to `limit` bytes into the buffer, and return their number. The end of the stream and
    an error stop the rank.
    """
    end, buffer, have = memory.ends[slot, connection], memory.buffer, 0
    if memory.ranks[slot].state != RUNNING:
        return 0
    if end.ahead != NO_BYTE:
        buffer[0], end.ahead, have = end.ahead, NO_BYTE, 1
    if have == limit or not end.is_readable:
        return have
    # One byte more than needed: a shorter result shows that the socket is empty, and saves a read.
    wanted = min(limit + 1, len(buffer)) - have
    memory.counts[0].reads += 1
    count = recv(end.fd, address_of(buffer) + have, wanted, MSG_DONTWAIT)
    errno = last_errno(memory.scratch) if count < 0 else 0
    if count <= 0 and errno != EAGAIN:
        _stop(memory, slot, connection, have, errno)
        return 0
    # A short read normally means that the socket is empty, with two exceptions. If the peer has
    # closed, no further event will announce the end of the stream. In ring order, this read's
    # acknowledgement lets the peer send what it has queued.
    looks_again = end.is_gone or memory.control[0].in_ring_order
    end.is_readable = count == wanted or (count > 0 and looks_again)
    have += max(count, 0)
    if have > limit:
        end.ahead = buffer[limit]
    return min(have, limit)


def _write(memory: Memory, slot: int, connection: int, file: int, start: int, size: int) -> int:
    """Write up to `size` bytes from the position `start` of a file, or with NO_FILE from that
    address. Return their number. An error stops the rank.
    """
    end, counts = memory.ends[slot, connection], memory.counts[0]
    if end.is_full or memory.ranks[slot].state != RUNNING:
        return 0
    counts.writes += 1
    if file == NO_FILE:
        count = send(end.fd, start, size, MSG_DONTWAIT | MSG_NOSIGNAL)
    else:  # sendfile takes no flags, but the socket does not block, and Python ignores SIGPIPE
        memory.scratch[0] = start
        count = sendfile(end.fd, file, address_of(memory.scratch), size)
    if count >= 0:
        counts.bytes_sent += count
        return count
    end.is_full = True
    if last_errno(memory.scratch) != EAGAIN:
        _stop(memory, slot, connection, 0, last_errno(memory.scratch))
    elif not end.hears_of_room:
        end.hears_of_room = True
        counts.other += 1
        events = EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLET
        watch(memory.scratch, memory.control[0].epoll, EPOLL_CTL_MOD, end.fd, events)
    return 0
