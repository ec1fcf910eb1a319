"""A replica's heartbeat, in its own thread."""

import asyncio
import socket
import threading

from emucoll.faulttolerance.message_reader import MessageReader
from emucoll.faulttolerance.replica import Replica
from emucoll.harness.resilience.ft.heartbeat import HeartbeatThread
from emucoll.net.tcp import TcpNetwork
from emucoll.wire.address import Address
from emucoll.wire.replicas import Beat, Hello

MAGIC = b"heartful"


async def test_it_beats_until_it_is_stopped() -> None:
    network = TcpNetwork("127.0.0.1")
    listener = network.listen()
    begun = threading.Semaphore(0)
    replica = Replica(3, 1, 1, MAGIC, listener.address, 5.0)
    heartbeat = HeartbeatThread("127.0.0.1", replica, 0.001, begun.release)
    coordinator = MessageReader(await listener.accept())
    assert await coordinator.receive(Hello) == Hello(MAGIC, 3, 1)
    for _ in range(3):
        await coordinator.receive(Beat)
    coordinator.channel.close()
    coordinator = MessageReader(
        await listener.accept()
    )  # another one has come, as far as it can tell
    await coordinator.receive(Hello)
    await asyncio.to_thread(heartbeat.stop)
    assert begun.acquire(blocking=False)
    assert not begun.acquire(blocking=False), "it begins once"
    network.close()


async def test_it_can_be_stopped_at_once_and_without_a_coordinator() -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))  # and does not listen
        replica = Replica(0, 0, 1, MAGIC, Address(*refusing.getsockname()), 5.0)
        before = set(threading.enumerate())
        heartbeat = HeartbeatThread("127.0.0.1", replica, 0.001, lambda: None)
        [thread] = set(threading.enumerate()) - before
        await asyncio.to_thread(heartbeat.stop)
        assert not thread.is_alive()
