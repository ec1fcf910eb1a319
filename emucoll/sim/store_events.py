"""The compiled kernel of `emucoll.sim.store_queue`: it steps all clients through their programs, in
the order of virtual time.

Each client has a clock of its own, and is suspended only when the order at the store matters.
Events of the same time happen in the order in which they were scheduled. Importing this module
takes 64 to 100 MiB, for numba.
"""

import math
from enum import IntEnum
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.sim.kernels import cached_kernel

Records: TypeAlias = npt.NDArray[Any]
Record: TypeAlias = Any


class Code(IntEnum):
    """What an operation does; `emucoll.sim.store_programs` has the details. Those from OPEN on are
    requests to the store.
    """

    END = 0
    SLEEP = 1
    SLEEP_COMPUTED = 2
    BEGIN_SPAN = 3
    END_SPAN = 4
    MEET = 5
    MEET_ALL = 6
    COMPARE = 7
    JUMP = 8
    JUMP_UNLESS_EQUAL = 9
    JUMP_UNLESS_LESS = 10
    OPEN = 11
    SET = 12
    ADD = 13
    WAIT = 14
    GET = 15
    ROUND_TRIPS = 16


def _record(integers: str, seconds: str) -> np.dtype[Any]:
    fields = [(name, "i8") for name in integers.split()]
    return np.dtype(fields + [(name, "f8") for name in seconds.split()])


OPERATION = _record("code tally slot amount argument sent_bytes received_bytes", "seconds")
"""The fields of `store_programs.Operation`."""
PART = np.dtype([(name, "i4") for name in ("program", "first_slot", "number", "position")])
"""A client's part in one stage: its first operation, its team, and its position there."""
CLIENT = _record(
    "stage operation first_slot has_sent counted is_equal",
    "now_s read_until_s span_began_s arrived_s",
)
SLOT = _record("head tail count is_known", "latest_s")
"""The state of a key, of a list of keys that clients wait for, or of a meeting.

`head` and `tail` delimit a linked list: of the waits for a key, or else of clients. `count` is the
key's number, the keys that are missing, or the clients that have arrived. `is_known` means that the
key is set, or that the wait is in the lists of its missing keys. Slot 0 is the meeting of all
clients.
"""
LINK = _record("next item", "")
"""An entry of a slot's list. Link 0 ends a list, and link 1 + i belongs to client i."""
EVENT = _record("order client", "at_s")
TALLY = _record("requests", "seconds")
STORE = _record(
    "events scheduled links connections running",
    "cpu_free_s wire_free_s send_s recv_s read_s byte_s latency_s accept_s scan_s",
)
NOBODY = -1


@cached_kernel
def _schedule(store: Record, events: Records, client: int, at_s: float) -> None:
    """Add an event to the heap. It is the latest of its time, so only times are compared."""
    hole = store["events"]
    store["events"] += 1
    while hole and events[(hole - 1) >> 1]["at_s"] > at_s:
        events[hole] = events[(hole - 1) >> 1]
        hole = (hole - 1) >> 1
    event = events[hole]
    event["at_s"], event["order"], event["client"] = at_s, store["scheduled"], client
    store["scheduled"] += 1


@cached_kernel
def _precedes(first: Record, second: Record) -> Any:
    # Without short circuits there is no branch, which the CPU would mispredict half of the time.
    is_tie = first["at_s"] == second["at_s"]
    return (first["at_s"] < second["at_s"]) | (is_tie & (first["order"] < second["order"]))


@cached_kernel
def _next_client(store: Record, events: Records) -> Any:
    """Remove the earliest event from the heap, and return its client."""
    client = events[0]["client"]
    store["events"] -= 1
    size, hole, child = store["events"], 0, 1
    last = events[size]
    while child < size:
        child += _precedes(events[child + 1], events[child])  # in bounds: at most `last`
        if not _precedes(events[child], last):
            break
        events[hole] = events[child]
        hole, child = child, 2 * child + 1
    events[hole] = last
    return client


