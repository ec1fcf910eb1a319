"""The requests that other programs make of a store, simulated on `emucoll.sim.store_queue`.

Each function returns the seconds that `n` clients take with these costs.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np

from emucoll.sim.cost import Costs
from emucoll.sim.store_programs import Client, Program
from emucoll.sim.store_queue import Stage, Teams, serve
from emucoll.wire.tcpstore import Op, Request

SCAN_S = 0.18e-6
"""The old TCPStore's time for each open connection when it accepts one: PyTorch 2.13 took 2,446 µs
for a connection while it held 8,000 to 18,500.
"""
_GLOO_ADDRESS_BYTES, _GLOO_PAIR_BYTES, _GLOO_KEYS_PER_REQUEST = 160, 8, 128
_AGENT_INFO_BYTES = 64
_BATCH_KEY_BYTES, _BATCH_VALUE_BYTES = 12, 150
_RANKS_OF_A_NODE = 16
"""As in the report about Open MPI."""


def _simulate(
    n: int,
    costs: Costs,
    program: Callable[[Client, int], Program],
    alike_from: int,
    scan_s: float = 0.0,
) -> float:
    """Return the seconds until `n` clients of one store have run `program(client, rank)`. The
    ranks above `alike_from` do as that one does. `scan_s` is the store's time per open connection
    whenever it accepts another.
    """
    ranks = np.arange(n)
    stage = Stage([Teams(ranks[None, :], program, roles=np.minimum(ranks, alike_from))])
    return max(serve([stage], [0.0] * n, costs, scan_s).ends_s)


def _extrapolate_requests(
    count: float, n: int, costs: Costs, request: Callable[[Client], Program]
) -> float:
    """Return the seconds in which `n` clients each set a key and then make `request` `count` times.
    Only the first two are simulated: each further one takes as long as the second.
    """

    async def program(repeats: int, client: Client, rank: int) -> None:
        await client.set(b"%d" % rank, b"")
        for _ in range(repeats):
            await request(client)

    # No request reads a key beyond the first batch, so the later clients may all set the same.
    once, twice = (
        _simulate(n, costs, partial(program, repeats), alike_from=_GLOO_KEYS_PER_REQUEST)
        for repeats in (1, 2)
    )
    return once + (count - 1) * (twice - once)


def connect_all(n: int, costs: Costs, scan_s: float = 0.0) -> float:
    """Return the seconds in which `n` ranks connect to the store and increment a counter, as
    TCPStore's clients do. `scan_s` is the store's time per open connection at each accept.
    """

    async def program(client: Client, _rank: int) -> None:
        await client.open()
        await client.add(b"init/", 1)

    return _simulate(n, costs, program, alike_from=0, scan_s=scan_s)


def set_wait_get(n: int, costs: Costs) -> float:
    """Return the seconds of one round in which each of `n` busy clients sets a key, waits for it
    and gets it.
    """

    async def request(client: Client) -> None:
        await client.set(b"0", b"")
        await client.get(b"0", 0)  # it waits first

    first, second = (_extrapolate_requests(count, n, costs, request) for count in (1, 2))
    return second - first


def get_batch(n: int, costs: Costs) -> float:
    """Return the seconds in which one client reads `n` keys with one `multi_get`, including the
    time for each key that a program is charged.
    """
    keys = (bytes(_BATCH_KEY_BYTES),) * n

    async def program(client: Client, _rank: int) -> None:
        await client.set(keys[0], b"")
        await client.multi_get(keys, _BATCH_VALUE_BYTES)

    # The client sends the keys twice, since it waits for them first.
    store_s = costs.batch.store_s(Request(Op.WAIT, keys))
    store_s += costs.batch.store_s(Request(Op.MULTI_GET, keys), n * _BATCH_VALUE_BYTES)
    return _simulate(1, costs, program, alike_from=0) + store_s + costs.batch.client_s(2 * n, n)


def agents_read_all(n: int, costs: Costs) -> float:
    """Return the seconds of torchrun's old rendezvous: each of `n` agents reads every agent's key,
    to assign ranks and again as a barrier at the exit.
    """

    async def request(client: Client) -> None:
        await client.get(b"0", _AGENT_INFO_BYTES)  # agent 0's key stands for any: all cost the same

    read_all_s = _extrapolate_requests(count=n, n=n, costs=costs, request=request)
    return connect_all(n, costs) + 2 * read_all_s


def first_agent_assigns(n: int, costs: Costs) -> float:
    """Return the seconds of torchrun's new rendezvous: the first of `n` agents reads all keys and
    assigns the ranks, and the barrier at the exit is a counter and one key.
    """

    async def program(client: Client, rank: int) -> None:
        await client.set(b"%d" % rank, bytes(_AGENT_INFO_BYTES))
        if rank == 0:
            await client.multi_get(tuple(b"%d" % peer for peer in range(n)), _AGENT_INFO_BYTES)
            await client.set(b"assigned", bytes(n * _AGENT_INFO_BYTES))
        await client.get(b"assigned", _AGENT_INFO_BYTES)
        # The barrier: the last agent to arrive sets an empty key, for which all wait.
        if await client.add(b"exit", 1) == n:
            await client.set(b"last", b"")
        await client.get(b"last", 0)

    return connect_all(n, costs) + _simulate(n, costs, program, alike_from=n)


def mesh_key_by_key(n: int, costs: Costs) -> float:
    """Return the seconds of gloo's old full mesh: each of `n` ranks reads every peer's key by
    itself, and each value has an address and an entry for every rank.
    """

    async def request(client: Client) -> None:
        # Rank 0's key stands for any peer's: all cost the same.
        await client.wait((b"0",))
        await client.get(b"0", _GLOO_ADDRESS_BYTES + n * _GLOO_PAIR_BYTES)

    read_all_s = _extrapolate_requests(count=n, n=n, costs=costs, request=request)
    return read_all_s + _connect_mesh(n, costs)


def mesh_in_batches(n: int, costs: Costs) -> float:
    """Return the seconds of gloo's new full mesh: each of `n` ranks reads its peers' bare
    addresses, many in one request.
    """
    # The first batch of keys stands for every batch: all cost the same.
    keys = tuple(b"%d" % peer for peer in range(min(n, _GLOO_KEYS_PER_REQUEST)))

    async def request(client: Client) -> None:
        await client.multi_get(keys, _GLOO_ADDRESS_BYTES)

    read_all_s = _extrapolate_requests(count=n / len(keys), n=n, costs=costs, request=request)
    return read_all_s + _connect_mesh(n, costs)


def _connect_mesh(n: int, costs: Costs) -> float:
    """Return the seconds to connect all pairs of `n` ranks. Each rank connects its pairs in rank
    order, one at a time, so the longest chain has 2n - 3 connections.
    """
    # The latency passes three times: for the SYN, the SYN-ACK and the first message.
    pair_s = costs.connect_s + 3 * costs.latency_s + costs.accept_s + costs.send_s + costs.recv_s
    return (2 * n - 3) * pair_s


def look_up_all(n: int, costs: Costs) -> float:
    """Return the seconds of Open MPI's old start-up: the ranks of a node ask their node's server
    about each of the job's `n` ranks, a round trip each.
    """

    async def request(client: Client) -> None:
        # A wait for a key that is already set is one round trip, and so stands for a look-up.
        await client.wait((b"0",))

    # Ranks and server share a node, so the latency is that from host 0 to itself.
    on_node = replace(costs, latency_s=costs.latency_between(0, 0))
    return _extrapolate_requests(
        count=n, n=min(n, _RANKS_OF_A_NODE), costs=on_node, request=request
    )


def look_up_neighbours(n: int, costs: Costs) -> float:
    """Return the seconds of Open MPI's new start-up: ranks look up only those of their node."""
    return look_up_all(min(n, _RANKS_OF_A_NODE), costs)
