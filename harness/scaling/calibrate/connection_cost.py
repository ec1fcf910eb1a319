"""Measure the CPU time that one side of many loopback connections takes: `python -m
emucoll.harness.scaling.calibrate.connection_cost accept SOURCE COUNT`, or `connect SOURCE`.

Each side is a process, so that it can read its own CPU clock. It works as ranks do: with emucoll's
own network, on the workers' event loop, from a source address of its own, and with one connection
for each listener. The accepting side prints the addresses of its listeners, which the connecting
side reads. Then each side prints the CPU seconds of one connection, and ends when its stdin is
closed.
"""

import asyncio
import json
import sys

from emucoll.harness.runtime.processes.event_loop import run_loop
from emucoll.harness.runtime.processes.helper import init_helper, send_to_parent
from emucoll.harness.runtime.processes.usage import cpu_s
from emucoll.net.base import Address
from emucoll.net.tcp import TcpNetwork

DEADLINE_S = 60.0
"""The seconds that all connections together may take."""


async def accept(source_address: str, count: int) -> None:
    """Accept `count` connections, each on a listener of its own. Send the parent process the
    listeners' addresses, and then the CPU seconds per connection. Creating the listeners and
    sending their addresses is not timed.
    """
    network = TcpNetwork(source_address)
    listeners = [network.listen() for _ in range(count)]
    before = cpu_s()
    accepting = [asyncio.create_task(listener.accept()) for listener in listeners]
    await asyncio.sleep(0)  # lets each task begin to wait, as ranks do
    begin_waiting_s = cpu_s() - before
    send_to_parent([listener.address for listener in listeners])
    before = cpu_s()
    async with asyncio.timeout(DEADLINE_S):
        await asyncio.gather(*accepting)
    send_to_parent((begin_waiting_s + cpu_s() - before) / count)
    sys.stdin.read()  # the connections stay open until the parent has both sides' results
    network.close()


async def connect(source_address: str) -> None:
    """Connect to each address in the JSON list on stdin, and send the parent process the CPU
    seconds per connection.
    """
    network = TcpNetwork(source_address)
    addresses = [Address(*address) for address in json.loads(sys.stdin.readline())]
    before = cpu_s()
    for address in addresses:
        await network.connect(address, DEADLINE_S)
    send_to_parent((cpu_s() - before) / len(addresses))
    sys.stdin.read()  # the connections stay open until the parent closes stdin
    network.close()


async def main(_loop_name: str) -> None:
    """Run the side that the command line names: `accept SOURCE_ADDRESS COUNT` or `connect
    SOURCE_ADDRESS`. `run_loop` passes the event loop's name, which is not needed.
    """
    side, source_address, *count = sys.argv[1:]
    if side == "accept":
        await accept(source_address, int(count[0]))
    else:
        await connect(source_address)


if __name__ == "__main__":
    init_helper()
    run_loop(main, is_server=False)
