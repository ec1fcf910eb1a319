"""The stages of one run as a pure state machine: it takes events and returns instructions.

It knows the run's processes by name and what each has reported, but no socket, clock or process
handle. The controller turns messages, exits, signals and timers into events, and carries out the
instructions.

    LAUNCHING -> PREPARING -> FORMING -> RECORDS -> GATHERING -> CLOSING -> DONE
    from GATHERING back to PREPARING, as often as all ranks are to be brought up anew
    from every stage, when something fails: -> DIAGNOSING -> DONE

A first failure does not end the run at once. For a short time the machine collects further
failures, and then blames the likeliest cause: a killed worker makes its neighbours fail too, often
before its own end is noticed.
"""

import math
from dataclasses import dataclass, field
from enum import Enum
from typing import ClassVar, TypeAlias, assert_never

from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.rpc.messages import RankFailed

GRACE_S = 0.5
"""The seconds after a first failure in which a failure that explains it may still come."""
DUMP_TIMEOUT_S = 5.0
"""The seconds that the workers may take to report which peers their ranks wait for."""


class Stage(Enum):
    """The stages of a run."""

    LAUNCHING = "launching"
    PREPARING = "preparing"
    FORMING = "forming"
    RECORDS = "records"
    GATHERING = "gathering"
    CLOSING = "closing"
    DIAGNOSING = "diagnosing"
    DONE = "done"


# -- events


@dataclass(frozen=True, slots=True)
class ProcessEvent:
    """The base of the events with which one process reports its progress."""

    process: str


class Joined(ProcessEvent):
    """A process has sent `Hello` with the run's token."""


class IsReady(ProcessEvent):
    """A process has finished the preparation that the controller requested last."""


class AllFormed(ProcessEvent):
    """All ranks of a worker have formed."""


class AllGathered(ProcessEvent):
    """All ranks of a worker are done."""


class Reported(ProcessEvent):
    """A server has sent its report, or a worker has reported which peers its ranks wait for."""


@dataclass(frozen=True, slots=True)
class TimeUp:
    """The timer that was set last has run out."""


@dataclass(frozen=True, slots=True)
class DeadlineReached:
    """The run's deadline has passed."""


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The user has asked to end the run (Ctrl-C, SIGTERM)."""


# -- failures


class BlameWeight(Enum):
    """How likely a failure is the cause of the others and not their consequence, in ascending
    order. The failure of the highest weight is blamed.
    """

    CONNECTION_LOST = 1
    NETWORK = 2
    DEADLINE = 3
    RANK_RAISED = 4
    BROKEN = 5
    PROCESS_LOST = 6
    USAGE = 7
    INTERRUPTED = 8


_RANK_WEIGHTS = {
    "closed": BlameWeight.CONNECTION_LOST,
    "network": BlameWeight.NETWORK,
    "silent": BlameWeight.NETWORK,
    "protocol": BlameWeight.RANK_RAISED,
    "raised": BlameWeight.RANK_RAISED,
    "blocked": BlameWeight.RANK_RAISED,
}


@dataclass(frozen=True, slots=True)
class RankFailure:
    """A rank ended with an exception."""

    worker: str
    """The process in which the rank ran."""
    report: RankFailed
    at_s: float = math.inf
    """The virtual time of the failure in seconds; infinite on real processes."""

    @property
    def weight(self) -> BlameWeight:
        """How likely this failure is the cause of the run's other failures, and not their
        consequence. It depends on the kind of exception.
        """
        return _RANK_WEIGHTS[self.report.kind]


@dataclass(frozen=True, slots=True)
class HarnessFailure:
    """A process could not be started or cannot continue."""

    weight: ClassVar = BlameWeight.BROKEN
    what: str


@dataclass(frozen=True, slots=True)
class ProcessLoss:
    """A process ended before it was stopped."""

    weight: ClassVar = BlameWeight.PROCESS_LOST
    process: str
    exit_code: int
    last_output: str


@dataclass(frozen=True, slots=True)
class HostLoss:
    """One of several hosts has fallen silent or has ended, with all its processes."""

    weight: ClassVar = BlameWeight.PROCESS_LOST
    host: str
    why: str


@dataclass(frozen=True, slots=True)
class UsageMistake:
    """A process cannot do what the user has asked for."""

    weight: ClassVar = BlameWeight.USAGE
    what: str


@dataclass(frozen=True, slots=True)
class WorkerOverLimit:
    """The user's code has needed too much of this machine. Its worker is lost as a consequence."""

    weight: ClassVar = BlameWeight.USAGE
    error: RunError


