"""The events that `emucoll.sim.clients` simulates, compiled: clients connect to one server, and
send it the requests that PyTorch's and NCCLX's clients send to their store.

The first half applies to any server: a clock, machines that do one thing at a time, connections and
a backlog. The second half is specific to the store's protocol. They share a module because cached
code is recompiled only when the file of its outermost function changes.

Importing this module takes 64 to 100 MiB, for numba.
"""

import heapq
from typing import Any, NamedTuple, TypeAlias

import numba
import numpy as np
import numpy.typing as npt

from emucoll.sim.kernels import cached_kernel

Seconds: TypeAlias = npt.NDArray[np.float64]
Records: TypeAlias = Any
"""A structured numpy array."""
Record: TypeAlias = Any
"""One element of a structured array. Compiled code reads and writes its fields by name, in the
array itself.
"""

_inlined = numba.njit(inline="always")
"""Decorator for the parts of `play`. They are inlined before types are inferred, which halves the
time that compiling takes.
"""


# -- any server and its clients

CLOCK = np.dtype(
    [
        ("now_s", np.float64),
        ("scheduled", np.int64),  # the number of events scheduled so far
        ("first_is_past", np.bool_),  # has the heap's first event happened, without being removed?
    ],
    align=True,
)
MACHINE = [
    ("cpu_free_s", np.float64),  # when its CPU has finished all work requested so far
    ("wire_free_s", np.float64),  # when its network interface has finished sending
]
CONNECTING = [
    *MACHINE,
    ("index", np.int64),  # its index among the clients
    ("latency_s", np.float64),  # one-way latency of messages between client and server
    ("handshake_latency_s", np.float64),  # the same for the packets that establish the connection
    ("start_s", np.float64),  # when its process starts
    ("began_s", np.float64),  # when it first asked for the connection
    ("tries", np.int64),  # the number of SYNs that were dropped
    ("last_up_s", np.float64),  # when the last data that it sent arrives at the server
    ("last_down_s", np.float64),  # when the last data that the server sent arrives at it
]
"""The fields of a client that connects."""
LISTENING = [
    *MACHINE,
    ("backlog", np.int64),
    ("half_open", np.int64),  # connections that the client has not acknowledged yet
    ("waiting", np.int64),  # established connections that the server has not begun to accept
    ("accepted", np.int64),  # connections that the server has accepted, or is accepting
    ("accepts", np.bool_),  # is its CPU busy accepting a connection?
]
"""The fields of a server that listens."""

SYN, SYN_ACK, ESTABLISHED, ACCEPTED = range(4)
"""The events of a connection: the client's SYN reaches the server; the server's answer reaches the
client; the client's acknowledgement reaches the server; the server has accepted the connection.
"""
STARTED = -1
"""The event at which a client that starts late asks for its connection."""

Events: TypeAlias = list[tuple[float, int, int, int]]
"""A heap of events, each with its time, its number, its kind, and the index of its client."""


class Prices(NamedTuple):
    """Seconds that each operation costs: see `emucoll.sim.cost.Costs`."""

    connect_s: float
    accept_s: float
    send_s: float
    recv_s: float
    serve_s: float  # a read by the server
    byte_s: float
    prepare_s: float  # a client's work before it publishes its data


class World(NamedTuple):
    """What every part of `play` needs. Lists and arrays are passed as separate arguments: in a
    tuple, numba would count references to each of them at every call, which takes a tenth of the
    time.
    """

    clock: Record
    server: Record
    prices: Prices


@_inlined
def _schedule(world: World, events: Events, when: float, what: int, client: Record) -> None:
    """Schedule the event `what` for a client. Events at the same time happen in the order in which
    they were scheduled.
    """
    clock = world.clock
    clock.scheduled += 1
    event = (when, clock.scheduled, what, client.index)
    if clock.first_is_past:  # one pass through the heap instead of two
        clock.first_is_past = False
        heapq.heapreplace(events, event)
    else:
        heapq.heappush(events, event)


@_inlined
def _is_event_left(world: World, events: Events) -> bool:
    """Return whether an event is left; it is then the first of the heap."""
    if world.clock.first_is_past:
        world.clock.first_is_past = False
        heapq.heappop(events)
    return len(events) > 0


@_inlined
def _spend_cpu(world: World, machine: Record, s: float) -> float:
    """Keep a machine's CPU busy for `s` seconds as soon as it is free, and return when that is
    done.
    """
    until: float = max(machine.cpu_free_s, world.clock.now_s) + s
    machine.cpu_free_s = until
    return until


