"""How far a formation is, from what its ranks are at."""

import pytest

from emucoll.harness.runtime.ranks.progress import StageTimeLeft, formed_share, share_with_groups
from emucoll.harness.runtime.state_machine import Stage


def test_ranks_that_wait_to_be_let_in_have_done_nothing() -> None:
    assert formed_share(100, {"admission": 60, "start-skew": 40}, 0, 0, together=False) == 0


def test_it_is_done_when_all_have_formed() -> None:
    for together in (True, False):
        share = formed_share(100, {"bootstrap.barrier": 100}, 100, 100, together)
        assert share == pytest.approx(1)


def test_workers_that_have_not_told_anything_have_not_begun() -> None:
    share = formed_share(100, {"bootstrap.get_key": 50}, 50, 0, together=False)
    assert share == pytest.approx(0.35)


def test_ranks_that_sleep_in_a_stagger_have_done_less_than_those_that_connect() -> None:
    sleeping = formed_share(100, {"bootstrap.delay": 100}, 0, 0, together=False)
    connecting = formed_share(100, {"bootstrap.create_store": 100}, 0, 0, together=False)
    assert 0 < sleeping < connecting


def test_before_a_root_that_collects_check_ins_are_half_of_it() -> None:
    phases = {"bootstrap.recv": 50, "bootstrap.delay": 50}
    assert formed_share(100, phases, 50, 0, together=True) == 0.25


def test_groups_that_come_up_after_the_allgathers_are_not_done_with_them() -> None:
    assert share_with_groups(1.0, 0, 100, has_groups=True) == 0.5
    assert share_with_groups(1.0, 100, 100, has_groups=True) == 1
    assert share_with_groups(1.0, 0, 100, has_groups=False) == 1


def test_each_stage_has_a_time_left_of_its_own() -> None:
    advance = StageTimeLeft()
    assert advance.left_s(Stage.FORMING, 0.0, 0.0) is None
    assert advance.left_s(Stage.FORMING, 0.5, 10.0) == pytest.approx(10)
    assert advance.left_s(Stage.GATHERING, 0.0, 20.0) is None
    assert advance.left_s(Stage.GATHERING, 0.5, 22.0) == pytest.approx(2)
    assert advance.left_s(Stage.CLOSING, 1.0, 23.0) == 0
