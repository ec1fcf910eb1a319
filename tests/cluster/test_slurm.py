"""Runs in an allocation of a real Slurm."""

import os
import shutil
import sys
from typing import Any

import pytest

from tests.cli.command import CHECKOUT, Commands
from tests.cluster.lab import (
    ADDRESSES,
    FORMATIONS,
    FORMING,
    HEAD,
    HOSTS,
    Lab,
    assert_ends,
    assert_same_as_alone,
    unbounded,
    wait_until,
)

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not shutil.which("slurmctld"), reason="install slurm-wlm and munge"),
]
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
SlurmdParameters=config_overrides
KillWait=2
NodeName=n[1-3] NodeAddr={nodes} CPUs=2
PartitionName=all Nodes=ALL Default=YES
"""


@pytest.fixture
def slurm(lab: Lab) -> dict[str, str]:
    """The environment of the clients of a Slurm whose three nodes are idle."""
    top, nodes = lab.folder, ",".join(ADDRESSES[name] for name in HOSTS)
    (top / "slurm.conf").write_text(
        CONFIGURATION.format(top=top, head=ADDRESSES[HEAD], nodes=nodes)
    )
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


def allocation(lab: Lab, slurm: dict[str, str], nodes: int = 3) -> dict[str, Any]:
    return {"prefix": [*lab.enter(HEAD), "salloc", f"-N{nodes}", "--exclusive"], "env": slurm}


@pytest.mark.parametrize("formation", FORMATIONS)
def test_the_same_work(emucoll: Commands, lab: Lab, slurm: dict[str, str], formation: str) -> None:
    assert_same_as_alone(emucoll, formation, "--launcher", "slurm", **allocation(lab, slurm))


@unbounded
def test_the_manuals_batch_script(lab: Lab, slurm: dict[str, str]) -> None:
    script = (CHECKOUT / "docs/cluster.md").read_text().split("```sh\n")[1].partition("```")[0]
    (lab.folder / "job.sh").write_text(script.replace("98304", "96"))
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    lab.shell(HEAD, f"cd {lab.folder}; sbatch --wait -N3 -o job.out job.sh", PATH=path, **slurm)
    assert "values : 0 OK" in (lab.folder / "job.out").read_text()


@unbounded
def test_an_allocation_of_one_node(emucoll: Commands, lab: Lab, slurm: dict[str, str]) -> None:
    ended = emucoll("run", "-np", 8, "--launcher", "slurm", **allocation(lab, slurm, nodes=1))
    assert ended.exit_code == 2 and "has one node, n1" in ended.err


@unbounded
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
