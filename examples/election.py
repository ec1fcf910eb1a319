"""A leader election on PyTorch's store, with a race that only a pause reveals.

emucoll ft fuzz --program examples.election:racy -np 3 --invariant examples.election:agree
emucoll ft fuzz --program examples.election:elect -np 3 --invariant examples.election:agree
"""

import time
from typing import Any


def racy(store: Any, rank: int, world_size: int) -> int:
    """Return the leader. The ranks take turns to look, and the first one takes the role."""
    time.sleep(0.1 * rank)
    if not store.check(["leader"]):
        store.set("leader", str(rank))
    return int(store.get("leader"))


def elect(store: Any, rank: int, world_size: int) -> int:
    """Return the leader. Looking and taking the role are one step."""
    return int(store.compare_set("leader", "", str(rank)))


def agree(leaders: dict[int, int]) -> None:
    """Check what the ranks have returned. A rank that has crashed for good is missing."""
    assert len(set(leaders.values())) == 1, "the ranks follow different leaders"
