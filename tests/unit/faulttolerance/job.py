"""A job of one rank a replica, simulated on a coordinator's `QuorumState`, and what its views have
to keep.

Replicas commit steps, take state, fail, die and come back; what they have learnt is one number, so
that it shows when two of them trained apart.
"""

from dataclasses import dataclass
from itertools import count

from emucoll.faulttolerance.rounds import QuorumState
from emucoll.faulttolerance.views import BEGINNING, Limits, Member, Policy, View, healing_sources

TICK_S = 0.02

EPOCHS = "epochs increase"
RESTARTS = "a restarted member is another epoch"
ENOUGH = "a view has the required members"
WAITING = "all members wait for the answer"
CARRIED_ON = "the last view is carried on"
TIME_TO_JOIN = "members of the last view have the join timeout"
ONE_STATE = "members have one state"


@dataclass
class Replica:
    """One process of a replica, and the truth about it."""

    name: str
    incarnation: int = 0
    silent: bool = False
    """It lives, and its heartbeats do not arrive."""
    waits: bool = False
    trains: bool = False
    answered_s: float = float("-inf")
    step: int = 0
    state: int = 0
    view: View | None = None
    """The last that it was in."""
    failures: int = 0

    @property
    def process(self) -> tuple[str, int]:
        return self.name, self.incarnation


