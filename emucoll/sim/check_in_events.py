"""The kernel of `emucoll.sim.check_ins`: the events of ranks that check in with NCCL's roots.

A visit is a rank's connection to a root for one check-in. Rank r is process r, and root i is
process n + i. The messages are the check-in of each visit, and then each rank's answer.
"""

import math

from emucoll.sim.event_heap import Heap, pending, schedule, take_next
from emucoll.sim.kernels import Array, Record, Records, record_type

SETTINGS = record_type(
    "backlog collects allows_drops",
    "connect_s accept_s send_s recv_s hello_s check_in_s answer_s",
)
"""What the kernel needs of `Costs`, and the seconds for which each message is on the wire."""
PROCESS = record_type("", "cpu_free_s wire_free_s busy_s")
RANK = record_type("", "start_s stagger_s checked_in_s")
ROOT = record_type("process first_rank end_rank half_open served last_message head tail", "ready_s")
"""A root has served all connections that are established so far at `ready_s`. `head` and `tail`
delimit its accept queue in the array that all roots share.
"""
VISIT = record_type("rank root dropped_syns is_served", "latency_s handshake_s began_s")
MESSAGE = record_type(
    "awaited previous",
    "asked connected established hello_written hello_leaves hello_arrives "
    "frame_written frame_leaves frame_arrives read_s",
)
"""See `emucoll.sim.check_ins.Log`."""

_START, _CONNECT, _SYN, _SYN_ACK, _ESTABLISHED = range(5)
"""The events of a visit."""
CONNECTION, HELLO, FRAME = range(1, 4)
"""The parts of a message, in the order of their arrival."""


def _spend(process: Record, now: float, seconds: float) -> float:
    """Keep the CPU busy as soon as it is free, and return when that is done."""
    process.busy_s += seconds
    done_s: float = max(process.cpu_free_s, now) + seconds
    process.cpu_free_s = done_s
    return done_s


def _deliver(
    settings: Record, sender: Record, visit: Record, message: Record, now: float, frame_s: float
) -> None:
    """Write a hello and a frame to a connection that the sender has obtained at `now`."""
    message.asked, message.connected = sender.cpu_free_s, now
    message.established = now + visit.handshake_s
    message.hello_written = _spend(sender, now, settings.send_s)
    message.hello_leaves = max(sender.wire_free_s, message.hello_written) + settings.hello_s
    message.hello_arrives = message.hello_leaves + visit.latency_s
    message.frame_written = _spend(sender, now, settings.send_s)
    message.frame_leaves = max(message.hello_leaves, message.frame_written) + frame_s
    message.frame_arrives = message.frame_leaves + visit.latency_s
    sender.wire_free_s = message.frame_leaves


def _receive(settings: Record, receiver: Record, message: Record, since: float) -> None:
    """Accept a connection that the receiver has awaited from the time `since`, and read its whole
    message.
    """
    ready = max(since, receiver.cpu_free_s)
    accepted = _spend(receiver, max(since, message.established), settings.accept_s)
    has_hello = _spend(receiver, message.hello_arrives, settings.recv_s)
    # A frame takes two reads: one for its length and one for its content.
    has_length = _spend(receiver, message.frame_arrives, settings.recv_s)
    message.read_s = _spend(receiver, has_length, settings.recv_s)
    if message.frame_arrives > has_hello:
        message.awaited = FRAME
    elif message.hello_arrives > accepted:
        message.awaited = HELLO
    elif message.established > ready:
        message.awaited = CONNECTION


def _answer(
    settings: Record, process: Record, root: Record, visits: Records, messages: Records, rank: int
) -> None:
    """Let a root connect to one of its ranks, and send it its successor's address."""
    visit, message = visits[rank], messages[len(visits) + rank]
    message.previous, root.last_message = root.last_message, len(visits) + rank
    began = _spend(process, root.ready_s, settings.connect_s)
    root.ready_s = began + visit.handshake_s + visit.handshake_s
    _deliver(settings, process, visit, message, root.ready_s, settings.answer_s)


