"""The AllGathers that are written as coroutines, at the sizes that they are meant for."""

import json
import os
import subprocess
import sys

import pytest

from tests.agreement.commands import emucoll_run

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800)]
BUILT_IN = pytest.mark.parametrize("allgather", ["recursive-doubling", "hierarchical"])


@BUILT_IN
def test_4096_ranks_over_sockets_count_as_in_virtual_time(allgather: str) -> None:
    flags = ("-np", 4096, "--allgather", allgather)
    measured = emucoll_run(*flags, timeout_s=900.0, alone=True)
    assert measured.ok, measured.error
    assert measured.wrong == 0
    virtual = ("--world", "virtual", "--cluster", "h100-roce-98k")
    simulated = emucoll_run(*flags, *virtual, timeout_s=900.0)
    assert measured.work.store.requests == simulated.work.store.requests
    if not measured.work.ranks.retries:  # a full accept queue makes ranks greet the store again
        assert measured.work.ranks.bytes == simulated.work.ranks.bytes
        assert measured.work.ranks.connections == simulated.work.ranks.connections


@BUILT_IN
def test_98304_ranks_are_projected_beside_a_ring_within_4_gib(allgather: str) -> None:
    words = (
        f"project --no-advice -np 98304 --allgather ring-bidir,{allgather} --cluster h100-roce-98k"
    )
    command = [sys.executable, "-m", "emucoll", *words.split(), "--draws", "0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        ring, coroutine = json.load(process.stdout)["plans"]
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0
    assert usage.ru_maxrss < 4 << 20  # KiB, of the largest process
    seconds = {phase["name"]: phase["seconds"] for phase in ring["phases"] + coroutine["phases"]}
    assert seconds["bootstrap.allgather.after_last"] < seconds["bootstrap.ring"] / 100
