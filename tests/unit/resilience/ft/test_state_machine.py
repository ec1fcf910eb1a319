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
    machine = JobStateMachine(3, required, tuple(map(parse_fault, faults)))
    assert machine.begin() == [Launch(replica, 0) for replica in ALL]
    return machine


def after(machine: JobStateMachine, *events: Event) -> list[Instruction]:
    """All that is to be done, in order."""
    return [instruction for event in events for instruction in machine.handle(event)]


def test_a_job_without_failures_ends_when_all_are_through() -> None:
    machine = job()
    assert after(machine, Started()) == []
    kept = [LastStep(replica, True, ALL) for replica in ALL]
    assert after(machine, *kept, TrainingDone(0), TrainingDone(1)) == []
    assert after(machine, TrainingDone(2)) == [EndJob()]
    assert after(machine, Lost(1, 0)) == []


def test_a_killed_replica_returns_as_another_incarnation() -> None:
    machine = job("replica=1:kill@5s,back=3s")
    [wait] = after(machine, Started())
    assert isinstance(wait, Wait)
    assert wait.seconds == 5.0
    fault = machine.faults[0]
    assert after(machine, wait.event) == [Signal(1, "kill"), Wait(3.0, ReturnDue(fault))]
    assert after(machine, Lost(1, 0)) == []
    assert after(machine, ReturnDue(fault)) == [Launch(1, 1)]
    assert after(machine, Lost(1, 0)) == [], "a second report of the same loss"


def test_one_that_ends_itself_after_some_steps_returns_too() -> None:
    machine = job("replica=2:kill@step4,back=1s")
    assert after(machine, Started()) == []
    [wait] = after(machine, Lost(2, 0))
    assert wait == Wait(1.0, ReturnDue(machine.faults[0]))
    assert after(machine, ReturnDue(machine.faults[0])) == [Launch(2, 1)]


def test_a_paused_replica_goes_on_as_it_was() -> None:
    machine = job("replica=1:pause@5s,back=3s")
    fault = machine.faults[0]
    after(machine, Started())
    assert after(machine, FaultDue(fault)) == [Signal(1, "pause"), Wait(3.0, ReturnDue(fault))]
    assert after(machine, ReturnDue(fault)) == [Signal(1, "resume")]


@pytest.mark.parametrize(
    ("required", "lost", "failure"),
    [
        (
            2,
            (0, 1),
            "the job needs 2 replicas (--min-replicas), but it has only 1 left, and too few of the "
            "lost ones will restart",
        ),
        (1, (0, 1, 2), "all replicas are lost, and there is no checkpoint to go back to"),
    ],
)
def test_too_many_losses_end_the_job(required: int, lost: tuple[int, ...], failure: str) -> None:
    machine = job(required=required)
    *before, last = lost
    assert after(machine, *(Lost(replica, 0) for replica in before)) == []
    assert after(machine, Lost(last, 0)) == [EndJob(failure)]


def test_a_returning_replica_counts_toward_the_minimum() -> None:
    machine = job("replica=0:kill@1s,back=9s")
    after(machine, Started(), FaultDue(machine.faults[0]))
    assert after(machine, Lost(0, 0), Lost(1, 0)) == []


def test_a_replica_outside_the_last_view_is_not_waited_for() -> None:
    """One that returns as the others finish would wait for ever."""
    machine = job()
    after(machine, LastStep(0, True, (0, 1)), LastStep(1, True, (0, 1)), TrainingDone(0))
    assert after(machine, TrainingDone(1)) == [EndJob()]


def test_a_replica_that_failed_the_last_step_is_not_waited_for() -> None:
    machine = job()
    after(machine, LastStep(0, True, ALL), LastStep(1, False, ALL), TrainingDone(0))
    assert after(machine, LastStep(2, True, ALL)) == []
    assert after(machine, TrainingDone(2)) == [EndJob()]
