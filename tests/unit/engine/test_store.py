"""No client can tell whether, or when, the compiled loop has handed the store over to Python."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from emucoll.engine.store import CompiledStore, allocate
from emucoll.net.clock import TcpClock
from emucoll.net.tcp import TcpChannel, TcpNetwork
from emucoll.servers.store import StoreServer
from emucoll.wire.tcpstore import (
    add_request,
    get_request,
    ping,
    set_request,
    validate,
    wait_request,
)
from tests.unit.engine.loops import compiled_loop

HOST = "127.0.0.1"
KEYS = st.sampled_from([b"a", b"b", b"c", b"", b"k" * 64, b"k" * 65])
REQUESTS = st.one_of(
    st.builds(set_request, KEYS, st.sampled_from([b"1", b"0" * 32, b"0" * 33])),
    st.builds(wait_request, st.lists(KEYS, min_size=1, max_size=2)),
    st.builds(get_request, KEYS),
    st.sampled_from([ping(2**32 - 1), ping(1) * 300, add_request(b"a", 1)]),
)
USUAL = [(0, wait_request([b"a"]), 0), (1, set_request(b"a", b"1"), 0), (0, get_request(b"a"), 0)]
Step = tuple[int, bytes, int]
"""A client, what it sends, and the length of a first piece that it sends apart."""


@asynccontextmanager
async def store_with_clients(
    is_compiled: bool, handshake_s: float = 60
) -> AsyncIterator[tuple[StoreServer, CompiledStore, TcpNetwork, list[TcpChannel]]]:
    loop, server = compiled_loop("store"), StoreServer(TcpClock(), handshake_s)
    network, of_clients = TcpNetwork(HOST), TcpNetwork(HOST)
    listener = network.listen()
    compiled = CompiledStore(loop, allocate(4, [HOST]), server, network, listener)
    forerunner = partial(compiled.serve, handshake_s) if is_compiled else None
    serving = asyncio.create_task(server.serve(listener, forerunner))
    try:
        async with asyncio.timeout(20):
            clients = [await of_clients.connect(listener.address, 10) for _ in range(3)]
            yield server, compiled, network, clients
    finally:
        serving.cancel()
        await asyncio.wait([serving])
        network.close()
        of_clients.close()


async def play(steps: list[Step], is_compiled: bool) -> tuple[object, int]:
    """Return all that can be seen of a store after the steps, and the requests of its loop."""
    async with store_with_clients(is_compiled) as (server, compiled, network, clients):
        received, requests = [bytearray() for _ in clients], 0

        async def listen(number: int) -> None:
            while data := await clients[number].recv_some(4096):
                received[number] += data

        listening = [asyncio.create_task(listen(number)) for number in range(3)]
        for number, request, first in [*((each, validate(), 0) for each in range(3)), *steps]:
            reads = network.counters.reads
            clients[number].send(request[:first])
            while first and network.counters.reads == reads:
                await asyncio.sleep(0)
            clients[number].send(request[first:])
            requests += request.count(ping(1)) or 1
            while server.state.requests < requests:
                await asyncio.sleep(0)
        while sum(map(len, received)) < network.counters.bytes_sent:
            await asyncio.sleep(0)
        for task in listening:
            task.cancel()
        state = server.state
        counts = server.connections, server.validated, state.requests, network.counters.messages
        stuck = compiled.stuck_waits() + state.stuck_waits()
        return (received, counts, stuck, state.hottest(), server.dropped), compiled.requests


def test_the_requests_of_a_formation_need_no_python() -> None:
    assert asyncio.run(play(USUAL, True)) == (asyncio.run(play(USUAL, False))[0], 3 + len(USUAL))


@pytest.mark.ci
@settings(max_examples=60)
@given(
    st.lists(
        st.tuples(st.integers(0, 2), REQUESTS, st.sampled_from([0] * 8 + [1, 4, -1])), max_size=10
    )
)
@example([*USUAL, USUAL[-1]])
@example([USUAL[0], (2, add_request(b"a", 1), 0)])
@example([(0, set_request(bytes([key]), b"1"), 0) for key in range(6)])
def test_replies_and_counts_are_those_of_python(steps: list[Step]) -> None:
    assert asyncio.run(play(steps, True))[0] == asyncio.run(play(steps, False))[0]


@pytest.mark.parametrize("says", [b"", b"GET / HTTP/1.1\r\n", validate() + b"\x03" + b"\xff" * 8])
def test_a_bad_client_is_dropped_for_the_same_reason(says: bytes) -> None:
    async def reason(is_compiled: bool) -> str:
        async with store_with_clients(is_compiled, 60 if says else 0.05) as (server, _, _, clients):
            clients[0].send(says)
            assert not await clients[0].recv_some(1)
            return server.dropped[0]

    assert asyncio.run(reason(True)) == asyncio.run(reason(False))
