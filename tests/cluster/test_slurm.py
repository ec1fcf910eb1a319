"""Runs in an allocation of a real Slurm."""

import json
import os
import shutil
import sys
from typing import Any

import pytest

from tests.cli.command import Commands
from tests.cluster.lab import (
    ADDRESSES,
    FORMING,
    HEAD,
    HOSTS,
    JOBS,
    Lab,
    assert_ends,
    assert_same_as_alone,
    wait_until,
)
from tests.documented import file_in

pytestmark = [
    pytest.mark.ci,
    pytest.mark.skipif(not shutil.which("slurmctld"), reason="install slurm-wlm and munge"),
]
SMALL_RUN = ("run", "-np", "32", "--launcher", "slurm", "--json")
CONFIGURATION = """
ClusterName=lab
SlurmctldHost=head({head})
SlurmUser=root
AuthInfo=socket={top}/munge.socket
StateSaveLocation={top}/state
SlurmdSpoolDir={top}/spool-%n
SlurmctldPidFile={top}/ctld.pid
SlurmdPidFile={top}/%n.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=500
SlurmdParameters=config_overrides
KillWait=2
SchedulerParameters=bf_interval=1
GresTypes=gpu
NodeName=n[1-3] NodeAddr={nodes} CPUs=2 RealMemory=4000 Gres=gpu:2
PartitionName=all Nodes=ALL Default=YES
"""


@pytest.fixture
def slurm(lab: Lab) -> dict[str, str]:
    """The environment of the clients of a Slurm whose three nodes are idle."""
    top, nodes = lab.folder, ",".join(ADDRESSES[name] for name in HOSTS)
    (top / "slurm.conf").write_text(
        CONFIGURATION.format(top=top, head=ADDRESSES[HEAD], nodes=nodes)
    )
    for number in range(2):  # Slurm takes any file for a GPU
        (top / f"gpu{number}").touch()
    (top / "gres.conf").write_text(f"Name=gpu File={top}/gpu[0-1]\n")
    (top / "munge.key").write_bytes(os.urandom(128))
    files = (f"--{kind}-file={top}/munge.{kind}" for kind in ("key", "pid", "log", "seed"))
    lab.start(HEAD, "munged", "-F", "--force", f"--socket={top}/munge.socket", *files)
    wait_until((top / "munge.socket").exists)
    variables = {"SLURM_CONF": str(top / "slurm.conf")}
    lab.start(HEAD, "slurmctld", "-D", "-i", **variables)
    for name in HOSTS:
        lab.start(name, "slurmd", "-D", **variables)
    wait_until(lambda: lab.shell(HEAD, "sinfo -h -o '%t %D'", **variables) == "idle 3\n")
    return variables


def allocation(lab: Lab, slurm: dict[str, str], options: str = "-N3 --exclusive") -> dict[str, Any]:
    return {"prefix": [*lab.enter(HEAD), "salloc", *options.split()], "env": slurm}


def hosts_of(document: dict[str, Any]) -> list[str]:
    assert document["ok"], document["error"]
    return [host["name"] for host in document["hosts"] if host["ranks"]]


@pytest.mark.full
@pytest.mark.parametrize(("formation", "nranks"), JOBS)
def test_several_hosts_do_the_same_work_as_one(
    emucoll: Commands, lab: Lab, slurm: dict[str, str], formation: str, nranks: int
) -> None:
    """The allocation asks for GPUs, as nearly all do."""
    job = allocation(lab, slurm, "-N3 --exclusive --gpus=6 --ntasks-per-gpu=1")
    assert_same_as_alone(emucoll, formation, nranks, "--launcher", "slurm", **job)


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [
        "-N2 --gpus=4",
        "-N2 --gres=gpu:2",
        "-N2 --gpus-per-node=2 --ntasks-per-gpu=1",
        "-N2 -n4 --gpus-per-task=1 --gpu-bind=single:1",
        "-N2 --gpus-per-node=1 --cpus-per-gpu=2 --mem-per-gpu=1G",
        "-N2 --ntasks-per-node=1 --cpus-per-task=2 --mem-per-cpu=1G --hint=nomultithread",
        "-N2 -n4 --distribution=plane=2 --threads-per-core=1 --mem=1G",
    ],
)
def test_the_step_does_not_inherit_the_jobs_request(
    emucoll: Commands, lab: Lab, slurm: dict[str, str], options: str
) -> None:
    assert hosts_of(emucoll(*SMALL_RUN, **allocation(lab, slurm, options)).document) == ["n1", "n2"]


