"""Where a job's time went: parts that add up, whatever happened."""

from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from emucoll.harness.resilience.ft.exchanges import Disturbance, StepAttempt
from emucoll.harness.resilience.ft.schema import StallParts
from emucoll.harness.resilience.ft.time_accounting import commit_intervals, sum_stalls
from tests.unit.resilience.ft.attempts import attempt_of

STEP_S, TIMEOUT_S = 1.0, 2.0

attempt = partial(attempt_of, 3)
"""Of a job of 3 replicas."""


def test_a_step_without_failure_is_work() -> None:
    attempts = [
        StepAttempt(0, 0, attempt(0, 10.0, 11.1)),
        StepAttempt(0, 0, attempt(1, 11.1, 12.2)),
    ]
    intervals = commit_intervals(attempts, [], TIMEOUT_S, STEP_S)
    assert [interval.work_s for interval in intervals] == [pytest.approx(1.1)] * 2
    assert [interval.stall for interval in intervals] == [StallParts()] * 2


def test_the_time_without_any_replica_is_restart() -> None:
    """The second one kept the last step a moment after the first: that is no work of its own."""
    kept = [StepAttempt(replica, 0, attempt(0, 10.0, 11.0 + replica / 1000)) for replica in (0, 1)]
    again = [StepAttempt(replica, 1, attempt(1, 14.0, 15.0)) for replica in (0, 1)]
    lost = [Disturbance(replica, 11.1, is_loss=True) for replica in (0, 1)]
    back = [Disturbance(replica, 13.0, is_loss=False) for replica in (0, 1)]
    intervals = commit_intervals([*kept, *again], [*lost, *back], TIMEOUT_S, STEP_S)
    assert intervals[1].stall.restart == pytest.approx(3.0)


def test_waiting_for_a_silent_replica_is_detection() -> None:
    """It was lost before they began to wait, and they gave up."""
    attempts = [
        StepAttempt(0, 0, attempt(0, 10.0, 11.0)),
        StepAttempt(0, 0, attempt(1, 11.0, 16.0, committed=False)),
        StepAttempt(0, 0, attempt(1, 16.0, 17.0, epoch=2, members=((0, 0), (2, 0)))),
    ]
    silent = [Disturbance(1, 10.9, is_loss=True)]
    stall = commit_intervals(attempts, silent, TIMEOUT_S, STEP_S)[1].stall
    assert (stall.detect, stall.repeat) == (pytest.approx(5.0), 0.0)


def test_two_steps_may_end_at_once() -> None:
    """As virtual time has it where a step takes none."""
    attempts = [
        StepAttempt(0, 0, attempt(0, 10.0, 11.0)),
        StepAttempt(0, 0, attempt(1, 11.0, 11.0)),
    ]
    assert [interval.work_s for interval in commit_intervals(attempts, [], TIMEOUT_S, STEP_S)] == [
        1.0,
        0.0,
    ]


def test_a_lost_replica_is_detected_after_the_heartbeat_timeout() -> None:
    """Lost at 10.5 s in the middle of a step, which is done again."""
    survivors = {"members": ((0, 0), (1, 0)), "contributors": 2}
    attempts = [
        StepAttempt(0, 0, attempt(0, 10.0, 11.0, committed=False)),
        StepAttempt(0, 0, attempt(0, 11.0, 12.7, epoch=2, viewed_s=12.5, **survivors)),
    ]
    [interval] = commit_intervals(attempts, [Disturbance(2, 10.5, True)], TIMEOUT_S, STEP_S)
    stall = interval.stall
    assert stall.repeat == pytest.approx(0.5), "until it was lost"
    assert stall.detect == pytest.approx(0.5 + 0.5), "the others learn it; then it still counts"
    assert stall.view == 0.0
    assert interval.work_s == pytest.approx(1.2)
    assert (interval.contributors, interval.cause) == (2, 0)


