"""The rank that serves the store may end it only once it knows of all requests to it."""

import pytest

from emucoll.harness.results.barriers import StrandedRank
from emucoll.harness.runtime.simulation.order import (
    Event,
    Flow,
    StoreEnds,
    StoreRequest,
    find_order,
)

OWNER_ASKS, OTHER_ASKS = StoreRequest(0, "mine.py:3"), StoreRequest(1, "mine.py:5")
OWNER_LEARNS = Flow(1, "key"), Flow("key", 0)


@pytest.mark.parametrize(
    ("events", "is_stranded"),
    [
        ([OWNER_ASKS, OTHER_ASKS, *OWNER_LEARNS, StoreEnds(0)], False),
        ([OWNER_ASKS, OTHER_ASKS, StoreEnds(0)], True),
        ([OTHER_ASKS, *OWNER_LEARNS, OTHER_ASKS, StoreEnds(0)], True),
        ([OTHER_ASKS, *OWNER_LEARNS, StoreEnds(0), OWNER_ASKS], False),
        ([OWNER_ASKS, OTHER_ASKS], False),
    ],
    ids=["known", "earlier by luck", "asked again", "the owner's own", "the store goes on"],
)
def test_a_request_that_the_owner_does_not_know_of_is_stranded(
    events: list[Event], is_stranded: bool
) -> None:
    expected = StrandedRank(rank=1, location="mine.py:5", owner=0) if is_stranded else None
    assert find_order(events, nranks=2).stranded == expected
