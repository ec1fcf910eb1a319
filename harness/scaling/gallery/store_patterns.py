"""The requests that other programs make of a store, played on `emucoll.sim.store_queue`.

Each function returns the seconds that `n` clients take with these costs.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from emucoll.sim.cost import Costs
from emucoll.sim.store_queue import Client, Program, StoreQueue

SCAN_S = 0.18e-6
"""The old TCPStore's time for each open connection when it accepts one: PyTorch 2.13 took 2,446 µs
for a connection while it held 8,000 to 18,500.
"""
_GLOO_ADDRESS_BYTES, _GLOO_PAIR_BYTES, _GLOO_BATCH = 160, 8, 128
_ROLE_BYTES = 64
_RANKS_OF_A_NODE = 16
"""As in the report about Open MPI."""


def _play(
    n: int, costs: Costs, program: Callable[[Client, int], Program], scan_s: float = 0.0
) -> float:
    queue = StoreQueue(costs, scan_s)
    clients = [Client(queue) for _ in range(n)]
    return queue.run((client, program(client, rank)) for rank, client in enumerate(clients))


def _repeated(times: float, n: int, costs: Costs, ask: Callable[[Client], Program]) -> float:
    """Return the time in which all clients set a key and then `ask` so many times. The first two
    times are played: each further one takes as long as the second.
    """

    async def program(repeats: int, client: Client, rank: int) -> None:
        await client.set(b"%d" % rank, b"")
        for _ in range(repeats):
            await ask(client)

    once, twice = (_play(n, costs, partial(program, repeats)) for repeats in (1, 2))
    return once + (times - 1) * (twice - once)


def connect_all(n: int, costs: Costs, scan_s: float = 0.0) -> float:
    """Every rank connects and counts itself."""

    async def program(client: Client, _rank: int) -> None:
        await client.open()
        await client.add(b"init/", 1)

    return _play(n, costs, program, scan_s)


def agents_read_all(n: int, costs: Costs) -> float:
    """Every agent reads every agent's key, to assign ranks and again as a barrier at the exit."""

    async def ask(client: Client) -> None:
        await client.get(b"0", _ROLE_BYTES)

    return connect_all(n, costs) + 2 * _repeated(n, n, costs, ask)


def first_agent_assigns(n: int, costs: Costs) -> float:
    """One agent reads all keys and sets the ranks; the barrier is a counter and one key."""

    async def program(client: Client, rank: int) -> None:
        await client.set(b"%d" % rank, bytes(_ROLE_BYTES))
        if not rank:
            await client.multi_get(tuple(b"%d" % each for each in range(n)), _ROLE_BYTES)
            await client.set(b"assigned", bytes(n * _ROLE_BYTES))
        await client.get(b"assigned", _ROLE_BYTES)
        if await client.add(b"exit", 1) == n:
            await client.set(b"last", b"")
        await client.get(b"last", 0)

    return connect_all(n, costs) + _play(n, costs, program)


def mesh_key_by_key(n: int, costs: Costs) -> float:
    """Every rank reads each peer's address, which comes with a number for each of its pairs."""

    async def ask(client: Client) -> None:
        await client.wait((b"0",))
        await client.get(b"0", _GLOO_ADDRESS_BYTES + n * _GLOO_PAIR_BYTES)

    return _repeated(n, n, costs, ask) + _connect_mesh(n, costs)


def mesh_in_batches(n: int, costs: Costs) -> float:
    """Every rank reads the bare addresses of its peers, many in a request."""
    keys = tuple(b"%d" % each for each in range(min(n, _GLOO_BATCH)))

    async def ask(client: Client) -> None:
        await client.multi_get(keys, _GLOO_ADDRESS_BYTES)

    return _repeated(n / len(keys), n, costs, ask) + _connect_mesh(n, costs)


def _connect_mesh(n: int, costs: Costs) -> float:
    """Each rank connects its pairs in rank order, one at a time: the longest chain has 2n - 3."""
    pair_s = costs.connect_s + 3 * costs.latency_s + costs.accept_s + costs.send_s + costs.recv_s
    return (2 * n - 3) * pair_s


def look_up_all(n: int, costs: Costs) -> float:
    """The ranks of a node ask their node's server about each of `n` ranks, a round trip each."""

    async def ask(client: Client) -> None:
        await client.wait((b"0",))

    on_node = replace(costs, latency_s=costs.latency_between(0, 0))
    return _repeated(n, min(n, _RANKS_OF_A_NODE), on_node, ask)


def look_up_neighbours(n: int, costs: Costs) -> float:
    """They ask only about each other."""
    return look_up_all(min(n, _RANKS_OF_A_NODE), costs)
