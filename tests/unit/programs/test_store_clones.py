"""The further connections that a program opens to the store."""

from typing import Any

from emucoll.api import run, spec

CLONES = 20


def use_many_clones(store: Any, rank: int, world_size: int) -> None:
    kept = store.clone()
    for index in range(CLONES):
        store.clone().set(f"{rank}/{index}", "written")
    assert kept.multi_get([f"{rank}/{index}" for index in range(CLONES)]) == [b"written"] * CLONES


def test_a_clone_that_was_dropped_is_closed_after_its_requests() -> None:
    program = f"{__name__}:use_many_clones"
    result = run(spec(np=2, program=program, world="virtual", cluster="ethernet-64"))
    assert result.ok, result.error
    assert result.work.store.requests == 2 * (CLONES + 2)
    assert result.work.ranks.connections == 2 * (CLONES + 2)
    assert result.descriptors.peak_per_worker == 3
