"""Runs on a real Ray cluster that asks for a token."""

import secrets
import sys
from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.cluster.lab import (
    ADDRESSES,
    FORMING,
    HOSTS,
    JOBS,
    Lab,
    assert_ends,
    assert_same_as_alone,
    wait_until,
)

RAY = Path(sys.executable).with_name("ray")
pytestmark = [
    pytest.mark.full,
    pytest.mark.alone,  # Ray starts dozens of processes
    pytest.mark.timeout(300),
    pytest.mark.skipif(not RAY.exists(), reason="install the extra [ray]"),
]


@pytest.fixture
def ray(lab: Lab) -> dict[str, str]:
    """The environment of the clients of a cluster whose head is n1."""
    head = f"{ADDRESSES['n1']}:6379"
    variables = {
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RAY_TMPDIR": str(lab.folder),
        "HOME": str(lab.folder),
    }
    common = ("--block", "--disable-usage-stats", "--num-cpus=1", "--object-store-memory=80000000")
    for name in HOSTS:
        role = ("--head", "--include-dashboard=false") if name == "n1" else (f"--address={head}",)
        own = f"--node-ip-address={ADDRESSES[name]}"
        lab.start(
            name,
            RAY,
            "start",
            *common,
            *role,
            own,
            RAY_AUTH_MODE="token",
            PYTHONUNBUFFERED="1",
            **variables,
        )
        log = lab.folder / f"{name}.log"
        wait_until(lambda log=log: "Ray runtime started" in log.read_text())
    return variables | {"RAY_ADDRESS": head}


@pytest.mark.parametrize(("formation", "nranks"), JOBS)
def test_several_hosts_do_the_same_work_as_one(
    emucoll: Commands, lab: Lab, ray: dict[str, str], formation: str, nranks: int
) -> None:
    assert_same_as_alone(
        emucoll, formation, nranks, "--launcher", "ray", prefix=lab.enter("n1"), env=ray
    )
    wait_until(lambda: not lab.processes(*HOSTS, running="ray::HostActor"))


@pytest.mark.parametrize("how", ["cut", "actor killed"])
def test_a_loss(emucoll: Commands, lab: Lab, ray: dict[str, str], how: str) -> None:
    with emucoll.start(*FORMING, "--launcher", "ray", prefix=lab.enter("n1"), env=ray) as running:
        running.until(lambda: "forming" in running.err)
        if how == "cut":
            lab.cut("n2")
        else:
            lab.processes("n2", running="ray::HostActor")[0].kill()
        assert_ends(running, lab, 3, "host n2 was lost")


def test_a_wrong_token(emucoll: Commands, lab: Lab, ray: dict[str, str]) -> None:
    wrong = ray | {"RAY_AUTH_TOKEN": "wrong"}
    ended = emucoll(
        "run",
        "-np",
        8,
        "--launcher",
        "ray",
        "--launch-timeout",
        "20s",
        prefix=lab.enter("n1"),
        env=wrong,
    )
    assert ended.exit_code in (2, 3) and "RAY_AUTH_TOKEN" in ended.err, ended.err


def test_no_cluster(emucoll: Commands, lab: Lab) -> None:
    nowhere = {"RAY_TMPDIR": str(lab.folder), "RAY_ADDRESS": ""}
    ended = emucoll("run", "-np", 8, "--launcher", "ray", prefix=lab.enter("n1"), env=nowhere)
    assert ended.exit_code == 2 and "cannot join a Ray cluster" in ended.err
