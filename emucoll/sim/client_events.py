"""The kernel of `emucoll.sim.clients`: clients connect to one server, and send it the requests that
PyTorch's and NCCLX's clients send to their store.

The first half applies to any server: machines that do one thing at a time, connections and a
backlog. The second half is specific to the store's protocol.
"""

import numpy as np

from emucoll.sim.event_heap import Heap, pending, schedule, take_next
from emucoll.sim.kernels import Array, Record, Records

EVENTS_PER_CLIENT = 4
"""The most events of a client that are pending at once: one each for its connection, its published
data, its request or answer, and the store's read.
"""

# -- any server and its clients

MACHINE = [
    ("cpu_free_s", np.float64),  # when its CPU has finished all work requested so far
    ("cpu_busy_s", np.float64),  # the sum of that work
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
    ("now_s", np.float64),  # the time of the present event
    # The seconds that operations cost, on every machine: see `emucoll.sim.cost.Costs`.
    *((name, np.float64) for name in ("connect_s", "accept_s", "send_s", "recv_s", "byte_s")),
    ("backlog", np.int64),
    ("half_open", np.int64),  # connections that the client has not acknowledged yet
    ("waiting", np.int64),  # established connections that the server has not begun to accept
    ("accepted", np.int64),  # connections that the server has accepted, or is accepting
    ("accepts", np.bool_),  # is its CPU busy accepting a connection?
]
"""The fields of a server that listens. They include the clock and the prices."""

SYN, SYN_ACK, ESTABLISHED, ACCEPTED = range(4)
"""The events of a connection: the client's SYN reaches the server; the server's answer reaches the
client; the client's acknowledgement reaches the server; the server has accepted the connection.
"""
STARTED = -1
"""The event at which a client that starts late asks for its connection."""


def _spend_cpu(server: Record, machine: Record, s: float) -> float:
    """Keep a machine's CPU busy for `s` seconds as soon as it is free, and return when that is
    done.
    """
    until: float = max(machine.cpu_free_s, server.now_s) + s
    machine.cpu_free_s = until
    machine.cpu_busy_s += s
    return until


def _send(server: Record, sender: Record, size_bytes: int) -> float:
    """Write to a connection, and return when the last byte leaves the machine."""
    leaves = _spend_cpu(server, sender, server.send_s)
    if server.byte_s > 0.0:
        leaves = max(sender.wire_free_s, leaves) + server.byte_s * size_bytes
        sender.wire_free_s = leaves
    return leaves


def _send_to_server(
    server: Record, events: Heap, client: Record, size_bytes: int, what: int
) -> None:
    """Send from a client to the server, where the event `what` happens on arrival."""
    arrives = _send(server, client, size_bytes) + client.latency_s
    client.last_up_s = max(client.last_up_s, arrives)
    schedule(events, client.last_up_s, what, client.index)


def _send_to_client(
    server: Record, events: Heap, client: Record, size_bytes: int, what: int
) -> None:
    """Send from the server to a client, where the event `what` happens on arrival."""
    arrives = _send(server, server, size_bytes) + client.latency_s
    client.last_down_s = max(client.last_down_s, arrives)
    schedule(events, client.last_down_s, what, client.index)


def _connect(server: Record, events: Heap, client: Record) -> None:
    """Let a client ask for its connection."""
    client.began_s = _spend_cpu(server, client, server.connect_s)
    schedule(events, client.began_s + client.handshake_latency_s, SYN, client.index)


def _handle_syn(server: Record, events: Heap, syn_retries_s: Array, client: Record) -> bool:
    """Let the server answer a SYN if its backlog has room; if not, the client sends another one
    later. Returns False when the client has given up.
    """
    latency_s = client.handshake_latency_s
    # The comparison is `<=` because Linux queues one connection more than the backlog.
    if server.half_open + server.waiting <= server.backlog:
        server.half_open += 1
        schedule(events, server.now_s + latency_s, SYN_ACK, client.index)
        return True
    if client.tries == len(syn_retries_s):
        return False
    again = client.began_s + syn_retries_s[client.tries]
    client.tries += 1
    schedule(events, again + latency_s, SYN, client.index)
    return True


def _establish(
    server: Record, events: Heap, clients: Records, established: Array, client: Record
) -> None:
    """Add a connection to those that wait to be accepted."""
    established[server.accepted + server.waiting] = client.index
    server.half_open -= 1
    server.waiting += 1
    if not server.accepts:
        _accept_next(server, events, clients, established)


def _accept_next(server: Record, events: Heap, clients: Records, established: Array) -> None:
    """Let the server begin to accept the connection that has waited longest, if any waits."""
    server.accepts = server.waiting > 0
    if server.accepts:
        client = clients[established[server.accepted]]
        server.waiting -= 1
        server.accepted += 1
        schedule(events, _spend_cpu(server, server, server.accept_s), ACCEPTED, client.index)


# -- a store and its clients