@cached_kernel
def _append(links: Records, slot: Record, link: int, item: int) -> None:
    links[link]["next"], links[link]["item"] = 0, item
    if slot["head"]:
        links[slot["tail"]]["next"] = link
    else:
        slot["head"] = link
    slot["tail"] = link


@cached_kernel
def _reply(store: Record, client: Record, size: int, overlapping_s: float) -> None:
    """Write a reply, and set the client's clock to when it has read it. If it stands for many
    replies, the store works for `overlapping_s` more while their bytes leave.
    """
    store["cpu_free_s"] += store["send_s"]
    store["wire_free_s"] = max(store["wire_free_s"], store["cpu_free_s"]) + size * store["byte_s"]
    store["cpu_free_s"] += overlapping_s
    written_s = max(store["wire_free_s"], store["cpu_free_s"])
    client["now_s"] = written_s + store["latency_s"] + store["recv_s"]


@cached_kernel
def _publish(
    store: Record, events: Records, clients: Records, slots: Records, links: Records, key: Record
) -> None:
    """Note that a key exists, and answer the clients for which it was the last missing key."""
    wait_link, key["head"], key["is_known"] = key["head"], 0, True
    while wait_link:
        wait = slots[links[wait_link]["item"]]
        wait["count"] -= 1
        link = 0 if wait["count"] else wait["head"]
        while link:
            index = links[link]["item"]
            _reply(store, clients[index], 0, 0.0)
            _schedule(store, events, index, clients[index]["now_s"])
            link = links[link]["next"]
        wait_link = links[wait_link]["next"]


@cached_kernel
def _begin_wait(
    store: Record, slots: Records, links: Records, keys: Records, first_slot: int, wait: int
) -> None:
    """Enter a wait in the lists of those of its keys that are missing."""
    slots[wait]["is_known"] = True
    for position in range(len(keys)):
        key = slots[first_slot + keys[position]]
        if not key["is_known"]:
            slots[wait]["count"] += 1
            _append(links, key, store["links"], wait)
            store["links"] += 1


@cached_kernel
def _end_meeting(
    store: Record, events: Records, clients: Records, links: Records, meeting: Record, at_s: float
) -> None:
    """Let the clients of a meeting continue in the order of their arrival. They may meet again."""
    link, meeting["head"], meeting["count"] = meeting["head"], 0, 0
    while link:
        clients[links[link]["item"]]["now_s"] = at_s
        _schedule(store, events, links[link]["item"], at_s)
        link = links[link]["next"]


@cached_kernel
def _serve(store: Record, client: Record, operation: Record, key: Record) -> None:
    """Answer a request that waits for nothing."""
    code, count = operation["code"], operation["amount"]
    if code == Code.OPEN:
        store["cpu_free_s"] += store["accept_s"] + store["scan_s"] * store["connections"]
        store["connections"] += 1
    elif code == Code.ADD:
        key["count"] += count
        client["counted"] = key["count"]
    if code == Code.ROUND_TRIPS:
        all_bytes = operation["argument"] + operation["received_bytes"]
        earliest_end_s = client["arrived_s"] + operation["seconds"] + all_bytes * store["byte_s"]
        overlapping_s = (count - 1) * (store["read_s"] + store["send_s"])
        _reply(store, client, operation["received_bytes"], overlapping_s)
        # The round trips are sequential, so even an idle store cannot finish them sooner.
        client["now_s"] = max(client["now_s"], earliest_end_s)
    else:
        _reply(store, client, operation["received_bytes"], 0.0)


@cached_kernel
def _step_alone(client: Record, operation: Record, part: Record, tally: Record) -> None:
    """Carry out an operation that concerns no other client."""
    code = operation["code"]
    if code == Code.SLEEP:
        times = operation["amount"] + operation["argument"] * part["number"]
        client["now_s"] += times * operation["seconds"]
    elif code == Code.BEGIN_SPAN:
        client["span_began_s"] = client["now_s"]
    elif code == Code.END_SPAN:
        tally["seconds"] += client["now_s"] - client["span_began_s"]
    elif code == Code.COMPARE:
        client["is_equal"] = client["counted"] == operation["amount"]
    elif (
        code == Code.JUMP
        or (code == Code.JUMP_UNLESS_EQUAL and not client["is_equal"])
        or (code == Code.JUMP_UNLESS_LESS and client["counted"] >= operation["amount"])
    ):
        client["operation"] = operation["argument"]