def test_waiting_for_late_replicas_is_a_wait_for_a_view() -> None:
    [interval] = commit_intervals(
        [StepAttempt(0, 0, attempt(0, 0.0, 4.2, viewed_s=4.0))], [], TIMEOUT_S, STEP_S
    )
    assert interval.stall == StallParts(view=3.0)


def test_a_paused_member_stops_the_others_in_their_collective() -> None:
    """It goes on before anybody has noticed, and the step is kept."""
    paused = [Disturbance(2, 0.5, True), Disturbance(2, 2.25, False)]
    usual = StepAttempt(0, 0, attempt(1, 2.5, 3.75, reduce_s=0.25))
    attempts = [StepAttempt(0, 0, attempt(0, 0.0, 2.5, reduce_s=1.5)), usual]
    [interval, _] = commit_intervals(attempts, paused, TIMEOUT_S, STEP_S)
    assert interval.stall == StallParts(detect=1.25)
    [interval] = commit_intervals(
        [StepAttempt(0, 0, attempt(0, 0.0, 2.5, members=((0, 0), (1, 0))))], paused, 2.0, 1.0
    )
    assert interval.stall == StallParts(), "who is no member holds nobody up"


def test_a_replica_that_has_just_returned_may_commit_first() -> None:
    """It was not there while the others waited for 50 s."""
    members = ((0, 0), (1, 1))
    attempts = [
        StepAttempt(0, 0, attempt(0, 0.0, 1.0)),
        StepAttempt(0, 0, attempt(1, 1.0, 52.001, epoch=2, viewed_s=51.0, members=members)),
        StepAttempt(1, 1, attempt(1, 51.0, 52.0, epoch=2, members=members, heals=True)),
    ]
    away = [Disturbance(1, 1.0, is_loss=True), Disturbance(1, 51.0, is_loss=False)]
    interval = commit_intervals(attempts, away, TIMEOUT_S, STEP_S)[1]
    assert interval.work_s == pytest.approx(STEP_S)
    assert interval.stall == StallParts(detect=1.0, view=48.0, heal=1.0)


def test_all_wait_while_one_heals() -> None:
    attempts = [
        StepAttempt(0, 0, attempt(5, 0.0, 1.9, reduce_s=0.9)),
        StepAttempt(2, 1, attempt(5, 0.0, 2.0, heal_s=0.7, reduce_s=0.2)),
    ]
    [interval] = commit_intervals(attempts, [Disturbance(2, -1.0, False)], TIMEOUT_S, STEP_S)
    assert interval.stall == StallParts(heal=pytest.approx(0.7))


times = st.floats(0.0, 5.0)


@given(
    st.lists(
        st.tuples(times, times, times, times, times, st.booleans(), st.integers(0, 2)), max_size=20
    ),
    st.lists(st.tuples(times, st.booleans()), max_size=4),
)
def test_the_parts_add_up_to_the_whole(
    samples: list[tuple[float, float, float, float, float, bool, int]],
    lost: list[tuple[float, bool]],
) -> None:
    now, step, attempts = 0.0, 0, []
    for wait_s, work_s, reconfigure_s, heal_s, reduce_s, committed, replica in samples:
        parts = {"reconfigure_s": reconfigure_s, "heal_s": heal_s, "reduce_s": reduce_s}
        viewed_s = now + wait_s
        made = attempt(
            step, now, viewed_s + work_s, viewed_s=viewed_s, committed=committed, **parts
        )
        attempts.append(StepAttempt(replica, 0, made))
        now, step = made.voted_s, step + committed
    losses = [Disturbance(0, at_s, is_loss) for at_s, is_loss in sorted(lost)]
    intervals = commit_intervals(attempts, losses, TIMEOUT_S, STEP_S)
    assert len(intervals) == step
    if intervals:
        whole = intervals[-1].end_s - intervals[0].begin_s
        parts_s = (
            sum(interval.work_s for interval in intervals)
            + sum_stalls(interval.stall for interval in intervals).total
        )
        assert parts_s == pytest.approx(whole, abs=1e-9)
        assert all(interval.work_s >= -1e-9 for interval in intervals)
        assert all(interval.stall.total >= 0 for interval in intervals)
