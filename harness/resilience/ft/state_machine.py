"""The life of a fault-tolerant job as a pure state machine: events in, instructions out.

The loss of a replica is an event here and does not end the job, which continues as long as enough
replicas are left. The state machine knows replicas by number and incarnation (the number of times
that each was started before). It knows no socket, no clock and no process handle.
"""

from dataclasses import dataclass, field
from typing import TypeAlias, assert_never

from emucoll.harness.resilience.ft.spec import ReplicaFault, step_fault

# -- events


@dataclass(frozen=True, slots=True)
class Started:
    """The first step of the job has begun."""


@dataclass(frozen=True, slots=True)
class FaultDue:
    """The time of an injected fault has come."""

    fault: ReplicaFault


@dataclass(frozen=True, slots=True)
class ReturnDue:
    """The time has come for a lost replica to return."""

    fault: ReplicaFault


@dataclass(frozen=True, slots=True)
class Lost:
    """A replica's process has ended."""

    replica: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class LastStep:
    """A replica has attempted the job's last step."""

    replica: int
    committed: bool
    """True if the replica committed the step."""
    members: tuple[int, ...]
    """The replicas in the view of the attempt."""


@dataclass(frozen=True, slots=True)
class TrainingDone:
    """A replica has completed training and reported its state."""

    replica: int


Event: TypeAlias = Started | FaultDue | ReturnDue | Lost | LastStep | TrainingDone

# -- instructions


@dataclass(frozen=True, slots=True)
class Launch:
    """Start a replica's process."""

    replica: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class Wait:
    """Pass `event` to the state machine after a delay."""

    seconds: float
    event: FaultDue | ReturnDue


@dataclass(frozen=True, slots=True)
class Signal:
    """Apply a fault to a replica's processes, or let them resume."""

    replica: int
    action: str
    """`kill`, `pause`, `resume`, or in virtual time `deaf` or `mute`."""


@dataclass(frozen=True, slots=True)
class EndJob:
    """End the job."""

    failure: str | None = None
    """The reason why it failed. None: it has completed."""


Instruction: TypeAlias = Launch | Wait | Signal | EndJob