@cached_kernel
def advance(
    stores: Records,
    events: Records,
    clients: Records,
    parts: Records,
    operations: Records,
    awaited_keys: Records,
    slots: Records,
    links: Records,
    tallies: Records,
    computed_s: Records,
) -> Any:
    """Run the clients until no event is left, and return NOBODY; or until one of them needs a time
    of `computed_s` that is still NaN, and return that client. The next call resumes at that
    operation.

    `parts` is indexed by client and stage. Clients begin before stage 0, at an END.
    """
    store = stores[0]
    index = store["running"]
    while index != NOBODY or store["events"]:
        if index == NOBODY:
            index = _next_client(store, events)
        client = clients[index]
        operation, part = operations[client["operation"]], parts[index, client["stage"]]
        code, slot = operation["code"], client["first_slot"] + operation["slot"]
        # A request is visited twice: once to send it, and again when it reaches the store. The heap
        # in between makes the store serve requests in the order of their arrival.
        if code >= Code.OPEN and not client["has_sent"]:
            is_batch = code == Code.ROUND_TRIPS or code == Code.OPEN
            tallies[operation["tally"]]["requests"] += operation["amount"] if is_batch else 1
            client["has_sent"], client["arrived_s"] = True, client["now_s"]
            client["now_s"] += store["send_s"] + operation["sent_bytes"] * store["byte_s"]
            _schedule(store, events, index, client["now_s"] + store["latency_s"])
            index = NOBODY
            continue
        if code == Code.SLEEP_COMPUTED:
            seconds = computed_s[operation["argument"] + part["position"]]
            if math.isnan(seconds):
                break
            client["now_s"] += seconds
        client["operation"] += 1
        if code >= Code.OPEN:
            client["has_sent"], arrives_s = False, client["now_s"] + store["latency_s"]
            if arrives_s >= client["read_until_s"]:  # else it is read with the SET before it
                store["cpu_free_s"] = max(store["cpu_free_s"], arrives_s) + store["read_s"]
                client["read_until_s"] = store["cpu_free_s"]
            if code == Code.WAIT and not slots[slot]["is_known"]:
                keys = awaited_keys[
                    operation["argument"] : operation["argument"] + operation["amount"]
                ]
                _begin_wait(store, slots, links, keys, client["first_slot"], slot)
            if code == Code.SET:
                # As in TCPStore, a SET has no reply, so the client continues at once.
                _publish(store, events, clients, slots, links, slots[slot])
            elif code == Code.WAIT and slots[slot]["count"]:
                _append(links, slots[slot], 1 + index, index)
                index = NOBODY
            else:
                _serve(store, client, operation, slots[slot])
        elif code == Code.MEET or code == Code.MEET_ALL:
            meeting = slots[slot if code == Code.MEET else 0]
            client["arrived_s"] = client["now_s"]
            meeting["latest_s"] = max(meeting["latest_s"], client["now_s"])
            meeting["count"] += 1
            _append(links, meeting, 1 + index, index)
            if meeting["count"] == (operation["amount"] if code == Code.MEET else len(clients)):
                ends_s = meeting["latest_s"] + operation["seconds"]
                _end_meeting(store, events, clients, links, meeting, ends_s)
            index = NOBODY
        elif code == Code.END:
            client["stage"] += 1
            if client["stage"] == parts.shape[1]:
                index = NOBODY
            else:
                part = parts[index, client["stage"]]
                client["operation"], client["first_slot"] = part["program"], part["first_slot"]
        else:
            _step_alone(client, operation, part, tallies[operation["tally"]])
    store["running"] = index
    return index
