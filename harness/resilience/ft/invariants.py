"""The invariants of every fault-tolerant job, whatever fails in it. They are checked in its
history. Pure.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from emucoll.harness.resilience.ft.exchanges import StepAttempt
from emucoll.harness.resilience.ft.spec import FtSpec, all_replicas
from emucoll.harness.resilience.ft.time_accounting import Interval
from emucoll.harness.resilience.ft.tracker import History, IssuedView
from emucoll.sim.cost import Costs
from emucoll.wire.address import ADDRESS_BYTES


def find_violations(history: History, required: int, has_checkpoints: bool = False) -> list[str]:
    """Return the violated invariants, in words, the most fundamental first.

    `required` is the fewest members that a view may have. With checkpoints a job may continue after
    every replica that had its state is gone.
    """
    return [
        *_check_views(history.views, required, has_checkpoints),
        *_check_sums(history),
        *_check_steps(history.tried),
        *_check_healers(history.tried),
        *_check_states(history),
        *_check_completion(history),
    ]


def _check_views(
    views: Sequence[IssuedView], required: int, has_checkpoints: bool
) -> Iterator[str]:
    """Check that views are large enough, that epochs are unique and ascend, and that each view has
    a member of the one before, which carries on the state.
    """
    members: dict[int, tuple[tuple[int, int], ...]] = {}
    for view in views:
        if len(view.members) < max(1, required):
            yield f"view {view.epoch} has {len(view.members)} members, and {required} are required"
        if members.setdefault(view.epoch, view.members) != view.members:
            yield f"epoch {view.epoch} was given to two views"
    for before, view in pairwise(views):
        if view.epoch < before.epoch:
            yield f"epoch {view.epoch} came after {before.epoch}"
        if not shares_member(before, view) and not (
            has_checkpoints and _are_all_members_gone(before, views)
        ):
            yield f"view {view.epoch} shares no member with the one before"


def _are_all_members_gone(view: IssuedView, views: Sequence[IssuedView]) -> bool:
    """Return whether no member of this view, in the same incarnation, is in any later view."""
    later = (each for each in views if each.epoch > view.epoch)
    return all(not shares_member(view, each) for each in later)


def shares_member(before: IssuedView, view: IssuedView) -> bool:
    """Return whether a member of `before` is also in `view`, and can carry on the job's state. A
    replica that was restarted in between has lost the state and does not count.
    """
    return bool(set(before.members) & set(view.members))


def _check_sums(history: History) -> Iterator[str]:
    """Check that all reductions yielded the sum of the gradients."""
    for wrong in history.wrong:
        yield f"a sum of step {wrong.step} was wrong at replica {wrong.replica}"


def _check_steps(tried: Sequence[StepAttempt]) -> Iterator[str]:
    """Check that each replica continues after the last step that it committed: it repeats none, and
    leaves none out.
    """
    last: dict[tuple[int, int], StepAttempt] = {}
    for each in tried:
        before = last.get((each.replica, each.incarnation))
        if before is not None:
            done = before.attempt.step + 1 if before.attempt.committed else before.attempt.from_step
            if each.attempt.from_step < done:
                yield f"replica {each.replica} did step {each.attempt.from_step} twice"
            elif each.attempt.from_step > done and before.attempt.committed:
                yield f"replica {each.replica} left out step {done}"
        last[each.replica, each.incarnation] = each


def _check_healers(tried: Sequence[StepAttempt]) -> Iterator[str]:
    """Check that replicas contribute no gradients to a step in which they receive the state from
    another.
    """
    together: dict[tuple[int, int], list[StepAttempt]] = defaultdict(list)
    for each in tried:
        if each.attempt.committed:
            together[each.attempt.step, each.attempt.epoch].append(each)
    for (step, _), group in together.items():
        behind = {each.replica for each in group if each.attempt.heals}
        most = len(group[0].attempt.replicas) - len(behind)
        if any(each.attempt.contributors > most for each in group):
            yield f"in step {step} replicas {sorted(behind)} contributed while they healed"


@dataclass(frozen=True, slots=True)
class StateMismatch:
    """Replicas that summed their gradients although their states differed."""

    epoch: int
    step: int
    """The number of steps after which their states differed."""
    groups: tuple[tuple[int, ...], ...]
    """The replicas, grouped by equal state."""


def first_state_mismatch(history: History) -> StateMismatch | None:
    """Return the first case in which replicas with different states trained together, or None.

    Replicas whose gradients are summed must have the same state before the step, and therefore have
    the same one after it. A replica that was cut off may have committed a step alone, and has to
    heal before it takes part again. After the last step, all members of its view must have the same
    state.
    """
    states: dict[tuple[int, int], dict[bytes, set[int]]] = defaultdict(lambda: defaultdict(set))
    kept = [each for each in history.tried if each.attempt.committed]
    last_step = max((each.attempt.step for each in kept), default=0)
    for each in kept:
        attempt = each.attempt
        if not attempt.heals:
            states[attempt.step, attempt.epoch][attempt.digest].add(each.replica)
        if attempt.step == last_step and each.replica in history.digests:
            digest = history.digests[each.replica]
            states[last_step + 1, attempt.epoch][digest].add(each.replica)
    for (step, epoch), groups in sorted(states.items()):
        if len(groups) > 1:
            return StateMismatch(
                epoch, step, tuple(sorted(tuple(sorted(g)) for g in groups.values()))
            )
    return None


def _check_states(history: History) -> Iterator[str]:
    """Check that replicas which trained together had equal states."""
    if mixture := first_state_mismatch(history):
        groups = " and ".join(", ".join(map(str, group)) for group in mixture.groups)
        after = f"after {mixture.step} steps"
        yield f"in view {mixture.epoch} replicas {groups} had different states {after}"


def _check_completion(history: History) -> Iterator[str]:
    """Check that the job completed, unless too many replicas were lost."""
    if history.failure is not None and not history.has_lost_too_many:
        yield f"the job did not come to its end: {history.failure}"


def communication_limit_s(spec: FtSpec, costs: Costs, mean_jitter_s: float) -> float:
    """Return an upper bound for the time that the messages of one committed step take on a modelled
    cluster. It follows from the job's size and the cluster's costs alone, as if no two messages
    were ever under way together.
    """
    replicas, ranks = len(all_replicas(spec)), spec.ranks_per_replica
    latencies_s = (
        *(costs.latency_s, costs.intra_host_latency_s),
        *(costs.intra_rack_latency_s, costs.handshake_latency_s),
    )
    cpu_s = costs.send_s + costs.recv_s + 2 * costs.contention_s
    # The slowest of many rings decides, and one delay in 10^8 is above 200 times the mean.
    hop_s = max(latency_s or 0.0 for latency_s in latencies_s) + cpu_s + 200 * mean_jitter_s
    ring_bytes = 2 * 8 * (spec.gradient_elements + replicas)
    ring_turns = 2 * replicas + 2 * ring_bytes // costs.window_bytes
    allreduce_s = ring_turns * hop_s + ring_bytes * costs.byte_s
    # The manager and each rank exchange a plan, a vote, a verdict and the word that it is ready.
    plan_bytes = 200 + 8 * replicas
    manager_s = 4 * hop_s + ranks * (4 * cpu_s + plan_bytes * costs.byte_s)
    # In a new view a manager may ask every other one where its ranks listen.
    table_s = costs.connect_s + costs.accept_s + 2 * ADDRESS_BYTES * ranks * costs.byte_s
    return allreduce_s + manager_s + replicas * (5 * hop_s + table_s)


def check_work_time(
    intervals: Sequence[Interval], step_time_s: float, communication_s: float
) -> list[str]:
    """Check that the time that counts as productive or degraded is that of the committed steps:
    `step_time_s` each, and at most `communication_s` for their messages. Return the violation in
    words, if there is one.
    """
    steps = sum(interval.step is not None for interval in intervals)
    work_s = sum(interval.work_s for interval in intervals)
    rounding_s = 1e-9 * max((interval.end_s for interval in intervals), default=0.0)
    if abs(work_s - steps * step_time_s) <= steps * communication_s + rounding_s:
        return []
    return [
        f"the time does not add up: {work_s:.3f} s count as work, but {steps} steps take "
        f"{steps * step_time_s:.3f} s, and their messages at most {steps * communication_s:.3f} s"
    ]
