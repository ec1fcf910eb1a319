"""A sweep gives up a simulation whose pace is hopeless, and only such a one."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from emucoll.pace import Pace
from tests.cli.command import Commands

OWN = """\
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.formation.store_client import StoreClient

def choose_peers(nranks):
    sum(range(nranks * 200))

class SlowLater(TcpStoreRing):
    async def form(self, rank, job):
        (await StoreClient.open(rank, job)).close()
        choose_peers(job.nranks)
        return await super().form(rank, job)

async def slow(comm):
    choose_peers(comm.nranks)
    others = range(1, comm.nranks)
    if comm.rank:
        return await comm.sendrecv(0, comm.have)
    for other in others:
        await comm.recv(other)
    for other in others:
        await comm.send(other, comm.have)
"""


@pytest.mark.ci
def test_a_slow_formation_and_a_slow_allgather_are_given_up_at_their_line(
    emucoll: Commands, tmp_path: Path
) -> None:
    (tmp_path / "own.py").write_text(OWN)
    flags = "-np", 8, "--world", "virtual", "--target", 16384, "--budget", "30s", "--json"
    designs = "--formation", "tcpstore,own:SlowLater", "--allgather", "ring-bidir,own:slow"
    best, *others = emucoll("sweep", *flags, *designs, cwd=tmp_path).document["ranking"]
    assert (best["of"], best["is_best"], len(others)) == ("tcpstore ring-bidir", True, 3)
    for slow in others:
        assert (slow["seconds"], slow["failure"]) == (None, None)
        assert "at its pace. Look at own.py:5." in slow["unfinished"]


@pytest.mark.parametrize(
    ("running", "remaining_s"),
    [
        pytest.param([0, 10, 20, 30, 40], 96, id="steady"),
        pytest.param([0, 10, None, 30, 40, 50], 95, id="once between turns"),
        pytest.param([0, 10, 20, 30], 0, id="too early to tell"),
        pytest.param([0, 1, 2, 3, 500], 500 / 497, id="only the first are slow"),
        pytest.param([0, 10, 20, 20, 30], 0, id="one rank builds a table"),
        pytest.param([0, 10, 20, 5, 15], 0, id="a second round"),
    ],
)
def test_the_prediction_needs_a_steady_pace(
    running: Sequence[int | None], remaining_s: float
) -> None:
    """`running` has the rank of a job of 1,000 at each second."""
    pace = Pace(1000, iter(running).__next__)
    *_, last_s = (pace.least_remaining_s(step / 2) for step in range(2 * len(running)))
    assert last_s == pytest.approx(remaining_s)
