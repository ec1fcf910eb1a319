"""The decision of a fault-tolerant job's coordinator on which replicas train together, as pure
functions.

A view (a "quorum" in torchft) is the list of replicas that take the next step together. Its number
is its epoch. Two policies decide: `torchft` follows the rules of torchft's lighthouse, their faults
included, and `strict` follows rules that guarantee what those break. This module must not know
clocks, sockets or random numbers: the time is part of the situation.

A policy of your own is a function from `Situation` and `Limits` to the next `View`, or to a text
that explains why there is none yet. A view needs a new epoch if its members have changed or a step
has failed, since only then do ranks form new rings.

Example, which never leaves out a living replica, and otherwise decides like `strict`:

    from emucoll.faulttolerance.views import Limits, Situation, View, strict

    def wait_for_all(situation: Situation, limits: Limits) -> View | str:
        living = {
            replica
            for replica, heard_s in situation.heard_s.items()
            if situation.now_s - heard_s < limits.heartbeat_timeout_s
        }
        if late := living - situation.asks.keys():
            return f"waiting for {', '.join(sorted(late))}"
        return strict(situation, limits)

Saved as `mine.py`, it runs with `emucoll ft run --world virtual --replicas 3 --ranks-per-replica 2
--steps 10 --inject replica=1:kill@1s,back=1s --policy mine:wait_for_all`.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Set
from dataclasses import dataclass, replace
from typing import TypeAlias

from emucoll.wire.address import Address


@dataclass(frozen=True, slots=True)
class Member:
    """The state that a replica reports when it asks for a view."""

    replica: str
    """The replica's id. Members are ordered by this string, so "10" comes before "9"."""
    step: int
    """The number of steps that the replica has committed."""
    incarnation: int = 0
    """The number of times that the replica has been started before."""
    address: Address | None = None
    """The address at which its manager listens."""
    ranks: int = 1
    shrink_only: bool = False
    """True if the replica wants no member in the next view that was not in the last."""
    failures: int = 0
    """The number of steps in a row that the replica failed to commit."""
    epoch: int = 0
    """The `View.epoch` of the last view that included the replica, or 0 if there was none."""


@dataclass(frozen=True, slots=True)
class ViewRequest:
    """A replica's request for the next view."""

    member: Member
    since_s: float
    """When the replica first asked for this view."""
    waits: bool = True
    """False if the replica has given up waiting. Its request still stands."""
    again_s: float | None = None
    """When the replica last asked, if more than once. torchft counts from then."""


@dataclass(frozen=True, slots=True)
class View:
    """The ordered list of replicas that train together until the next view. `epoch` is a counter
    that increases when the members change, and after a failed step.
    """

    epoch: int
    members: tuple[Member, ...]


BEGINNING = View(0, ())
"""The last view of a new job: the coordinator knows that there was none before."""


class StateLost(str):
    """The reason why there can be no further view: no replica has the job's state."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Limits:
    """What a job requires of its views."""

    required: int = 1
    """The fewest members that a view may have."""
    join_timeout_s: float = 60.0
    """How many seconds to wait for a living replica that has not asked for the view yet."""
    heartbeat_timeout_s: float = 5.0
    """Seconds without a heartbeat after which a replica counts as dead."""


@dataclass(frozen=True, slots=True)
class Situation:
    """All that a coordinator knows when it decides."""

    now_s: float
    heard_s: Mapping[str, float]
    """The time of each replica's last heartbeat."""
    asks: Mapping[str, ViewRequest]
    """The requests, by replica."""
    last: View | None
    """The previous view. It is None if the coordinator does not know that view, for example after a
    restart.
    """


Policy: TypeAlias = Callable[[Situation, Limits], View | str]
"""A function from a `Situation` and `Limits` to the next `View`. If there can be no view yet, it
returns a string that explains why.
"""


