"""More real ranks than fit."""

import re

import pytest

from emucoll import api
from emucoll.errors import PreflightRefused
from emucoll.harness.runtime.library.limits import require_room
from emucoll.machine import Machine


def require(nranks: int, real: str, machine: Machine) -> None:
    spec = api.spec(np=nranks, library="libnccl_static.a", real=real)
    require_room(spec, machine, nranks, "this machine")


@pytest.mark.parametrize(
    "machine",
    [
        Machine(memory_available_bytes=16 << 30),
        Machine(cgroup_memory_limit_bytes=8 << 30, cgroup_memory_used_bytes=1 << 30),
        Machine(nofile_hard=1024),
        Machine(cgroup_pids_limit=1024, cgroup_pids_used=10),
    ],
)
def test_the_refusal_names_the_most_that_fit(machine: Machine) -> None:
    with pytest.raises(PreflightRefused, match="--real one") as refusal:
        require(98_304, "all", machine)
    fitting = int(re.findall(r"(\d+) fit", str(refusal.value))[0])
    require(fitting, "all", machine)
    with pytest.raises(PreflightRefused):
        require(fitting + 8, "all", machine)
    require(98_304, "one", machine)


def test_one_real_rank_needs_memory_for_every_peer() -> None:
    require(98_304, "one", Machine(memory_available_bytes=4 << 30))
    with pytest.raises(PreflightRefused, match=r"At most -np \d+ fits"):
        require(1 << 20, "one", Machine(memory_available_bytes=4 << 30))
