"""A formation's ring is checked in both worlds, with and without an AllGather."""

from pathlib import Path

import pytest

from tests.cli.command import Commands, Ended

VIRTUAL = ("--world", "virtual", "--cluster", "h100-roce-98k")
SOCKETS = ("--workers", 3, "--deadline", "3s")
in_both_worlds = pytest.mark.parametrize("world", [VIRTUAL, SOCKETS], ids=["virtual", "sockets"])

RINGS = """
from emucoll.formation.base import Formation, accept_bootstrap, connect_bootstrap
from emucoll.formation.nccl import NcclRoot
from emucoll.formation.store_client import StoreClient
from emucoll.rank import Ring
from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address

class Right(Formation):
    server = "store"

    def successor(self, r, n):
        return (r + 1) % n

    async def form(self, rank, job):
        listener = rank.network.listen()
        store = await StoreClient.open(rank, job)
        await store.set(f"{job.comm}/{rank.rank}".encode(), pack_address(listener.address))
        key = f"{job.comm}/{self.successor(rank.rank, job.nranks)}".encode()
        address = unpack_address(await store.get(key, ADDRESS_BYTES))
        after = await connect_bootstrap(rank, address, job)  # dials
        return Ring(after, await accept_bootstrap(rank, listener, job), listener)

class Halves(Right):
    def successor(self, r, n):
        return r - r % (n // 2) + (r + 1) % (n // 2)

class Skips(Right):
    def successor(self, r, n):
        return 9 if r == 2 else (r + 1) % n

class SplitsLargeJobs(Right):
    def successor(self, r, n):
        return 0 if r == 299 else (r + 1) % n

class Closes(Right):
    async def form(self, rank, job):
        ring = await super().form(rank, job)
        if rank.rank == 4:
            ring.next.close()
        return ring

class Twice(Right):
    async def form(self, rank, job):
        import dataclasses
        first = await super().form(rank, job)
        second = await super().form(rank, dataclasses.replace(job, comm=job.comm + "b"))
        return first._replace(prev=second.prev)

class Wrapper:
    bound = 1 << 20

    def __init__(self, inner):
        self.inner = inner

class Wrapped(Halves):
    def wrap(self, channel):
        return Wrapper(channel)

    async def form(self, rank, job):
        ring = await super().form(rank, job)
        return ring._replace(next=self.wrap(ring.next), prev=self.wrap(ring.prev))

class Hidden(Wrapped):
    def wrap(self, channel):
        return Wrapper([channel])

class TurnsGroups(NcclRoot):
    async def form(self, rank, job):
        ring = await super().form(rank, job)
        return ring if job.nranks == 12 else ring._replace(next=ring.prev, prev=ring.next)
"""
DIALS = f"rings.py:{RINGS[: RINGS.index('# dials')].count(chr(10)) + 1}"


@pytest.fixture(autouse=True)
def rings(tmp_path: Path) -> None:
    (tmp_path / "rings.py").write_text(RINGS)


def form(emucoll: Commands, folder: Path, name: str, *flags: object, n: int = 12) -> Ended:
    alone = ("--formation", f"rings:{name}", "--allgather", "none")
    return emucoll("run", "-np", n, *alone, *flags, "--json", cwd=folder)


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_two_closed_rings(emucoll: Commands, tmp_path: Path, world: tuple[object, ...]) -> None:
    ended = form(emucoll, tmp_path, "Halves", *world)
    error = ended.error
    assert (ended.exit_code, error["code"], error["next"]) == (1, "wrong-ring", f"Look at {DIALS}.")
    assert {error["rank"], error["peer"]} in ({0, 5}, {6, 11})


@pytest.mark.ci
@pytest.mark.sampled
@in_both_worlds
def test_a_hang_names_the_wrong_connection(
    emucoll: Commands, tmp_path: Path, world: tuple[object, ...]
) -> None:
    ended = form(emucoll, tmp_path, "Skips", *world)
    error = ended.error
    assert (ended.exit_code, error["code"], error["next"]) == (1, "wrong-ring", f"Look at {DIALS}.")
    assert {error["rank"], error["peer"]} == {2, 9}


@pytest.mark.full
@in_both_worlds
@pytest.mark.parametrize(
    ("name", "finding"),
    [
        ("Closes", "of rank 4 is closed"),
        ("Twice", "but is not that rank's"),
        ("Wrapped", "instead"),
    ],
)
def test_other_mistakes(
    emucoll: Commands, tmp_path: Path, world: tuple[object, ...], name: str, finding: str
) -> None:
    error = form(emucoll, tmp_path, name, *world).error
    assert error["code"] == "wrong-ring"
    assert finding in error["what"]


@pytest.mark.full
@pytest.mark.parametrize("n", [1, 2, 3])
@pytest.mark.parametrize("world", [VIRTUAL, ()], ids=["virtual", "sockets"])
def test_the_smallest_rings_are_right(
    emucoll: Commands, tmp_path: Path, world: tuple[object, ...], n: int
) -> None:
    ended = form(emucoll, tmp_path, "Right", *world, n=n)
    assert ended.exit_code == 0
    assert "not-verified" not in ended.warnings


def test_a_ring_that_cannot_be_seen_is_not_called_verified(
    emucoll: Commands, tmp_path: Path
) -> None:
    ended = form(emucoll, tmp_path, "Hidden", *VIRTUAL)
    assert ended.exit_code == 0
    assert "not-verified" in ended.warnings


def test_the_ring_of_a_group(emucoll: Commands, tmp_path: Path) -> None:
    flags = ("--formation", "rings:TurnsGroups", "--groups", "tp=4,dp=3", "--group-init", "new")
    error = emucoll("run", "-np", 12, *flags, *VIRTUAL, "--json", cwd=tmp_path).error
    assert error["code"] == "wrong-ring"
    assert error["rank"] // 4 == error["peer"] // 4


@pytest.mark.full
def test_a_profile_names_the_line(emucoll: Commands, tmp_path: Path) -> None:
    flags = ("--formation", "rings:SplitsLargeJobs", "--target", 400)
    ended = emucoll("profile", *flags, "--json", cwd=tmp_path)
    assert (ended.exit_code, ended.error["code"]) == (1, "wrong-ring")
    assert [failure["location"] for failure in ended.document["fails"]] == [DIALS]


@pytest.mark.full
def test_a_computed_allgather_does_not_hide_it(emucoll: Commands, tmp_path: Path) -> None:
    flags = ("--formation", "rings:Halves", *VIRTUAL)
    ended = emucoll("run", "-np", 98_304, *flags, "--json", cwd=tmp_path)
    assert (ended.exit_code, ended.error["code"]) == (1, "wrong-ring")
