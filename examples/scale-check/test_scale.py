"""Some of the check's conditions as tests. Run them with `pytest -m scale`."""

import pytest


@pytest.mark.scale
def test_the_store_sees_every_rank_once(emucoll):
    """The store's requests grow about as fast as the number of ranks."""
    runs = emucoll.runs(
        np=[64, 128, 256, 512, 1024],
        formation="treeboot:Tree",
        steps=1,
        world="virtual",
        cluster="h100-roce-98k",
    )
    assert all(run.work.store.connections == run.nranks for run in runs)
    assert emucoll.law("store.requests", runs).law in ("n", "n log n")


@pytest.mark.scale
def test_the_ring_is_whole_over_real_sockets(emucoll):
    """Every byte of every rank's record arrives at every other."""
    assert emucoll.run(np=100, formation="treeboot:Tree", allgather="ring").wrong == 0