def torchft(situation: Situation, limits: Limits) -> View | str:
    """Decide as torchft's lighthouse does (`quorum_compute` in src/lighthouse.rs, 0.2.0).

    This reproduces its faults, too. It may issue an empty view or one with fewer than `required`
    members, count replicas that no longer wait, leave out a healthy member because a newcomer has
    waited for long, and begin its epochs anew after a restart. It does not notice a replica that
    restarted under its id. And its join timeout begins anew when all replicas ask again, so
    replicas that give up before it has passed get no view while another one is late.
    """
    # torchft takes a restart for the beginning of a job.
    last = None if situation.last == BEGINNING else situation.last
    living = _live_replicas(situation, limits)
    asking = {replica: ask for replica, ask in situation.asks.items() if replica in living}
    candidates = _sort_members(ask.member for ask in asking.values())
    if last is not None:
        previous = {member.replica for member in last.members}
        if any(member.shrink_only for member in candidates):
            candidates = tuple(member for member in candidates if member.replica in previous)
        # torchft's fast path skips all checks below, which is how a view can be too small.
        if previous <= asking.keys():
            return _torchft_view(candidates, last)
    if len(asking) < limits.required:
        return f"{len(asking)} of {limits.required} required replicas have asked"
    if len(asking) <= len(living) // 2:
        return f"{len(asking)} of {len(living)} living replicas have asked, which is not a majority"
    late = living - asking.keys()
    first_s = min((_joined_s(ask) for ask in asking.values()), default=situation.now_s)
    if late and situation.now_s < first_s + limits.join_timeout_s:
        return f"waiting for {_format_replicas(late)}, up to the join timeout"
    return _torchft_view(candidates, last)


def _joined_s(ask: ViewRequest) -> float:
    """Return the time from which torchft counts the join timeout."""
    return ask.since_s if ask.again_s is None else ask.again_s


def _torchft_view(members: tuple[Member, ...], last: View | None) -> View:
    """Return a view of these members. It has a new epoch if their ids differ from the last view's,
    or if one of them failed to commit a step.
    """
    if last is None:
        return View(1, members)
    same = [member.replica for member in members] == [member.replica for member in last.members]
    changed = not same or any(member.failures for member in members)
    return View(last.epoch + changed, members)


def strict(situation: Situation, limits: Limits) -> View | str:
    """Decide such that the job keeps a single state, in whatever order things happen.

    - Epochs only increase. A coordinator that was restarted goes on from the epochs that members
      report.
    - A view has a new epoch if its members or their incarnations differ from the last view's, or if
      a step failed, and only then.
    - A view has `required` members or more, and each of them lives and waits for the answer.
    - The last view is carried on: at least one replica that was in it, and has not restarted since,
      is in the next. Such a replica is called a carrier. No member is ahead of the carriers, and
      newcomers take their state from them.
    - Members of the last view have the join timeout to ask, from when the first of them asked.

    Once all members of the last view are gone or have restarted, no replica has the job's state any
    more. To go on, the job would need a checkpoint, and the coordinator can't know which. So it
    refuses to issue a view until the job is started anew, coordinator included.

    Two cases are not covered. Two coordinators at the same time do no harm only if `required` is
    more than half of all replicas. And a coordinator that was restarted without its last view
    learns of it from that view's members: if none of them lives, other replicas may go on from an
    older view.
    """
    last = _last_view_if_current(situation)
    before = None if last is None else {m.replica: m.incarnation for m in last.members}
    living = _live_replicas(situation, limits)
    waiting = {
        replica: ask.member
        for replica, ask in situation.asks.items()
        if ask.waits and replica in living and not _is_outdated(ask.member, before)
    }
    if not waiting:
        return "no living replica waits for a view"
    if before:
        carriers = {r for r, member in waiting.items() if before.get(r) == member.incarnation}
    else:
        # Without a last view, the replicas that know the latest epoch have the latest state.
        newest = max(member.epoch for member in waiting.values())
        carriers = {r for r, member in waiting.items() if member.epoch == newest}
    reason = _reason_to_wait(situation, limits, before, waiting.keys(), carriers)
    if reason:
        return reason
    # `shrink_only` counts only for members of the last view. Otherwise a newcomer could keep itself
    # and all other newcomers out for ever.
    known = {r: member for r, member in waiting.items() if before and r in before}
    if any(member.shrink_only for member in known.values()):
        waiting = known
    if len(waiting) < limits.required:
        return f"{len(waiting)} of {limits.required} required replicas have asked"
    highest = max(waiting[replica].step for replica in carriers)
    members = _sort_members(
        member if replica in carriers else _mark_as_behind(member, highest)
        for replica, member in waiting.items()
    )
    return View(_strict_epoch(members, situation), members)


