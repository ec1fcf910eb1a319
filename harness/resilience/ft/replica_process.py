"""Run one replica of a fault-tolerant job, its manager and all its ranks, in a process of its own.

This module never imports the command line or the reports.
"""

import asyncio
import os
import random
import signal
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from emucoll.errors import EmucollError
from emucoll.faulttolerance.attempt import Attempt
from emucoll.faulttolerance.checkpoint import Checkpoint, is_due
from emucoll.faulttolerance.manager import Manager, QuorumTimeout
from emucoll.faulttolerance.replica import Replica
from emucoll.faulttolerance.trainer import Trainer, Training
from emucoll.harness.resilience.ft.heartbeat import HeartbeatThread
from emucoll.harness.runtime.processes.child_main import measure_work, run_process
from emucoll.harness.runtime.processes.usage import cpu_s
from emucoll.harness.runtime.rpc import messages
from emucoll.harness.runtime.rpc.client import RpcClient
from emucoll.net.clock import TcpClock
from emucoll.net.tcp import TcpNetwork
from emucoll.net.waits import DirectTask
from emucoll.rank import Rank
from emucoll.trace import Unmetered
from emucoll.wire.address import unpack_address


async def _run_replica(rpc: RpcClient, setup: messages.ReplicaSetup) -> None:
    """Send heartbeats, and train from the controller's `Begin` until its `Stop`."""
    checkpoint = _read_checkpoint(setup)
    replica = Replica(
        number=setup.number,
        incarnation=setup.incarnation,
        ranks=setup.ranks,
        magic=setup.magic,
        coordinator=unpack_address(setup.coordinator),
        deadline_s=setup.collective_s,
        lighthouse=setup.lighthouse,
        epoch=0 if checkpoint is None else checkpoint.epoch,
        contributors=setup.contributors,
        quorum_timeout_s=setup.quorum_timeout_s,
    )
    loop = asyncio.get_running_loop()
    # The replica counts as prepared once its first heartbeat is out.
    heartbeat = HeartbeatThread(
        setup.source,
        replica,
        setup.heartbeat_s,
        on_first_sent=lambda: loop.call_soon_threadsafe(rpc.send, messages.Prepared()),
    )
    training: asyncio.Task[None] | None = None
    while not isinstance(message := await rpc.receive(), messages.Stop):
        if isinstance(message, messages.Begin):
            training = asyncio.create_task(_train(rpc, setup, replica, checkpoint))
    if training is not None:
        training.cancel()
        await asyncio.gather(training, return_exceptions=True)
    heartbeat.stop()


def _read_checkpoint(setup: messages.ReplicaSetup) -> Checkpoint | None:
    """Return the job's latest checkpoint, or None if none was written. `setup.checkpoint` is its
    path, and None in a job without checkpoints.
    """
    if setup.checkpoint is None or not os.path.exists(setup.checkpoint):
        return None
    return Checkpoint.read(Path(setup.checkpoint))


async def _train(
    rpc: RpcClient, setup: messages.ReplicaSetup, replica: Replica, checkpoint: Checkpoint | None
) -> None:
    """Run the replica's manager and ranks, and report each step and the final state to the
    controller. After the last step, keep serving until cancelled. Failures are reported, not
    raised.
    """
    cpu_before_s = cpu_s()
    # The trace does not measure each rank's CPU time, which took a sixth of the time. CPU time is
    # reported for the whole process instead.
    clock, trace = TcpClock(), Unmetered(setup.ranks)
    network = TcpNetwork(setup.source)
    training = Training(
        magic=setup.magic,
        seed=setup.seed,
        steps=setup.steps,
        step_s=setup.step_s,
        elements=setup.elements,
        collective_s=setup.collective_s,
        heal_s=setup.heal_s,
    )

    def report_attempt(attempt: Attempt) -> None:
        rpc.send(messages.Attempted(attempt=attempt))

    def report_wrong_sum(position: int, step: int) -> None:
        rpc.send(messages.WrongSum(position=position, step=step))

    trainers: list[Trainer] = []

    def on_step_boundary(step: int) -> None:
        """Between steps: schedule an injected kill, or write a checkpoint if one is due."""
        if step == setup.kill_at_step:
            loop = asyncio.get_running_loop()
            loop.call_later(setup.kill_delay_s, os.kill, os.getpid(), signal.SIGKILL)
            return
        # All replicas have the same state, so only the first member of the view writes it.
        path = setup.checkpoint
        if path is not None and is_due(setup.checkpoint_every, step) and manager.is_first:
            states = np.stack([trainer.state for trainer in trainers])
            Checkpoint(step, manager.epoch, states).write(Path(path))

    tasks: list[asyncio.Future[Any]] = []
    try:
        manager = Manager(network, clock, replica, report_attempt, on_step_boundary)
        tasks.append(DirectTask(manager.serve()))
        rng = random.Random(setup.seed)
        for position in range(setup.ranks):
            # The position is both the rank's number and its index within this process.
            rank = Rank(position, position, network, clock, trace, rng)
            trainer = Trainer(rank, training, report_wrong_sum, checkpoint)
            trainers.append(trainer)
            tasks.append(DirectTask(trainer.run(manager.address)))
        digest = await run_unless_failed(manager.run(setup.steps), dependencies=tasks)
        work = measure_work(network.counters, cpu_before_s, connections=network.counters.connects)
        rpc.send(messages.Trained(digest=digest, work=work))
        # Wait until cancelled: other replicas may still fetch this one's state.
        await asyncio.get_running_loop().create_future()
    except QuorumTimeout:
        rpc.send(messages.QuorumTimedOut())
    except Exception as error:  # bugs included: the job must not wait for this replica
        reason = str(error) if isinstance(error, EmucollError) else repr(error)
        rpc.send(messages.Broken(kind="harness", what=f"{rpc.process_name} failed: {reason}"))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        network.close()


async def run_unless_failed[T](
    coroutine: Coroutine[Any, Any, T], dependencies: Sequence[asyncio.Future[Any]]
) -> T:
    """Return the result of `coroutine`. If one of the tasks in `dependencies` fails first,
    cancel the coroutine and raise that task's error.
    """
    running = asyncio.ensure_future(coroutine)
    failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def signal_failure(task: asyncio.Future[Any]) -> None:
        if not task.cancelled() and task.exception() is not None and not failed.done():
            failed.set_result(None)

    for task in dependencies:
        task.add_done_callback(signal_failure)
    try:
        await asyncio.wait((running, failed), return_when=asyncio.FIRST_COMPLETED)
        for task in dependencies:
            if task.done():
                task.result()  # raises first, since the coroutine's own error would only follow
        return await running
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


def main(endpoint: str, name: str) -> None:
    """Run a replica's process, which connects to the controller at `endpoint` as `name`."""
    run_process(endpoint, name, messages.ReplicaSetup, _run_replica, is_server=False)