CLIENT = np.dtype(
    [
        *CONNECTING,
        ("published_bytes", np.int64),  # bytes that it publishes; the store sends no answer to them
        ("request", np.int64),  # the number of its current request, or of its next one
        ("reads_left", np.int64),  # reads that it still needs for the whole answer
        ("is_accepted", np.bool_),
        ("is_read", np.bool_),  # is the store's CPU busy reading from it?
        ("has_published", np.bool_),  # has the store received, but not read, its published data?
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
        ("held", np.int64),  # the number of clients whose answers wait for that
        ("serve_s", np.float64),  # the cost of a read by the store
        ("prepare_s", np.float64),  # a client's work before it publishes its data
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

PUBLISHED, ASKED, READ, ANSWERED, TAKEN = range(4, 9)
"""The events of a request: the client's published data reaches the store; the request reaches the
store; the store has read what had arrived; the answer reaches the client; the client has read a
part of it.
"""


def _send_request(server: Record, events: Heap, asks: Records, client: Record) -> None:
    """Let a client make its next request, preceded by any data that it has to publish."""
    if client.request == server.awaiting and client.published_bytes > 0:
        _spend_cpu(server, client, server.prepare_s)
        _send_to_server(server, events, client, client.published_bytes, PUBLISHED)
    request_bytes = asks[client.index][client.request].request_bytes
    if request_bytes > 0:
        _send_to_server(server, events, client, request_bytes, ASKED)


def _begin_read(server: Record, events: Heap, client: Record) -> None:
    """Let the store begin to read what a client has sent, if it has accepted the client and is not
    already reading from it.
    """
    if client.is_accepted and not client.is_read and (client.has_published or client.has_asked):
        client.is_read = True
        schedule(events, _spend_cpu(server, server, server.serve_s), READ, client.index)


def _handle(
    server: Record, events: Heap, asks: Records, clients: Records, held: Array, client: Record
) -> None:
    """Process what the store has read from a client, and answer every client that can be answered
    now. `held` has the clients whose request is answered only after all clients have published.
    """
    client.is_read = False
    if client.has_published:
        client.has_published = False
        server.untold -= 1
        client.is_heard = True
        previous = clients[client.index - 1]
        if previous.is_held:
            _answer(server, events, asks, previous)
        if server.untold == 0:
            for place in range(server.held):
                _answer(server, events, asks, clients[held[place]])
    if client.has_asked:
        client.has_asked = False
        following = clients[(client.index + 1) % len(clients)]
        is_published = following.is_heard if server.awaits_next else server.untold <= 0
        if is_published or client.request != server.awaiting:
            _answer(server, events, asks, client)
        elif server.awaits_next:
            client.is_held = True
        else:
            held[server.held] = client.index
            server.held += 1


def _answer(server: Record, events: Heap, asks: Records, client: Record) -> None:
    """Let the store answer a client's request."""
    _send_to_client(
        server, events, client, asks[client.index][client.request].answer_bytes, ANSWERED
    )


def _read_answer_part(server: Record, events: Heap, client: Record) -> None:
    """Let a client read one part of an answer."""
    schedule(events, _spend_cpu(server, client, server.recv_s), TAKEN, client.index)


def _finish_answer_part(
    server: Record, events: Heap, asks: Records, ends: Array, client: Record
) -> None:
    """Continue after a client has read a part of an answer: it reads the next part, or makes its
    next request.
    """
    client.reads_left -= 1
    if client.reads_left > 0:
        _read_answer_part(server, events, client)
        return
    ends[client.request][client.index] = server.now_s
    client.request += 1
    if client.request < len(ends):
        _send_request(server, events, asks, client)


def ask(
    servers: Records,
    events: Heap,
    clients: Records,
    established: Array,
    held: Array,
    syn_retries_s: Array,
    order: Array,
    asks: Records,
    ends: Array,
    _number: int,
) -> int:
    """Simulate clients that connect at their `start_s`, at equal times in this `order`, and make
    all requests. Fills `ends[request][client]` with the time at which the client has the answer.
    Returns False if a client gave up connecting.

    `servers` has one element. `established` and `held` are queues with room for all clients.
    """
    server = servers[0]
    for index in order:
        if clients[index].start_s > 0.0:
            schedule(events, clients[index].start_s, STARTED, index)
        else:
            _connect(server, events, clients[index])
    while pending(events):
        server.now_s, what, index = take_next(events)
        client = clients[index]
        if what == SYN:
            if not _handle_syn(server, events, syn_retries_s, client):
                return False
        elif what == STARTED:
            _connect(server, events, client)
        elif what == SYN_ACK:
            # The client is connected now and sends at once, even before the server has accepted.
            arrives = server.now_s + client.handshake_latency_s
            schedule(events, arrives, ESTABLISHED, client.index)
            _send_request(server, events, asks, client)
        elif what == ESTABLISHED:
            _establish(server, events, clients, established, client)
        elif what == ACCEPTED:
            client.is_accepted = True
            _begin_read(server, events, client)
            _accept_next(server, events, clients, established)
        elif what == PUBLISHED:
            client.has_published = True
            _begin_read(server, events, client)
        elif what == ASKED:
            client.has_asked = True
            _begin_read(server, events, client)
        elif what == READ:
            _handle(server, events, asks, clients, held, client)
        elif what == ANSWERED:
            client.reads_left = asks[index][client.request].reads
            _read_answer_part(server, events, client)
        else:
            _finish_answer_part(server, events, asks, ends, client)
    return True
