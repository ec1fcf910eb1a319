"""A server knows its run's workers by their addresses, and whoever else speaks to it."""

import pytest

from emucoll.harness.runtime.tcp.unexpected_clients import ServerClients
from emucoll.net.tcp import TcpNetwork
from tests.worlds import pytest_pyfunc_call  # noqa: F401

WORKER, ELSEWHERE = "127.77.1.2", "127.77.1.3"


@pytest.mark.parametrize(
    ("workers", "external", "unexpected_count"),
    [({WORKER: "worker 3"}, False, 1), ({WORKER: "worker 3"}, True, 0), ({}, False, 0)],
    ids=["known", "external ranks may be anywhere", "all share one address"],
)
async def test_unexpected_clients_are_recognized_by_address(
    workers: dict[str, str], external: bool, unexpected_count: int
) -> None:
    clients = ServerClients(workers, external)
    networks = [TcpNetwork(address) for address in ("127.77.1.1", WORKER, ELSEWHERE)]
    try:
        listener = networks[0].listen()
        clients.watch(listener)
        for network, is_unexpected in zip(
            networks[1:], (False, bool(unexpected_count)), strict=True
        ):
            await network.connect(listener.address, 10.0)
            channel = await listener.accept()
            assert clients.is_unexpected(channel) is is_unexpected
            name = clients.describe(channel) or ""
            expected = f"worker 3 at {WORKER}:" if workers and network.source == WORKER else "127."
            assert name.startswith(expected)
            channel.close()
            assert clients.describe(channel) is None
    finally:
        for network in networks:
            network.close()
    assert clients.unexpected_addresses.in_all == unexpected_count
    assert all(text.startswith(f"{ELSEWHERE}:") for text in clients.unexpected_addresses)