@dataclass(frozen=True, slots=True)
class DeadlineMissed:
    """The run was not finished when its deadline passed."""

    weight: ClassVar = BlameWeight.DEADLINE
    stage: Stage


@dataclass(frozen=True, slots=True)
class Standstill:
    """Ranks wait in virtual time although no event is left that could wake them."""

    weight: ClassVar = BlameWeight.DEADLINE
    at_s: float


@dataclass(frozen=True, slots=True)
class LimitReached:
    """A simulated process has reached a limit that its cluster states."""

    weight: ClassVar = BlameWeight.BROKEN
    error: RunError


@dataclass(frozen=True, slots=True)
class Rejection:
    """The ranks have produced a wrong result: a ring, or the return values of a program."""

    weight: ClassVar = BlameWeight.BROKEN
    error: RunError
    exit_code: int


@dataclass(frozen=True, slots=True)
class Interruption:
    """The user has interrupted the run."""

    weight: ClassVar = BlameWeight.INTERRUPTED
    stage: Stage


FailureEvent: TypeAlias = (
    RankFailure
    | HarnessFailure
    | ProcessLoss
    | HostLoss
    | UsageMistake
    | Rejection
    | WorkerOverLimit
)
"""The failures that the controller reports as events."""
Failure: TypeAlias = FailureEvent | DeadlineMissed | Standstill | LimitReached | Interruption
"""The reason why a run did not finish."""

Event: TypeAlias = ProcessEvent | FailureEvent | TimeUp | DeadlineReached | Interrupted


# -- instructions


class Instruction(Enum):
    """The instructions to the controller."""

    SETUP_ALL = "send every process its setup"
    START = "tell the workers where the servers are, and start"
    SEND_RECORDS = "send the workers what to verify against"
    BEGIN = "begin the AllGather"
    RESTART = "keep the results, and send every process a new setup"
    STOP_ALL = "tell every process to stop"
    DUMP = "ask the workers whom their ranks wait for"
    WAIT_GRACE = "set the timer to the grace"
    WAIT_DUMP = "set the timer to the time for dumps"
    CONCLUDE = "the run is over"


