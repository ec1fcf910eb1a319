"""What a manager takes for granted when it makes the plans of thousands of ranks."""

from hypothesis import given
from hypothesis import strategies as st

from emucoll.faulttolerance.views import Member, View, healing_sources


@given(st.lists(st.integers(0, 2), min_size=1, max_size=9), st.integers(0, 100))
def test_who_heals_whom_repeats_after_as_many_positions_as_can_give(
    steps: list[int], position: int
) -> None:
    view = View(1, tuple(Member(str(index), step) for index, step in enumerate(steps)))
    givers = steps.count(max(steps))
    assert healing_sources(view, position, False) == healing_sources(view, position % givers, False)
