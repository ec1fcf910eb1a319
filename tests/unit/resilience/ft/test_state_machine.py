"""The life of a job: which losses it survives, and when it is over."""

import pytest

from emucoll.harness.resilience.ft.spec import parse_fault
from emucoll.harness.resilience.ft.state_machine import (
    EndJob,
    Event,
    FaultDue,
    Instruction,
    JobStateMachine,
    LastStep,
    Launch,
    Lost,
    ReturnDue,
    Signal,
    Started,
    TrainingDone,
    Wait,
)

ALL = (0, 1, 2)


def job(*faults: str, required: int = 2) -> JobStateMachine:
    survival = JobStateMachine(3, required, tuple(map(parse_fault, faults)))
    assert survival.begin() == [Launch(replica, 0) for replica in ALL]
    return survival


def after(survival: JobStateMachine, *events: Event) -> list[Instruction]:
    """All that is to be done, in order."""
    return [each for event in events for each in survival.handle(event)]


def test_a_job_without_failures_ends_when_all_are_through() -> None:
    survival = job()
    assert after(survival, Started()) == []
    kept = [LastStep(replica, True, ALL) for replica in ALL]
    assert after(survival, *kept, TrainingDone(0), TrainingDone(1)) == []
    assert after(survival, TrainingDone(2)) == [EndJob()]
    assert after(survival, Lost(1, 0)) == []


def test_a_killed_replica_returns_as_another_incarnation() -> None:
    survival = job("replica=1:kill@5s,back=3s")
    [wait] = after(survival, Started())
    assert isinstance(wait, Wait)
    assert wait.seconds == 5.0
    fault = survival.faults[0]
    assert after(survival, wait.event) == [Signal(1, "kill"), Wait(3.0, ReturnDue(fault))]
    assert after(survival, Lost(1, 0)) == []
    assert after(survival, ReturnDue(fault)) == [Launch(1, 1)]
    assert after(survival, Lost(1, 0)) == [], "that was told before"


def test_one_that_ends_itself_after_some_steps_returns_too() -> None:
    survival = job("replica=2:kill@step4,back=1s")
    assert after(survival, Started()) == []
    [wait] = after(survival, Lost(2, 0))
    assert wait == Wait(1.0, ReturnDue(survival.faults[0]))
    assert after(survival, ReturnDue(survival.faults[0])) == [Launch(2, 1)]


def test_a_paused_replica_goes_on_as_it_was() -> None:
    survival = job("replica=1:pause@5s,back=3s")
    fault = survival.faults[0]
    after(survival, Started())
    assert after(survival, FaultDue(fault)) == [Signal(1, "pause"), Wait(3.0, ReturnDue(fault))]
    assert after(survival, ReturnDue(fault)) == [Signal(1, "resume")]


@pytest.mark.parametrize(
    ("required", "lost", "says"),
    [
        (2, (0, 1), "1 of 2 required replicas are left, and none comes back"),
        (1, (0, 1, 2), "all replicas are lost, and there is no checkpoint to go back to"),
    ],
)
def test_too_many_losses_end_the_job(required: int, lost: tuple[int, ...], says: str) -> None:
    survival = job(required=required)
    *before, last = lost
    assert after(survival, *(Lost(replica, 0) for replica in before)) == []
    assert after(survival, Lost(last, 0)) == [EndJob(says)]


def test_who_comes_back_counts_as_one_who_can_train() -> None:
    survival = job("replica=0:kill@1s,back=9s")
    after(survival, Started(), FaultDue(survival.faults[0]))
    assert after(survival, Lost(0, 0), Lost(1, 0)) == []


def test_whoever_is_not_in_the_last_step_is_not_waited_for() -> None:
    """One that returns as the others finish would wait for ever."""
    survival = job()
    after(survival, LastStep(0, True, (0, 1)), LastStep(1, True, (0, 1)), TrainingDone(0))
    assert after(survival, TrainingDone(1)) == [EndJob()]


def test_who_has_not_kept_the_last_step_is_not_waited_for() -> None:
    survival = job()
    after(survival, LastStep(0, True, ALL), LastStep(1, False, ALL), TrainingDone(0))
    assert after(survival, LastStep(2, True, ALL)) == []
    assert after(survival, TrainingDone(2)) == [EndJob()]
