"""Runs the lab's jobs with the torchrun and gloo of the installed PyTorch."""

import functools
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import psutil

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.diagnosis.lab.real_sets import RealSet
from emucoll.harness.diagnosis.lab.schema import ALL_FILES, LabSpec
from emucoll.harness.diagnosis.lab.torchrun_plans import FAULTS, Plan, sample_plan
from emucoll.harness.runtime.artifacts.flight_recorder import DUMP_PREFIX
from emucoll.harness.runtime.artifacts.folder import DUMPS, LOGS
from emucoll.harness.runtime.artifacts.snapshot import Answer
from emucoll.harness.runtime.processes.helper import defer_signals
from emucoll.harness.spec.user_text import quoted

_START_TIMEOUT_S, _JOB_TIMEOUT_S, _EXIT_TIMEOUT_S = 240, 400, 5
_ATTEMPTS = 3
"""On a busy machine a rank can miss the job's short timeout before the fault is due."""
_SCRIPT = Path(__file__).with_name("scripts") / "train.py"
_TORCHRUN = _SCRIPT.with_name("torchrun.py")
_LOOPBACK = "127.0.0.1"
_STDERR_FILES = "*stderr.log"
_JOB_VARIABLE = "EMUCOLL_LAB_JOB"
"""Marks the processes of a job by its private folder. torchrun gives each rank a session of its
own, so no process group holds them all.
"""
_PROBE = """
import torch.distributed.run
from torch._C._distributed_c10d import ProcessGroupGloo, _dump_fr_trace
"""


def _check_torch(_spec: LabSpec) -> None:
    if problem := _probe_torch():
        raise UsageError(
            "the torchrun sets need PyTorch with gloo and its flight recorder, but importing it "
            f"failed with {quoted(problem)}. Install it with `pip install torch`."
        )


@functools.cache
def _probe_torch() -> str | None:
    """Return why PyTorch cannot run the jobs, if so. The import also caches its byte code, which
    all ranks of the first job would otherwise compile at once.
    """
    command = [sys.executable, "-P", "-c", _PROBE]
    probe = subprocess.run(command, capture_output=True, errors="replace", check=False)
    if probe.returncode == 0:
        return None
    return probe.stderr.strip().rpartition("\n")[2] or f"exit code {probe.returncode}"


def _run_job(_spec: LabSpec, seed: int, folder: Path, *, is_healthy: bool) -> Answer:
    """Run the job of `seed` until it goes as planned, and leave its files in `folder`."""
    plan = sample_plan(seed, is_healthy=is_healthy)
    for _ in range(_ATTEMPTS):
        shutil.rmtree(folder)
        (folder / DUMPS).mkdir(parents=True)
        with tempfile.TemporaryDirectory(prefix="emucoll-job-") as private:
            problem = _attempt(plan, folder.resolve(), Path(private))
        if problem is None:
            return Answer(
                verdict="healthy" if is_healthy else "hang",
                what=plan.name,
                ranks=[] if plan.culprit is None else [plan.culprit],
                nranks=plan.nranks,
            )
    raise HarnessError(
        f"the torchrun job of seed {seed} ({plan.name}) did not go as planned in {_ATTEMPTS} "
        f"attempts: {problem}"
    )


def _attempt(plan: Plan, folder: Path, private: Path) -> str | None:
    """Run a job in the folder `private`. Return how it departed from its plan, if it did."""
    shutil.copy(_SCRIPT, private)
    settings = msgspec.to_builtins(plan) | {
        "dump_prefix": str(folder / DUMPS / DUMP_PREFIX),
        "start_timeout_s": _START_TIMEOUT_S,
    }
    (private / "plan.json").write_bytes(msgspec.json.encode(settings))
    try:
        with reserved_port() as port:
            exit_codes = _run_agents(plan, folder, private, port)
    except subprocess.TimeoutExpired:
        return f"torchrun did not exit within {_JOB_TIMEOUT_S} s"
    stderr = "".join(path.read_text(errors="replace") for path in folder.glob(_STDERR_FILES))
    first_error = re.search(r"\w+Error: .+", stderr)
    detail = f" The first error was {quoted(first_error[0])}" if first_error else ""
    if plan.fault is None:
        return f"it should have been healthy, but failed.{detail}" if any(exit_codes) else None
    if (private / "unplanned").exists() or not (private / "planted").exists():
        return f"it ended before the fault was injected.{detail}"
    if not any(exit_codes) or not re.search(FAULTS[plan.fault], stderr):
        return f"the injected fault did not have the expected effect.{detail}"
    return None


