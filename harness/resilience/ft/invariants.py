"""The invariants of every fault-tolerant job, whatever fails in it. They are checked in its
history. Pure.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from emucoll.faulttolerance.attempt import Attempt
from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.resilience.ft.exchanges import Process, StepAttempt
from emucoll.harness.resilience.ft.schema import Divergence
from emucoll.harness.resilience.ft.spec import FtSpec, all_replicas
from emucoll.harness.resilience.ft.time_accounting import Interval
from emucoll.harness.resilience.ft.tracker import History, IssuedView
from emucoll.sim.cost import Costs
from emucoll.wire.address import ADDRESS_BYTES

_MAX_JITTER_PER_MEAN = 200
"""The longest jitter that is allowed for, as a multiple of the mean. The slowest of many rings
decides how long a step takes, and only one delay in 10^8 is longer than this.
"""
_ELEMENT_BYTES = 8
"""The size of one gradient element."""


class BrokenRule(NamedTuple):
    """A violation of an invariant."""

    code: str
    what: str
    variant: tuple[int, ...] | str = ()
    """What distinguishes ways to break the rule that probably have different causes."""

    @property
    def kind(self) -> tuple[str, tuple[int, ...] | str]:
        """Equal for violations that differ only in their steps, views and replica numbers."""
        return self.code, self.variant


def find_violations(
    history: History, required: int, has_checkpoints: bool = False
) -> list[BrokenRule]:
    """Return the violated invariants, the most fundamental first.

    `required` is the fewest members that a view may have. With checkpoints a job may continue after
    every replica that had its state is gone.
    """
    violations = list(_check_views(history.views, required, has_checkpoints))
    for wrong in history.wrong_sums:
        what = f"replica {wrong.replica} computed a wrong sum of gradients in step {wrong.step}"
        violations.append(BrokenRule("wrong-sum", what))
    violations += _check_steps(history.attempts)
    violations += _check_healers(history.attempts)
    if divergence := find_divergence(history):
        group_sizes = tuple(map(len, divergence.replicas))
        violations.append(BrokenRule("diverged", describe_divergence(divergence), group_sizes))
    # A job that has lost too many replicas to its faults is right to fail.
    if history.failure is not None and not history.has_lost_too_many:
        # The reason can be any exception, also from the user's policy, so there is no code for it.
        # Reasons count as the same if only their numbers differ.
        fingerprint = re.sub(r"\d+", "N", history.failure)
        violations.append(BrokenRule("unfinished", history.failure, fingerprint))
    return violations


def _check_views(
    views: Sequence[IssuedView], required: int, has_checkpoints: bool
) -> Iterator[BrokenRule]:
    """Yield each violation of these rules: a view has at least `required` members;
    epochs are unique and ascend; each view has a member of the one before, which carries on the
    state, unless the job goes back to a checkpoint.
    """
    members_by_epoch: dict[int, tuple[Process, ...]] = {}
    for view in views:
        if len(view.members) < max(1, required):
            members = pluralize(len(view.members), "member")
            what = f"view {view.epoch} has only {members}, but --min-replicas is {required}"
            yield BrokenRule("view-too-small", what)
        # A view may be issued again, but only with the same members.
        if members_by_epoch.setdefault(view.epoch, view.members) != view.members:
            yield BrokenRule("epoch-reused", f"two different views have the epoch {view.epoch}")
    for before, view in pairwise(views):
        if view.epoch < before.epoch:
            yield BrokenRule("epoch-order", f"epoch {view.epoch} came after epoch {before.epoch}")
        if view.shares_member(before):
            continue
        # Going back to a checkpoint is allowed only if none of the former members ever shows up.
        later_views = (later for later in views if later.epoch > before.epoch)
        if not has_checkpoints or any(later.shares_member(before) for later in later_views):
            what = f"view {view.epoch} shares no member with the previous view"
            yield BrokenRule("disjoint-views", what)


def _check_steps(reports: Sequence[StepAttempt]) -> Iterator[BrokenRule]:
    """Check that each replica continues after the last step that it committed: it repeats none, and
    leaves none out.
    """
    last_attempts: dict[Process, Attempt] = {}
    for report in reports:
        process, attempt = (report.replica, report.incarnation), report.attempt
        if (previous := last_attempts.get(process)) is not None:
            # `from_step` is the number of steps that the replica had committed before an attempt.
            steps_done = previous.step + 1 if previous.committed else previous.from_step
            if attempt.from_step < steps_done:
                what = f"replica {report.replica} did step {attempt.from_step} twice"
                yield BrokenRule("step-repeated", what)
            elif attempt.from_step > steps_done and previous.committed:
                what = f"replica {report.replica} skipped step {steps_done}"
                yield BrokenRule("step-skipped", what)
        last_attempts[process] = attempt


def _check_healers(reports: Sequence[StepAttempt]) -> Iterator[BrokenRule]:
    """Yield each step to which a replica contributed gradients while it healed, that
    is, received the state from another. Reports have only the number of contributors, so the check
    is that this number leaves room for the healing replicas.
    """
    commits_by_view: dict[tuple[int, int], list[StepAttempt]] = defaultdict(list)
    for report in reports:
        if report.attempt.committed:
            commits_by_view[report.attempt.step, report.attempt.epoch].append(report)
    for (step, _epoch), commits in commits_by_view.items():
        healing = {commit.replica for commit in commits if commit.attempt.heals}
        view_size = len(commits[0].attempt.replicas)  # all commits are of the same view
        max_contributors = view_size - len(healing)
        if any(commit.attempt.contributors > max_contributors for commit in commits):
            what = f"in step {step}, replicas {sorted(healing)} contributed gradients while healing"
            yield BrokenRule("healer-contributed", what, (len(healing),))


def find_divergence(history: History) -> Divergence | None:
    """Return the first case in which replicas with different states trained together, or None.

    Replicas whose gradients are summed must have the same state before the step, and therefore have
    the same one after it. A replica that was cut off may have committed a step alone, and has to
    heal before it takes part again. After the last step, all members of its view must have the same
    state.
    """
    # For each step and epoch: the replicas, grouped by the digest of their state before the step.
    states: dict[tuple[int, int], dict[bytes, set[int]]] = defaultdict(lambda: defaultdict(set))
    commits = [report for report in history.attempts if report.attempt.committed]
    last_step = max((commit.attempt.step for commit in commits), default=0)
    for commit in commits:
        replica, attempt = commit.replica, commit.attempt
        if not attempt.heals:  # a healing replica replaces its state, so that may differ
            states[attempt.step, attempt.epoch][attempt.digest].add(replica)
        # The final states count as the states before one more step.
        if attempt.step == last_step and replica in history.digests:
            states[last_step + 1, attempt.epoch][history.digests[replica]].add(replica)
    for (step, epoch), groups in sorted(states.items()):
        if len(groups) > 1:
            return Divergence(
                epoch=epoch,
                step=step,
                replicas=sorted(sorted(group) for group in groups.values()),
                # A view that shares no member with the one before is the likely cause.
                disjoint_epoch=next((view.epoch for _, view in disjoint_views(history)), None),
            )
    return None


def disjoint_views(history: History) -> list[tuple[IssuedView, IssuedView]]:
    """Return the pairs of consecutive views that have no member in common."""
    pairs = pairwise(history.views)
    return [(before, view) for before, view in pairs if not view.shares_member(before)]


def describe_divergence(divergence: Divergence) -> str:
    """Say which replicas trained together from different states. Brackets group equal states."""
    groups = join_words(list(map(str, divergence.replicas)))
    return (
        f"replicas {groups} trained together from different states in quorum {divergence.epoch}, "
        f"after {pluralize(divergence.step, 'step')}"
    )


def communication_limit_s(spec: FtSpec, costs: Costs, mean_jitter_s: float) -> float:
    """Return an upper bound for the time that the messages of one committed step take on a modelled
    cluster. It follows from the job's size and the cluster's costs alone, as if no two messages
    were ever under way together.
    """
    replicas, ranks = len(all_replicas(spec)), spec.ranks_per_replica
    # One hop: the worst latency, the CPU time of sender and receiver, and the worst jitter.
    latencies_s = (
        *(costs.latency_s, costs.intra_host_latency_s),
        *(costs.intra_rack_latency_s, costs.handshake_latency_s),
    )
    cpu_s = costs.send_s + costs.recv_s + 2 * costs.contention_s
    max_latency_s = max(latency_s or 0.0 for latency_s in latencies_s)
    hop_s = max_latency_s + cpu_s + _MAX_JITTER_PER_MEAN * mean_jitter_s
    # A ring AllReduce sends the gradients round twice: to reduce them, and to gather the sums.
    ring_bytes = 2 * _ELEMENT_BYTES * (spec.gradient_elements + replicas)
    # Each round has a hop for each replica, and each full socket buffer adds a round trip.
    ring_turns = 2 * replicas + 2 * ring_bytes // costs.window_bytes
    allreduce_s = ring_turns * hop_s + ring_bytes * costs.byte_s
    # The manager and each rank exchange a plan, a vote, a verdict and a ready message.
    plan_bytes = 200 + 8 * replicas  # a generous bound: a fixed part, and a part for each member
    manager_s = 4 * hop_s + ranks * (4 * cpu_s + plan_bytes * costs.byte_s)
    # In a new view a manager may ask every other one for the table of its ranks' two addresses
    # each. Five hops are allowed for each such connection and request.
    table_s = costs.connect_s + costs.accept_s + 2 * ADDRESS_BYTES * ranks * costs.byte_s
    return allreduce_s + manager_s + replicas * (5 * hop_s + table_s)


def check_work_time(
    intervals: Sequence[Interval], step_time_s: float, communication_s: float
) -> list[BrokenRule]:
    """Check the accounting of a job's time: what counts as work, rather than as stall, must be the
    committed steps' `step_time_s` each, plus at most `communication_s` each for their messages.
    Return the violation, if there is one.
    """
    # All intervals end with a commit, except the last one of a failed job.
    steps = sum(interval.step is not None for interval in intervals)
    work_s = sum(interval.work_s for interval in intervals)
    # The rounding error of the times grows with the value of the clock.
    rounding_s = 1e-9 * max((interval.end_s for interval in intervals), default=0.0)
    if abs(work_s - steps * step_time_s) <= steps * communication_s + rounding_s:
        return []
    what = (
        f"the reported times do not add up: {work_s:.3f} s count as work, but {steps} steps take "
        f"{steps * step_time_s:.3f} s, and their messages at most {steps * communication_s:.3f} s"
    )
    return [BrokenRule("time-accounting", what)]