@dataclass(slots=True)
class JobStateMachine:
    """The state of one job."""

    replicas: int
    """The number of replicas, spares included."""
    required: int
    """The fewest replicas that can train."""
    faults: tuple[ReplicaFault, ...]
    init_s: float = 0.0
    """Seconds for which a replica that is started again initializes."""
    has_checkpoints: bool = False
    """True if the job can continue from a checkpoint after every replica that had its state is
    lost.
    """
    incarnations: list[int] = field(init=False)
    """The number of times that each replica was started again."""
    living: set[int] = field(init=False)
    """The replicas whose processes run."""
    awaiting_restart: set[int] = field(default_factory=set, init=False)
    """The lost replicas that will be started again."""
    active_faults: list[ReplicaFault] = field(default_factory=list, init=False)
    """The faults other than kills that are in effect, in the order in which they began. A pause
    ends with the process; deafness and muteness are faults of the network, and outlast it.
    """
    trained: set[int] = field(default_factory=set, init=False)
    """The replicas that have completed training."""
    _last_step_members: set[int] = field(default_factory=set, init=False)
    """The living members of the view in which the last step was committed. The job ends when all of
    them have completed training.
    """
    is_over: bool = False
    """True once the job has been ended. Later events change nothing."""

    def __post_init__(self) -> None:
        self.incarnations = [0] * self.replicas
        self.living = set(range(self.replicas))

    def is_running(self, replica: int, incarnation: int) -> bool:
        """Return whether this is the replica's current incarnation, and it has not been lost."""
        return replica in self.living and incarnation == self.incarnations[replica]

    def is_healthy(self, replica: int) -> bool:
        """Return whether a replica's process runs, and it is neither paused nor cut off."""
        has_fault = any(fault.replica == replica for fault in self.active_faults)
        return replica in self.living and not has_fault

    def begin(self) -> list[Instruction]:
        """Return the instructions that start all replicas."""
        return [Launch(replica, incarnation=0) for replica in range(self.replicas)]

    def handle(self, event: Event) -> list[Instruction]:
        """Update the state with an event, and return what to do about it, in order."""
        if self.is_over:
            return []
        match event:
            case Started():
                return [
                    Wait(fault.at_s, FaultDue(fault))
                    for fault in self.faults
                    if fault.at_s is not None  # else the replica kills itself at a step
                ]
            case FaultDue(fault):
                return self._on_fault_due(fault)
            case ReturnDue(fault):
                return self._on_return_due(fault)
            case Lost(replica, incarnation):
                return self._on_lost(replica, incarnation)
            case LastStep():
                return self._on_last_step(event)
            case TrainingDone(replica):
                self.trained.add(replica)
                return self._end_job_if_done()
            case _:
                assert_never(event)

    def _on_fault_due(self, fault: ReplicaFault) -> list[Instruction]:
        """Apply a fault that is due, and schedule its end after `back_s` seconds unless that is
        None. A replica without a process can be neither killed nor paused, but its network can be
        cut.
        """
        if fault.replica not in self.living and fault.what in ("kill", "pause"):
            return []
        signal = Signal(fault.replica, fault.what)
        if fault.what == "kill":
            return [signal, *self._schedule_restart(fault)]
        self.active_faults.append(fault)
        return [signal] if fault.back_s is None else [signal, Wait(fault.back_s, ReturnDue(fault))]

    def _on_return_due(self, fault: ReplicaFault) -> list[Instruction]:
        """End a fault: start a killed replica again, or let a paused or cut-off one resume."""
        if fault.what != "kill":
            if fault not in self.active_faults:  # a pause that has ended with its process
                return []
            self.active_faults.remove(fault)
            # The replica is back only if it lives and no other fault is in effect for it.
            return [Signal(fault.replica, "resume")] if self.is_healthy(fault.replica) else []
        self.awaiting_restart.discard(fault.replica)
        if fault.replica in self.living:  # two kills at one moment have one return
            return []
        self.living.add(fault.replica)
        self.incarnations[fault.replica] += 1
        return [Launch(fault.replica, self.incarnations[fault.replica])]

    def _on_lost(self, replica: int, incarnation: int) -> list[Instruction]:
        """Record the loss of a replica's process, and fail the job if too few replicas are left.
        Reports about earlier incarnations are ignored.
        """
        if not self.is_running(replica, incarnation):
            return []
        self.living.discard(replica)
        self._last_step_members.discard(replica)
        # A pause ends with the process. Faults of the network remain.
        own_pause = replica, "pause"
        self.active_faults = [
            fault for fault in self.active_faults if (fault.replica, fault.what) != own_pause
        ]
        # A timed kill has scheduled its restart when it was applied. With `kill@stepN` the replica
        # kills itself, which is only learned here, so that restart is scheduled now.
        self_kill = step_fault(self.faults, replica, incarnation)
        restart = [] if self_kill is None else self._schedule_restart(self_kill)
        if not self.living and not self.has_checkpoints:
            return self._end_job("all replicas are lost, and there is no checkpoint to go back to")
        if not self.living and not self.awaiting_restart:
            return self._end_job("all replicas are lost, and none will return")
        if len(self.living | self.awaiting_restart) < self.required:
            return self._end_job(
                f"the job needs {self.required} replicas (--min-replicas), but it has only "
                f"{len(self.living)} left, and too few of the lost ones will restart"
            )
        return [*restart, *self._end_job_if_done()]

    def _schedule_restart(self, kill: ReplicaFault) -> list[Instruction]:
        """Return the instruction that restarts a killed replica after its downtime and its
        initialization. The list is empty if the replica does not return.
        """
        if kill.back_s is None:
            return []
        self.awaiting_restart.add(kill.replica)
        return [Wait(kill.back_s + self.init_s, ReturnDue(kill))]

    def _on_last_step(self, event: LastStep) -> list[Instruction]:
        """Track which replicas the job must wait for before it ends: the living members of the view
        in which its last step was first committed.

        A member that failed to commit that step is not waited for. It cannot complete training,
        since no replica is left to train with.
        """
        if event.committed and not self._last_step_members:
            self._last_step_members = set(event.members) & self.living
        elif not event.committed:
            self._last_step_members.discard(event.replica)
        return self._end_job_if_done()

    def _end_job_if_done(self) -> list[Instruction]:
        """End the job if every replica that committed the last step has completed training. A
        replica that returned too late for that step is not waited for.
        """
        still_training = self._last_step_members - self.trained
        # Before the last step nobody is waited for either, so at least one must have completed.
        if self.trained and not still_training:
            return self._end_job()
        return []

    def _end_job(self, failure: str | None = None) -> list[Instruction]:
        """End the job. `failure` is the reason if it failed."""
        self.is_over = True
        return [EndJob(failure)]
