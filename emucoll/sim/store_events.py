"""The kernel of `emucoll.sim.store_queue`: it steps all clients through their programs, in
the order of virtual time.

Each client has a clock of its own, and is suspended only when the order at the store matters.
"""

import math
from typing import Any

import numpy as np

from emucoll.sim.event_heap import Heap, pending, schedule, take_next
from emucoll.sim.kernels import Array, Record, Records, record_type

CODES = (
    *("END", "SLEEP", "SLEEP_COMPUTED", "BEGIN_SPAN", "END_SPAN", "MEET", "MEET_ALL"),
    *("COMPARE", "JUMP", "JUMP_UNLESS_EQUAL", "JUMP_UNLESS_LESS"),
    *("OPEN", "SET", "ADD", "WAIT", "GET", "ROUND_TRIPS"),
)
"""What an operation does; `emucoll.sim.store_programs` has the details. Those from OPEN on are
requests to the store. Their numbers are plain integers, since the interpreter is slow on an `Enum`.
"""
_END, _SLEEP, _SLEEP_COMPUTED, _BEGIN_SPAN, _END_SPAN, _MEET, _MEET_ALL = range(7)
_COMPARE, _JUMP, _JUMP_UNLESS_EQUAL, _JUMP_UNLESS_LESS = range(7, 11)
_OPEN, _SET, _ADD, _WAIT, _GET, _ROUND_TRIPS = range(11, 17)

OPERATION = record_type("code tally slot amount argument sent_bytes received_bytes", "seconds")
"""The fields of `store_programs.Operation`."""
PART = np.dtype([(name, "i4") for name in ("program", "first_slot", "number", "position")])
"""A client's part in one stage: its first operation, its team, and its position there."""
CLIENT = record_type(
    "stage operation first_slot has_sent counted is_equal",
    "now_s read_until_s span_began_s arrived_s",
)
SLOT = record_type("head tail count is_known", "latest_s")
"""The state of a key, of a list of keys that clients wait for, or of a meeting.

`head` and `tail` delimit a linked list: of the waits for a key, or else of clients. `count` is the
key's number, the keys that are missing, or the clients that have arrived. `is_known` means that the
key is set, or that the wait is in the lists of its missing keys. Slot 0 is the meeting of all
clients.
"""
LINK = record_type("next item", "")
"""An entry of a slot's list. Link 0 ends a list, and link 1 + i belongs to client i."""
TALLY = record_type("requests", "seconds")
STORE = record_type(
    "links connections running is_started",
    "cpu_free_s wire_free_s send_s recv_s read_s byte_s latency_s accept_s scan_s",
)
NOBODY = -1


def _append(links: Records, slot: Record, link: int, item: int) -> None:
    links[link].next, links[link].item = 0, item
    if slot.head:
        links[slot.tail].next = link
    else:
        slot.head = link
    slot.tail = link


def _reply(store: Record, client: Record, size: int, overlapping_s: float) -> None:
    """Write a reply, and set the client's clock to when it has read it. If it stands for many
    replies, the store works for `overlapping_s` more while their bytes leave.
    """
    store.cpu_free_s += store.send_s
    store.wire_free_s = max(store.wire_free_s, store.cpu_free_s) + size * store.byte_s
    store.cpu_free_s += overlapping_s
    written_s = max(store.wire_free_s, store.cpu_free_s)
    client.now_s = written_s + store.latency_s + store.recv_s


def _publish(
    store: Record, events: Heap, clients: Records, slots: Records, links: Records, key: Record
) -> None:
    """Note that a key exists, and answer the clients for which it was the last missing key."""
    wait_link, key.head, key.is_known = key.head, 0, True
    while wait_link:
        wait = slots[links[wait_link].item]
        wait.count -= 1
        link = 0 if wait.count else wait.head
        while link:
            index = links[link].item
            _reply(store, clients[index], 0, 0.0)
            schedule(events, clients[index].now_s, 0, index)
            link = links[link].next
        wait_link = links[wait_link].next


def _begin_wait(
    store: Record, slots: Records, links: Records, keys: Array, first_slot: int, wait: int
) -> None:
    """Enter a wait in the lists of those of its keys that are missing."""
    slots[wait].is_known = True
    for position in range(len(keys)):
        key = slots[first_slot + keys[position]]
        if not key.is_known:
            slots[wait].count += 1
            _append(links, key, store.links, wait)
            store.links += 1


def _end_meeting(
    events: Heap, clients: Records, links: Records, meeting: Record, at_s: float
) -> None:
    """Let the clients of a meeting continue in the order of their arrival. They may meet again."""
    link, meeting.head, meeting.count = meeting.head, 0, 0
    while link:
        clients[links[link].item].now_s = at_s
        schedule(events, at_s, 0, links[link].item)
        link = links[link].next


