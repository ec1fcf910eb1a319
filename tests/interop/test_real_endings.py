"""`diagnose` on what the real torchrun prints if it restarts a job, or if all ranks fail alike."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult
from emucoll.harness.diagnosis.diagnose.verdict import diagnose
from tests.interop.test_torch import torch_path as torch_path

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]

RECOVERS = """
import logging, os, torch, torch.distributed as dist

def train(step):
    if (rank, attempt, step) == (1, 0, 1):
        raise ValueError("loss is nan")
    try:
        if (rank, step) == (1, 1):
            raise torch.OutOfMemoryError("CUDA out of memory")
    except RuntimeError:
        logging.exception("halving the batch")
    dist.all_reduce(torch.ones(1))

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
rank, attempt = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
store = dist.FileStore(f"store-{attempt}", 2)
dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
for step in range(50):
    train(step)
    logging.info("step %d", step)
dist.barrier()
logging.info("training finished")
dist.destroy_process_group()
"""
# torchrun must not stop a process before it has printed its traceback.
FAILS_ALIKE = """
import os, signal, sys, traceback

signal.signal(signal.SIGTERM, signal.SIG_IGN)
open(f"ready-{os.environ['RANK']}", "w").close()
while sum(name.startswith("ready") for name in os.listdir()) < 3:
    os.sched_yield()
sys.excepthook = lambda *error: os.write(2, "".join(traceback.format_exception(*error)).encode())
open("config.yaml")
"""


def diagnose_job(script: str, *options: str, env: dict[str, str], folder: Path) -> DiagnoseResult:
    (folder / "job.py").write_text(script)
    command = [sys.executable, "-m", "torch.distributed.run", "--local-addr=127.0.0.1", *options]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "job.py"]
    with (folder / "job.log").open("w") as log:
        env = os.environ | env | {"GLOO_SOCKET_IFNAME": "lo"}
        subprocess.run(command, cwd=folder, env=env, stdout=log, stderr=log, check=False)
    return diagnose([str(folder / "job.log")])


@pytest.mark.full
def test_a_job_that_is_restarted_and_catches_an_error_is_healthy(
    torch_path: dict[str, str], tmp_path: Path
) -> None:
    options = "--nproc-per-node=2", "--max-restarts=1"
    result = diagnose_job(RECOVERS, *options, env=torch_path, folder=tmp_path)
    assert (result.outcome, [warning.code for warning in result.warnings]) == (
        "healthy",
        ["restarted"],
    )
    restart, survived = result.evidence
    assert "Rank 1: ValueError" in restart and "out of memory" in survived


@pytest.mark.full
def test_ranks_that_fail_before_they_have_a_label_fail_alike(
    torch_path: dict[str, str], tmp_path: Path
) -> None:
    result = diagnose_job(FAILS_ALIKE, "--nproc-per-node=3", env=torch_path, folder=tmp_path)
    (culprit,) = result.culprits
    assert (culprit.ranks, "config.yaml" in culprit.cause) == ([0, 1, 2], True)
