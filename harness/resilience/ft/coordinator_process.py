"""Run the coordinator of a fault-tolerant job in a process of its own: it issues views, and reports
each to the controller.

This module never imports the command line or the reports.
"""

import asyncio

from emucoll.faulttolerance.coordinator import Coordinator
from emucoll.faulttolerance.rounds import QuorumState
from emucoll.faulttolerance.views import BEGINNING, Limits, Policy
from emucoll.harness.resilience.ft.policy_guard import PolicyError, guarded_policy
from emucoll.harness.runtime.processes.child_main import measure_work, run_process
from emucoll.harness.runtime.processes.usage import cpu_s
from emucoll.harness.runtime.rpc import messages
from emucoll.harness.runtime.rpc.client import RpcClient
from emucoll.loading import look_in_working_folder
from emucoll.net.base import Listener
from emucoll.net.clock import TcpClock
from emucoll.net.tcp import TcpNetwork
from emucoll.wire.address import pack_address
from emucoll.wire.replicas import Issued


async def _coordinate(rpc: RpcClient, setup: messages.CoordinatorSetup) -> None:
    """Load the policy by which views are formed, and issue views until the controller stops the
    process.
    """
    look_in_working_folder()  # adds it to sys.path, since the policy may be a module of the user's
    with guarded_policy(setup.policy) as policy:
        await _issue_views(rpc, setup, policy)


async def _issue_views(rpc: RpcClient, setup: messages.CoordinatorSetup, policy: Policy) -> None:
    """Serve the replicas with this policy until `Stop`, then report the work done."""
    limits = Limits(setup.required, setup.join_timeout_s, setup.heartbeat_timeout_s)

    def report_view(at_s: float, issued: Issued) -> None:
        members = [(member.replica, member.incarnation) for member in issued.members]
        rpc.send(messages.ViewIssued(at_s=at_s, epoch=issued.epoch, members=members))

    def report_state_loss(reason: str) -> None:
        rpc.send(messages.StateIsLost(why=reason))

    network = TcpNetwork(setup.source)
    coordinator = Coordinator(
        TcpClock(),
        QuorumState(policy, limits, last=BEGINNING),  # a new job has had no view yet
        setup.magic,
        report_view,
        # In torchft a restarted replica has a new id, and so looks like another replica.
        fresh_ids=setup.policy == "torchft",
        # A job that can restore a checkpoint survives the loss of all replicas with its state.
        on_state_lost=None if setup.restores else report_state_loss,
    )
    listener = network.listen()
    serving = asyncio.create_task(_serve(rpc, coordinator, listener))
    rpc.send(messages.ServerReady(address=pack_address(listener.address)))
    cpu_before_s = cpu_s()
    while not isinstance(await rpc.receive(), messages.Stop):
        pass
    work = measure_work(network.counters, cpu_before_s, connections=coordinator.connections)
    dropped = coordinator.dropped  # why peers were turned away; only the first reasons are kept
    rpc.send(messages.ServerReport(work=work, dropped=list(dropped), dropped_count=dropped.in_all))
    serving.cancel()
    await asyncio.gather(serving, return_exceptions=True)
    network.close()


async def _serve(rpc: RpcClient, coordinator: Coordinator, listener: Listener) -> None:
    """Serve until cancelled. Any exception is reported to the controller, so that the job ends."""
    try:
        await coordinator.serve(listener)
    except Exception as error:
        reason = str(error) if isinstance(error, PolicyError) else repr(error)
        rpc.send(messages.Broken(kind="harness", what=reason))


def main(endpoint: str, name: str) -> None:
    """Run a coordinator's process, which connects to the controller at `endpoint` as `name`."""
    run_process(endpoint, name, messages.CoordinatorSetup, _coordinate, is_server=True)
