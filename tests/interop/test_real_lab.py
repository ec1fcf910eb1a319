"""The scores of `diagnose` on the lab's real torchrun jobs, and that these leave nothing behind."""

import signal
import socket
from pathlib import Path

import psutil
import pytest

from emucoll.harness.diagnosis.lab.torchrun_jobs import reserved_port
from emucoll.harness.diagnosis.lab.torchrun_plans import FAULTS, sample_plan
from tests.cli.command import Commands
from tests.interop.test_torch import torch_path as torch_path

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]


def run_lab(set_name: str, seed: int, env: dict[str, str], folder: Path) -> dict[str, str]:
    """Run one real job, and return the outcome of its diagnosis for each view of its files."""
    words = ("lab", "--sets", set_name, "--seed", seed, "--seeds", 1, "--out", folder / "jobs")
    with Commands(folder).start(*words, "--json", env=env) as running:
        document = running.end(within_s=600).document
    assert document["kind"] == "measured", document["error"]
    return {trial["view"]: trial["outcome"] for trial in document["trials"]}


@pytest.mark.full
@pytest.mark.parametrize("seed", [1, 2])
def test_the_culprit_of_a_failing_job_is_named(
    torch_path: dict[str, str], tmp_path: Path, seed: int
) -> None:
    """These are the first samples of the study `diagnose-torchrun`."""
    assert run_lab("torchrun", seed, torch_path, tmp_path) == {"stderr": "right", "all": "right"}
    logs = (tmp_path / "jobs" / f"torchrun-{seed}").glob("*stderr.log")
    assert any("train.py FAILED" in log.read_text() for log in logs)


def test_the_stores_port_is_held_but_open_to_a_server() -> None:
    with reserved_port() as port:
        with socket.socket() as client, pytest.raises(OSError, match="already in use"):
            client.bind(("127.0.0.1", port))  # as a worker of a run beside the lab would
        socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.full
@pytest.mark.parametrize("hosts", [1, 2])
def test_a_job_listens_only_on_loopback(
    torch_path: dict[str, str], tmp_path: Path, hosts: int
) -> None:
    seed = next(seed for seed in range(1, 99) if sample_plan(seed, is_healthy=True).hosts == hosts)
    words = ("lab", "--sets", "torchrun-healthy", "--seed", seed, "--seeds", 1)
    with Commands(tmp_path).start(*words, env=torch_path) as running:
        running.until(lambda: any(tmp_path.glob("*/tmp/emucoll-job-*/ready.*")))
        job = psutil.Process(running.process.pid).children(recursive=True)
        sockets = [each for process in job for each in process.net_connections("tcp")]
        running.end(within_s=600)
    listening_at = {each.laddr.ip for each in sockets if each.status == psutil.CONN_LISTEN}
    assert listening_at == {"127.0.0.1"}


@pytest.mark.full
def test_a_healthy_job_has_no_culprit(torch_path: dict[str, str], tmp_path: Path) -> None:
    assert run_lab("torchrun-healthy", 1, torch_path, tmp_path) == {"all": "right"}
    logs = (tmp_path / "jobs" / "torchrun-healthy-1").glob("*stderr.log")
    assert any("UserWarning" in log.read_text() for log in logs)


@pytest.mark.full
def test_an_interrupt_ends_a_stopped_rank(torch_path: dict[str, str], tmp_path: Path) -> None:
    words = ("lab", "--sets", "torchrun", "--seed", 1 + list(FAULTS).index("sigstop"), "--seeds", 1)
    with Commands(tmp_path).start(*words, env=torch_path) as running:
        running.until(lambda: any(tmp_path.glob("*/tmp/emucoll-job-*/planted")))
        job = psutil.Process(running.process.pid).children(recursive=True)
        running.until(lambda: any(process.status() == psutil.STATUS_STOPPED for process in job))
        running.process.send_signal(signal.SIGINT)
        assert running.end().exit_code == 130
    assert len(job) >= 4
    assert psutil.wait_procs(job, timeout=30)[1] == []
