"""The made-up members of a torchft job are as distinct as real ones."""

import json

from emucoll.harness.resilience.ft.coordination.members import fake_handle


def test_the_handles_number_the_ranks_of_all_replicas_in_order() -> None:
    handles = [
        json.loads(fake_handle(replica, rank, 4)) for replica in range(3) for rank in range(4)
    ]
    assert [handle["global_rank"] for handle in handles] == list(range(12))
    assert len({handle["id"] for handle in handles}) == 12
