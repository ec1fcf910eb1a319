"""What each replica did when: without gaps, true to its history, and never too much."""

from functools import partial
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from emucoll.harness.resilience.ft.exchanges import Disturbance, StepAttempt
from emucoll.harness.resilience.ft.fuzz_case import with_random_faults
from emucoll.harness.resilience.ft.schema import ReplicaTimeline, Timeline
from emucoll.harness.resilience.ft.simulator import VirtualJob
from emucoll.harness.resilience.ft.spec import FtSpec
from emucoll.harness.resilience.ft.timeline import MAX_PERIODS, MAX_REPLICAS_SHOWN, build_timeline
from emucoll.harness.resilience.ft.tracker import History, IssuedView
from emucoll.harness.spec.profiles.clusters import find_cluster
from tests.unit.resilience.ft.attempts import attempt_of

JOB = FtSpec(
    replicas=2, ranks_per_replica=1, steps=9, step_time_s=1.0, heartbeat_timeout_s=2.0,
    min_replicas=1,
)  # fmt: skip

attempt = partial(attempt_of, 2)
"""Of a job of 2 replicas."""


def periods(timeline: Timeline | None, replica: int = 0) -> list[tuple[str, float, float]]:
    """A replica's stretches."""
    assert timeline is not None
    return [
        (period.what, period.from_s, period.until_s)
        for period in timeline.replicas[replica].stretches
    ]


def check_without_gaps(timeline: Timeline, lane: ReplicaTimeline) -> None:
    """Its stretches follow one another from the begin on, and its seconds add up to them."""
    assert lane.stretches[0].from_s == 0
    for before, after in pairwise(lane.stretches):
        assert before.until_s == after.from_s
        assert before.what != after.what
    end_s = lane.stretches[-1].until_s
    assert end_s <= timeline.until_s
    assert sum(lane.seconds.values()) == pytest.approx(end_s, abs=1e-4)


def test_steps_that_follow_each_other_are_one_stretch() -> None:
    attempts = [StepAttempt(0, 0, attempt(step, 5.0 + step, 6.0 + step)) for step in range(9)]
    timeline = build_timeline(JOB, History(attempts=attempts, ended_s=14.0))
    assert periods(timeline) == [("train", 0, 9)]
    assert timeline is not None
    [stretch] = timeline.replicas[0].stretches
    assert (stretch.first_step, stretch.last_step) == (0, 8)
    assert timeline.seconds == {"train": 9.0, "start": 9.0}, "the other one never came"


def test_a_survivor_waits_for_detection_and_then_for_a_view() -> None:
    """Replica 1 is lost at 0.5 s: its step is done again, and it counts as alive until 2.5 s."""
    history = History(
        attempts=[
            StepAttempt(0, 0, attempt(0, 0.0, 1.0, committed=False)),
            StepAttempt(
                0, 0, attempt(0, 1.0 + 1e-9, 3.0, epoch=2, viewed_s=2.75, members=((0, 0),))
            ),
        ],
        views=[IssuedView(0.1, 1, ((0, 0), (1, 0)))],
        disturbances=[Disturbance(1, 0.5, is_loss=True)],
        ended_s=3.0,
    )
    timeline = build_timeline(replace(JOB, steps=1), history)
    assert periods(timeline) == [
        *(("repeat", 0, 1), ("train", 1, 2), ("detect", 2, 2.5), ("view", 2.5, 2.75)),
        ("train", 2.75, 3),
    ]
    assert periods(timeline, 1) == [("start", 0, 0.5), ("lost", 0.5, 3)]


def test_one_that_returns_heals_while_the_other_waits() -> None:
    view = {"epoch": 2, "viewed_s": 1.5}
    history = History(
        attempts=[
            StepAttempt(0, 0, attempt(0, 0.0, 1.0)),
            StepAttempt(0, 0, attempt(1, 1.0, 3.25, **view, reconfigure_s=0.7, reduce_s=0.55)),
            StepAttempt(
                1, 1, attempt(1, 1.5, 3.25, **view, heals=True, reconfigure_s=0.2, heal_s=0.3)
            ),
        ],
        disturbances=[Disturbance(1, 0.5, is_loss=True), Disturbance(1, 1.25, is_loss=False)],
        ended_s=3.25,
    )
    timeline = build_timeline(replace(JOB, steps=2), history)
    assert periods(timeline) == [
        *(("train", 0, 2), ("reconfigure", 2, 2.2), ("wait", 2.2, 3), ("train", 3, 3.25)),
    ]
    assert periods(timeline, 1) == [
        *(("start", 0, 0.5), ("lost", 0.5, 1.25), ("start", 1.25, 1.5), ("repeat", 1.5, 2.5)),
        *(("reconfigure", 2.5, 2.7), ("heal", 2.7, 3), ("repeat", 3, 3.25)),
    ]


def test_a_view_that_could_not_be_tried_costs_no_computation() -> None:
    """The second try takes what the ranks had computed for the first."""
    attempts = [
        StepAttempt(0, 0, attempt(0, 0.0, 1.5, committed=False, viewed_s=1.25, contributors=0)),
        StepAttempt(0, 0, attempt(0, 1.5, 2.0, epoch=2, viewed_s=1.75)),
    ]
    timeline = build_timeline(replace(JOB, steps=1), History(attempts=attempts, ended_s=2.0))
    assert periods(timeline) == [("train", 0, 1), ("view", 1, 1.75), ("train", 1.75, 2)]


