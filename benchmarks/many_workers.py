"""A thousand workers register with the real controller, over CURVE. One other process speaks for
their host and for each of them, on a connection each, until they are told to start.
"""

import asyncio
import os
import secrets
import subprocess
import sys
import time
from contextlib import aclosing
from unittest import mock

import zmq.asyncio

from emucoll.harness.runtime.launch.hosts import RemoteSite
from emucoll.harness.runtime.outcome import Placement
from emucoll.harness.runtime.processes.event_loop import raise_descriptor_limit
from emucoll.harness.runtime.rpc import host_messages as h
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.rpc.join_token import keys_from_environment
from emucoll.harness.runtime.state_machine import Stage, UsageMistake
from emucoll.harness.runtime.tcp.controller import Controller
from emucoll.harness.spec.launch import Launch
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec


async def register(count: int) -> float:
    """Return the controller's CPU seconds for each of so many workers."""
    with zmq.asyncio.Context() as context:
        async with aclosing(RemoteSite(context, Launch(launcher="attach:1"), "127.0.0.1")) as site:
            clients = subprocess.Popen([sys.executable, __file__, site.rpc.endpoint])
            try:
                await site.start_hosts()
                names = ["store", *(f"worker {index}" for index in range(count))]
                site.places = dict.fromkeys(names, ("a", "127.0.0.1"))
                placement = Placement(tuple(range(r, r + 1) for r in range(count)), None)
                controller = Controller(resolve(Spec(nranks=count)), placement, id, id)
                cpu_s = time.process_time()
                outcome = await controller.run(site)
                assert (outcome.stage, outcome.failure) == (Stage.FORMING, UsageMistake("enough"))
                return (time.process_time() - cpu_s) / count
            finally:
                clients.kill()
                clients.wait()


def cpu_per_worker_among_1000() -> float:
    """Return the controller's CPU time for each of 1,000 workers, relative to each of 100."""
    raise_descriptor_limit()
    with mock.patch.dict(os.environ, EMUCOLL_SECRET=secrets.token_hex(32)):
        few, many = (asyncio.run(register(count)) for count in (100, 1000))
    return many / few


def play_clients(endpoint: str) -> None:
    """Speak for a host and all its workers."""
    keys, context = keys_from_environment(), zmq.Context()
    context.max_sockets = 2000

    def connect(name: str) -> zmq.Socket[bytes]:
        socket = context.socket(zmq.DEALER)
        socket.curve_serverkey = zmq.curve_public(keys.controller)
        socket.curve_publickey, socket.curve_secretkey = zmq.curve_public(keys.client), keys.client
        socket.connect(endpoint)
        socket.send(
            m.encode(
                m.Hello(protocol=m.PROTOCOL, token=keys.token, process=name, host="a", loop="")
            )
        )
        return socket

    host, sockets = connect("host a"), {}
    while not isinstance(spawn := m.decode(host.recv()), h.Spawn):
        pass
    for name in spawn.names:
        sockets[name] = connect(name)
        host.send(m.encode(h.Spawned(name=name, pid=0)))
    for name, socket in sockets.items():
        assert isinstance(m.decode(socket.recv()), m.Setup | m.ServerSetup)
        socket.send(m.encode(m.ServerReady(address=b"") if name == "store" else m.Prepared()))
    assert isinstance(m.decode(sockets["worker 0"].recv()), m.Start)
    sockets["worker 0"].send(m.encode(m.Broken(kind="usage", what="enough")))
    assert isinstance(m.decode(sockets["worker 0"].recv()), m.Stop)
    for name in sockets:
        host.send(m.encode(h.Exited(name=name, code=0, last_output="")))
    while True:
        host.recv()


if __name__ == "__main__":
    play_clients(sys.argv[1])
