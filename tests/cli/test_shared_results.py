"""Code whose tables would be too slow for all ranks reaches its target, and pays for them."""

from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.cli.in_process import in_process
from tests.repositories import commit, write

TARGET = 2048
OWN = """\
from emucoll.formation.tcpstore import TcpStoreRing

def ring_order(n):
    order = []
    for rank in list(range(n)) * 4:
        if rank not in order:  # slow
            order.append(rank)
    return order

def main(store, rank, n):
    order = ring_order(n)
    store.set(f"address/{rank}", "host")
    store.get(f"address/{order[(rank + 1) % n]}")

class Ordered(TcpStoreRing):
    async def form(self, rank, job):
        assert ring_order(job.nranks)[rank.rank] == rank.rank
        return await super().form(rank, job)

async def star(comm):
    root, *others = ring_order(comm.nranks)
    if comm.rank != root:
        return await comm.sendrecv(root, comm.have)
    for other in others:
        await comm.recv(other)
    for other in others:
        await comm.send(other, comm.have)
"""


@pytest.mark.full
@pytest.mark.parametrize(
    "design", ["--program own:main", "--formation own:Ordered", "--allgather own:star"]
)
def test_a_profile_runs_the_target_and_charges_the_shared_line(
    design: str, emucoll: Commands, tmp_path: Path
) -> None:
    """All ranks together would compute for about ten minutes. With a quarter of that, a fast
    machine would be done while the store is still busy, and the line would not delay the job.
    """
    (tmp_path / "own.py").write_text(OWN.replace("* 4", "* 16"))
    flags = *design.split(), "--target", TARGET, "--budget", "30s", "--json"
    document = emucoll("profile", *flags, cwd=tmp_path).document
    run = document["target_run"]
    assert run["outcome"] == "finished" and run["shared"]
    assert max(run["computing_s"], key=run["computing_s"].get).endswith("# slow")
    assert sum(run["computing_s"].values()) > 3 * run["cpu_s"]
    assert "own.py:6" in [finding["location"] for finding in document["findings"]]


@pytest.mark.ci
def test_a_check_passes_at_the_target_and_says_what_was_shared(
    emucoll: Commands, tmp_path: Path
) -> None:
    commit(top := tmp_path / "repository", {"own.py": OWN})
    write(top, {"own.py": OWN.replace("order", "sequence")})
    flags = "--program", "own:main", "--base", "main", "--target", TARGET, "--budget", "30s"
    ended = emucoll("check", *flags, cwd=top)
    words = " ".join(ended.out.decode().replace("#", "").split())
    assert ended.exit_code == 0 and "shared the result of own.py:11" in words


@pytest.mark.full
def test_a_run_gives_the_same_result_as_one_in_which_nothing_is_shared(tmp_path: Path) -> None:
    (tmp_path / "sharing.py").write_text(OWN)
    (tmp_path / "not_sharing.py").write_text(
        OWN.replace("    order = []", "    import os; order = []").replace(
            "(n)) * 4", "(n)) * (4 + 0 * os.getpid())"
        )
    )
    shared, plain = (
        in_process(
            "run",
            "-np",
            256,
            "--world",
            "virtual",
            "--program",
            f"{name}:main",
            "--json",
            cwd=tmp_path,
        ).document
        for name in ("sharing", "not_sharing")
    )
    assert shared["ok"] and (shared["total_s"], shared["work"]) == (plain["total_s"], plain["work"])
