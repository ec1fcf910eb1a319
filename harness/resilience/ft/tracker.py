"""The progress of one fault-tolerant job, in real or in virtual time.

A `JobTracker` records the job's history, keeps the live page current, and passes events to its
`JobStateMachine`. The controller or the simulator carries out the instructions that come back.
"""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from emucoll.faulttolerance.attempt import Attempt
from emucoll.harness.report.live.board import Bar, Board, current_board
from emucoll.harness.resilience.ft.exchanges import Disturbance, StepAttempt
from emucoll.harness.resilience.ft.spec import FtSpec, all_replicas, lighthouse_path, min_view_size
from emucoll.harness.resilience.ft.state_machine import (
    EndJob,
    Event,
    Instruction,
    JobStateMachine,
    LastStep,
    Lost,
    Signal,
    TrainingDone,
)
from emucoll.harness.results.vitals import VITALS_INTERVAL_S, Lateness, SlowMember, Vitals
from emucoll.harness.results.work import Work

_LATENESS = {"starting": Lateness.ABSENT, "out": Lateness.ABSENT, "returning": Lateness.BUSY}
"""The activities in which a replica may hold up the others. In a step, all wait for each other."""


@dataclass(frozen=True, slots=True)
class IssuedView:
    """A view as the coordinator issued it."""

    at_s: float
    """The time at which it was issued, in seconds."""
    epoch: int
    members: tuple[tuple[int, int], ...]
    """The members, each as its replica number and incarnation."""

    @property
    def replicas(self) -> tuple[int, ...]:
        """The replica numbers of the members."""
        return tuple(replica for replica, _ in self.members)

    def shares_member(self, other: IssuedView) -> bool:
        """Return whether a process is in both views, and so can carry on the job's state. A replica
        that was restarted in between has lost the state and does not count.
        """
        return not set(self.members).isdisjoint(other.members)


@dataclass(frozen=True, slots=True)
class WrongSum:
    """A reduction in which a rank got something else than the sum of the gradients."""

    replica: int
    position: int
    """The rank's position within its replica."""
    step: int


@dataclass(slots=True)
class History:
    """Everything that happened in a job. Times are in seconds of one clock."""

    failure: str | None = None
    """The reason why the job did not complete. None: it has not failed."""
    has_lost_too_many: bool = False
    """True if `failure` is a loss of too many replicas, after which no coordinator could continue
    the job.
    """
    policy_hung: bool = False
    """True if `failure` is that a user's policy did not return."""
    interrupted: bool = False
    """True if the user interrupted the job."""
    ended_s: float | None = None
    """The time at which the job ended. None: it still runs."""
    attempts: list[StepAttempt] = field(default_factory=list)
    """Every attempt at a step, in the order in which replicas reported them."""
    views: list[IssuedView] = field(default_factory=list)
    """The views that the coordinator issued, in order."""
    disturbances: list[Disturbance] = field(default_factory=list)
    """Losses and returns of replicas, in order of time."""
    quorum_timeouts: list[Disturbance] = field(default_factory=list)
    """The losses that no fault caused: the replica had waited too long for a view."""
    wrong_sums: list[WrongSum] = field(default_factory=list)
    """The reductions that did not yield the sum of the gradients."""
    digests: dict[int, bytes] = field(default_factory=dict)
    """The digest of the final state of each replica that has completed training."""
    ranks: Work | None = None
    """The work of the replicas that were present at the end. None: unknown."""
    coordinator: Work | None = None
    """The work of the coordinator. None: unknown."""
    communication_limit_s: float | None = None
    """The longest that the messages of one step can take by the cluster's model. None: the job ran
    over real sockets.
    """