@contextmanager
def reserved_port() -> Iterator[int]:
    """Hold a port on which torchrun's store can listen, and which the kernel gives to nobody else.

    It has to stay free during the seconds in which torchrun imports PyTorch. The store can bind the
    port although it is held, because both sockets have SO_REUSEADDR and this one never listens.
    """
    with socket.socket() as holder:
        holder.bind((_LOOPBACK, 0))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        yield holder.getsockname()[1]


def _run_agents(plan: Plan, folder: Path, private: Path, port: int) -> list[int]:
    """Run a torchrun for each host, and return their exit codes. No process of the job outlives
    the call. Raises TimeoutExpired.
    """
    agents: list[subprocess.Popen[bytes]] = []
    try:
        for host, options in enumerate(_torchrun_options(plan, folder, port)):
            prefix = f"node{host}." if plan.hosts > 1 else ""
            with (
                (folder / f"{prefix}stdout.log").open("ab") as stdout,
                (folder / f"{prefix}stderr.log").open("ab") as stderr,
            ):
                agent = subprocess.Popen(
                    [sys.executable, "-P", _TORCHRUN, *options, _SCRIPT.name],
                    stdin=subprocess.DEVNULL,
                    stdout=stdout,
                    stderr=stderr,
                    cwd=private,
                    env=_environment(private),
                    process_group=0,  # so that Ctrl-C reaches only the lab
                )
            agents.append(agent)
        deadline = time.monotonic() + _JOB_TIMEOUT_S
        return [agent.wait(deadline - time.monotonic()) for agent in agents]
    finally:
        with defer_signals():
            for agent in agents:
                agent.kill()
                agent.wait()
            _kill_job(private)


def _torchrun_options(plan: Plan, folder: Path, port: int) -> list[list[str]]:
    """Return the options of each host's torchrun. Several hosts meet at `port`."""
    common = [f"--nproc-per-node={plan.nranks // plan.hosts}", f"--local-addr={_LOOPBACK}"]
    if plan.has_tee:
        common += ["--tee=3", f"--log-dir={folder / LOGS}"]
    if plan.hosts == 1:
        return [[*common, "--standalone"]]
    common += [f"--nnodes={plan.hosts}", f"--master-addr={_LOOPBACK}", f"--master-port={port}"]
    return [[*common, f"--node-rank={host}"] for host in range(plan.hosts)]


def _environment(private: Path) -> dict[str, str]:
    """Return the user's environment, without the variables that set torchrun's options."""
    environment = {name: text for name, text in os.environ.items() if not name.startswith("PET_")}
    if paths := environment.get("PYTHONPATH"):  # the job has another working directory
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
    return environment | {
        _JOB_VARIABLE: str(private),
        "TMPDIR": str(private),  # torchrun leaves a folder there
        "GLOO_SOCKET_IFNAME": "lo",
        "TORCH_FR_BUFFER_SIZE": "2000",
    }


def _kill_job(private: Path) -> None:
    """Kill what is left of a job, such as a stopped rank or the worker of a dead rank's DataLoader.
    It repeats until it finds nothing, since a process may fork meanwhile.
    """
    while processes := [
        process
        for process in psutil.process_iter(["environ"])
        if (process.info["environ"] or {}).get(_JOB_VARIABLE) == str(private)
    ]:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        # A process loses its environment before it closes its files and ports.
        psutil.wait_procs(processes, timeout=_EXIT_TIMEOUT_S)


FAILING_JOBS = RealSet(
    _check_torch,
    functools.partial(_run_job, is_healthy=False),
    views={"stderr": (_STDERR_FILES,), ALL_FILES: ("*",)},
)
HEALTHY_JOBS = RealSet(_check_torch, functools.partial(_run_job, is_healthy=True))