@_inlined
def _send(world: World, sender: Record, size_bytes: int) -> float:
    """Write to a connection, and return when the last byte leaves the machine."""
    leaves = _spend_cpu(world, sender, world.prices.send_s)
    if world.prices.byte_s > 0.0:
        leaves = max(sender.wire_free_s, leaves) + world.prices.byte_s * size_bytes
        sender.wire_free_s = leaves
    return leaves


@_inlined
def _send_to_server(
    world: World, events: Events, client: Record, size_bytes: int, what: int
) -> None:
    """Send from a client to the server, where the event `what` happens on arrival."""
    arrives = _send(world, client, size_bytes) + client.latency_s
    client.last_up_s = max(client.last_up_s, arrives)
    _schedule(world, events, client.last_up_s, what, client)


@_inlined
def _send_to_client(
    world: World, events: Events, client: Record, size_bytes: int, what: int
) -> None:
    """Send from the server to a client, where the event `what` happens on arrival."""
    arrives = _send(world, world.server, size_bytes) + client.latency_s
    client.last_down_s = max(client.last_down_s, arrives)
    _schedule(world, events, client.last_down_s, what, client)


@_inlined
def _connect(world: World, events: Events, client: Record) -> None:
    """Let a client ask for its connection."""
    client.began_s = _spend_cpu(world, client, world.prices.connect_s)
    _schedule(world, events, client.began_s + client.handshake_latency_s, SYN, client)


@_inlined
def _handle_syn(world: World, events: Events, syn_retries_s: Seconds, client: Record) -> bool:
    """Let the server answer a SYN if its backlog has room; if not, the client sends another one
    later. Returns False when the client has given up.
    """
    server, latency_s = world.server, client.handshake_latency_s
    # The comparison is `<=` because Linux queues one connection more than the backlog.
    if server.half_open + server.waiting <= server.backlog:
        server.half_open += 1
        _schedule(world, events, world.clock.now_s + latency_s, SYN_ACK, client)
        return True
    if client.tries == len(syn_retries_s):
        return False
    again = client.began_s + syn_retries_s[client.tries]
    client.tries += 1
    _schedule(world, events, again + latency_s, SYN, client)
    return True


@_inlined
def _establish(
    world: World, events: Events, clients: Records, established: list[int], client: Record
) -> None:
    """Add a connection to those that wait to be accepted."""
    established.append(client.index)
    world.server.half_open -= 1
    world.server.waiting += 1
    if not world.server.accepts:
        _accept_next(world, events, clients, established)


@_inlined
def _accept_next(world: World, events: Events, clients: Records, established: list[int]) -> None:
    """Let the server begin to accept the connection that has waited longest, if any waits."""
    server = world.server
    server.accepts = server.waiting > 0
    if server.accepts:
        client = clients[established[server.accepted]]
        server.waiting -= 1
        server.accepted += 1
        _schedule(world, events, _spend_cpu(world, server, world.prices.accept_s), ACCEPTED, client)


# -- a store and its clients

CLIENT = np.dtype(
    [
        *CONNECTING,
        ("tells_bytes", np.int64),  # bytes that it publishes; the store sends no answer to them
        ("request", np.int64),  # the number of its current request, or of its next one
        ("reads_left", np.int64),  # reads that it still needs for the whole answer
        ("is_accepted", np.bool_),
        ("is_read", np.bool_),  # is the store's CPU busy reading from it?
        ("has_told", np.bool_),  # has the store received, but not read, its published data?
        ("has_asked", np.bool_),  # has the store received, but not read, its request?
        ("is_heard", np.bool_),  # has the store read its published data?
        ("is_held", np.bool_),  # does its answer wait for the next client's published data?
    ],
    align=True,
)
STORE = np.dtype(
    [
        *LISTENING,
        ("awaiting", np.int64),  # the request that is answered only after others have published
        ("awaits_next", np.bool_),  # does it wait for the next client only, instead of for all?
        ("untold", np.int64),  # the number of clients that have yet to publish
    ],
    align=True,
)
ASK = np.dtype(
    [
        ("request_bytes", np.int64),
        ("answer_bytes", np.int64),
        ("reads", np.int64),
    ]
)
"""See `emucoll.sim.clients.Ask`. Arrays of them are indexed by `[client, request]`."""

TOLD, ASKED, READ, ANSWERED, TAKEN = range(4, 9)
"""The events of a request: the client's published data reaches the store; the request reaches the
store; the store has read what had arrived; the answer reaches the client; the client has read a
part of it.
"""


@_inlined
def _send_request(world: World, events: Events, asks: Records, client: Record) -> None:
    """Let a client make its next request, preceded by any data that it has to publish."""
    if client.request == world.server.awaiting and client.tells_bytes > 0:
        _spend_cpu(world, client, world.prices.prepare_s)
        _send_to_server(world, events, client, client.tells_bytes, TOLD)
    _send_to_server(world, events, client, asks[client.index, client.request].request_bytes, ASKED)


