"""Asyncio programs at 10,000 ranks, with the same counts over sockets and in virtual time."""

import pytest

from emucoll import api

pytestmark = [pytest.mark.full, pytest.mark.alone, pytest.mark.timeout(1800)]

NRANKS = 10_000


def test_the_rendezvous_example_has_equal_counts_in_both_worlds(repository, monkeypatch) -> None:
    monkeypatch.chdir(repository / "examples")
    works = []
    for world in ({}, {"world": "virtual", "cluster": "h100-roce-98k"}):
        result = api.run(api.spec(np=NRANKS, program="asyncio_rendezvous:main", **world))
        assert result.ok, result.error
        work, calls = result.work.ranks, result.program.calls
        assert (work.connections, work.messages) == (2 * NRANKS, 3 * NRANKS)
        assert work.bytes == sum(call.received_bytes for call in calls)
        works.append(work)
    assert works[0].bytes == works[1].bytes
