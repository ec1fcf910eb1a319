"""The kernels of `emucoll.sim.messages`.

The first part has the costs of a rank's operations, the second follows a script, and the third
simulates a schedule with peers. `links_free_s` has, for each host, the time at which its link has
sent all that it was given.
"""

import numpy as np

from emucoll.sim.event_heap import Heap, pending, room, schedule, take_next
from emucoll.sim.kernels import Array, Record, Records, record_type

NONE = -1
"""Stands for no connection, message or operation."""

# -- the costs of operations

RANK = np.dtype(
    [
        ("now_s", np.float64),  # when it has finished what was simulated so far
        ("cpu_free_s", np.float64),  # may be later, since a rank does not wait for its writes
        ("wire_free_s", np.float64),  # when its network interface has finished sending
        ("drained_s", np.float64),  # when the network has taken its messages beyond the window
        ("busy_s", np.float64),  # the seconds that its CPU has worked
        ("slowdown", np.float64),  # the factor by which its CPU is slower than others
        ("host", np.int32),
        ("rack", np.int32),
    ],
    align=True,
)
PRICES = record_type(
    "window_bytes write_bytes read_bytes bulk_bytes min_link_bytes",
    "latency_s intra_rack_latency_s intra_host_latency_s handshake_latency_s "
    "connect_s accept_s send_s recv_s byte_s intra_host_byte_s link_byte_s min_bulk_s",
)
"""The sizes that decide how many operations a message takes, and the seconds that these cost (see
`emucoll.sim.cost.Costs`). A rank writes at most `write_bytes` at once, and reads at most
`read_bytes`. `handshake_latency_s` is negative if it is the latency of the connection's messages.
"""


def _latency_s(prices: Record, rank: Record, peer: Record) -> float:
    latency_s: float = prices.intra_rack_latency_s if rank.rack == peer.rack else prices.latency_s
    return prices.intra_host_latency_s if rank.host == peer.host else latency_s


def _handshake_s(prices: Record, latency_s: float) -> float:
    return latency_s if prices.handshake_latency_s < 0 else prices.handshake_latency_s


def _spend(rank: Record, at_s: float, seconds: float) -> float:
    """Keep a rank's CPU busy as soon as it is free after `at_s`, and return when it is done."""
    if not seconds:
        return at_s
    seconds *= rank.slowdown
    rank.busy_s += seconds
    done_s: float = max(at_s, rank.cpu_free_s) + seconds
    rank.cpu_free_s = done_s
    return done_s


def _byte_s(prices: Record, rank: Record, peer_host: int, size: int) -> float:
    """Return how long each byte of a write keeps the rank's network interface busy."""
    byte_s: float = prices.byte_s
    if size >= prices.bulk_bytes and rank.host == peer_host:
        byte_s = max(prices.intra_host_byte_s, prices.min_bulk_s / size)
    return byte_s


def _needs_link(prices: Record, rank: Record, peer_host: int, size: int) -> bool:
    return bool(prices.link_byte_s > 0 and size >= prices.min_link_bytes and rank.host != peer_host)


def _queue_for_link(prices: Record, links_free_s: Array, rank: Record, size: int) -> float:
    """Give `size` bytes to the link of the rank's host, and return when it has sent them."""
    sent_s: float = max(rank.now_s, links_free_s[rank.host]) + size * prices.link_byte_s
    links_free_s[rank.host] = sent_s
    return sent_s


def _write(prices: Record, rank: Record, peer_host: int, size: int) -> float:
    """Write `size` bytes, and return when the last of them leaves the rank's interface."""
    written_s = _spend(rank, rank.now_s, prices.send_s)
    busy_s = size * _byte_s(prices, rank, peer_host, size)
    leaves_s: float = max(written_s, rank.wire_free_s) + busy_s
    rank.wire_free_s = leaves_s
    return leaves_s


def _jitter_s(delays_s: Array, write: int) -> float:
    """Return the seconds by which the write with this number is late."""
    return delays_s[write % len(delays_s)] if len(delays_s) else 0.0


# -- a script


