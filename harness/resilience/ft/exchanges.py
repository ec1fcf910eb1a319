"""Group the attempts that replicas reported by computation and by view, and find when replicas were
absent. The accounting of a job's time and its timeline both start from here. Pure.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from statistics import median
from typing import TypeAlias

from emucoll.faulttolerance.attempt import Attempt

Process: TypeAlias = tuple[int, int]
"""A replica's number and its incarnation, which is the number of its earlier starts."""


@dataclass(frozen=True, slots=True)
class StepAttempt:
    """One attempt at a step, and the replica that made it."""

    replica: int
    incarnation: int
    attempt: Attempt


@dataclass(frozen=True, slots=True)
class Disturbance:
    """The loss or the return of a replica."""

    replica: int
    at_s: float
    is_loss: bool
    """True for a loss, False for a return."""


@dataclass(frozen=True, slots=True)
class Absence:
    """The time in which a replica was lost."""

    replica: int
    from_s: float
    until_s: float
    """The time of its return. Infinity: it did not return."""

    def overlaps(self, from_s: float, until_s: float) -> bool:
        """Return whether the replica was absent at any moment between these times."""
        return self.from_s <= until_s and self.until_s > from_s

    def delays_attempt(self, attempt: Attempt) -> bool:
        """Return whether the other members waited for the absent replica in this attempt's
        collective.

        It must be a member of the attempt's view. And a committed attempt cannot have waited for a
        replica that was still absent at the vote, since the collective would not have completed.
        """
        returned_before_vote = self.until_s <= attempt.voted_s
        return self.replica in attempt.replicas and (returned_before_vote or not attempt.committed)


def find_absences(disturbances: Sequence[Disturbance]) -> list[Absence]:
    """Pair each loss of a replica with its return. The result is in the order of the losses."""
    lost_at_s: dict[int, float] = {}
    absences = []
    for event in disturbances:
        if event.is_loss:
            lost_at_s.setdefault(event.replica, event.at_s)  # overlapping faults are one absence
        elif event.replica in lost_at_s:
            absences.append(Absence(event.replica, lost_at_s.pop(event.replica), event.at_s))
    absences += [Absence(replica, from_s, inf) for replica, from_s in lost_at_s.items()]
    return sorted(absences, key=lambda absence: absence.from_s)


def last_absence(absences: Sequence[Absence], until_s: float) -> Absence | None:
    """Return the last absence that began at `until_s` or before, or None. `absences` is sorted by
    `from_s`.
    """
    count = bisect_right(absences, until_s, key=lambda absence: absence.from_s)
    return absences[count - 1] if count else None


def was_absent(absences: Iterable[Absence], replica: int, from_s: float, until_s: float) -> bool:
    """Return whether a replica was absent at any moment between these times."""
    return any(
        absence.replica == replica and absence.overlaps(from_s, until_s) for absence in absences
    )


@dataclass(slots=True)
class Computation:
    """One computation of gradients by a replica, and its attempts to reduce and commit them.

    There are several attempts if a view fails at once because a member has died: the replica then
    asks for another view, and its ranks do not compute again.
    """

    replica: int
    incarnation: int
    attempts: list[Attempt]
    previous_view: tuple[int, int] | None
    """The step and epoch of the process's previous computation. None: this is its first."""

    @property
    def first(self) -> Attempt:
        """The attempt with which the ranks began to compute."""
        return self.attempts[0]

    @property
    def last(self) -> Attempt:
        """The attempt that decided whether the gradients were used."""
        return self.attempts[-1]

    @property
    def view(self) -> tuple[int, int]:
        """The step and epoch of the last attempt."""
        return self.last.step, self.last.epoch


def computations_by_process(attempts: Iterable[StepAttempt]) -> dict[Process, list[Computation]]:
    """Group the attempts at steps by process, and within it by the computation of gradients that
    they tried to commit. Each process's computations are in order of time.
    """
    by_process: dict[Process, list[Computation]] = {}
    for report in sorted(attempts, key=lambda report: report.attempt.voted_s):
        process = report.replica, report.incarnation
        computations = by_process.setdefault(process, [])
        previous = computations[-1] if computations else None
        if previous and not previous.last.contributors:
            # An attempt without contributors failed before the AllReduce. The ranks still had their
            # gradients, so this attempt belongs to the same computation.
            previous.attempts.append(report.attempt)
        else:
            previous_view = previous.view if previous else None
            computations.append(Computation(*process, [report.attempt], previous_view))
    return by_process


