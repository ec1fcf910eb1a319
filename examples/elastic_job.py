"""torchrun's own agent and rendezvous under faults. Each rank is the agent of one node.

emucoll ft fuzz --program examples.elastic_job:main -np 3

Only the workers are a model. They check that their ranks are unique, that they agree on the size
and the master, and that the job reaches its last step. To test another launcher or rendezvous, pass
your own function to `run_node`, as examples/nvrx_job.py does.
"""

import logging
import os
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from torch.distributed import DistStoreError, PrefixStore, Store
from torch.distributed.elastic.agent.server.api import RunResult, WorkerGroup, WorkerState
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
from torch.distributed.elastic.rendezvous import dynamic_rendezvous
from torch.distributed.launcher import api as torchrun

STEPS, STEP_S = 3, 5.0
PEERS_NOTICE_S = 1.5
"""A worker's error reaches its own agent first. The other workers fail when it has exited."""
COLLECTIVE_TIMEOUT = timedelta(seconds=10)
LAUNCH_OPTIONS: dict[str, Any] = {
    "nproc_per_node": 1,
    "run_id": "job",
    "rdzv_backend": "c10d",
    "max_restarts": 20,
    "monitor_interval": 1.0,
    "logs_specs": DefaultLogsSpecs(log_dir=os.devnull),
}

logging.disable(logging.CRITICAL)
# This only names the caller for the log, but would take nine tenths of the time of a search.
dynamic_rendezvous.get_method_name = str


class Worker(threading.Thread):
    """Stands for the processes that train on one node. They share a store with the other nodes'
    workers, in place of NCCL and of a checkpoint.
    """

    def __init__(self, store: Store, group: WorkerGroup, failing_steps: tuple[int, ...]) -> None:
        super().__init__(daemon=True)
        self.rank, self.size = group.workers[0].global_rank, group.workers[0].world_size
        self.master = f"{group.master_addr}:{group.master_port}"
        self.checkpoint, self.failing_steps = store.clone(), failing_steps
        self.checkpoint.set_timeout(COLLECTIVE_TIMEOUT)
        # Workers meet only if their agents are in the same round of the rendezvous.
        name = group.store.compare_set("name", "", str(self.checkpoint.add("groups", 1)))
        self.peers = PrefixStore(f"group/{name.decode()}", self.checkpoint)
        self.state, self.is_stopped = WorkerState.HEALTHY, False

    def run(self) -> None:
        """Check what the agent has handed out, and train."""
        assert self.peers.add(f"rank/{self.rank}", 1) == 1, f"two nodes have rank {self.rank}"
        first_step = int(self.agree_on("step", self.checkpoint.add("step", 0)))
        assert self.agree_on("size", self.size) == str(self.size), "nodes disagree on the size"
        assert self.agree_on("master", self.master) == self.master, "nodes disagree on the master"
        try:
            self.state = self.train(first_step)
        except DistStoreError:  # a peer is missing, so the collective has timed out
            self.state = WorkerState.FAILED

    def agree_on(self, key: str, value: object) -> str:
        """Return the value of the first worker that has offered one."""
        return str(self.peers.compare_set(key, "", str(value)).decode())

    def train(self, first_step: int) -> WorkerState:
        """Run the remaining steps, each of which ends with a collective."""
        for step in range(first_step, STEPS):
            time.sleep(STEP_S)
            may_fail = self.rank == self.size - 1 and step in self.failing_steps
            if self.is_stopped or (may_fail and self.checkpoint.add(f"failed/{step}", 1) == 1):
                self.peers.set(f"outcome/{step}", "failed")  # as when a connection is closed
                return WorkerState.FAILED
            if self.peers.add(f"arrived/{step}", 1) == self.size:
                self.peers.set(f"outcome/{step}", "done")
            if self.peers.get(f"outcome/{step}") != b"done":
                if step in self.failing_steps:
                    time.sleep(PEERS_NOTICE_S)
                return WorkerState.FAILED
            self.checkpoint.compare_set("step", str(step), str(step + 1))
        return WorkerState.SUCCEEDED


class ModelledWorkers:
    """Replaces the methods with which an agent starts, watches and stops its processes."""

    worker: Worker | None = None

    def _start_workers(self, group: WorkerGroup) -> dict[int, int]:
        # The "command" of the workers is the function that `run_node` has given to the launcher.
        self.worker = group.spec.entrypoint(group)
        self.worker.start()
        return {0: 1}

    def _monitor_workers(self, group: WorkerGroup) -> RunResult:
        assert self.worker is not None
        return RunResult(self.worker.state, {worker.global_rank: None for worker in group.workers})

    def _stop_workers(self, *_: object, **__: object) -> None:
        if self.worker is not None:
            self.worker.is_stopped = True

    _shutdown = _stop_workers


def run_node(
    store: Store,
    launch: Callable[[Callable[..., Worker]], object],
    failing_steps: tuple[int, ...] = (),
) -> None:
    """Run the agent of one node. `launch` gets the workers' entry point, and returns when the agent
    does. In each of the `failing_steps`, one worker fails once, as after an ordinary error.
    """

    def make_worker(group: WorkerGroup) -> Worker:
        return Worker(store, group, failing_steps)

    try:
        launch(make_worker)
    except Exception:
        if store.add("step", 0) < STEPS:
            raise  # a node that comes back after the job's end may well be turned away
    assert store.add("step", 0) == STEPS, "the agent has exited before the job's last step"


class Agent(ModelledWorkers, torchrun.LocalElasticAgent):
    """torchrun's agent, without real workers."""


torchrun.LocalElasticAgent = Agent


def main(store: Store, rank: int, world_size: int) -> None:
    """Do what `torchrun --nnodes MIN:MAX` does, where the job may lose one node."""
    config = torchrun.LaunchConfig(
        min_nodes=world_size - 1,
        max_nodes=world_size,
        rdzv_endpoint=f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}",
        rdzv_configs={"is_host": False},  # the store has a host of its own, so any node may crash
        **LAUNCH_OPTIONS,
    )
    run_node(store, lambda entrypoint: torchrun.launch_agent(config, entrypoint, []))
