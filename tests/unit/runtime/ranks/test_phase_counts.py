"""How many ranks are in which phase, as progress shows it."""

from types import SimpleNamespace
from typing import Any

from emucoll.harness.runtime.ranks.state import count_checked_in, count_phases

NAMES = ["loop", "starting", "bootstrap.create_store", "bootstrap.get_key", "pytorch.store"]


def ranks(*phases: int) -> list[Any]:
    return [SimpleNamespace(phase=phase) for phase in phases]


def test_ranks_that_are_done_are_not_starting() -> None:
    """A rank leaves its last span for the phase in which it began."""
    assert count_phases(ranks(1, 1, 3), [0.5, 0.0, 0.0], NAMES) == {
        "done": 1,
        "starting": 1,
        "bootstrap.get_key": 1,
    }


def test_who_is_done_has_checked_in() -> None:
    phases = {"done": 5, "starting": 1, "bootstrap.create_store": 2, "bootstrap.get_key": 3}
    assert count_checked_in(phases, None) == 8


def test_what_comes_before_a_formation_is_no_check_in() -> None:
    front: Any = SimpleNamespace(name="pytorch")
    assert count_checked_in({"pytorch.store": 4, "bootstrap.get_key": 3}, front) == 3