def _serve(store: Record, client: Record, operation: Record, key: Record) -> None:
    """Answer a request that waits for nothing."""
    code, count = operation.code, operation.amount
    if code == _OPEN:
        store.cpu_free_s += store.accept_s + store.scan_s * store.connections
        store.connections += 1
    elif code == _ADD:
        key.count += count
        client.counted = key.count
    if code == _ROUND_TRIPS:
        all_bytes = operation.argument + operation.received_bytes
        earliest_end_s = client.arrived_s + operation.seconds + all_bytes * store.byte_s
        overlapping_s = (count - 1) * (store.read_s + store.send_s)
        _reply(store, client, operation.received_bytes, overlapping_s)
        # The round trips are sequential, so even an idle store cannot finish them sooner.
        client.now_s = max(client.now_s, earliest_end_s)
    else:
        _reply(store, client, operation.received_bytes, 0.0)


def _step_alone(client: Record, operation: Record, part: Record, tally: Record) -> None:
    """Carry out an operation that concerns no other client."""
    code = operation.code
    if code == _SLEEP:
        times = operation.amount + operation.argument * part.number
        client.now_s += times * operation.seconds
    elif code == _BEGIN_SPAN:
        client.span_began_s = client.now_s
    elif code == _END_SPAN:
        tally.seconds += client.now_s - client.span_began_s
    elif code == _COMPARE:
        client.is_equal = client.counted == operation.amount
    elif (
        code == _JUMP
        or (code == _JUMP_UNLESS_EQUAL and not client.is_equal)
        or (code == _JUMP_UNLESS_LESS and client.counted >= operation.amount)
    ):
        client.operation = operation.argument


def advance(
    stores: Records,
    events: Heap,
    clients: Records,
    parts: Records,
    operations: Records,
    awaited_keys: Array,
    slots: Records,
    links: Records,
    tallies: Records,
    computed_s: Array,
    _number: int,
) -> Any:
    """Run the clients until no event is left, and return NOBODY; or until one of them needs a time
    of `computed_s` that is still NaN, and return that client. The next call resumes at that
    operation.

    `parts` is indexed by client and stage. Clients begin before stage 0, at an END.
    """
    store = stores[0]
    index = store.running
    for starting in range(0 if store.is_started else len(clients)):
        schedule(events, clients[starting].now_s, 0, starting)
    store.is_started = True
    while index != NOBODY or pending(events):
        if index == NOBODY:
            index = take_next(events)[2]
        client = clients[index]
        operation, part = operations[client.operation], parts[index][client.stage]
        code, slot = operation.code, client.first_slot + operation.slot
        # A request is visited twice: once to send it, and again when it reaches the store. The heap
        # in between makes the store serve requests in the order of their arrival.
        if code >= _OPEN and not client.has_sent:
            is_batch = code in (_ROUND_TRIPS, _OPEN)
            tallies[operation.tally].requests += operation.amount if is_batch else 1
            client.has_sent, client.arrived_s = True, client.now_s
            client.now_s += store.send_s + operation.sent_bytes * store.byte_s
            schedule(events, client.now_s + store.latency_s, 0, index)
            index = NOBODY
            continue
        if code == _SLEEP_COMPUTED:
            seconds = computed_s[operation.argument + part.position]
            if math.isnan(seconds):
                break
            client.now_s += seconds
        client.operation += 1
        if code >= _OPEN:
            client.has_sent, arrives_s = False, client.now_s + store.latency_s
            if arrives_s >= client.read_until_s:  # else it is read with the SET before it
                store.cpu_free_s = max(store.cpu_free_s, arrives_s) + store.read_s
                client.read_until_s = store.cpu_free_s
            if code == _WAIT and not slots[slot].is_known:
                keys = awaited_keys[operation.argument : operation.argument + operation.amount]
                _begin_wait(store, slots, links, keys, client.first_slot, slot)
            if code == _SET:
                # As in TCPStore, a SET has no reply, so the client continues at once.
                _publish(store, events, clients, slots, links, slots[slot])
            elif code == _WAIT and slots[slot].count:
                _append(links, slots[slot], 1 + index, index)
                index = NOBODY
            else:
                _serve(store, client, operation, slots[slot])
        elif code in (_MEET, _MEET_ALL):
            meeting = slots[slot if code == _MEET else 0]
            client.arrived_s = client.now_s
            meeting.latest_s = max(meeting.latest_s, client.now_s)
            meeting.count += 1
            _append(links, meeting, 1 + index, index)
            if meeting.count == (operation.amount if code == _MEET else len(clients)):
                ends_s = meeting.latest_s + operation.seconds
                _end_meeting(events, clients, links, meeting, ends_s)
            index = NOBODY
        elif code == _END:
            client.stage += 1
            if client.stage == len(parts[index]):
                index = NOBODY
            else:
                part = parts[index][client.stage]
                client.operation, client.first_slot = part.program, part.first_slot
        else:
            _step_alone(client, operation, part, tallies[operation.tally])
    store.running = index
    return index
