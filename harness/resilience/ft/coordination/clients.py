"""Emulate the ranks of a torchft manager, or managers that ask torchft's lighthouse. Each process
has one role: `python -m emucoll.harness.resilience.ft.coordination.clients`.

Each rank and each manager has a connection of its own, as real ones do. The first line on stdin
describes the process (`Assignment`); it answers when all are connected. Each further line starts a
round. The answer to it comes when the round is over, or when another line ends it.
"""

import asyncio
import os
import sys
import time
from collections.abc import Sequence
from typing import Literal

import msgspec

from emucoll.errors import EmucollError
from emucoll.harness.resilience.ft.coordination.members import (
    LARGEST_REPLY_BYTES,
    fake_handle,
    fake_member,
    fake_replica_id,
)
from emucoll.harness.runtime.processes.event_loop import WORKER_NICENESS, run_loop
from emucoll.harness.runtime.processes.helper import init_helper, send_to_parent
from emucoll.net.base import Address
from emucoll.net.grpc import GrpcClient
from emucoll.net.tcp import TcpNetwork
from emucoll.wire.torchft import (
    LIGHTHOUSE_HEARTBEAT,
    LIGHTHOUSE_QUORUM,
    MANAGER_QUORUM,
    MANAGER_SHOULD_COMMIT,
    Heartbeat,
    RankQuorum,
    Vote,
)

HEARTBEAT_INTERVAL_S = 0.1
"""The seconds that a real manager waits between an answer and its next heartbeat."""
_MAX_PARALLEL_CONNECTS = 64
"""How many connections are opened at once. More would overflow the accept queue of a
busy server.
"""

Role = Literal["ranks", "managers", "heartbeats"]


class Assignment(msgspec.Struct, frozen=True, kw_only=True):
    """The role of one process, and its share of the ranks or managers."""

    role: Role
    source: str
    """The address from which the connections are opened."""
    server: Address
    """The address of the manager for `ranks`, of the lighthouse for the other roles."""
    first_replica: int
    """The number of the first replica. For `ranks` and `heartbeats` it is the only one."""
    count: int
    """How many ranks or managers this process emulates."""
    ranks: int
    """The number of ranks of each replica."""
    has_handles: bool
    """True if the handles of ranks are sent with each view."""
    deadline_s: float
    """The seconds that each connection and each call may take."""


class RoundResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one round in one process. Times are those of the monotonic clock, which all
    processes share.
    """

    began_s: float
    ended_s: float
    slowest_s: float = 0.0
    """The seconds of the slowest answer to a heartbeat, one that is still awaited included."""
    error: str | None = None


class EmulatedClients:
    """The ranks or managers that one process emulates, with their connections."""

    def __init__(self, assignment: Assignment, clients: Sequence[GrpcClient]) -> None:
        """`clients` are the connections, one for each rank or manager of `assignment`."""
        self._assignment = assignment
        self._clients = clients
        first = assignment.first_replica
        self._members = [
            fake_member(replica, assignment.ranks, step=0, has_handles=assignment.has_handles)
            for replica in range(first, first + assignment.count)
            if assignment.role == "managers"
        ]
        """What each emulated manager tells the lighthouse of its replica; empty in other roles."""
        self._step = 0
        self._slowest_heartbeat_s = 0.0
        self._heartbeat_sent_at_s: float | None = None
        """The time at which the unanswered heartbeat was sent; None if there is none."""

    async def run_round(self) -> None:
        """Let all ranks or managers do the requests of one training step, at the same time. Raises
        the EmucollError of the first that fails.

        A process in the role `heartbeats` instead sends them on its one connection until cancelled.
        """
        self._step += 1
        self._slowest_heartbeat_s = 0.0
        if self._assignment.role == "heartbeats":
            await self._send_heartbeats(self._clients[0])
            return
        run_client = self._run_rank if self._assignment.role == "ranks" else self._run_manager
        try:
            async with asyncio.TaskGroup() as group:
                for index, client in enumerate(self._clients):
                    group.create_task(run_client(client, index))
        except* EmucollError as errors:
            raise errors.exceptions[0] from None

    async def _run_rank(self, client: GrpcClient, rank: int) -> None:
        """Ask the manager for the next view as one rank, then vote for the step."""
        assignment = self._assignment
        handle = ""
        # Newer releases of torchft pass on each rank's handle, by which the other ranks find it.
        if assignment.has_handles:
            handle = fake_handle(assignment.first_replica, rank, assignment.ranks)
        request = RankQuorum(rank, self._step, init_sync=True, reconfigure_handle=handle)
        await client.call(MANAGER_QUORUM, request, assignment.deadline_s)
        vote = Vote(should_commit=True, group_rank=rank, step=self._step)
        await client.call(MANAGER_SHOULD_COMMIT, vote, assignment.deadline_s)

    async def _run_manager(self, client: GrpcClient, index: int) -> None:
        """Ask the lighthouse for the next view as one manager, as if all ranks of its replica had
        asked.
        """
        member = self._members[index]._replace(step=self._step)
        await client.call(LIGHTHOUSE_QUORUM, member, self._assignment.deadline_s)

    async def _send_heartbeats(self, client: GrpcClient) -> None:
        """Send heartbeats as a manager does, until cancelled. Each heartbeat waits for the answer
        to the one before.
        """
        name = fake_replica_id(self._assignment.first_replica)
        while True:
            self._heartbeat_sent_at_s = time.monotonic()
            await client.call(LIGHTHOUSE_HEARTBEAT, Heartbeat(name), self._assignment.deadline_s)
            self._slowest_heartbeat_s = self.slowest_heartbeat_s()
            self._heartbeat_sent_at_s = None
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)

    def slowest_heartbeat_s(self) -> float:
        """Return the seconds of this round's slowest answer to a heartbeat so far, counting one
        that is still awaited.
        """
        sent_at_s = self._heartbeat_sent_at_s
        waited_s = 0.0 if sent_at_s is None else time.monotonic() - sent_at_s
        return max(self._slowest_heartbeat_s, waited_s)


async def _connect(network: TcpNetwork, assignment: Assignment) -> list[GrpcClient]:
    """Open all connections, `_MAX_PARALLEL_CONNECTS` at a time."""
    slots = asyncio.Semaphore(_MAX_PARALLEL_CONNECTS)

    async def connect_one() -> GrpcClient:
        async with slots:
            channel = await network.connect(assignment.server, assignment.deadline_s)
            return GrpcClient(channel, assignment.server, LARGEST_REPLY_BYTES)

    return await asyncio.gather(*(connect_one() for _ in range(assignment.count)))


async def _main(_loop_name: str) -> None:
    """Connect as the first line of stdin describes, then run a round for each further line until
    stdin is closed. A line that arrives during a round ends that round instead.
    """
    os.nice(WORKER_NICENESS)  # the real server goes first: in a cluster it has its own cores
    assignment = msgspec.json.decode(sys.stdin.readline(), type=Assignment)
    network = TcpNetwork(assignment.source)
    try:
        clients = EmulatedClients(assignment, await _connect(network, assignment))
    except EmucollError as error:
        send_to_parent(str(error))
        return
    send_to_parent(None)  # connected, without an error
    next_line = _start_reading_line()
    while await next_line:
        next_line = _start_reading_line()  # read in the background, so that it can end the round
        result = await _measure_round(clients, next_line)
        if next_line.done() and next_line.result():
            # That line only ended the round. The one after it begins the next round.
            next_line = _start_reading_line()
        send_to_parent(msgspec.to_builtins(result))
    network.close()


def _start_reading_line() -> asyncio.Task[str]:
    """Start to read a line from stdin. The line is empty at the end of stdin."""
    return asyncio.create_task(asyncio.to_thread(sys.stdin.readline))


async def _measure_round(clients: EmulatedClients, next_line: asyncio.Task[str]) -> RoundResult:
    """Run a round until it is over or the next line has come, and return its result."""
    began_s = time.monotonic()
    task = asyncio.create_task(clients.run_round())
    await asyncio.wait({task, next_line}, return_when=asyncio.FIRST_COMPLETED)
    ended_s = time.monotonic()
    slowest_s = clients.slowest_heartbeat_s()
    error = None
    if not task.done():  # the line came first, which is how a round of heartbeats ends
        task.cancel()
        await asyncio.wait([task])
    elif exception := task.exception():
        error = str(exception)
    return RoundResult(began_s=began_s, ended_s=ended_s, slowest_s=slowest_s, error=error)


if __name__ == "__main__":
    init_helper()
    run_loop(_main, is_server=False)
