"""A server knows its run's workers by their addresses, and whoever else speaks to it."""

import pytest

from emucoll.harness.runtime.tcp.unexpected_clients import Peers
from emucoll.net.tcp import TcpNetwork
from tests.worlds import pytest_pyfunc_call  # noqa: F401

WORKER, ELSEWHERE = "127.77.1.2", "127.77.1.3"


@pytest.mark.parametrize(
    ("workers", "external", "strangers"),
    [({WORKER: "worker 3"}, False, 1), ({WORKER: "worker 3"}, True, 0), ({}, False, 0)],
    ids=["known", "external ranks may be anywhere", "all share one address"],
)
async def test_who_is_a_stranger(workers: dict[str, str], external: bool, strangers: int) -> None:
    peers = Peers(workers, external)
    networks = [TcpNetwork(address) for address in ("127.77.1.1", WORKER, ELSEWHERE)]
    try:
        listener = networks[0].listen()
        peers.watch(listener)
        for network, is_stranger in zip(networks[1:], (False, bool(strangers)), strict=True):
            await network.connect(listener.address, 10.0)
            channel = await listener.accept()
            assert peers.is_stranger(channel) is is_stranger
            name = peers.name_of(channel) or ""
            expected = f"worker 3 at {WORKER}:" if workers and network.source == WORKER else "127."
            assert name.startswith(expected)
            channel.close()
            assert peers.name_of(channel) is None
    finally:
        for network in networks:
            network.close()
    assert peers.strangers.in_all == strangers
    assert all(text.startswith(f"{ELSEWHERE}:") for text in peers.strangers)
