"""A sweep gives up a hopeless simulation after a trial of a few ranks, and only such a one."""

from pathlib import Path

import pytest

from tests.cli.command import Commands

OWN = """\
async def gather(comm, nranks):
    children = range(4 * comm.rank + 1, min(4 * comm.rank + 5, nranks))
    for child in children:
        await comm.recv(child)
    if comm.rank:
        await comm.sendrecv((comm.rank - 1) // 4, comm.have)
    for child in children:
        await comm.send(child, comm.have)

async def slow(comm):
    sum(range(comm.nranks**2 * 4))
    await gather(comm, comm.nranks)

FIRST = {}

async def remembers(comm):
    await gather(comm, FIRST.setdefault(comm.nranks >= 1024 or comm.nranks, comm.nranks))
"""


@pytest.mark.ci
def test_a_trial_stops_a_slow_design_and_leaves_no_state_behind(
    emucoll: Commands, tmp_path: Path
) -> None:
    (tmp_path / "own.py").write_text(OWN)
    flags = "-np", 8, "--world", "virtual", "--target", 16384, "--budget", "24s", "--json"
    ended = emucoll("sweep", *flags, "--allgather", "own:slow,own:remembers", cwd=tmp_path)
    remembers, slow = ended.document["ranking"]
    assert remembers["is_best"] and not (remembers["unfinished"] or remembers["extrapolated_from"])
    assert (slow["seconds"], slow["failure"]) == (None, None)
    assert "1,024 ranks did not finish in 5 s of CPU time. Look at own.py:11." in slow["unfinished"]
