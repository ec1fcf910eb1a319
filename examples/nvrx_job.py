"""NVRx's ft_launcher under faults, in the place of torchrun in examples/elastic_job.py.

pip install nvidia-resiliency-ext==0.7.0
emucoll ft fuzz --program examples.nvrx_job:main -np 4 --faults pause --back 5s
"""

import os

from nvidia_resiliency_ext.fault_tolerance import ft_rendezvous_barrier as barrier
from nvidia_resiliency_ext.fault_tolerance import launcher
from torch.distributed import DistNetworkError, Store

from examples.elastic_job import LAUNCH_OPTIONS, ModelledWorkers, run_node


class Agent(ModelledWorkers, launcher.LocalElasticAgent):
    """NVRx's agent, without real workers."""


class NoMessages:
    """Stands for the Unix socket over which real workers send requests to their agent."""

    def __init__(self, path: str) -> None:
        pass

    def start_receiving(self) -> None:
        """Do nothing."""

    def fetch_received(self) -> list[object]:
        """Return no request."""
        return []


launcher.LocalElasticAgent = Agent
barrier.IpcConnector = NoMessages
barrier.GPUHealthCheck = lambda: lambda: True
barrier.get_method_name = str  # for the log, and slow
launcher._register_ft_rdzv_handler()
# The store ends with rank 0, so a late node cannot look up there that the job has finished. All
# simulated ranks share an installed module, and so this flag. A restarted rank must not reset it.
launcher.job_is_done = getattr(launcher, "job_is_done", False)


def main(store: Store, rank: int, world_size: int) -> None:
    """Do what ft_launcher does with one spare node. Workers fail twice, to start further rounds."""
    os.environ["TORCH_ELASTIC_WORKER_IDENTICAL"] = "1"
    config = launcher.LaunchConfig(
        min_nodes=world_size - 1,
        max_nodes=world_size,
        rdzv_endpoint=f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}",
        rdzv_configs={"is_host": rank == 0, "store_connect_wait_seconds": 0},
        fault_tol_cfg=launcher.FaultToleranceConfig(),
        **LAUNCH_OPTIONS,
    )
    try:
        run_node(store, lambda entrypoint: launcher.launch_agent(config, entrypoint, []), (0, 1))
    except DistNetworkError:
        if not launcher.job_is_done:
            raise
    launcher.job_is_done = True
