"""The ranks of a real NCCL on three hosts."""

import re
from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.cluster.lab import ADDRESSES, HEAD, HOSTS, Lab, assert_ends, wait_until
from tests.real_nccl import debian_nccl

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]
JOB = ("run", "-np", 8, "--ranks-per-host", 2)


def test_real_ranks_do_the_same_on_three_hosts(emucoll: Commands, lab: Lab, tmp_path: Path) -> None:
    command = (*JOB, "--library", debian_nccl(), "--groups", "tp=2,dp=4", "--json")
    alone = emucoll(*command).document
    flags = (*lab.flags, "--servers-on", "n3", "--out", tmp_path / "out")
    spread = emucoll(*command, *flags, prefix=lab.enter(HEAD)).document
    assert spread["error"] is None
    assert [(host["name"], host["ranks"]) for host in spread["hosts"]] == [
        *zip(HOSTS, (4, 2, 2), strict=True)
    ]
    for role in ("ranks", "root"):
        for count in ("messages", "bytes", "connections"):
            assert spread["work"][role][count] == alone["work"][role][count], (role, count)
    assert spread["library"]["allgathers"] == alone["library"]["allgathers"]
    places = {"logs/rank-0": "n1", "logs/rank-4": "n2", "logs/rank-7": "n3", "root": "n3"}
    for process, host in places.items():
        log = (tmp_path / "out" / f"nccl-{process}.log").read_text()
        assert re.findall(r"Bootstrap ?: Using eth0:([\d.]+)", log) == [ADDRESSES[host]]
    assert not lab.processes(*HOSTS, running="emucoll-rank")


def test_a_host_that_is_lost(emucoll: Commands, lab: Lab) -> None:
    flags = ("--library", debian_nccl(), "--inject", "rank=0:never-start", *lab.flags)
    with emucoll.start(*JOB, *flags, prefix=lab.enter(HEAD)) as running:
        running.until(lambda: len(lab.processes(*HOSTS, running="emucoll-rank")) == 8)
        lab.cut("n2")
        assert_ends(running, lab, 3, "host n2 was lost")
    wait_until(lambda: not lab.processes(*HOSTS, running="emucoll-rank"))
