"""Asyncio programs at 10,000 ranks, with the same counts over sockets and in virtual time."""

import shutil

import pytest

from emucoll import api

pytestmark = [pytest.mark.broad, pytest.mark.alone, pytest.mark.timeout(1800)]

NRANKS = 10_000
ADAPTER = """\
from plain_asyncio import rendezvous
async def main(rank, world_size):
    successor = (rank + 1) % world_size
    assert await rendezvous(rank, world_size, f"at {rank}") == {str(successor): f"at {successor}"}
"""


def assert_counts(program: str, connections: int, messages: int) -> None:
    works = []
    for world in ({}, {"world": "virtual", "cluster": "h100-roce-98k"}):
        result = api.run(api.spec(np=NRANKS, program=program, **world))
        assert result.ok, result.error
        work, calls = result.work.ranks, result.program.calls
        assert (work.connections, work.messages) == (connections, messages)
        assert work.bytes == sum(call.received_bytes for call in calls)
        works.append(work)
    assert works[0].bytes == works[1].bytes


def test_the_example(repository, monkeypatch) -> None:
    monkeypatch.chdir(repository / "examples")
    assert_counts("asyncio_rendezvous:main", connections=2 * NRANKS, messages=3 * NRANKS)


def test_a_rendezvous_that_was_not_written_for_emucoll(repository, tmp_path, monkeypatch) -> None:
    source = repository.parent / "shared" / "probes" / "programs" / "plain_asyncio.py"
    if not source.exists():
        pytest.skip("that program is not beside the checkout")
    shutil.copy(source, tmp_path)
    (tmp_path / "plain_adapter.py").write_text(ADAPTER)
    monkeypatch.chdir(tmp_path)
    assert_counts("plain_adapter:main", connections=NRANKS, messages=2 * NRANKS)