def _serve(
    settings: Record,
    process: Record,
    root: Record,
    visits: Records,
    messages: Records,
    index: int,
    n: int,
) -> None:
    """Work out all that a root will do about the visit `index`, which is established. The answers
    are those of `emucoll.servers.root_state`, in the same order.
    """
    visit, message = visits[index], messages[index]
    message.previous, root.last_message = root.last_message, index
    _receive(settings, process, message, root.ready_s)
    root.ready_s, visit.is_served = message.read_s, True
    root.served += 1
    if settings.collects:
        for waiting in range(n if root.served == n else 0):
            _answer(settings, process, root, visits, messages, waiting)
        return
    predecessor = (visit.rank - 1) % n
    if visits[predecessor].root == visit.root and visits[predecessor].is_served:
        _answer(settings, process, root, visits, messages, predecessor)
    is_last_of_root = len(visits) > n and index + 1 == root.end_rank
    if index < n and visits[n + visit.root if is_last_of_root else (index + 1) % n].is_served:
        _answer(settings, process, root, visits, messages, index)


def check_in(
    all_settings: Records,
    events: Heap,
    processes: Records,
    ranks: Records,
    roots: Records,
    visits: Records,
    messages: Records,
    queued_until_s: Array,
    order: Array,
    syn_retries_s: Array,
    _number: int,
) -> int:
    """Simulate all check-ins and answers, and return whether their times are exact.
    `queued_until_s` gets the time at which each queued connection is accepted.
    """
    settings, n = all_settings[0], len(ranks)
    for index in order:
        schedule(events, ranks[index].start_s, _START, index)
    while pending(events):
        now, what, index = take_next(events)
        visit = visits[index]
        rank, process, root = ranks[visit.rank], processes[visit.rank], roots[visit.root]
        if what == _START and rank.stagger_s > 0:
            schedule(events, now + rank.stagger_s, _CONNECT, index)
        elif what <= _CONNECT:
            visit.began_s = _spend(process, now, settings.connect_s)
            schedule(events, visit.began_s + visit.handshake_s, _SYN, index)
        elif what == _SYN:
            while root.head < root.tail and queued_until_s[root.head] < now:
                root.head += 1
            next_taken = queued_until_s[root.head] if root.head < root.tail else math.inf
            may_retry = settings.allows_drops and visit.dropped_syns < len(syn_retries_s)
            # The comparison is `<=` because Linux queues one connection more than the backlog.
            if root.half_open + root.tail - root.head <= settings.backlog:
                root.half_open += 1
                schedule(events, now + visit.handshake_s, _SYN_ACK, index)
            elif not may_retry or next_taken == now:
                return False
            else:
                again = visit.began_s + syn_retries_s[visit.dropped_syns]
                visit.dropped_syns += 1
                schedule(events, again + visit.handshake_s, _SYN, index)
        elif what == _SYN_ACK:  # the rank checks in, and waits for the acknowledgement
            message = messages[index]
            _deliver(settings, process, visit, message, now, settings.check_in_s)
            schedule(events, message.established, _ESTABLISHED, index)
            rank.checked_in_s = message.frame_arrives + visit.latency_s
            if len(roots) > 1 and index == root.first_rank:
                schedule(events, rank.checked_in_s, _CONNECT, n + (visit.root - 1) % len(roots))
        else:
            root.half_open -= 1
            # An idle root accepts at once, so the connection takes no place in the queue.
            if root.ready_s >= now:
                queued_until_s[root.tail] = root.ready_s
                root.tail += 1
            _serve(settings, processes[root.process], root, visits, messages, index, n)
    # No root waits for a rank to read its answer, so these reads need no events.
    for index in range(n):
        answer = messages[len(visits) + index]
        _receive(settings, processes[index], answer, ranks[index].checked_in_s)
    return True
