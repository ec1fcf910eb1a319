"""What the process of a root tells when a run hangs."""

import asyncio

from emucoll.harness.runtime.rpc.client import RpcClient
from emucoll.harness.runtime.rpc.messages import ServerSetup
from emucoll.harness.runtime.tcp.server import Server
from emucoll.net.tcp import TcpNetwork
from emucoll.wire.nccl import UniqueId
from tests.worlds import pytest_pyfunc_call  # noqa: F401

ROOT, WORKER, ELSEWHERE = "127.77.2.1", "127.77.2.2", "127.77.2.3"
SETUP = ServerSetup(
    kind="root",
    nranks=4,
    formation="nccl-root",
    nroots=1,
    group_roots=(),
    several_roots=False,
    check_in_bytes=176,
    windowed=False,
    source=ROOT,
    library=None,
    handshake_s=60.0,
    deadline_s=60.0,
    hop_delay_s=0.0,
    kill_at=None,
    record=False,
    workers={WORKER: "worker 0"},
)


async def test_a_root_reports_the_client_that_blocks_it() -> None:
    server = Server(RpcClient.__new__(RpcClient), SETUP)  # nothing is said over the link here
    root = UniqueId.unpack(server.start().address).root
    networks = [TcpNetwork(address) for address in (ELSEWHERE, WORKER)]
    try:
        idle = server.stall_report()
        assert idle is not None
        assert (idle.peer, idle.silent_s, idle.waiting, idle.checked_in) == (None, 0.0, 0, 0)
        for network in networks:
            await network.connect(root, 10.0)
        while (stall := server.stall_report()) is not None and (
            stall.peer is None or not stall.waiting
        ):
            await asyncio.sleep(0.001)
        assert stall is not None
        assert (stall.peer or "").startswith(f"{ELSEWHERE}:")
        assert (stall.waiting, stall.checked_in) == (1, 0)
        assert stall.silent_s > 0
    finally:
        for network in networks:
            network.close()
        server.close()
        await asyncio.sleep(0)