class LivePagePublisher:
    """Keeps the last reported activity of each replica, and posts it to the live page."""

    def __init__(self, board: Board, spec: FtSpec) -> None:
        """Announce the job on `board`, which holds what the live web page shows."""
        self._board, self._spec = board, spec
        self._activities = dict.fromkeys(all_replicas(spec), "starting")
        self._last_report_s: dict[int, float] = {}
        self._newest_attempt: Attempt | None = None
        self._posted_at_s = 0.0
        title = f"{spec.replicas:,} × {spec.ranks_per_replica:,} ranks, {spec.steps:,} steps"
        board.begin_run(title, is_simulated=spec.world == "virtual")

    def set_activity(
        self, replica: int, activity: str, now_s: float, attempt: Attempt | None = None
    ) -> None:
        """Record a replica's activity from `now_s` on, and update the live page. `attempt` is the
        attempt at a step that it has just made, if any; the one at the highest step is kept.
        """
        has_changed = self._activities[replica] != activity
        if has_changed:
            # Post the counts just before and after the change, so that the chart jumps there
            # instead of sloping.
            self._post_rank_counts()
        if not self._last_report_s:  # the other replicas are late from the first report on
            self._last_report_s = dict.fromkeys(self._activities, now_s)
        self._activities[replica], self._last_report_s[replica] = activity, now_s
        if attempt is not None and (
            self._newest_attempt is None or attempt.step >= self._newest_attempt.step
        ):
            self._newest_attempt = attempt
        if has_changed:
            self._post_rank_counts()
        self.post(now_s)

    def _post_rank_counts(self) -> None:
        """Post how many ranks are in each activity."""
        counts = Counter(self._activities.values())
        ranks = {name: count * self._spec.ranks_per_replica for name, count in counts.items()}
        self._board.post_phases(stage=None, phases=ranks)

    def post(self, now_s: float) -> None:
        """Post the job's progress, each replica's activity and the current view. Do nothing before
        the first attempt at a step, or within VITALS_INTERVAL_S real seconds of the last post.

        `now_s` is the job's own time, which may be virtual.
        """
        newest = self._newest_attempt
        if newest is None or time.monotonic() - self._posted_at_s < VITALS_INTERVAL_S:
            return
        self._posted_at_s = time.monotonic()
        self._post_rank_counts()
        steps = newest.step + 1 if newest.committed else newest.step
        # `whole` is the progress bar of the whole command.
        self._board.overall_progress = Bar(f"{steps:,} steps done", share=steps / self._spec.steps)
        # The board picks the slowest from all replicas, each with the time since its last report.
        slowest = [
            SlowMember(
                who=f"replica {replica}",
                what=activity,
                seconds=now_s - self._last_report_s[replica],
                lateness=_LATENESS.get(activity, Lateness.WAITING),
            )
            for replica, activity in self._activities.items()
        ]
        self._board.post_vitals(
            "workers", Vitals(at_s=now_s, totals={"steps": steps}, slowest=slowest)
        )
        view: dict[str, float] = {"epoch": newest.epoch, "replicas in view": len(newest.members)}
        self._board.post_vitals("coordinator", Vitals(at_s=now_s, levels=view))


