"""Many clients of one server, which all connect and make the same requests, one after another.

This gives the same times and the same order of events as `emucoll.sim.network` and
`emucoll.sim.channel`, but uses arrays instead of coroutines and connections. It is meant for the
first step of a hundred thousand ranks, when only its duration matters. The functions are pure: they
compute times from costs and sizes. The events themselves are in `emucoll.sim.client_events`.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from emucoll.sim import client_events as events
from emucoll.sim.cost import Costs
from emucoll.sim.event_heap import empty_heap
from emucoll.sim.kernels import Kernel, one_record, read_only

Seconds = npt.NDArray[np.float64]
_ASK = Kernel(events.ask, step_s=10e-6)
"""Its steps are the connections and the requests of all clients."""


class Ask(NamedTuple):
    """A request that every client makes, and its answer."""

    request_bytes: int | Sequence[int] | npt.NDArray[np.int64]
    """One size for all clients, or one for each. A client stops at a request of no bytes."""
    answer_bytes: int | Sequence[int]
    """One size for all clients, or one for each."""
    reads: int = 1
    """The number of reads in which the client receives the answer."""


class Answers(NamedTuple):
    """The result of `ask_all`."""

    times_s: Seconds
    """When each client has each answer, as `[ask, client]`; 0 if it has not asked."""
    server_cpu_s: float
    """How long the server's CPU has worked."""


def ask_all(
    asks: Sequence[Ask],
    published: Mapping[int, int],
    awaiting: int,
    order: Sequence[int],
    latency_s: Seconds,
    costs: Costs,
    backlog: int,
    *,
    awaits_next: bool = False,
    awaits_nobody: bool = False,
    prepare_s: float = 0.0,
    starts_s: Seconds | float = 0.0,
) -> Answers | None:
    """Return when each client has each answer, if they connect at `starts_s`, and at equal
    times in this `order`.

    `published` has, by client, the bytes that it sends the server before it makes the request
    `awaiting`; the server answers that request only after it has read the data of all these
    clients, or with `awaits_next` that of the next client in a ring, or with `awaits_nobody` at
    once. A client works for `prepare_s` before it publishes. `latency_s` is that from each client
    to the server, which listens with that `backlog`. Returns None where this simulation would not
    be exact: for costs of zero, which leave the order of events open, for answers larger than half
    the window, and when a client gives up connecting.
    """
    widest = max(int(np.max(ask.answer_bytes)) for ask in asks)
    if not (costs.send_s and costs.recv_s and costs.accept_s) or widest > costs.window_bytes // 2:
        return None
    clients = np.zeros(len(order), dtype=events.CLIENT)
    clients["index"] = np.arange(len(order))
    clients["start_s"] = starts_s
    clients["latency_s"] = clients["handshake_latency_s"] = latency_s
    if costs.handshake_latency_s is not None:
        clients["handshake_latency_s"] = costs.handshake_latency_s
    clients["published_bytes"][list(published)] = list(published.values())
    prices = ("connect_s", "accept_s", "send_s", "recv_s", "byte_s")
    store = one_record(
        events.STORE,
        cpu_free_s=costs.listen_s,
        cpu_busy_s=costs.listen_s,
        backlog=min(backlog, costs.somaxconn),
        awaiting=awaiting,
        awaits_next=awaits_next,
        untold=0 if awaits_nobody else int(np.count_nonzero(clients["published_bytes"])),
        serve_s=costs.recv_s if costs.store_read_s is None else costs.store_read_s,
        prepare_s=prepare_s,
        **{name: getattr(costs, name) for name in prices},
    )
    asks_by_client = np.empty((len(order), len(asks)), dtype=events.ASK)
    for number, ask in enumerate(asks):
        for field, value in ask._asdict().items():
            asks_by_client[field][:, number] = value
    ends = np.zeros((len(asks), len(order)))
    established, held = np.zeros((2, len(order)), dtype=np.int64)
    all_through = _ASK.run(
        store,
        empty_heap(events.EVENTS_PER_CLIENT * len(order)),
        clients,
        established,
        held,
        read_only(np.array(costs.syn_retries_s, dtype=np.float64)),
        read_only(np.asarray(order, dtype=np.int64)),
        read_only(asks_by_client),
        ends,
        steps=(1 + len(asks)) * len(order),
    )
    return Answers(ends, float(store["cpu_busy_s"][0])) if all_through else None
