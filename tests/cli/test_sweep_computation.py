"""What a design computes counts in a sweep, also if the target is too slow to run."""

from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import Commands

OWN = """\
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.formation.store_client import StoreClient

def choose_peers(rank, nranks):
    sum(range(rank, nranks * 200))

class SlowLater(TcpStoreRing):
    async def form(self, rank, job):
        (await StoreClient.open(rank, job)).close()
        choose_peers(rank.rank, job.nranks)
        return await super().form(rank, job)

async def slow(comm):
    choose_peers(comm.rank, comm.nranks)
    others = range(1, comm.nranks)
    if comm.rank:
        return await comm.sendrecv(0, comm.have)
    for other in others:
        await comm.recv(other)
    for other in others:
        await comm.send(other, comm.have)
"""


PROGRAMS = """\
def lean(store, rank, n):
    store.set(f"address/{rank}", "host")
    store.get(f"address/{(rank + 1) % n}")
    store.get(f"address/{(rank - 1) % n}")

def heavy(store, rank, n):
    store.set(f"address/{rank}", "host")
    store.get(f"address/{(rank + 1) % n}")
    sum(range(rank, n * n * 8))

def endless(store, rank, n):
    while n > 100:
        pass

def fails_at_target(store, rank, n):
    assert n < 4096
"""


@pytest.mark.full
@pytest.mark.parametrize(
    "designs",
    [
        "--formation tcpstore,own:SlowLater --allgather ring-bidir",
        "--formation tcpstore --allgather ring-bidir,own:slow",
    ],
)
def test_a_slow_formation_or_allgather_is_extrapolated_with_its_line(
    emucoll: Commands, tmp_path: Path, designs: str
) -> None:
    (tmp_path / "own.py").write_text(OWN)
    flags = "-np", 8, "--world", "virtual", "--target", 16384, "--budget", "10s", "--json"
    plain, slow = emucoll("sweep", *flags, *designs.split(), cwd=tmp_path).document["ranking"]
    assert plain["of"] == "tcpstore ring-bidir" and plain["is_best"] and not plain["computing_s"]
    assert slow["extrapolated_from"] and slow["computing_s"] and slow["failure"] is None
    assert "at own.py:5" in slow["unfinished"]


def rank_programs(emucoll: Commands, folder: Path, programs: str, budget: str) -> Any:
    (folder / "own.py").write_text(PROGRAMS)
    flags = "-np", 8, "--world", "virtual", "--target", 4096, "--budget", budget, "--json"
    return emucoll("sweep", *flags, "--program", programs, cwd=folder).document["ranking"]


@pytest.mark.full
def test_the_program_with_fewer_requests_loses_by_its_computation(
    emucoll: Commands, tmp_path: Path
) -> None:
    programs = "own:heavy,own:lean"
    lean, heavy = rank_programs(emucoll, tmp_path, programs, budget="20s")
    assert (lean["of"], lean["faster_than"]) == ("own:lean", ["own:heavy"])
    assert heavy["extrapolated_from"] and heavy["computing_s"] > heavy["seconds"] / 2


@pytest.mark.full
def test_a_design_is_ranked_beside_one_that_never_ends_and_one_that_fails(
    emucoll: Commands, tmp_path: Path
) -> None:
    programs = "own:endless,own:lean,own:fails_at_target"
    lean, endless, failing = rank_programs(emucoll, tmp_path, programs, budget="10s")
    assert lean["of"] == "own:lean" and lean["seconds"]
    assert (endless["seconds"], endless["failure"]) == (None, None)
    assert "own.py:12" in endless["unfinished"] or "own.py:13" in endless["unfinished"]
    assert "with 4,096 ranks, it fails at own.py:16" in failing["failure"]
