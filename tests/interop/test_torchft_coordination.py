"""`emucoll ft torchft` with torchft's real programs, of both releases."""

import asyncio
import os
import signal
from typing import Any

import pytest

from emucoll.harness.resilience.ft.coordination.members import (
    LARGEST_REPLY_BYTES,
    fake_member,
    view_bytes,
)
from emucoll.harness.runtime.external.torchft import Lighthouse, run_torchft_server
from emucoll.net.base import Network
from emucoll.net.grpc import GrpcClient
from emucoll.wire.torchft import LIGHTHOUSE_QUORUM
from tests.cli.command import Commands
from tests.interop.fetch import TORCHFT, FetchError, fetch_torchft
from tests.worlds import default_world

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]

STABLE, NIGHTLY = TORCHFT


@pytest.fixture
def emucoll(tmp_path: Any) -> Commands:
    return Commands(tmp_path)


def torchft(requirement: str) -> str:
    """Where a release is."""
    try:
        return str(fetch_torchft(requirement))
    except FetchError as error:
        pytest.skip(str(error))


@pytest.mark.full
@pytest.mark.parametrize("release", TORCHFT)
def test_a_size(emucoll: Commands, release: str) -> None:
    """Some replicas have real managers, some have ours: there is one view for all."""
    sizes = ("--replicas", 3, "--ranks-per-replica", 8, "--managers", 2, "--rounds", 2)
    ended = emucoll("ft", "torchft", torchft(release), *sizes, "--json")
    document = ended.document
    assert (ended.exit_code, document["schema"]) == (0, "emucoll.ft-coordinator/1")
    assert document["release"] == release.replace("==", " ")
    [point] = document["points"]
    assert (point["replicas"], point["ranks"], point["managers"]) == (3, 8, 2)
    assert len(point["rounds"]) == 2
    assert 0 < point["lighthouse_cpu_s"] < point["cpu_s"]
    assert 0 < point["heartbeat_s"] < point["round_s"] + 1
    assert (document["breaks"] is None) == (release == STABLE)


@pytest.mark.parametrize("release", TORCHFT)
def test_a_view_is_as_large_as_calculated(release: str) -> None:
    """A lighthouse's own answer, but for its time and the epoch."""
    has_handles = release == NIGHTLY

    class Raw:
        def unpack(self, data: bytes) -> int:
            return len(data)

        def pack(self, _: int) -> bytes:
            raise AssertionError

    with run_torchft_server(torchft(release), Lighthouse(3)) as lighthouse:
        world = default_world()

        async def ask(network: Network, replica: int) -> int:
            client = await GrpcClient.connect(network, lighthouse.address, 20.0)
            try:
                member = fake_member(replica, 50, 1, has_handles)
                return await client.call(LIGHTHOUSE_QUORUM._replace(reply=Raw()), member, 20.0)
            finally:
                client.close()

        async def main() -> list[int]:
            network = world.network()
            return await asyncio.gather(*(ask(network, replica) for replica in range(3)))

        sizes = set(world.run(main()))
    [size] = sizes
    assert size == pytest.approx(view_bytes(3, 50, has_handles), abs=2)


@pytest.mark.full
def test_a_view_that_is_too_large_for_managers(emucoll: Commands) -> None:
    """Only a manager's log reports it. Its ranks get no error."""
    sizes = ("--replicas", 16, "--ranks-per-replica", 2900, "--rounds", 1)
    ended = emucoll("ft", "torchft", torchft(NIGHTLY), *sizes, "--json")
    assert ended.exit_code == 1
    [point] = ended.document["points"]
    assert (point["ok"], point["limit"]) == (False, "view")
    said = int(point["error"].split("answers with ")[1].split()[0])
    assert f"length too large: found {said} bytes" in point["cause"], "as a real manager has it"
    assert said == pytest.approx(point["view_bytes"], abs=100)
    assert said > LARGEST_REPLY_BYTES
    assert (ended.document["breaks"]["ranks"], ended.document["breaks"]["seen"]) == (2900, True)
    assert "1 of 1 size," in ended.error["what"]


def count_pythons(pids: list[int]) -> int:
    """A wrapper around another Python, such as pyenv's, briefly has shells of its own."""
    return sum("python" in os.path.basename(os.path.realpath(f"/proc/{pid}/exe")) for pid in pids)


def test_interrupted(emucoll: Commands) -> None:
    """Its servers and ranks end with it."""
    path = torchft(STABLE)
    sizes = ("--replicas", 3, "--ranks-per-replica", 50, "--rounds", 1000)
    with emucoll.start("ft", "torchft", path, *sizes, "--json") as running:
        # The command itself, a lighthouse, a manager, and three that ask them.
        running.until(lambda: count_pythons(running.processes()) >= 6)
        running.process.send_signal(signal.SIGINT)
        ended = running.end(within_s=10.0)
    assert ended.exit_code == 130


@pytest.mark.full
@pytest.mark.parametrize("release", TORCHFT)
def test_the_growth_of_managers_is_that_of_the_measured_sizes(
    emucoll: Commands, release: str
) -> None:
    """The exponent itself comes from measured times, and is left to the study `manager-growth`."""
    sizes = ("--replicas", 3, "--ranks-per-replica", "16,64", "--rounds", 1)
    ended = emucoll("ft", "torchft", torchft(release), *sizes, "--json")
    assert ended.exit_code == 0
    [law] = [law for law in ended.document["laws"] if law["metric"] == "manager_cpu_s"]
    assert (law["by"], law["sizes"]) == ("ranks", [16, 64])
    assert law["values"] == [point["manager_cpu_s"] for point in ended.document["points"]]
