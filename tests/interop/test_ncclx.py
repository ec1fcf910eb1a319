"""`--real bootstrap` with the real NCCLX, whose archive EMUCOLL_TEST_NCCLX names. EMUCOLL_LINK has
the further libraries that the archive needs.
"""

import os

import pytest

from tests.cli.command import Commands, Ended
from tests.cli.conftest import emucoll as emucoll

ARCHIVE = os.environ.get("EMUCOLL_TEST_NCCLX", "")
pytestmark = [
    pytest.mark.ci,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not ARCHIVE, reason="EMUCOLL_TEST_NCCLX names no archive of NCCLX"),
]
EMULATED = "--world", "virtual", "--cluster", "h100-roce-98k", "--formation", "tcpstore", "--json"


def run(emucoll: Commands, nranks: int, *options: object, mode: str = "ring_hybrid") -> Ended:
    command = "run", "--library", os.path.abspath(ARCHIVE), "--real", "bootstrap", "-np", nranks
    with emucoll.start(*command, *options, "--json", env={"NCCL_FASTINIT_MODE": mode}) as running:
        return running.end(850)


@pytest.mark.parametrize("nranks", [1, 2, 3, 64])
@pytest.mark.parametrize(("mode", "server"), [("ring_hybrid", "store"), ("none", "root")])
def test_the_users_variable_chooses_the_formation(
    emucoll: Commands, mode: str, server: str, nranks: int
) -> None:
    ended = run(emucoll, nranks, "--record-bytes", 28, mode=mode)
    library = ended.document["library"]
    assert (ended.document["wrong"], ended.warnings) == (0, {})
    assert (library["name"], library["bootstrap"]["servers"]) == ("NCCLX", [server])


def test_the_bootstrap_takes_as_long_as_ours(emucoll: Commands) -> None:
    real = run(emucoll, 2048).document
    has_own_ring = real["library"]["version"].startswith("2.27.")
    ring = "ring-bidir-headerless" if has_own_ring else "ring-bidir"
    options = "--allgather", ring, "--record-bytes", 120
    ours = emucoll("run", "-np", 2048, *EMULATED, *options).document
    assert real["formation"]["seconds"] == pytest.approx(ours["formation"]["seconds"], rel=0.02)
    assert real["total_s"] == pytest.approx(ours["total_s"], rel=0.02)


@pytest.mark.full
def test_the_ring_of_98304_ranks_takes_as_long_as_ours(emucoll: Commands) -> None:
    real = run(emucoll, 98304, "--allgather", "none").document
    ours = emucoll("run", "-np", 98304, *EMULATED, "--allgather", "none").document
    assert real["library"]["bootstrap"]["is_ring_verified"]
    assert real["work"]["store"]["requests"] == 5 * 98304
    assert real["total_s"] == pytest.approx(ours["total_s"], rel=0.02)


def test_a_rank_gives_up_on_a_late_neighbours_key(emucoll: Commands) -> None:
    assert run(emucoll, 64, "--start-skew", "ranks:5=290s").exit_code == 0
    ended = run(emucoll, 64, "--start-skew", "ranks:5=310s")
    assert (ended.exit_code, ended.error["rank"]) == (1, 4)
    assert "timeout" in ended.error["cause"]
