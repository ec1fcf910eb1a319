"""The run's state machine: every transition, every failure, every late word."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from emucoll.harness.runtime.rpc import messages
from emucoll.harness.runtime.state_machine import (
    AllFormed,
    AllGathered,
    BlameWeight,
    DeadlineMissed,
    DeadlineReached,
    Event,
    Failure,
    FailureEvent,
    HarnessFailure,
    Instruction,
    Interrupted,
    Interruption,
    IsReady,
    Joined,
    ProcessLoss,
    RankFailure,
    Reported,
    RunStateMachine,
    Stage,
    Standstill,
    TimeUp,
    UsageMistake,
)

WORKERS = ("worker 0", "worker 1")
SERVER = "store"
END = [Instruction.STOP_ALL, Instruction.CONCLUDE]


def new_machine(*servers: str) -> RunStateMachine:
    return RunStateMachine(frozenset(WORKERS), frozenset(servers or (SERVER,)))


EventType = type[Joined] | type[IsReady] | type[AllFormed] | type[AllGathered] | type[Reported]
EVENT_TYPES: tuple[EventType, ...] = (Joined, IsReady, AllFormed, AllGathered, Reported)
STEPS: list[tuple[Stage, EventType, tuple[str, ...], list[Instruction]]] = [
    (Stage.LAUNCHING, Joined, (*WORKERS, SERVER), [Instruction.SETUP_ALL]),
    (Stage.PREPARING, IsReady, (*WORKERS, SERVER), [Instruction.START]),
    (Stage.FORMING, AllFormed, WORKERS, [Instruction.SEND_RECORDS]),
    (Stage.RECORDS, IsReady, WORKERS, [Instruction.BEGIN]),
    (Stage.GATHERING, AllGathered, WORKERS, [Instruction.STOP_ALL]),
    (Stage.CLOSING, Reported, (SERVER,), [Instruction.CONCLUDE]),
]
RUNNING = [stage for stage, *_ in STEPS]


def at(stage: Stage) -> RunStateMachine:
    """A run that has got so far by the book."""
    machine = new_machine()
    for reached, event, processes, _ in STEPS:
        if reached is stage:
            break
        for process in processes:
            machine.handle(event(process))
    assert machine.stage is stage
    return machine


# Progress ---------------------------------------------------------------------------------------


def test_a_run_by_the_book() -> None:
    machine = new_machine()
    for stage, event, processes, todo in STEPS:
        assert machine.stage is stage
        for process in processes[:-1]:
            assert machine.handle(event(process)) == []
            assert machine.stage is stage, f"{processes[-1]} has not said it yet"
        assert machine.handle(event(processes[-1])) == todo
    assert machine.stage is Stage.DONE
    assert machine.failure is None


def test_ranks_are_brought_up_again_as_often_as_asked() -> None:
    machine = RunStateMachine(frozenset(WORKERS), frozenset([SERVER]), restarts=2)
    instructions: list[Instruction] = []
    again = STEPS[1:5]
    for _, event, processes, _ in [STEPS[0], *again, *again, *again, STEPS[5]]:
        for process in processes:
            instructions += machine.handle(event(process))
    bring_up = [Instruction.START, Instruction.SEND_RECORDS, Instruction.BEGIN]
    assert instructions == [
        Instruction.SETUP_ALL, *bring_up, Instruction.RESTART, *bring_up,
        Instruction.RESTART, *bring_up, Instruction.STOP_ALL,
        Instruction.CONCLUDE,
    ]  # fmt: skip
    assert machine.stage is Stage.DONE


@pytest.mark.parametrize("order", [reversed, sorted, list])
def test_the_order_of_processes_does_not_matter(order: type) -> None:
    machine = new_machine()
    todo = [machine.handle(event(p)) for _, event, ps, _ in STEPS for p in order(ps)]
    assert [step for step in todo if step] == [step for *_, step in STEPS]


@pytest.mark.parametrize(("stage", "event", "processes", "todo"), STEPS)
def test_a_repeated_event_counts_once(
    stage: Stage, event: EventType, processes: tuple[str, ...], todo: list[Instruction]
) -> None:
    machine = at(stage)
    for _ in range(3):
        for process in processes[:-1]:
            assert machine.handle(event(process)) == []
    assert machine.stage is stage
    assert machine.handle(event(processes[-1])) == todo


@pytest.mark.parametrize("stage", RUNNING)
def test_what_does_not_belong_here_changes_nothing(stage: Stage) -> None:
    awaited = next(event for reached, event, *_ in STEPS if reached is stage)
    for event in [each for each in EVENT_TYPES if each is not awaited]:
        machine = at(stage)
        for process in (*WORKERS, SERVER, "a stranger"):
            assert machine.handle(event(process)) == []
        assert machine.stage is stage
    machine = at(stage)
    assert machine.handle(awaited("a stranger")) == []
    assert machine.handle(TimeUp()) == []
    assert machine.stage is stage


def test_without_a_server_there_is_nothing_to_close() -> None:
    machine = RunStateMachine(frozenset(WORKERS), frozenset())
    for _, event, _, _ in STEPS[:-2]:
        for process in WORKERS:
            machine.handle(event(process))
    assert machine.handle(AllGathered(WORKERS[0])) == []
    assert machine.handle(AllGathered(WORKERS[1])) == END
    assert machine.stage is Stage.DONE


# Failure ----------------------------------------------------------------------------------------


def rank_failure(kind: str, rank: int = 0) -> RankFailure:
    report = messages.RankFailed(
        rank=rank, phase="bootstrap.ring", peer=1, kind=kind, what="it failed"
    )
    return RankFailure("worker 0", report)


CLOSED = rank_failure("closed")
LOST = ProcessLoss("worker 1", -9, "")
MISTAKE = UsageMistake("no such library")
FAILURES: list[FailureEvent] = [
    *map(rank_failure, ("closed", "network", "protocol", "raised")),
    HarnessFailure("the store failed"),
    LOST,
]
"""One of each kind that may be a consequence of another."""


@pytest.mark.parametrize("stage", RUNNING)
@pytest.mark.parametrize("failure", FAILURES)
def test_a_failure_waits_for_one_that_explains_it(stage: Stage, failure: FailureEvent) -> None:
    machine = at(stage)
    assert machine.handle(failure) == [Instruction.WAIT_GRACE]
    assert machine.stage is Stage.DIAGNOSING
    assert machine.handle(TimeUp()) == END
    assert machine.failure == failure


ANY_FAILURE: st.SearchStrategy[FailureEvent] = st.one_of(
    st.builds(
        rank_failure, st.sampled_from(["closed", "network", "protocol", "raised"]), st.integers()
    ),
    st.builds(HarnessFailure, st.text()),
    st.builds(ProcessLoss, st.text(), st.integers(), st.text()),
)


@pytest.mark.ci
@given(st.lists(ANY_FAILURE, min_size=1))
def test_the_heaviest_is_blamed_and_the_first_of_equals(failures: list[FailureEvent]) -> None:
    machine = at(Stage.GATHERING)
    for failure in failures:
        machine.handle(failure)
    assert machine.handle(TimeUp()) == END
    assert machine.failure is max(failures, key=lambda failure: failure.weight.value)


@pytest.mark.parametrize(
    ("failure", "weight"),
    [
        (rank_failure("closed"), BlameWeight.CONNECTION_LOST),
        (rank_failure("network"), BlameWeight.NETWORK),
        (DeadlineMissed(Stage.FORMING), BlameWeight.DEADLINE),
        (Standstill(1.5), BlameWeight.DEADLINE),
        (rank_failure("protocol"), BlameWeight.RANK_RAISED),
        (rank_failure("raised"), BlameWeight.RANK_RAISED),
        (HarnessFailure("the store failed"), BlameWeight.BROKEN),
        (LOST, BlameWeight.PROCESS_LOST),
        (MISTAKE, BlameWeight.USAGE),
        (Interruption(Stage.FORMING), BlameWeight.INTERRUPTED),
    ],
)
def test_the_weight_of_each_failure(failure: Failure, weight: BlameWeight) -> None:
    assert failure.weight is weight


def test_the_weights_rank_causes_above_consequences() -> None:
    """A killed worker makes its neighbours lose connections, and a raising rank does too."""
    order = [
        BlameWeight.CONNECTION_LOST, BlameWeight.NETWORK, BlameWeight.DEADLINE,
        BlameWeight.RANK_RAISED,
        BlameWeight.BROKEN, BlameWeight.PROCESS_LOST, BlameWeight.USAGE, BlameWeight.INTERRUPTED,
    ]  # fmt: skip
    assert sorted(BlameWeight, key=lambda weight: weight.value) == order


@pytest.mark.parametrize("stage", RUNNING)
def test_the_users_mistake_ends_it_at_once(stage: Stage) -> None:
    machine = at(stage)
    assert machine.handle(MISTAKE) == END
    machine = at(stage)
    machine.handle(CLOSED)
    assert machine.handle(MISTAKE) == END
    assert machine.failure == MISTAKE


@pytest.mark.parametrize("stage", RUNNING)
@pytest.mark.parametrize("has_failed", [False, True])
def test_an_interrupt_ends_it_at_once_whatever_else_failed(stage: Stage, has_failed: bool) -> None:
    machine = at(stage)
    if has_failed:
        machine.handle(LOST)
    assert machine.handle(Interrupted()) == END
    assert machine.failure == Interruption(stage if not has_failed else Stage.DIAGNOSING)
    assert machine.handle(Interrupted()) == []


# The deadline -----------------------------------------------------------------------------------


@pytest.mark.parametrize("stage", [Stage.FORMING, Stage.RECORDS, Stage.GATHERING])
def test_the_deadline_asks_whom_the_ranks_wait_for(stage: Stage) -> None:
    machine = at(stage)
    awaited = next(event for reached, event, *_ in STEPS if reached is stage)
    machine.handle(awaited("worker 0"))
    assert machine.handle(DeadlineReached()) == [Instruction.DUMP, Instruction.WAIT_DUMP]
    assert machine.failure == DeadlineMissed(stage)
    assert machine.handle(Reported("worker 1")) == [], "worker 0 has not told yet"
    assert machine.handle(Reported("worker 1")) == []
    assert machine.handle(Reported("worker 0")) == END


def test_the_wait_for_dumps_times_out() -> None:
    machine = at(Stage.FORMING)
    machine.handle(DeadlineReached())
    machine.handle(Reported("worker 1"))
    assert machine.handle(TimeUp()) == END


@pytest.mark.parametrize("stage", [Stage.LAUNCHING, Stage.PREPARING, Stage.CLOSING])
def test_the_deadline_ends_what_has_no_running_ranks(stage: Stage) -> None:
    machine = at(stage)
    assert machine.handle(DeadlineReached()) == END
    assert machine.failure == DeadlineMissed(stage)


def test_a_failure_after_the_deadline_may_explain_it() -> None:
    machine = at(Stage.GATHERING)
    machine.handle(DeadlineReached())
    assert machine.handle(CLOSED) == []
    assert machine.failure == DeadlineMissed(Stage.GATHERING)
    assert machine.handle(LOST) == []
    assert machine.handle(TimeUp()) == END
    assert machine.failure == LOST


def test_a_deadline_in_the_grace_changes_nothing() -> None:
    machine = at(Stage.GATHERING)
    machine.handle(CLOSED)
    assert machine.handle(DeadlineReached()) == []
    assert machine.handle(TimeUp()) == END
    assert machine.failure == CLOSED


# Whatever happens -------------------------------------------------------------------------------

ANY_PROCESS = st.sampled_from([*WORKERS, SERVER, "a stranger"])
ANY_EVENT: st.SearchStrategy[Event] = st.one_of(
    st.builds(Joined, ANY_PROCESS),
    st.builds(IsReady, ANY_PROCESS),
    st.builds(AllFormed, ANY_PROCESS),
    st.builds(AllGathered, ANY_PROCESS),
    st.builds(Reported, ANY_PROCESS),
    ANY_FAILURE,
    st.just(MISTAKE),
    st.just(TimeUp()),
    st.just(DeadlineReached()),
    st.just(Interrupted()),
)


@pytest.mark.ci
@given(
    st.sampled_from(RUNNING),
    st.lists(ANY_EVENT, max_size=40),
    st.sampled_from([(SERVER,), ("root", SERVER)]),
)
def test_any_sequence_concludes_at_most_once(
    stage: Stage, events: list[Event], servers: tuple[str, ...]
) -> None:
    machine = at(stage) if servers == (SERVER,) else new_machine(*servers)
    done: list[Instruction] = []
    for event in events:
        ended = machine.stage is Stage.DONE
        todo = machine.handle(event)
        assert not (ended and todo), "it is over"
        done += todo
    assert done.count(Instruction.CONCLUDE) == (machine.stage is Stage.DONE)
    assert done.count(Instruction.STOP_ALL) <= 2
    assert not done.count(Instruction.CONCLUDE) or done[-1] is Instruction.CONCLUDE
    for once in (
        Instruction.SETUP_ALL,
        Instruction.START,
        Instruction.BEGIN,
        Instruction.SEND_RECORDS,
        Instruction.DUMP,
    ):
        assert done.count(once) <= 1


@given(st.lists(ANY_EVENT, max_size=20))
def test_what_is_stuck_can_always_be_ended(events: list[Event]) -> None:
    machine = new_machine()
    for event in events:
        machine.handle(event)
    machine.handle(Interrupted())
    assert machine.stage is Stage.DONE
