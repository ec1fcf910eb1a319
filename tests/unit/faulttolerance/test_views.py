"""One decision at a time, and what a view means for its members: torchft's own cases, and more."""

import pytest

from emucoll.faulttolerance.views import (
    BEGINNING,
    Limits,
    Member,
    Policy,
    Situation,
    View,
    ViewRequest,
    healing_sources,
    strict,
    torchft,
)

BOTH = pytest.mark.parametrize("policy", [torchft, strict])
HOUR_S = 3600.0
PATIENT = Limits(required=1, join_timeout_s=HOUR_S, heartbeat_timeout_s=5)


def situation(
    *asking: Member, beating: str = "", last: View | None = BEGINNING, ago_s: float = 0.0
) -> Situation:
    """Members asked `ago_s` ago; they and those `beating` were heard of just now."""
    now_s = 100 * HOUR_S
    heard_s = dict.fromkeys([*(member.replica for member in asking), *beating], now_s)
    asks = {member.replica: ViewRequest(member, now_s - ago_s) for member in asking}
    return Situation(now_s, heard_s, asks, last)


def view(epoch: int, *members: Member) -> View:
    return View(epoch, members)


A, B = Member("a", step=1), Member("b", step=1)
C = Member("c", step=0)


@BOTH
def test_those_who_live_and_do_not_ask_are_waited_for_up_to_the_join_timeout(
    policy: Policy,
) -> None:
    assert isinstance(policy(situation(), PATIENT), str)
    assert policy(situation(B, A), PATIENT) == view(1, A, B)
    assert policy(situation(A, B, beating="c"), PATIENT) == "waiting for c, up to the join timeout"
    assert policy(situation(A, B, beating="c", ago_s=HOUR_S), PATIENT) == view(1, A, B)


@BOTH
def test_who_was_not_heard_of_for_the_heartbeat_timeout_is_dead(policy: Policy) -> None:
    now = situation(A, B)
    for heard_s, expected in [(now.now_s - 4.9, view(1, A, B)), (now.now_s - 5, view(1, B))]:
        heard = {"a": heard_s, "b": now.now_s}
        assert policy(Situation(now.now_s, heard, now.asks, BEGINNING), PATIENT) == expected
    nobody = Situation(now.now_s, {"a": now.now_s - 10}, {"a": now.asks["a"]}, BEGINNING)
    assert isinstance(policy(nobody, PATIENT), str)


@BOTH
def test_nobody_is_waited_for_when_all_of_the_last_view_have_asked(policy: Policy) -> None:
    assert isinstance(policy(situation(A, beating="b"), PATIENT), str)
    assert policy(situation(A, beating="b", last=view(1, A)), PATIENT) == view(1, A)
    assert policy(situation(A, C, beating="b", last=view(1, A)), PATIENT) == view(2, A, C)


@BOTH
def test_who_wants_no_newcomers_gets_none(policy: Policy) -> None:
    shrinking = Member("a", step=1, shrink_only=True)
    last = view(4, A, B)
    assert policy(situation(shrinking, C, last=last, ago_s=5), PATIENT) == view(5, shrinking)


def test_torchft_wants_more_than_half_of_those_who_live() -> None:
    late = {"ago_s": 2 * HOUR_S}
    half = torchft(situation(A, beating="b", **late), PATIENT)
    assert half == "1 of 2 living replicas have asked, which is not a majority"
    assert torchft(situation(A, B, beating="c", **late), PATIENT) == view(1, A, B)


@BOTH
def test_another_member_or_a_failed_step_is_another_epoch_and_nothing_else_is(
    policy: Policy,
) -> None:
    last = view(7, A, B)
    for a, epoch in [
        (Member("a", step=9, ranks=4, epoch=7), 7),
        (Member("a", step=1, failures=2, epoch=7), 8),
    ]:
        assert policy(situation(a, B, last=last), PATIENT) == view(epoch, a, B)
    assert policy(situation(A, B, C, last=last), PATIENT) == view(8, A, B, C)


@BOTH
def test_members_are_ordered_as_strings(policy: Policy) -> None:
    decided = policy(situation(*(Member(name, 0) for name in ("9", "10", "1"))), PATIENT)
    assert isinstance(decided, View)
    assert [member.replica for member in decided.members] == ["1", "10", "9"]


def test_strict_believes_a_newcomers_step_only_below_those_of_the_last_view() -> None:
    """It may have committed as many, or more, apart from them: so it takes state."""
    for own, others, given in [(3, 5, 3), (5, 5, 4), (8, 5, 4), (2, 0, -1), (0, 0, 0)]:
        a, b = Member("a", own), Member("b", others)
        decided = strict(situation(a, b, last=view(1, b)), PATIENT)
        assert decided == view(2, Member("a", given), b)
        assert healing_sources(decided, 0, at_first_step=False) == ({0: 1} if own or others else {})


def test_strict_goes_on_from_the_epoch_that_members_tell() -> None:
    """The coordinator was restarted, or another one has led them meanwhile."""
    a, b = Member("a", 5, epoch=9), Member("b", 7, epoch=3)
    for last in (None, BEGINNING, view(4, b)):
        assert "has just started" in str(strict(situation(a, b, last=last), PATIENT))
        decided = strict(situation(a, b, last=last, ago_s=5), PATIENT)
        assert decided == view(10, a, Member("b", 4, epoch=3))
        late = strict(situation(a, beating="b", last=last, ago_s=2 * HOUR_S), PATIENT)
        assert late == "waiting for b, because the others may lack the job's state"


def test_strict_hears_no_earlier_incarnation() -> None:
    last = view(2, Member("a", 1, incarnation=3), B)
    decided = strict(situation(Member("a", 1, incarnation=2), B, last=last, ago_s=HOUR_S), PATIENT)
    assert decided == view(3, B)


def test_a_message_names_a_few() -> None:
    decided = strict(situation(A, beating="bcdef"), PATIENT)
    assert decided == "waiting for b, c, d and 2 more, up to the join timeout"


def steps(*committed: int) -> View:
    return View(1, tuple(Member(str(i), step) for i, step in enumerate(committed)))


@pytest.mark.parametrize(
    ("committed", "position", "at_first_step", "expected"),
    [
        ([123], 0, True, {}),
        # Before the first step all take the state of one, which another position has elsewhere.
        ([0, 0], 0, True, {1: 0}),
        ([0, 0], 1, True, {0: 1}),
        ([0, 0], 0, False, {}),
        ([0, 0, 0, 0], 2, True, {0: 2, 1: 2, 3: 2}),
        ([0, 1], 0, False, {0: 1}),
        # Later those at the highest step share the work, and positions begin with different ones.
        ([0, 1, 0, 1, 0], 0, True, {0: 1, 2: 3, 4: 1}),
        ([0, 1, 0, 1, 0], 1, True, {0: 3, 2: 1, 4: 3}),
        ([], 0, True, {}),
    ],
)
def test_who_takes_state_from_whom(
    committed: list[int], position: int, at_first_step: bool, expected: dict[int, int]
) -> None:
    assert healing_sources(steps(*committed), position, at_first_step) == expected