class JobTracker:
    """The history and the state machine of one job."""

    def __init__(
        self, spec: FtSpec, now: Callable[[], float], carry_out: Callable[[Instruction], None]
    ) -> None:
        """Prepare the job. `now` returns the world's time in seconds, and `carry_out` does in that
        world what an instruction asks for.
        """
        self.history = History()
        self.state_machine = JobStateMachine(
            len(all_replicas(spec)),
            min_view_size(spec),
            spec.inject,
            spec.init_s,
            has_checkpoints=spec.checkpoint_every > 0,
        )
        # torchft's own coordinator does not report its views, so they are derived from attempts.
        self._must_derive_views = lighthouse_path(spec) is not None
        self._steps = spec.steps
        self._now = now
        board = current_board()
        self.live_page = None if board is None else LivePagePublisher(board, spec)
        self._carry_out = carry_out

    def handle_event(self, event: Event) -> None:
        """Pass an event to the state machine and carry out its instructions."""
        self._execute(self.state_machine.handle(event))

    def launch(self) -> None:
        """Start all replicas."""
        self._execute(self.state_machine.begin())

    def _execute(self, instructions: list[Instruction]) -> None:
        """Carry out instructions, and record the faults and failures among them. Every signal but
        `resume` (kill, pause, deaf, mute) takes a replica away.
        """
        for instruction in instructions:
            if isinstance(instruction, Signal):
                is_loss = instruction.action != "resume"
                self._record_disturbance(instruction.replica, is_loss)
            elif isinstance(instruction, EndJob) and instruction.failure is not None:
                self._fail_for_lack_of_replicas(instruction.failure)
            self._carry_out(instruction)

    def record_return(self, replica: int) -> None:
        """Record that a killed replica has been started again. It does not count as back if another
        fault has hit it meanwhile, or still cuts it off.
        """
        if self.state_machine.is_healthy(replica):
            self._record_disturbance(replica, is_loss=False)

    def record_quorum_timeout(self, replica: int, incarnation: int) -> None:
        """Record that a replica's manager has given up waiting for a view, and kill the replica, as
        torchft's exception would. A report from an earlier incarnation, or after the job's end, is
        ignored.
        """
        if self.state_machine.is_running(replica, incarnation) and not self.state_machine.is_over:
            self.history.quorum_timeouts.append(Disturbance(replica, self._now(), is_loss=True))
            self._carry_out(Signal(replica, "kill"))

    def record_loss(self, replica: int, incarnation: int) -> None:
        """Record that a replica's process has ended, whether a fault killed it or not."""
        events = [event for event in self.history.disturbances if event.replica == replica]
        # An injected fault was recorded as a loss when it was applied.
        is_recorded = bool(events) and events[-1].is_loss
        if not is_recorded:
            self._record_disturbance(replica, is_loss=True)
        self.handle_event(Lost(replica, incarnation))

    def _record_disturbance(self, replica: int, is_loss: bool) -> None:
        """Record the loss or the return of a replica."""
        self.history.disturbances.append(Disturbance(replica, self._now(), is_loss))
        if self.live_page is not None:
            self.live_page.set_activity(replica, "out" if is_loss else "returning", self._now())

    def record_attempt(self, replica: int, incarnation: int, attempt: Attempt) -> None:
        """Record a replica's attempt at a step. The state machine hears only of attempts at the
        job's last step, from which it learns whom to wait for before the job ends.
        """
        self.history.attempts.append(StepAttempt(replica, incarnation, attempt))
        if self.live_page is not None:
            activity = "in a step" if attempt.committed else "repeating a step"
            self.live_page.set_activity(replica, activity, self._now(), attempt)
        if self._must_derive_views:
            self._derive_view(attempt)
        if attempt.step == self._steps - 1:
            self.handle_event(LastStep(replica, attempt.committed, attempt.replicas))

    def _derive_view(self, attempt: Attempt) -> None:
        """Derive a view from an attempt made in it: torchft's coordinator does not report the views
        that it issues.
        """
        views = self.history.views
        # Each member reports the same view, and some do so late. Look for it among the latest views
        # only, and keep them in the order of their epochs.
        recent_views = views[-2 * len(attempt.members) :]
        if all(view.epoch != attempt.epoch for view in recent_views):
            views.append(IssuedView(attempt.viewed_s, attempt.epoch, attempt.members))
            views.sort(key=lambda view: view.epoch)

    def record_state_loss(self, reason: str) -> None:
        """Fail the job: the coordinator found that no remaining replica has its state."""
        self._fail_for_lack_of_replicas(f"{reason}, and there is no checkpoint")
        self._carry_out(EndJob(self.history.failure))

    def _fail_for_lack_of_replicas(self, reason: str) -> None:
        """Record that the job has failed because too many replicas are lost, unless it has failed
        already.
        """
        if self.history.failure is None:
            if self.history.quorum_timeouts:
                # The number of survivors in `reason` includes replicas that are about to time out.
                reason = "too few replicas are left to train"
            self.history.failure = reason
            # The flag excuses the failure as unavoidable. That does not hold if replicas gave up
            # waiting for a view: those were lost by the coordinator, and not by the faults.
            self.history.has_lost_too_many = not self.history.quorum_timeouts

    def record_completion(self, replica: int, digest: bytes) -> None:
        """Record that a replica has completed training, with the digest of its final state."""
        self.history.digests[replica] = digest
        self.handle_event(TrainingDone(replica))