def connect_pairs(
    all_prices: Records,
    ranks: Records,
    pairs: Array,
    opening: Array,
    delays_s: Array,
    established_s: Array,
    arrivals_s: Array,
    _number: int,
) -> int:
    """Let the higher rank of each pair connect, and write messages of the sizes in `opening`.
    Fill in when each connection is established at the listener, and when each message arrives.
    """
    prices = all_prices[0]
    for index in range(len(pairs)):
        rank, peer = ranks[pairs[index] // len(ranks)], ranks[pairs[index] % len(ranks)]
        latency_s = _latency_s(prices, rank, peer)
        handshake_s = _handshake_s(prices, latency_s)
        rank.now_s = _spend(rank, rank.now_s, prices.connect_s) + 2 * handshake_s
        established_s[index] = rank.now_s + handshake_s
        for part in range(len(opening)):
            write = index * len(opening) + part
            leaves_s = _write(prices, rank, peer.host, opening[part])
            arrivals_s[write] = leaves_s + latency_s + _jitter_s(delays_s, write)
    return 0


def accept_pairs(
    all_prices: Records,
    ranks: Records,
    listeners: Array,
    established_s: Array,
    arrivals_s: Array,
    _number: int,
) -> int:
    """Let `listeners` accept one connection each, in this order, and read its hello and frames.
    `arrivals_s` has a row for each connection.
    """
    prices = all_prices[0]
    for index in range(len(listeners)):
        rank, parts_s = ranks[listeners[index]], arrivals_s[index]
        at_s = _spend(rank, max(rank.now_s, established_s[index]), prices.accept_s)
        at_s = _spend(rank, max(at_s, parts_s[0]), prices.recv_s)
        for frame in range(1, len(parts_s)):
            # A frame is read as its length and its content.
            at_s = _spend(rank, max(at_s, parts_s[frame]), 2 * prices.recv_s)
        rank.now_s = at_s
    return 0


MESSAGE = np.dtype(
    [
        ("first_arrival_s", np.float64),  # when its first chunk arrives; NONE until it is sent
        ("last_arrival_s", np.float64),
        ("size", np.int64),  # in bytes
        ("sender", np.int32),
        ("receiver", np.int32),
    ]
)
"""A message of a `Script`."""
OPERATION = np.dtype(
    [
        ("done_s", np.float64),
        ("entry", np.int32),  # as in `Script.order`: m sends message m, and ~m receives it
        ("following", np.int32),  # the next operation of the same rank
    ]
)
"""A send or a receive."""
CURSOR = record_type("operation awaited below", "")
"""A rank's next operation, and the message that it waits for, which is not sent yet. The ranks that
can run form a stack, in which each names the one `below` it.
"""


def follow_script(
    all_prices: Records,
    ranks: Records,
    messages: Records,
    operations: Records,
    delays_s: Array,
    links_free_s: Array,
    _number: int,
) -> int:
    """Do the operations of a `Script`, and fill in their times and those of the messages. Their
    order decides who gets a link first, so where links are shared, use `follow_script_in_time`.
    """
    prices, writes = all_prices[0], 0
    for position in range(len(operations)):
        operation = operations[position]
        message = messages[max(operation.entry, ~operation.entry)]
        if not message.size:
            continue
        if operation.entry >= 0:
            writes = _send_message(prices, ranks, links_free_s, delays_s, message, writes)
            operation.done_s = ranks[message.sender].now_s
        else:
            _receive_message(prices, ranks, message)
            operation.done_s = ranks[message.receiver].now_s
    return 0


def follow_script_in_time(
    all_prices: Records,
    ranks: Records,
    messages: Records,
    operations: Records,
    delays_s: Array,
    links_free_s: Array,
    events: Heap,
    cursors: Records,
    _number: int,
) -> int:
    """Do what `follow_script` does, but give each link its messages in the order of time. A rank
    runs ahead until it needs its link, or a message that is not sent yet. `events` has room for all
    ranks.
    """
    prices, writes = all_prices[0], 0
    _place_cursors(messages, operations, cursors)
    now_s, runnable = -1.0, 0
    while runnable != NONE or pending(events):
        if runnable != NONE:
            index, runnable = runnable, cursors[runnable].below
        else:
            now_s, _, index = take_next(events)
        rank, cursor = ranks[index], cursors[index]
        while cursor.operation != NONE:
            operation = operations[cursor.operation]
            number = max(operation.entry, ~operation.entry)
            message = messages[number]
            if operation.entry < 0:
                if message.first_arrival_s == NONE:
                    cursor.awaited = number
                    break
                _receive_message(prices, ranks, message)
            else:
                peer_host = ranks[message.receiver].host
                if rank.now_s > now_s and _needs_link(prices, rank, peer_host, message.size):
                    schedule(events, rank.now_s, 0, index)  # another rank may need it earlier
                    break
                writes = _send_message(prices, ranks, links_free_s, delays_s, message, writes)
                if cursors[message.receiver].awaited == number:
                    cursors[message.receiver].below = runnable
                    runnable = message.receiver
            operation.done_s = rank.now_s
            cursor.operation = operation.following
    return 0


def _place_cursors(messages: Records, operations: Records, cursors: Records) -> None:
    """Chain the operations of each rank, put its cursor at the first, and stack all ranks."""
    for index in range(len(cursors)):
        cursor = cursors[index]
        cursor.operation = cursor.awaited = NONE
        cursor.below = index + 1 if index + 1 < len(cursors) else NONE
    for position in range(len(operations) - 1, -1, -1):
        operation = operations[position]
        message = messages[max(operation.entry, ~operation.entry)]
        if message.size:
            cursor = cursors[message.sender if operation.entry >= 0 else message.receiver]
            operation.following = cursor.operation
            cursor.operation = position


def _send_message(
    prices: Record,
    ranks: Records,
    links_free_s: Array,
    delays_s: Array,
    message: Record,
    writes: int,
) -> int:
    """Write a message after so many `writes` with jitter, and fill in when it arrives. Return the
    new number of such writes.
    """
    sender, receiver, size = ranks[message.sender], ranks[message.receiver], message.size
    latency_s = _latency_s(prices, sender, receiver)
    leaves_s = _write(prices, sender, receiver.host, min(size, prices.write_bytes))
    # The link does not delay the beginning of a message: with windows, ranks take turns at it.
    first_s = leaves_s + latency_s + _jitter_s(delays_s, writes)
    if size > prices.write_bytes:
        leaves_s = _write_chunks(prices, sender, receiver.host, size - prices.write_bytes)
        writes += 1
    if _needs_link(prices, sender, receiver.host, size):
        leaves_s = max(leaves_s, _queue_for_link(prices, links_free_s, sender, size))
    message.first_arrival_s = first_s
    message.last_arrival_s = max(first_s, leaves_s + latency_s + _jitter_s(delays_s, writes))
    return writes + 1


def _receive_message(prices: Record, ranks: Records, message: Record) -> None:
    """Read a message that has been sent."""
    sender, receiver, size = ranks[message.sender], ranks[message.receiver], message.size
    begins_s, last_s = max(receiver.now_s, message.first_arrival_s), message.last_arrival_s
    window = prices.window_bytes
    if size > window:
        # Bytes beyond the window leave only as window updates return from the receiver. That
        # takes a round trip for each further window, unless bandwidth is the tighter limit.
        latency_s = _latency_s(prices, sender, receiver)
        held_back, byte_s = size - window, _byte_s(prices, sender, receiver.host, size)
        round_trips_s = 2 * latency_s * -(-held_back // window)
        held_back_s = max(2 * latency_s + held_back * byte_s, round_trips_s)
        last_s = max(last_s, begins_s + held_back_s)
        in_flight_s = latency_s + min(held_back, window) * byte_s
        sender.drained_s = max(sender.drained_s, last_s - in_flight_s)
    earlier_reads = (size - 1) // prices.read_bytes
    begins_s = _spend(receiver, begins_s, earlier_reads * prices.recv_s)
    receiver.now_s = _spend(receiver, max(begins_s, last_s), prices.recv_s)


def _write_chunks(prices: Record, rank: Record, peer_host: int, size: int) -> float:
    """Write `size` bytes in chunks right after a whole one, and return when the last leaves. CPU
    and interface work side by side, so the slower of them sets the pace.
    """
    whole, last_bytes = divmod(size - 1, prices.write_bytes)
    written_s = _spend(rank, rank.now_s, whole * prices.send_s)
    chunk_s = prices.write_bytes * _byte_s(prices, rank, peer_host, prices.write_bytes)
    if whole:
        rank.wire_free_s = max(rank.wire_free_s + whole * chunk_s, written_s + chunk_s)
    return _write(prices, rank, peer_host, last_bytes + 1)


# -- a schedule with peers

PROGRESS = np.dtype(
    [
        ("unsent", np.int64),  # the bytes of its present message that it has not begun to write
        ("position", np.int64),  # where they begin in the table of records
        ("unreceived", np.int64),  # the bytes of the message for it that it has not read
        ("transfers", np.int32),  # the number of transfers that it has begun
        ("outgoing", np.int32),  # the connection on which it sends; NONE when it has sent all
        ("incoming", np.int32),  # the connection on which it receives; NONE when it has read all
        ("reading", np.int32),  # the connection that it accepts or reads, which may be another
        ("first_unaccepted", np.int32),  # the two ends of its accept queue
        ("last_unaccepted", np.int32),
        ("descriptors", np.int32),  # the connections that it holds
        ("peak_descriptors", np.int32),
        ("is_receiver_busy", np.bool_),  # does it wait for its CPU to accept or to read?
    ],
    align=True,
)
"""A rank's progress in a schedule."""
CONNECTION = np.dtype(
    [
        ("last_arrival_s", np.float64),
        ("latency_s", np.float64),
        ("sender", np.int32),
        ("receiver", np.int32),
        ("receiver_host", np.int32),
        ("queued", np.int32),  # the bytes of a chunk that wait for room in the window
        ("unread", np.int32),  # the bytes that were transmitted and are not read
        ("arrived", np.int32),  # those of them that have arrived
        ("opening_reads", np.int32),  # the reads so far of its hello and frames
        ("next_unaccepted", np.int32),  # the connection after it in the accept queue
    ],
    align=True,
)
"""A connection. The one that transfer `t` opens to rank `r` of `n` has the index `t * n + r`."""
TRANSFER = np.dtype(
    [
        ("size", np.int64),  # in bytes
        ("distance", np.int64),  # each rank sends to rank + distance (mod n)
        ("last_block", np.int64),  # its highest block is rank + last_block (mod n)
        ("opened_by", np.int64),  # the transfer that opens its connections: itself, or an earlier
    ]
)
RUN = record_type("record_bytes keeps_connections needed_room writes", "")
"""What a schedule's ranks have in common. `needed_room` is the most events that one event can
cause, and `writes` counts the writes so far.
"""

BEGIN, SYN, SYN_ACK, ESTABLISHED, ACCEPTED, ARRIVED, READ, WINDOW_FREED = range(8)
"""The events, which are those of `emucoll.sim.network` and `emucoll.sim.channel`. The subject of
BEGIN is a rank, and that of the others a connection.
"""
_KIND_BITS = 3
"""The kind of an event in the heap has the bytes that arrive above these bits."""


def _schedule(events: Heap, when_s: float, kind: int, subject: int, size: int) -> None:
    schedule(events, when_s, size << _KIND_BITS | kind, subject)


def _hold_descriptor(progress: Record) -> None:
    progress.descriptors += 1
    progress.peak_descriptors = max(progress.peak_descriptors, progress.descriptors)


def _transmit(
    prices: Record,
    run: Record,
    links_free_s: Array,
    delays_s: Array,
    rank: Record,
    connection: Record,
    size: int,
) -> float:
    """Write `size` bytes that fit into the connection's window, and return when they arrive."""
    leaves_s = _write(prices, rank, connection.receiver_host, size)
    if _needs_link(prices, rank, connection.receiver_host, size):
        leaves_s = max(leaves_s, _queue_for_link(prices, links_free_s, rank, size))
    arrives_s: float = leaves_s + connection.latency_s + _jitter_s(delays_s, run.writes)
    run.writes += 1
    connection.unread += size
    arrives_s = max(arrives_s, connection.last_arrival_s)
    connection.last_arrival_s = arrives_s
    return arrives_s


def _send(
    prices: Record,
    run: Record,
    events: Heap,
    links_free_s: Array,
    delays_s: Array,
    rank: Record,
    progress: Record,
    connection: Record,
    table_bytes: int,
) -> bool:
    """Write a rank's message until the window is full, and return whether all is written."""
    while connection.queued or progress.unsent:
        if not connection.queued:
            # A chunk is a slice of the table, so it also ends where the blocks wrap around.
            chunk = min(prices.write_bytes, progress.unsent, table_bytes - progress.position)
            progress.position = (progress.position + chunk) % table_bytes
            progress.unsent -= chunk
            connection.queued = chunk
        size = min(connection.queued, prices.window_bytes - connection.unread)
        if size <= 0:
            return False
        connection.queued -= size
        arrives_s = _transmit(prices, run, links_free_s, delays_s, rank, connection, size)
        _schedule(events, arrives_s, ARRIVED, progress.outgoing, size)
    return True


def _receive(
    prices: Record,
    events: Heap,
    connections: Records,
    opening_reads: Array,
    rank: Record,
    progress: Record,
    is_read_paid: bool,
) -> bool:
    """Accept and read until the rank has to wait, and return whether it has its whole message.
    `is_read_paid` means that its CPU has just spent the time of the next read.

    As in `emucoll.p2p.PointToPoint.accept`, the rank must also accept and identify the connections
    of later transfers that were queued before the one that it needs.
    """
    while True:
        if progress.reading == NONE:
            if connections[progress.incoming].opening_reads == len(opening_reads):
                progress.reading = progress.incoming
            elif progress.first_unaccepted == NONE:
                return False
            else:
                progress.reading = progress.first_unaccepted
                progress.first_unaccepted = connections[progress.reading].next_unaccepted
                _hold_descriptor(progress)
                if prices.accept_s:
                    progress.is_receiver_busy = True
                    done_s = _spend(rank, rank.now_s, prices.accept_s)
                    _schedule(events, done_s, ACCEPTED, progress.reading, 0)
                    return False
        connection = connections[progress.reading]
        is_identified = connection.opening_reads == len(opening_reads)
        if is_identified and progress.reading != progress.incoming:
            progress.reading = NONE
            continue
        if is_identified and not progress.unreceived:
            progress.reading = NONE
            return True
        if connection.arrived < (1 if is_identified else opening_reads[connection.opening_reads]):
            return False
        if prices.recv_s and not is_read_paid:
            progress.is_receiver_busy = True
            done_s = _spend(rank, rank.now_s, prices.recv_s)
            _schedule(events, done_s, READ, progress.reading, 0)
            return False
        is_read_paid = False
        if is_identified:
            size = min(prices.read_bytes, progress.unreceived, connection.arrived)
            progress.unreceived -= size
        else:
            size = opening_reads[connection.opening_reads]
            connection.opening_reads += 1
        connection.arrived -= size
        connection.unread -= size
        if connection.queued:
            reported_s = rank.now_s + connection.latency_s
            _schedule(events, reported_s, WINDOW_FREED, progress.reading, 0)


def _begin_transfer(
    prices: Record,
    events: Heap,
    ranks: Records,
    connections: Records,
    transfer: Record,
    index: int,
    progress: Record,
) -> bool:
    """Let rank `index` begin its next transfer, and return whether it is connected already."""
    n, rank = len(ranks), ranks[index]
    peer = (index + transfer.distance) % n
    is_connected: bool = transfer.opened_by < progress.transfers
    progress.transfers += 1
    progress.unsent = progress.unreceived = transfer.size
    progress.outgoing = transfer.opened_by * n + peer
    progress.incoming = transfer.opened_by * n + index
    if not is_connected:
        connection = connections[progress.outgoing]
        connection.sender, connection.receiver, connection.next_unaccepted = index, peer, NONE
        connection.receiver_host = ranks[peer].host
        connection.latency_s = _latency_s(prices, rank, ranks[peer])
        # `VirtualNetwork.connect` waits for a busy CPU even at zero cost, but `_spend` does not.
        began_s = max(_spend(rank, rank.now_s, prices.connect_s), rank.cpu_free_s)
        arrives_s = began_s + _handshake_s(prices, connection.latency_s)
        _schedule(events, arrives_s, SYN, progress.outgoing, 0)
    return is_connected


def run_transfers(
    all_prices: Records,
    runs: Records,
    events: Heap,
    ranks: Records,
    all_progress: Records,
    connections: Records,
    links_free_s: Array,
    transfers: Records,
    opening: Array,
    opening_reads: Array,
    delays_s: Array,
    max_events: int,
) -> int:
    """Handle at most `max_events` events, or fewer if the heap may become too small. Return the
    number of events that are pending. If there are none at the call, all ranks begin.

    A connection opens with writes of the sizes in `opening`, and reads of those in `opening_reads`.
    """
    prices, run, n = all_prices[0], runs[0], len(ranks)
    record_bytes, keeps_connections = run.record_bytes, run.keeps_connections
    table_bytes = n * record_bytes
    for index in range(0 if pending(events) else n):
        _schedule(events, ranks[index].now_s, BEGIN, index, 0)
    for _ in range(max_events):
        if not pending(events) or room(events) < run.needed_room:
            break
        now_s, kind, subject = take_next(events)
        size, kind = divmod(kind, 1 << _KIND_BITS)
        index, sends, receives = subject, False, False
        if kind != BEGIN:
            connection = connections[subject]
            if kind in (SYN, SYN_ACK):
                answered_s = now_s + _handshake_s(prices, connection.latency_s)
                # SYN, SYN_ACK and ESTABLISHED are numbered in the order in which they happen.
                _schedule(events, answered_s, kind + 1, subject, 0)
            if kind == SYN or (kind == WINDOW_FREED and not connection.queued):
                continue
            sends = kind in (SYN_ACK, WINDOW_FREED)
            index = connection.sender if sends else connection.receiver
        rank, progress = ranks[index], all_progress[index]
        rank.now_s = now_s  # a finished rank gets no events, so it keeps its end time
        if kind == SYN_ACK:
            _hold_descriptor(progress)
            for part in range(len(opening)):
                size, connection = opening[part], connections[subject]
                arrives_s = _transmit(prices, run, links_free_s, delays_s, rank, connection, size)
                _schedule(events, arrives_s, ARRIVED, subject, size)
        elif kind == ESTABLISHED:
            if progress.first_unaccepted == NONE:
                progress.first_unaccepted = subject
            else:
                connections[progress.last_unaccepted].next_unaccepted = subject
            progress.last_unaccepted = subject
            receives = progress.incoming != NONE and progress.reading == NONE
        elif kind == ARRIVED:
            connections[subject].arrived += size
            receives = progress.reading == subject and not progress.is_receiver_busy
        elif kind in (ACCEPTED, READ):
            progress.is_receiver_busy, receives = False, True
        if not (sends or receives or kind == BEGIN):
            continue

        # The rank continues through its transfers until it has to wait.
        is_read_paid = kind == READ
        while True:
            outgoing = connections[progress.outgoing]
            if sends and _send(
                prices, run, events, links_free_s, delays_s, rank, progress, outgoing, table_bytes
            ):
                progress.outgoing = NONE
                progress.descriptors -= not keeps_connections
            if receives and _receive(
                prices, events, connections, opening_reads, rank, progress, is_read_paid
            ):
                progress.incoming = NONE
                progress.descriptors -= not keeps_connections
            is_waiting = progress.outgoing != NONE or progress.incoming != NONE
            if is_waiting or progress.transfers == len(transfers):
                break
            transfer = transfers[progress.transfers]
            # The table is sorted by descending rank.
            progress.position = (n - 1 - (index + transfer.last_block) % n) * record_bytes
            sends = _begin_transfer(prices, events, ranks, connections, transfer, index, progress)
            receives, is_read_paid = True, False
    return pending(events)