@pytest.mark.parametrize(("has_view", "then"), [(True, []), (False, [("view", 2, 5)])])
def test_a_step_that_no_replica_reported(
    has_view: bool, then: list[tuple[str, float, float]]
) -> None:
    """A job that ends in the middle: a replica that got no view waited for one."""
    history = History(attempts=[StepAttempt(0, 0, attempt(0, 0.0, 1.0))], ended_s=5.0)
    if has_view:
        history.views.append(IssuedView(1.5, 1, ((0, 0), (1, 0))))
    timeline = build_timeline(JOB, history)
    assert periods(timeline) == [("train", 0, 1), ("repeat", 1, 2 if then else 5), *then]


def test_a_job_that_ends_while_a_member_is_paused() -> None:
    history = History(
        attempts=[StepAttempt(0, 0, attempt(0, 0.0, 1.0))],
        views=[IssuedView(1.5, 1, ((0, 0), (1, 0)))],
        disturbances=[Disturbance(1, 1.75, is_loss=True)],
        ended_s=5.0,
    )
    assert periods(build_timeline(JOB, history)) == [
        ("train", 0, 1),
        ("repeat", 1, 2),
        ("detect", 2, 5),
    ]


SLOW_AND_USUAL = [StepAttempt(0, 0, attempt(0, 0.0, 4.0)), StepAttempt(0, 0, attempt(1, 4.0, 6.0))]
"""A step that a pause delays by 2 s, and one that shows how long the AllReduce takes: 1 s."""


def test_a_paused_replica_goes_on_where_it_was() -> None:
    history = History(
        attempts=SLOW_AND_USUAL,
        disturbances=[Disturbance(0, 0.5, is_loss=True), Disturbance(0, 3.0, is_loss=False)],
        ended_s=6.0,
    )
    timeline = build_timeline(replace(JOB, steps=2), history)
    assert periods(timeline) == [("train", 0, 0.5), ("lost", 0.5, 3), ("train", 3, 6)]


def test_others_wait_for_a_paused_member() -> None:
    paused = [Disturbance(1, 0.5, is_loss=True), Disturbance(1, 3.0, is_loss=False)]
    history = History(attempts=SLOW_AND_USUAL, disturbances=paused, ended_s=6.0)
    timeline = build_timeline(replace(JOB, steps=2), history)
    assert periods(timeline) == [("train", 0, 1), ("detect", 1, 3), ("train", 3, 6)]


def test_nothing_happened() -> None:
    assert build_timeline(JOB, History(ended_s=1e5)) is None


@pytest.mark.ci
def test_many_steps_of_many_replicas_stay_small() -> None:
    """With a wait in every step, and one that heals for long."""
    replicas, steps = MAX_REPLICAS_SHOWN + 1, 1000
    spec = replace(JOB, replicas=replicas, steps=steps, step_time_s=0.5)
    one_replica = [attempt(step, step, step + 1, viewed_s=step + 0.6) for step in range(steps)]
    one_replica[500:600] = [
        attempt(599, 500, 600, viewed_s=500.5, heal_s=99.5, from_step=500, heals=True)
    ]
    attempts = [
        StepAttempt(replica, 0, made) for replica in range(replicas) for made in one_replica
    ]
    lost = Disturbance(replicas - 1, 900.0, is_loss=True)
    timeline = build_timeline(spec, History(attempts=attempts, disturbances=[lost], ended_s=steps))
    assert timeline is not None
    assert (len(timeline.replicas), timeline.left_out) == (MAX_REPLICAS_SHOWN, 1)
    assert timeline.replicas[-1].replica == replicas - 1, "the one that was lost is shown"
    assert sum(len(lane.stretches) for lane in timeline.replicas) <= MAX_PERIODS
    assert timeline.merged_below_s > 0.1
    first = timeline.replicas[0]
    check_without_gaps(timeline, first)
    [healed] = [period for period in first.stretches if period.what == "heal"]
    assert (healed.from_s, healed.until_s) == pytest.approx((500.5, 600), abs=1)
    waited_s = first.seconds["view"] + first.seconds["detect"]
    assert waited_s == pytest.approx(0.1 * (steps - 100)), "though none of it is shown"


@settings(max_examples=10, deadline=None)
@given(st.integers(0, 10_000))
def test_a_simulated_job_has_no_gaps(seed: int) -> None:
    """Simulated jobs with random faults."""
    spec = with_random_faults(
        FtSpec(replicas=3, ranks_per_replica=1, steps=8, world="virtual"), seed
    )
    history = VirtualJob(spec, find_cluster(spec.cluster, 3)).run()
    timeline = build_timeline(spec, history)
    assert timeline is not None
    assert [lane.replica for lane in timeline.replicas] == [0, 1, 2]
    for lane in timeline.replicas:
        check_without_gaps(timeline, lane)
        was_lost = any(gone.replica == lane.replica for gone in history.disturbances)
        assert was_lost or "lost" not in lane.seconds
