"""Run the coordinator of a fault-tolerant job in a process of its own: it issues views, and reports
each to the controller.

This module never imports the command line or the reports.
"""

import asyncio

from emucoll.faulttolerance.coordinator import Coordinator
from emucoll.faulttolerance.rounds import QuorumState
from emucoll.faulttolerance.views import BEGINNING, Limits, Policy
from emucoll.harness.resilience.ft.policy_guard import PolicyError, guarded_policy
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.processes.child_main import run_process
from emucoll.harness.runtime.processes.usage import cpu_s, peak_rss_bytes
from emucoll.harness.runtime.rpc.client import Link
from emucoll.harness.runtime.rpc.messages import (
    Broken,
    CoordinatorSetup,
    ServerReady,
    ServerReport,
    StateIsLost,
    Stop,
    ViewIssued,
)
from emucoll.loading import look_in_working_folder
from emucoll.net.base import Listener
from emucoll.net.clock import TcpClock
from emucoll.net.tcp import TcpNetwork
from emucoll.wire.address import pack_address
from emucoll.wire.replicas import Issued


async def _coordinate(link: Link, setup: CoordinatorSetup) -> None:
    """Issue views until the controller stops the process, then report."""
    look_in_working_folder()  # for a policy of the user's own
    with guarded_policy(setup.policy) as policy:
        await _issue_views(link, setup, policy)


async def _issue_views(link: Link, setup: CoordinatorSetup, policy: Policy) -> None:
    limits = Limits(setup.required, setup.join_timeout_s, setup.heartbeat_timeout_s)

    def tell(at_s: float, issued: Issued) -> None:
        members = [(member.replica, member.incarnation) for member in issued.members]
        link.send(ViewIssued(at_s=at_s, epoch=issued.epoch, members=members))

    def give_up(why: str) -> None:
        link.send(StateIsLost(why=why))

    network = TcpNetwork(setup.source)
    coordinator = Coordinator(
        TcpClock(),
        QuorumState(policy, limits, BEGINNING),
        setup.magic,
        tell,
        fresh_ids=setup.policy == "torchft",
        on_state_lost=None if setup.restores else give_up,
    )
    listener = network.listen()
    serving = asyncio.create_task(_serve(link, coordinator, listener))
    link.send(ServerReady(address=pack_address(listener.address)))
    before_s = cpu_s()
    while not isinstance(await link.receive(), Stop):
        pass
    counters = network.counters
    work = Work(
        messages=counters.messages,
        bytes=counters.bytes_sent,
        connections=coordinator.connections,
        syscalls=counters.syscalls,
        cpu_s=cpu_s() - before_s,
        peak_rss_bytes=peak_rss_bytes(),
    )
    dropped = coordinator.dropped
    link.send(ServerReport(work=work, dropped=list(dropped), dropped_count=dropped.in_all))
    serving.cancel()
    await asyncio.gather(serving, return_exceptions=True)
    network.close()


async def _serve(link: Link, coordinator: Coordinator, listener: Listener) -> None:
    """Serve until cancelled. Any exception is reported to the controller, so that the job ends."""
    try:
        await coordinator.serve(listener)
    except Exception as error:
        what = str(error) if isinstance(error, PolicyError) else repr(error)
        link.send(Broken(kind="harness", what=what))


def main(controller: str, process: str) -> None:
    """Run a coordinator's process from its start to its end."""
    run_process(controller, process, CoordinatorSetup, _coordinate, is_server=True)
