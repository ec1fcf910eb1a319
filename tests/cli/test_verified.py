"""What only a large job shows: overwritten keys, a wrong schedule, and the rank behind a hang."""

from pathlib import Path

import msgspec
import pytest

from emucoll.harness.results.schema import RunError
from emucoll.harness.scaling.estimate.size_runs import failure_location
from tests.cli.command import Commands

VIRTUAL = ("--world", "virtual", "--cluster", "h100-roce-98k")
CODE = """
import time
from emucoll.collectives.schedule import PREV, Traffic, Transfer
from emucoll.formation.base import Formation, accept_bootstrap, connect_bootstrap
from emucoll.formation.store_client import StoreClient
from emucoll.rank import Ring
from emucoll.wire.address import ADDRESS_BYTES, pack_address, unpack_address

def eight_bits(store, rank, n):
    store.set(f"id/{rank & 0xFF}", str(rank))  # 8 bits

def misses_key(store, rank, n):
    if rank == n - 3:
        time.sleep(1)
        store.get("never")  # missing
    store.barrier("all", n)

def is_late(store, rank, n):
    if rank == n - 3:
        time.sleep(400)
    store.barrier("all", n)  # expires

class ShortKeys(Formation):
    server = "store"

    async def form(self, rank, job):
        listener = rank.network.listen()
        store = await StoreClient.open(rank, job)
        await store.set(b"%d" % (rank.rank % 256), pack_address(listener.address))  # short
        await rank.clock.sleep(1)
        packed = await store.get(b"%d" % ((rank.rank + 1) % job.nranks % 256), ADDRESS_BYTES)
        after = await connect_bootstrap(rank, unpack_address(packed), job)
        return Ring(after, await accept_bootstrap(rank, listener, job), listener)

class Idles:
    name, text, frames, flow, lanes = "idles", "it sends nothing", "bare", "lockstep", 1
    rounds = lambda self, n: 140_000
    peers = lambda self, n: ()
    reach = lambda self, n, rounds: (0, rounds)
    traffic = lambda self, n, rounds, block_bytes: Traffic(0, 0, 0)
    exchanges = lambda self, n, step: ()  # steps
"""


def line_with(comment: str) -> str:
    return f"large.py:{CODE[: CODE.index(f'# {comment}')].count(chr(10)) + 1}"


@pytest.fixture(autouse=True)
def code(tmp_path: Path) -> None:
    (tmp_path / "large.py").write_text(CODE)


@pytest.mark.full
def test_an_id_that_wraps_around(emucoll: Commands, tmp_path: Path) -> None:
    flags = "--program", "large:eight_bits", "--max-np", 320, "--json"
    [failure] = emucoll("profile", *flags, cwd=tmp_path).document["fails"]
    assert (failure["location"], failure["is_projected"]) == (line_with("8 bits"), False)
    assert "Ranks 0 and 256 write different values to the key 'id/0'" in failure["what"]


@pytest.mark.full
def test_the_key_is_preferred_to_the_wrong_ring(emucoll: Commands, tmp_path: Path) -> None:
    flags = ("--formation", "large:ShortKeys", "--target", 1024)
    ended = emucoll("profile", *flags, "--json", cwd=tmp_path)
    assert (ended.exit_code, ended.error["code"]) == (1, "overwritten-key")
    assert [failure["location"] for failure in ended.document["fails"]] == [line_with("short")]


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(("name", "comment"), [("misses_key", "missing"), ("is_late", "expires")])
def test_the_line_of_a_barriers_timeout(
    emucoll: Commands, tmp_path: Path, name: str, comment: str
) -> None:
    flags = ("--program", f"large:{name}", *VIRTUAL)
    error = emucoll("run", "-np", 32, *flags, "--json", cwd=tmp_path).error
    assert error["code"] == "timeout"
    assert (failure_location(msgspec.convert(error, RunError)) or "").endswith(line_with(comment))


def test_a_long_schedule_is_checked(emucoll: Commands, tmp_path: Path) -> None:
    ended = emucoll("run", "-np", 8, "--allgather", "large:Idles", *VIRTUAL, "--json", cwd=tmp_path)
    assert (ended.exit_code, ended.error["code"]) == (2, "wrong-algorithm")
    assert failure_location(msgspec.convert(ended.error, RunError)) == line_with("steps")