class Job:
    """Replicas and their coordinator; `views` has what it issued, `broken` what those broke."""

    def __init__(self, policy: Policy, limits: Limits, ticks: bool = True) -> None:
        """`ticks`: it decides at each tick, as torchft's lighthouse does, not only when due."""
        self.policy, self.limits = policy, limits
        self.round = QuorumState(policy, limits, BEGINNING)
        self.ticks = ticks
        self.now_s = 0.0
        self.living: dict[str, Replica] = {}
        self.views: list[tuple[float, View]] = []
        self.broken: set[str] = set()
        self.reason = ""
        self.lost = False
        """The coordinator forgot the last view, and nobody who knew of it lived."""
        self._forgot = False
        self._starts: dict[str, int] = {}
        self._round_began_s: float | None = None
        """When the first member of the last view asked."""
        self._states = count(1)

    def start(self, name: str, step: int = 0) -> None:
        """A process begins, from a checkpoint or from nothing; its state is nobody else's."""
        incarnation = self._starts.get(name, -1) + 1
        self._starts[name] = incarnation
        self.living[name] = Replica(name, incarnation, step=step, state=next(self._states))
        self._hear(name)

    def kill(self, name: str) -> None:
        if self.living.pop(name).waits:
            self.round.cancel_request(name)

    def resume(self, name: str) -> None:
        self.living[name].silent = False
        self._hear(name)

    def ask(self, name: str, commits: bool = True, shrink_only: bool = False) -> None:
        """The replica ends the step that it is in, and asks for the next view."""
        replica = self.living[name]
        if replica.trains and commits:
            assert replica.view is not None
            replica.step += 1
            replica.state = hash((replica.state, replica.view.epoch, _processes(replica.view)))
        replica.failures = replica.failures + 1 if replica.trains and not commits else 0
        replica.trains, replica.waits, replica.silent = False, True, False
        if self._round_began_s is None and replica.process in self.carriers:
            self._round_began_s = self.now_s
        member = Member(
            name,
            replica.step,
            replica.incarnation,
            shrink_only=shrink_only,
            failures=replica.failures,
            epoch=replica.view.epoch if replica.view else 0,
        )
        self.round.on_request(member, self.now_s)
        self._decide()

    def give_up(self, name: str) -> None:
        self.living[name].waits = False
        self.round.cancel_request(name)

    def restart_coordinator(self, remembers: bool = False) -> None:
        """All connections break; whoever waited has to ask again."""
        self.round = QuorumState(self.policy, self.limits, self.round.last if remembers else None)
        self._forgot = self._forgot or not remembers
        self._round_began_s = None
        for replica in self.living.values():
            replica.waits = False

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.now_s += TICK_S
            look_s = self.round.next_decision_s
            due = self.ticks or (look_s is not None and look_s <= self.now_s)
            for replica in self.living.values():
                due |= not replica.silent and self.round.on_heartbeat(replica.name, self.now_s)
            if due:
                self._decide()

    def happen(self, event: str) -> None:
        """What one event does, unless it cannot be now.

        `a+` a replica starts, `a-` it is killed, `a?` it asks for a view, `a~` it asks after a step
        that failed, `a/` it asks for a view without newcomers, `a!` it gives up waiting, `a.` its
        heartbeats no longer arrive, `a:` they do again. The coordinator is restarted: `-?` and has
        forgotten the last view, `-!` and remembers it.
        """
        name, what = event
        replica = self.living.get(name)
        if name == "-":
            self.restart_coordinator(remembers=what == "!")
        elif replica is None:
            if what == "+":
                self.start(name)
        elif what == "-":
            self.kill(name)
        elif what == ".":
            replica.silent = True
        elif what == ":":
            self.resume(name)
        elif what == "!" and replica.waits:
            self.give_up(name)
        elif what in "?~/" and not replica.waits:
            self.ask(name, commits=what != "~", shrink_only=what == "/")

    def _hear(self, name: str) -> None:
        if self.round.on_heartbeat(name, self.now_s):
            self._decide()

    def _decide(self) -> None:
        view = self.round.decide(self.now_s)
        if isinstance(view, str):
            self.reason = view
            return
        heard = {r.process for r in self.living.values() if not r.silent}
        self.lost = self.lost or (
            self._forgot and bool(self.carriers) and not self.carriers & heard
        )
        self.broken |= self._broken_by(view)
        self.views.append((self.now_s, view))
        self._forgot, self._round_began_s = False, None
        self._train(view)

    def _train(self, view: View) -> None:
        """Members that wait take state where they have to, and begin the step."""
        here = [self.living.get(member.replica) for member in view.members]
        before = [None if replica is None else replica.state for replica in here]
        highest = max((member.step for member in view.members), default=0)
        for taker, giver in healing_sources(view, 0).items():
            replica, state = here[taker], before[giver]
            if replica is not None and state is not None:
                replica.state, replica.step = state, highest
        answered = [replica for replica in here if replica is not None and replica.waits]
        for replica in answered:
            replica.waits, replica.trains, replica.view = False, True, view
            replica.answered_s = self.now_s
        if len({(replica.step, replica.state) for replica in answered}) > 1:
            self.broken.add(ONE_STATE)

    def _broken_by(self, view: View) -> set[str]:
        """What a view does not keep, by the truth and not by what the coordinator knows."""
        waiting = {name for name, replica in self.living.items() if replica.waits}
        kept = {
            ENOUGH: len(view.members) >= max(1, self.limits.required),
            WAITING: waiting.issuperset(member.replica for member in view.members),
        }
        if self.views:
            last = self.views[-1][1]
            highest = max((member.step for member in view.members), default=0)
            ahead = {_process(member) for member in view.members if member.step == highest}
            newer, older = view.epoch > last.epoch, view.epoch < last.epoch
            same_names = [m.replica for m in view.members] == [m.replica for m in last.members]
            kept |= {
                EPOCHS: newer or (same_names and not older),
                RESTARTS: newer or not same_names or _processes(view) == _processes(last),
                CARRIED_ON: bool(self.carriers & ahead),
                TIME_TO_JOIN: self._had_time_to_join(view),
            }
        return {what for what, is_kept in kept.items() if not is_kept}

    def _had_time_to_join(self, view: View) -> bool:
        """Whether no healthy member of the last view was left out before its time."""
        if not (self.carriers & self._healthy).difference(_processes(view)):
            return True
        began_s = self._round_began_s
        return began_s is not None and self.now_s > began_s + self.limits.join_timeout_s - 1e-9

    @property
    def _healthy(self) -> set[tuple[str, int]]:
        return {replica.process for replica in self.living.values() if not replica.silent}

    @property
    def carriers(self) -> set[tuple[str, int]]:
        """Processes of the last view."""
        return set(_processes(self.views[-1][1])) if self.views else set()


def _process(member: Member) -> tuple[str, int]:
    return member.replica, member.incarnation


def _processes(view: View) -> tuple[tuple[str, int], ...]:
    return tuple(_process(member) for member in view.members)
