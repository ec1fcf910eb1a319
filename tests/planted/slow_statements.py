"""Code that computes for a known time, since `work` takes as much CPU time on any machine. A
comment with the code's name marks the line to blame.
"""

from time import process_time
from typing import Any

from emucoll.collectives import Comm
from emucoll.formation.tcpstore import TcpStoreRing

TARGET, POD = 16, 4


def work(n: int, seconds: float) -> int:
    """Compute for `seconds` at the target, and for next to no time in smaller jobs."""
    until_s = process_time() + (seconds if n >= TARGET else 0.0)
    # A program's clock is emulated, so reading it all the time would be emucoll's work.
    while process_time() < until_s: sum(range(20_000))  # fmt: skip  # noqa: E701
    return n


def barrier(store: Any, n: int) -> None:
    if store.add("arrived", 1) == n:
        store.set("go", "1")
    store.wait(["go"])


def all_at_once(store: Any, rank: int, n: int) -> None:
    checked = work(n, 0.2)  # all_at_once
    assert checked == n
    barrier(store, n)


def in_a_chain(store: Any, rank: int, n: int) -> None:
    if rank:
        store.wait([f"turn/{rank}"])
    work(n, 0.1)  # in_a_chain
    store.set(f"turn/{rank + 1}", "1")


def last_is_slower(store: Any, rank: int, n: int) -> None:
    work(n, 1.0 if rank == n - 1 else 0.05)  # last_is_slower
    barrier(store, n)


class Validates(TcpStoreRing):
    async def form(self, rank: Any, job: Any) -> Any:
        assert work(job.nranks, 0.2)  # Validates
        return await super().form(rank, job)


async def pods_in_a_chain(comm: Comm) -> None:
    """The leaders of the pods pass the blocks along a line and back, and each computes in turn."""
    leader = comm.rank - comm.rank % POD
    if comm.rank != leader:
        await comm.sendrecv(leader, comm.rank)
        return
    members = range(leader + 1, min(leader + POD, comm.nranks))
    for member in members:
        await comm.recv(member)
    if leader:
        await comm.recv(leader - POD)
        work(comm.nranks, 0.5)  # pods_in_a_chain
    if leader + POD < comm.nranks:
        await comm.sendrecv(leader + POD, comm.have)
    for peer in (*members, *([leader - POD] if leader else [])):
        await comm.send(peer, comm.have)
