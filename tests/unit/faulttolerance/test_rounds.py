"""Jobs simulated round by round: what views torchft's rules and the strict ones issue, and when.

The table has what torchft 0.2.0's own lighthouse did in the same cases, with the same limits: two
replicas required, 0.5 s to join, 0.4 s without a heartbeat.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from emucoll.faulttolerance.rounds import QuorumState
from emucoll.faulttolerance.views import BEGINNING, POLICIES, Limits, Member, View, strict, torchft
from tests.unit.faulttolerance.job import (
    CARRIED_ON,
    ENOUGH,
    EPOCHS,
    ONE_STATE,
    RESTARTS,
    TICK_S,
    TIME_TO_JOIN,
    WAITING,
    Job,
)

LIMITS = Limits(required=2, join_timeout_s=0.5, heartbeat_timeout_s=0.4)
NOBODY_LEFT = "no replica has the job's state any more"


def simulate(policy: str, script: str, limits: Limits = LIMITS) -> Job:
    """A job after a script: at which second which events happen (`Job.happen`)."""
    job = Job(POLICIES[policy], limits)
    for part in script.split("|"):
        at_s, _, events = part.partition("=")
        job.run(float(at_s) - job.now_s)
        for event in events.split():
            job.happen(event)
    return job


def issued(job: Job) -> str:
    """All views: when, which epoch, who."""
    return " | ".join(
        f"{at_s:.2f}= {view.epoch} {''.join(member.replica for member in view.members)}"
        for at_s, view in job.views
    )


ABC = "0= a+ b+ c+ a? b? c?"
AB = "0= a+ b+ a? b?"


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        # The order in which they ask is not that of the view.
        (f"{ABC} | 1= c? b? a?", "0.00= 1 abc | 1.00= 1 abc"),
        # A death shows when the heartbeats have been missing for long enough, and once.
        (f"{ABC} | 1= c- a? b? | 2= a? b?", "0.00= 1 abc | 1.40= 2 ab | 2.00= 2 ab"),
        # So it is with one who comes back under another name, or who died while it waited.
        (f"{ABC} | 1= c- d+ a? b? d? | 2=", "0.00= 1 abc | 1.40= 2 abd"),
        (f"{ABC} | 1= a? a. | 1.5= b? c?", "0.00= 1 abc | 1.50= 2 bc"),
        (f"{ABC} | 1= a- b- d+ c? d? | 2=", "0.00= 1 abc | 1.40= 2 cd"),
        # Late, and too late: it lives and does not ask.
        (f"{ABC} | 1= a? b? | 1.3= c?", "0.00= 1 abc | 1.30= 1 abc"),
        (f"{ABC} | 1= a? b? | 2=", "0.00= 1 abc | 1.50= 2 ab"),
        ("0= a+ b+ c+ d+ a? b? c? | 1=", "0.50= 1 abc"),
        # Who joins is in the next view if it asks before the last of the others does.
        (f"{AB} | 1= c+ c? a? b?", "0.00= 1 ab | 1.00= 2 abc"),
        (f"{AB} | 1= c+ a? b? c? | 1.2= a? b?", "0.00= 1 ab | 1.00= 1 ab | 1.20= 2 abc"),
        (f"{AB} | 1= c+ c? a/ b/ | 1.2= a? b?", "0.00= 1 ab | 1.00= 1 ab | 1.20= 2 abc"),
        # One is not two.
        (f"{ABC} | 1= b- c- a? | 9=", "0.00= 1 abc"),
        # A failed step connects anew.
        (f"{ABC} | 1= a~ b~ c~ | 2= a? b? c?", "0.00= 1 abc | 1.00= 2 abc | 2.00= 2 abc"),
    ],
)
def test_both_decide_as_torchfts_lighthouse_did(script: str, expected: str) -> None:
    for policy in POLICIES:
        job = simulate(policy, script)
        assert (policy, issued(job), job.broken) == (policy, expected, set())


@pytest.mark.parametrize(
    ("script", "by_torchft", "broken", "by_strict"),
    [
        # c, who has waited for longer than the join timeout, takes the place of b, who is healthy.
        (f"{AB} | 1= c+ c? | 1.7= a? b?", "1.70= 2 ac", {TIME_TO_JOIN}, "1.70= 2 abc"),
        # c restarts at once, and the others would go on with the connections that it had.
        (f"{ABC} | 1= c- c+ a? b? c?", "1.00= 1 abc", {RESTARTS}, "1.00= 2 abc"),
        # a has given up, and nobody there takes part.
        (f"{ABC} | 1= a? | 1.2= a! b? c? | 2=", "1.20= 1 abc", {WAITING}, "1.70= 2 bc"),
        # d, who wants no newcomers, is one itself.
        (
            f"{AB} | 1= c+ d+ d/ a? b? | 1.1= c? d? a? b?",
            "1.00= 1 ab | 1.10= 1 ab",
            set(),
            "1.00= 2 abd | 1.10= 3 abcd",
        ),
        # All have died, and those who want no newcomers are newcomers; then one trains alone.
        (
            f"{ABC} | 1= a- b- c- d+ e+ | 2= d/ e/ d! e! | 2.02= d?",
            "2.00= 2  | 2.02= 2  | 2.02= 3 d",
            {ENOUGH, CARRIED_ON},
            "",
        ),
        # The coordinator is restarted, and counts from 1 again.
        (f"{ABC} | 1= c- -? a? b? | 2=", "1.00= 1 ab", {EPOCHS}, "1.40= 2 ab"),
    ],
)
def test_torchft_breaks_what_strict_keeps(
    script: str, by_torchft: str, broken: set[str], by_strict: str
) -> None:
    job = simulate("torchft", script)
    assert (issued(job).partition(" | ")[2], job.broken) == (by_torchft, broken)
    job = simulate("strict", script)
    assert (issued(job).partition(" | ")[2], job.broken) == (by_strict, set())


def train(job: Job, until_s: float, step_s: float) -> None:
    """All who live ask, and again `step_s` after each answer."""
    while job.now_s < until_s:
        for name in sorted(job.living):
            replica = job.living[name]
            if not replica.waits and job.now_s >= replica.answered_s + step_s - TICK_S / 2:
                job.ask(name)
        job.run(TICK_S)


@pytest.mark.parametrize(
    ("policy", "broken"),
    [("torchft", {CARRIED_ON, TIME_TO_JOIN, ONE_STATE}), ("strict", set())],
)
def test_with_a_join_timeout_below_the_step_torchfts_replicas_train_apart(
    policy: str, broken: set[str]
) -> None:
    """Steps of 3 s, 0.3 s to join, and three of five start 1.7 s late."""
    job = Job(POLICIES[policy], Limits(required=2, join_timeout_s=0.3, heartbeat_timeout_s=5))
    for name in "ab":
        job.start(name)
    train(job, 1.7, step_s=3)
    for name in "cde":
        job.start(name)
    train(job, 30, step_s=3)
    assert job.broken == broken


def test_strict_listens_first_if_it_may_have_been_restarted() -> None:
    """A job that begins is in no doubt, and neither is who remembers a view that all come from."""
    members = [Member(name, step=3, epoch=2) for name in "ab"]
    for last, expected in [(None, 3), (View(2, tuple(members)), 2)]:
        rounds = QuorumState(strict, LIMITS, last)
        for member in members:
            rounds.on_request(member, 10.0)
            view = rounds.decide(10.0)
        if last is None:
            assert view == "waiting for heartbeats: the coordinator has just started"
            assert rounds.next_decision_s == 10.4
            for member in members:
                rounds.on_heartbeat(member.replica, 10.3)
            view = rounds.decide(10.4)
        assert view == View(expected, tuple(members))


def test_an_earlier_incarnation_that_asks_late_is_not_heard() -> None:
    rounds = QuorumState(torchft, Limits())
    rounds.on_request(Member("a", 0, incarnation=1), 0.0)
    rounds.on_request(Member("a", 7, incarnation=0), 0.0)
    assert rounds.decide(0.0) == View(1, (Member("a", 0, incarnation=1),))


def test_torchft_counts_the_join_timeout_from_the_last_time_that_somebody_asked() -> None:
    """So who gives up before it, and asks again, never gets a view while another one is late."""
    for policy, answered in [(torchft, False), (strict, True)]:
        rounds = QuorumState(policy, LIMITS, BEGINNING)
        views = []
        for tick in range(20):
            rounds.on_heartbeat("late", 0.3 * tick)
            rounds.on_request(Member("a", 0), 0.3 * tick)
            rounds.on_request(Member("b", 0), 0.3 * tick)
            views.append(rounds.decide(0.3 * tick))
            if isinstance(views[-1], str):
                rounds.cancel_request("a")
                rounds.cancel_request("b")
        assert any(isinstance(view, View) for view in views) is answered


def test_a_coordinator_does_not_remember_the_dead() -> None:
    rounds = QuorumState(strict, LIMITS, BEGINNING)
    for start in range(1000):
        rounds.on_heartbeat(f"c-{start}", float(start))
        for name in "ab":
            rounds.on_request(Member(name, start), float(start))
            rounds.decide(float(start))
    assert len(rounds._last_heartbeat_s) < 10


EVENTS = [f"{name}{mark}" for name in "abcd" for mark in "?????~+-.:!/"]
EVENTS += ["-?", "-!", "a? b? c? d?", "a: b: c: d: a? b? c? d?"]
EVENTS += [".02", ".1", ".45", ".6", "1.2"] * 2
SCRIPTS = st.lists(st.sampled_from(EVENTS), min_size=20, max_size=60)


def happen(job: Job, events: list[str]) -> None:
    """Four start, then events in turn, numbers being seconds. It ends when the last view is lost:
    a coordinator that forgot it cannot learn of it from anybody.
    """
    for event in " ".join(["a+ b+ c+ d+ a? b? c? d?", *events]).split():
        if job.lost:
            return
        if event in EVENTS[-5:]:
            job.run(float(event))
        else:
            job.happen(event)


@pytest.mark.full
@given(events=SCRIPTS, required=st.integers(1, 3))
@settings(max_examples=300)
def test_the_strict_policy_never_splits_a_job(events: list[str], required: int) -> None:
    job = Job(strict, Limits(required, join_timeout_s=0.5, heartbeat_timeout_s=0.4))
    happen(job, events)
    assert job.lost or not job.broken, issued(job)


@pytest.mark.full
@given(events=SCRIPTS, required=st.integers(1, 4))
@settings(max_examples=300)
def test_strict_policy_ends_in_one_view_or_reports_the_lost_state(
    events: list[str], required: int
) -> None:
    job = Job(strict, Limits(required, join_timeout_s=0.5, heartbeat_timeout_s=0.4))
    happen(job, events)
    for name in "abcd":
        job.happen(f"{name}+")
        job.happen(f"{name}:")
    train(job, job.now_s + 3, step_s=0.1)
    if job.reason.startswith(NOBODY_LEFT):
        assert job.carriers.isdisjoint(replica.process for replica in job.living.values())
    else:
        assert len(job.views[-1][1].members) == 4
        assert job.views[-1][0] > job.now_s - 0.2


@pytest.mark.full
@given(events=SCRIPTS, policy=st.sampled_from(sorted(POLICIES)))
@settings(max_examples=300)
def test_deciding_only_when_due_misses_no_view(events: list[str], policy: str) -> None:
    always, due = (Job(POLICIES[policy], LIMITS, ticks) for ticks in (True, False))
    happen(always, events)
    happen(due, events)
    assert always.lost or issued(always) == issued(due) or ENOUGH in always.broken