@_inlined
def _begin_read(world: World, events: Events, client: Record) -> None:
    """Let the store begin to read what a client has sent, if it has accepted the client and is not
    already reading from it.
    """
    if client.is_accepted and not client.is_read and (client.has_told or client.has_asked):
        client.is_read = True
        _schedule(
            world, events, _spend_cpu(world, world.server, world.prices.serve_s), READ, client
        )


@_inlined
def _handle(
    world: World, events: Events, asks: Records, clients: Records, held: list[int], client: Record
) -> None:
    """Process what the store has read from a client, and answer every client that can be answered
    now. `held` has the clients whose request is answered only after all clients have published.
    """
    store = world.server
    client.is_read = False
    if client.has_told:
        client.has_told = False
        store.untold -= 1
        client.is_heard = True
        previous = clients[client.index - 1]
        if previous.is_held:
            _answer(world, events, asks, previous)
        if store.untold == 0:
            for index in held:
                _answer(world, events, asks, clients[index])
    if client.has_asked:
        client.has_asked = False
        following = clients[(client.index + 1) % len(clients)]
        is_published = following.is_heard if store.awaits_next else store.untold == 0
        if is_published or client.request != store.awaiting:
            _answer(world, events, asks, client)
        elif store.awaits_next:
            client.is_held = True
        else:
            held.append(client.index)


@_inlined
def _answer(world: World, events: Events, asks: Records, client: Record) -> None:
    """Let the store answer a client's request."""
    _send_to_client(
        world, events, client, asks[client.index, client.request].answer_bytes, ANSWERED
    )


@_inlined
def _read_answer_part(world: World, events: Events, client: Record) -> None:
    """Let a client read one part of an answer."""
    _schedule(world, events, _spend_cpu(world, client, world.prices.recv_s), TAKEN, client)


@_inlined
def _finish_answer_part(
    world: World, events: Events, asks: Records, ends: Seconds, client: Record
) -> None:
    """Continue after a client has read a part of an answer: it reads the next part, or makes its
    next request.
    """
    client.reads_left -= 1
    if client.reads_left > 0:
        _read_answer_part(world, events, client)
        return
    ends[client.request, client.index] = world.clock.now_s
    client.request += 1
    if client.request < len(ends):
        _send_request(world, events, asks, client)


@cached_kernel
def play(
    clock: Records,
    clients: Records,
    store: Records,
    prices: Prices,
    syn_retries_s: Seconds,
    order: npt.NDArray[np.int64],
    asks: Records,
    ends: Seconds,
) -> bool:
    """Simulate clients that connect at their `start_s`, at equal times in this `order`, and make
    all requests. Fills `ends[request, client]` with the time at which the client has the answer.
    Returns False if a client gave up connecting. `clock` and `store` have one element each.
    """
    world = World(clock[0], store[0], prices)
    events = [(0.0, 0, 0, 0) for _ in range(0)]  # an empty list whose type numba can infer
    established, held = [0 for _ in range(0)], [0 for _ in range(0)]
    for index in order:
        if clients[index].start_s > 0.0:
            _schedule(world, events, clients[index].start_s, STARTED, clients[index])
        else:
            _connect(world, events, clients[index])
    while _is_event_left(world, events):
        world.clock.now_s, _, what, index = events[0]
        # The event stays on the heap for now, so that `_schedule` can replace it in one pass.
        world.clock.first_is_past = True
        client = clients[index]
        if what == SYN:
            if not _handle_syn(world, events, syn_retries_s, client):
                return False
        elif what == STARTED:
            _connect(world, events, client)
        elif what == SYN_ACK:
            # The client is connected now and sends at once, even before the server has accepted.
            arrives = world.clock.now_s + client.handshake_latency_s
            _schedule(world, events, arrives, ESTABLISHED, client)
            _send_request(world, events, asks, client)
        elif what == ESTABLISHED:
            _establish(world, events, clients, established, client)
        elif what == ACCEPTED:
            client.is_accepted = True
            _begin_read(world, events, client)
            _accept_next(world, events, clients, established)
        elif what == TOLD:
            client.has_told = True
            _begin_read(world, events, client)
        elif what == ASKED:
            client.has_asked = True
            _begin_read(world, events, client)
        elif what == READ:
            _handle(world, events, asks, clients, held, client)
        elif what == ANSWERED:
            client.reads_left = asks[index, client.request].reads
            _read_answer_part(world, events, client)
        else:
            _finish_answer_part(world, events, asks, ends, client)
    return True