def _reason_to_wait(
    situation: Situation,
    limits: Limits,
    before: Mapping[str, int] | None,
    waiting: Set[str],
    carriers: Set[str],
) -> str:
    """Return why the waiting replicas, with the carriers among them, cannot go on yet; empty if
    they can.

    `before` has the incarnations of the last view's members. It is empty if the job begins, and
    None if the coordinator does not know them.
    """
    now_s = situation.now_s
    # Every living replica sends a heartbeat within one heartbeat timeout. Only a restarted
    # coordinator has to wait that long, since it may still lack heartbeats from members of the last
    # view.
    first_s = min(situation.asks[replica].since_s for replica in waiting)
    has_all_heartbeats = before is not None and before.keys() <= situation.heard_s.keys()
    if not has_all_heartbeats and now_s < first_s + limits.heartbeat_timeout_s:
        return "waiting for heartbeats: the coordinator has just started"

    late = _live_replicas(situation, limits) - waiting
    # A late newcomer never holds up a running job.
    if before:
        late &= before.keys()
    if late and (before is None or not carriers):
        return f"waiting for {_format_replicas(late)}, because the others may lack the job's state"
    if before and not carriers:
        return StateLost(
            f"no replica has the job's state any more: {_format_replicas(before)} died or restarted"
        )
    first_s = min(situation.asks[replica].since_s for replica in carriers)
    if late and now_s < first_s + limits.join_timeout_s:
        return f"waiting for {_format_replicas(late)}, up to the join timeout"
    return ""


def _is_outdated(member: Member, before: Mapping[str, int] | None) -> bool:
    """Return whether the last view has a later incarnation of this replica."""
    return before is not None and member.incarnation < before.get(member.replica, 0)


def _last_view_if_current(situation: Situation) -> View | None:
    """Return the view issued last, or None if members know a later one, from another
    coordinator.
    """
    last = situation.last
    return last if last is not None and last.epoch >= _latest_known_epoch(situation) else None


def _latest_known_epoch(situation: Situation) -> int:
    """Return the latest epoch that any member knows."""
    return max((ask.member.epoch for ask in situation.asks.values()), default=0)


def _mark_as_behind(newcomer: Member, highest: int) -> Member:
    """Return a newcomer with its step set below `highest`, so that it takes state from the others.

    The newcomer may have as many steps as the others or more, but it did them apart from them. If
    the others have not finished a step, it gets step -1. A newcomer that has not finished a step
    either is left as it is.
    """
    if newcomer.step < highest or newcomer.step == 0:
        return newcomer
    return replace(newcomer, step=highest - 1)


def _strict_epoch(members: tuple[Member, ...], situation: Situation) -> int:
    """Return the last epoch if the view has the same processes and no step failed, or else a new
    one.
    """
    last = _last_view_if_current(situation)
    if last is not None and not any(member.failures for member in members):
        processes = [(member.replica, member.incarnation) for member in members]
        if processes == [(member.replica, member.incarnation) for member in last.members]:
            return last.epoch
    return 1 + max(_latest_known_epoch(situation), situation.last.epoch if situation.last else 0)


POLICIES: dict[str, Policy] = {"torchft": torchft, "strict": strict}
"""The policies by name."""


def healing_sources(view: View, position: int, at_first_step: bool = True) -> dict[int, int]:
    """Return which member takes state from which, among the ranks of one position in their
    replicas.

    The result maps the index in `view.members` of each member that has to take state to the index
    of the one that gives it. Members below the highest step take state. Before the first step all
    members take that of one of them, unless `at_first_step` (torchft's `init_sync`) is off.
    Different positions take from different members, which spreads the load.
    """
    highest = max((member.step for member in view.members), default=0)
    ahead = [i for i, member in enumerate(view.members) if member.step == highest]
    if highest == 0 and at_first_step and ahead:
        ahead = [ahead[position % len(ahead)]]
    behind = sorted(set(range(len(view.members))).difference(ahead))
    return {taker: ahead[(i + position) % len(ahead)] for i, taker in enumerate(behind)}


def _live_replicas(situation: Situation, limits: Limits) -> set[str]:
    """Return the replicas whose last heartbeat is within the heartbeat timeout."""
    return {
        replica
        for replica, heard_s in situation.heard_s.items()
        if situation.now_s < heard_s + limits.heartbeat_timeout_s
    }


def _sort_members(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.replica))


def _format_replicas(replicas: Collection[str]) -> str:
    """Return the first few replicas as text for a message."""
    first = ", ".join(sorted(replicas)[:3])
    return first if len(replicas) <= 3 else f"{first} and {len(replicas) - 3} more"