@dataclass(frozen=True, slots=True)
class Exchange:
    """What the members of one view did together for one step: new rings, healing, the AllReduce and
    the vote.
    """

    computations: Sequence[Computation]
    """The computation of each member that reported one."""
    reconfigure_s: float
    """How long new rings took. The shortest time that a member reports is the right one: that
    member came last, and the others waited for it.
    """
    heal_s: float
    """How long the slowest member took to receive or to send the state."""
    reduce_from_s: float
    """When the last member was ready for the AllReduce. For a disturbed exchange that was
    committed: no earlier than a usual AllReduce before the commit.
    """
    commit_s: float | None
    """When the first member committed the step. None: no member did."""
    is_disturbed: bool
    """True if a member was absent during the exchange. Its times then include waiting for that
    member, and for TCP to retransmit after its return.
    """


def exchanges_by_view(
    computations: Mapping[Process, Sequence[Computation]],
    absences: Sequence[Absence],
    step_time_s: float,
) -> dict[tuple[int, int], Exchange]:
    """Group the computations of all processes into exchanges, keyed by (step, epoch). An exchange
    is what the members of one view did together for a step: new rings, healing, AllReduce and vote.
    """
    members: dict[tuple[int, int], dict[Process, Computation]] = defaultdict(dict)
    for process, process_computations in computations.items():
        for computation in process_computations:
            members[computation.view][process] = computation  # a retry replaces the earlier one
    exchanges = {
        view: _build_exchange(list(by_process.values()), absences, step_time_s)
        for view, by_process in members.items()
    }
    # A disturbed exchange includes the wait for an absent member. Only as much of it as an
    # AllReduce usually takes counts as the AllReduce, so move its start (`reduce_from_s`) later.
    # `commit_s` is None if the step was not committed.
    undisturbed_reduces_s = [
        max(0.0, exchange.commit_s - exchange.reduce_from_s)
        for exchange in exchanges.values()
        if exchange.commit_s is not None and not exchange.is_disturbed
    ]
    usual_reduce_s = median(undisturbed_reduces_s) if undisturbed_reduces_s else 0.0
    for view, exchange in exchanges.items():
        if exchange.commit_s is not None and exchange.is_disturbed:
            from_s = max(exchange.reduce_from_s, exchange.commit_s - usual_reduce_s)
            exchanges[view] = replace(exchange, reduce_from_s=from_s)
    return exchanges


def _build_exchange(
    members: Sequence[Computation], absences: Sequence[Absence], step_time_s: float
) -> Exchange:
    """Combine the computations that the members of one view reported for one step. Of a member's
    attempts, `first` began the computation, and `last` is the one in this view.
    """
    viewed_s = min(member.last.viewed_s for member in members)
    # When each replica of the view voted. One that reported nothing never did: it was still in the
    # exchange when it was lost or the job ended.
    voted_s = dict.fromkeys(members[0].last.replicas, inf)
    voted_s.update((member.replica, member.last.voted_s) for member in members)
    commits_s = [member.last.voted_s for member in members if member.last.committed]
    return Exchange(
        computations=members,
        # The member that came last to the new rings is the only one that did not wait for others.
        reconfigure_s=min(member.last.reconfigure_s for member in members),
        heal_s=max(member.last.heal_s for member in members),
        # The AllReduce begins when the last member has computed, has its view and rings, and
        # healed.
        reduce_from_s=max(
            # Ranks ask for the view before they compute, so the two overlap.
            max(member.first.asked_s + step_time_s, member.last.viewed_s)
            + member.last.reconfigure_s
            + member.last.heal_s
            for member in members
        ),
        commit_s=min(commits_s, default=None),
        # An exchange is disturbed if a member was absent between the view and its own vote.
        is_disturbed=any(
            absence.replica in voted_s and absence.overlaps(viewed_s, voted_s[absence.replica])
            for absence in absences
        ),
    )