@pytest.mark.full
def test_the_users_defaults_for_srun_are_ignored(
    emucoll: Commands, lab: Lab, slurm: dict[str, str]
) -> None:
    defaults = {
        "SRUN_CPUS_PER_TASK": "64",
        "SRUN_EXPORT_ENV": "NONE",
        "SLURM_STDINMODE": "none",
        "SLURM_EXCLUSIVE": "1",
        "SLURM_EXACT": "1",
        "PYTHONPATH": str(lab.folder),
    }
    job = allocation(lab, slurm | defaults, "-N2")
    assert hosts_of(emucoll(*SMALL_RUN, **job).document) == ["n1", "n2"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "hosts"),
    [
        ("-N2 --export=NONE", ["n1", "n2"]),
        ("-N2 --gpus-per-node=2 --ntasks-per-gpu=1", ["n1", "n2"]),
        ("-N1 --gpus=1 : -N2", ["n1", "n2", "n3"]),
    ],
)
def test_batch_jobs(lab: Lab, slurm: dict[str, str], options: str, hosts: list[str]) -> None:
    variables = f"SLURM_CONF={slurm['SLURM_CONF']} PYTHONPATH={lab.folder} EMUCOLL_HISTORY=off"
    command = " ".join([sys.executable, "-m", "emucoll", *SMALL_RUN])
    (lab.folder / "job.sh").write_text(f"#!/bin/sh\n{variables} {command} >result.json\n")
    lab.shell(HEAD, f"cd {lab.folder}; sbatch --wait {options} job.sh || true", **slurm)
    assert sorted(hosts_of(json.loads((lab.folder / "result.json").read_text()))) == hosts


@pytest.mark.full
@pytest.mark.parametrize(
    ("flags", "hosts"), [((), ["n1", "n2", "n3"]), (("--hosts", "n3,n2"), ["n3", "n2"])]
)
def test_a_heterogeneous_job(
    emucoll: Commands, lab: Lab, slurm: dict[str, str], flags: tuple[str, ...], hosts: list[str]
) -> None:
    job = allocation(lab, slurm, "-w n1 --gpus=2 : -N2 -w n[2-3]")
    assert hosts_of(emucoll(*SMALL_RUN, *flags, **job).document) == hosts


@pytest.mark.full
def test_some_hosts_of_a_large_allocation(
    emucoll: Commands, lab: Lab, slurm: dict[str, str]
) -> None:
    """The lab has three nodes, so only the list that emucoll reads is that of a large job."""
    job = allocation(lab, slurm, "-N3 env SLURM_JOB_NODELIST=n[1-12288]")
    assert hosts_of(emucoll(*SMALL_RUN, "--hosts", "n1,n3", **job).document) == ["n1", "n3"]


@pytest.mark.full
def test_the_manuals_batch_script(lab: Lab, slurm: dict[str, str]) -> None:
    script = file_in("guides/use-several-hosts.md", "job.sh")
    (lab.folder / "job.sh").write_text(script.replace("98304", "96"))
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    lab.shell(HEAD, f"cd {lab.folder}; sbatch --wait -N3 -o job.out job.sh", PATH=path, **slurm)
    assert "values : 0 OK" in (lab.folder / "job.out").read_text()


@pytest.mark.full
def test_an_allocation_of_one_node(emucoll: Commands, lab: Lab, slurm: dict[str, str]) -> None:
    ended = emucoll("run", "-np", 8, "--launcher", "slurm", **allocation(lab, slurm, "-N1"))
    assert ended.exit_code == 2 and "has one node, n1" in ended.err


@pytest.mark.full
@pytest.mark.parametrize(
    ("script", "says"),
    [
        ("ip link set n2 down", "host n2 was lost"),
        ("scancel 1", "was lost"),
        ("scancel -s KILL 1.1", "was lost"),
    ],
)
def test_a_loss(emucoll: Commands, lab: Lab, slurm: dict[str, str], script: str, says: str) -> None:
    with emucoll.start(*FORMING, "--launcher", "slurm", **allocation(lab, slurm)) as running:
        running.until(lambda: "forming" in running.err)
        lab.shell(HEAD, script, **slurm)
        assert_ends(running, lab, 3, says)
