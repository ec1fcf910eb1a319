"""Where a job's time went: parts that add up, whatever happened."""

from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from emucoll.harness.resilience.ft.exchanges import Disturbance, StepAttempt
from emucoll.harness.resilience.ft.time_accounting import Stall, commit_intervals, sum_stalls
from tests.unit.resilience.ft.attempts import attempt_of

STEP_S, TIMEOUT_S = 1.0, 2.0

attempt = partial(attempt_of, 3)
"""Of a job of 3 replicas."""


def test_a_step_without_trouble_is_work() -> None:
    tried = [StepAttempt(0, 0, attempt(0, 10.0, 11.1)), StepAttempt(0, 0, attempt(1, 11.1, 12.2))]
    found = commit_intervals(tried, [], TIMEOUT_S, STEP_S)
    assert [each.work_s for each in found] == [pytest.approx(1.1)] * 2
    assert [each.stall for each in found] == [Stall()] * 2


def test_nobody_is_there_after_all_were_killed() -> None:
    """The second one kept the last step a moment after the first: that is no work of its own."""
    kept = [StepAttempt(each, 0, attempt(0, 10.0, 11.0 + each / 1000)) for each in (0, 1)]
    again = [StepAttempt(each, 1, attempt(1, 14.0, 15.0)) for each in (0, 1)]
    lost = [Disturbance(each, 11.1, is_loss=True) for each in (0, 1)]
    back = [Disturbance(each, 13.0, is_loss=False) for each in (0, 1)]
    found = commit_intervals([*kept, *again], [*lost, *back], TIMEOUT_S, STEP_S)
    assert found[1].stall.restart == pytest.approx(3.0)


def test_who_waits_for_a_silent_replica_does_no_work() -> None:
    """It was lost before they began to wait, and they gave up."""
    tried = [
        StepAttempt(0, 0, attempt(0, 10.0, 11.0)),
        StepAttempt(0, 0, attempt(1, 11.0, 16.0, committed=False)),
        StepAttempt(0, 0, attempt(1, 16.0, 17.0, epoch=2, members=((0, 0), (2, 0)))),
    ]
    silent = [Disturbance(1, 10.9, is_loss=True)]
    stall = commit_intervals(tried, silent, TIMEOUT_S, STEP_S)[1].stall
    assert (stall.detect, stall.repeat) == (pytest.approx(5.0), 0.0)


def test_two_steps_may_end_at_once() -> None:
    """As virtual time has it where a step takes none."""
    tried = [StepAttempt(0, 0, attempt(0, 10.0, 11.0)), StepAttempt(0, 0, attempt(1, 11.0, 11.0))]
    assert [each.work_s for each in commit_intervals(tried, [], TIMEOUT_S, STEP_S)] == [1.0, 0.0]


def test_a_lost_replica_is_detected_after_the_heartbeat_timeout() -> None:
    """Lost at 10.5 s in the middle of a step, which is done again."""
    survivors = {"members": ((0, 0), (1, 0)), "contributors": 2}
    tried = [
        StepAttempt(0, 0, attempt(0, 10.0, 11.0, committed=False)),
        StepAttempt(0, 0, attempt(0, 11.0, 12.7, epoch=2, viewed_s=12.5, **survivors)),
    ]
    [interval] = commit_intervals(tried, [Disturbance(2, 10.5, True)], TIMEOUT_S, STEP_S)
    stall = interval.stall
    assert stall.repeat == pytest.approx(0.5), "until it was lost"
    assert stall.detect == pytest.approx(0.5 + 0.5), "the others learn it; then it still counts"
    assert stall.view == 0.0
    assert interval.work_s == pytest.approx(1.2)
    assert (interval.contributors, interval.cause) == (2, 0)


def test_who_waits_for_late_replicas_waits_for_a_view() -> None:
    [interval] = commit_intervals(
        [StepAttempt(0, 0, attempt(0, 0.0, 4.2, viewed_s=4.0))], [], TIMEOUT_S, STEP_S
    )
    assert interval.stall == Stall(view=3.0)