@dataclass(slots=True)
class RunStateMachine:
    """The state of one run with the given workers and servers."""

    workers: frozenset[str]
    servers: frozenset[str]
    restarts: int = 0
    """How many more times all ranks are to be brought up."""
    stage: Stage = Stage.LAUNCHING
    failure: Failure | None = None
    """The likeliest cause of a failure so far; None without a failure."""
    _all: frozenset[str] = field(init=False)
    _arrived: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        """Compute the union once: a thousand workers send a thousand events in each stage."""
        self._all = self.workers | self.servers

    def handle(self, event: Event) -> list[Instruction]:
        """Update the state for one event. Return the instructions that follow from it, in order."""
        if self.stage is Stage.DONE:
            return []
        match event:
            case Interrupted():
                self.failure = Interruption(self.stage)
                return self._end_run()
            case DeadlineReached():
                return self._on_deadline()
            case (
                RankFailure()
                | HarnessFailure()
                | ProcessLoss()
                | HostLoss()
                | UsageMistake()
                | Rejection()
                | WorkerOverLimit()
            ):
                return self._on_failure(event)
            case TimeUp():  # the wait for further failures, or for the workers' reports, is over
                return self._end_run() if self.stage is Stage.DIAGNOSING else []
            case ProcessEvent():
                return self._on_progress(event)
            case _:
                assert_never(event)

    def _on_progress(self, event: ProcessEvent) -> list[Instruction]:
        """Move to the next stage once all processes that the current stage waits for have sent its
        event. While a failure is diagnosed, end the run once all workers have reported.
        """
        if self.stage is Stage.DIAGNOSING:
            if isinstance(event, Reported) and self._arrive_at_barrier(event.process, self.workers):
                return self._end_run()
            return []
        expected_event, senders, next_stage, instructions = _TRANSITIONS[self.stage]
        processes = {"all": self._all, "workers": self.workers, "servers": self.servers}[senders]
        if not isinstance(event, expected_event):
            return []
        if not self._arrive_at_barrier(event.process, processes):
            return []
        # The ranks are done. With --restarts they are brought up again instead of closing the run.
        if next_stage is Stage.CLOSING and self.restarts:
            self.restarts -= 1
            self.stage = Stage.PREPARING
            return [Instruction.RESTART]
        if next_stage is Stage.CLOSING and not self.servers:  # no report is left to wait for
            return self._end_run()
        self.stage = next_stage
        return list(instructions)

    def _arrive_at_barrier(self, process: str, expected: frozenset[str]) -> bool:
        """Count a process's event. Return whether all the processes in `expected` have sent theirs;
        the count then begins anew.
        """
        self._arrived.add(process)
        all_arrived = expected <= self._arrived
        if all_arrived:
            self._arrived.clear()
        return all_arrived

    def _on_failure(self, failure: FailureEvent) -> list[Instruction]:
        """Keep the failure that is the likeliest cause so far, which is that of the highest weight.
        After a first failure wait a short time for others, since it may be only a consequence, but
        end the run at once for a usage mistake.
        """
        is_first = self.failure is None
        if self.failure is None or failure.weight.value > self.failure.weight.value:
            self.failure = failure
        if isinstance(failure, UsageMistake):
            return self._end_run()
        if not is_first:
            return []
        self.stage = Stage.DIAGNOSING
        return [Instruction.WAIT_GRACE]

    def _on_deadline(self) -> list[Instruction]:
        """End the run at its deadline. If ranks were running, first ask the workers what these wait
        for.
        """
        if self.stage is Stage.DIAGNOSING:  # the run has failed already, and is about to end
            return []
        ranks_were_running = self.stage in (Stage.FORMING, Stage.RECORDS, Stage.GATHERING)
        self.failure = DeadlineMissed(self.stage)
        self.stage = Stage.DIAGNOSING
        if not ranks_were_running:
            return self._end_run()
        self._arrived.clear()  # from now on it counts the workers that have answered
        return [Instruction.DUMP, Instruction.WAIT_DUMP]

    def _end_run(self) -> list[Instruction]:
        self.stage = Stage.DONE
        return [Instruction.STOP_ALL, Instruction.CONCLUDE]


_TRANSITIONS: dict[Stage, tuple[type, str, Stage, tuple[Instruction, ...]]] = {
    Stage.LAUNCHING: (Joined, "all", Stage.PREPARING, (Instruction.SETUP_ALL,)),
    Stage.PREPARING: (IsReady, "all", Stage.FORMING, (Instruction.START,)),
    Stage.FORMING: (AllFormed, "workers", Stage.RECORDS, (Instruction.SEND_RECORDS,)),
    Stage.RECORDS: (IsReady, "workers", Stage.GATHERING, (Instruction.BEGIN,)),
    Stage.GATHERING: (AllGathered, "workers", Stage.CLOSING, (Instruction.STOP_ALL,)),
    Stage.CLOSING: (Reported, "servers", Stage.DONE, (Instruction.CONCLUDE,)),
}
"""For each stage: the event that it waits for, the processes that must all send it, the next stage,
and the instructions on entering that stage.
"""
