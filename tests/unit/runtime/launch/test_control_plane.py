"""The encrypted control plane, on loopback; and what is made of clocks."""

import asyncio
import os
from contextlib import closing

import pytest
import zmq.asyncio
from zmq.utils.monitor import recv_monitor_message

from emucoll.harness.runtime.launch.clocks import Offset, combine, round_up_resolution_s
from emucoll.harness.runtime.rpc.client import RpcClient
from emucoll.harness.runtime.rpc.messages import Records
from emucoll.harness.runtime.rpc.server import ControllerSocket
from emucoll.harness.runtime.rpc.zmq_auth import PIECE_BYTES, Keys


def test_large_messages_pass_and_an_unlisted_key_does_not() -> None:
    keys, large = Keys.make(), Records(addresses=os.urandom(3 * PIECE_BYTES))

    async def main() -> None:
        with (
            zmq.asyncio.Context() as context,
            closing(ControllerSocket(context, "127.0.0.1", lambda _: True, keys)) as controller,
            context.socket(zmq.DEALER) as unlisted,
            unlisted.get_monitor_socket(
                zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_SUCCEEDED
            ) as events,
        ):
            unlisted.curve_serverkey = zmq.curve_public(keys.controller)
            unlisted.curve_publickey, unlisted.curve_secretkey = zmq.curve_keypair()
            unlisted.connect(controller.endpoint)
            assert (await recv_monitor_message(events))["event"] == zmq.EVENT_HANDSHAKE_FAILED_AUTH
            unlisted.disable_monitor()
            client = RpcClient(controller.endpoint, "worker 0", "asyncio", keys.credentials)
            client.send(large)
            received = [await controller.receive(), await controller.receive()]
            controller.send("worker 0", large)
            back = await client.receive()
            await client.close()
            assert received[1] == ("worker 0", large) and back == large
            assert controller.rejected_connections >= 1

    asyncio.run(main())
    assert keys.controller.decode() not in keys.credentials and keys != Keys.make()


def test_drift_adds_to_the_uncertainty() -> None:
    both = combine(Offset(5.0, 9.0, 0.001), Offset(5.004, 9.004, 0.002))
    assert both == pytest.approx((5.002, 9.002, 0.004))
    assert [
        round_up_resolution_s(uncertainty_s) for uncertainty_s in (0, 1e-4, 1.1e-4, 0.004, 0.6)
    ] == [
        1e-6,
        1e-4,
        2e-4,
        0.005,
        1,
    ]