def test_a_paused_member_stops_the_others_in_their_collective() -> None:
    """It goes on before anybody has noticed, and the step is kept."""
    paused = [Disturbance(2, 0.5, True), Disturbance(2, 2.25, False)]
    usual = StepAttempt(0, 0, attempt(1, 2.5, 3.75, reduce_s=0.25))
    tried = [StepAttempt(0, 0, attempt(0, 0.0, 2.5, reduce_s=1.5)), usual]
    [interval, _] = commit_intervals(tried, paused, TIMEOUT_S, STEP_S)
    assert interval.stall == Stall(detect=1.25)
    [interval] = commit_intervals(
        [StepAttempt(0, 0, attempt(0, 0.0, 2.5, members=((0, 0), (1, 0))))], paused, 2.0, 1.0
    )
    assert interval.stall == Stall(), "who is no member holds nobody up"


def test_a_replica_that_has_just_returned_may_commit_first() -> None:
    """It was not there while the others waited for 50 s."""
    members = ((0, 0), (1, 1))
    tried = [
        StepAttempt(0, 0, attempt(0, 0.0, 1.0)),
        StepAttempt(0, 0, attempt(1, 1.0, 52.001, epoch=2, viewed_s=51.0, members=members)),
        StepAttempt(1, 1, attempt(1, 51.0, 52.0, epoch=2, members=members, heals=True)),
    ]
    away = [Disturbance(1, 1.0, is_loss=True), Disturbance(1, 51.0, is_loss=False)]
    interval = commit_intervals(tried, away, TIMEOUT_S, STEP_S)[1]
    assert interval.work_s == pytest.approx(STEP_S)
    assert interval.stall == Stall(detect=1.0, view=48.0, heal=1.0)


def test_all_wait_while_one_heals() -> None:
    tried = [
        StepAttempt(0, 0, attempt(5, 0.0, 1.9, reduce_s=0.9)),
        StepAttempt(2, 1, attempt(5, 0.0, 2.0, heal_s=0.7, reduce_s=0.2)),
    ]
    [interval] = commit_intervals(tried, [Disturbance(2, -1.0, False)], TIMEOUT_S, STEP_S)
    assert interval.stall == Stall(heal=pytest.approx(0.7))


times = st.floats(0.0, 5.0)


@given(
    st.lists(
        st.tuples(times, times, times, times, times, st.booleans(), st.integers(0, 2)), max_size=20
    ),
    st.lists(st.tuples(times, st.booleans()), max_size=4),
)
def test_the_parts_add_up_to_the_whole(
    drawn: list[tuple[float, float, float, float, float, bool, int]],
    lost: list[tuple[float, bool]],
) -> None:
    now, step, tried = 0.0, 0, []
    for wait_s, work_s, reconfigure_s, heal_s, reduce_s, committed, replica in drawn:
        parts = {"reconfigure_s": reconfigure_s, "heal_s": heal_s, "reduce_s": reduce_s}
        viewed_s = now + wait_s
        made = attempt(
            step, now, viewed_s + work_s, viewed_s=viewed_s, committed=committed, **parts
        )
        tried.append(StepAttempt(replica, 0, made))
        now, step = made.voted_s, step + committed
    losses = [Disturbance(0, at_s, is_loss) for at_s, is_loss in sorted(lost)]
    found = commit_intervals(tried, losses, TIMEOUT_S, STEP_S)
    assert len(found) == step
    if found:
        whole = found[-1].end_s - found[0].begin_s
        parts_s = (
            sum(each.work_s for each in found) + sum_stalls(each.stall for each in found).total
        )
        assert parts_s == pytest.approx(whole, abs=1e-9)
        assert all(each.work_s >= -1e-9 for each in found)
        assert all(each.stall.total >= 0 for each in found)
