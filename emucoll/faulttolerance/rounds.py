"""A coordinator's memory between its decisions: which replicas are alive, which ask for a view, and
the last view.

This module must not know how replicas reach the coordinator, nor any clock: the time is an
argument.
"""

from dataclasses import replace

from emucoll.faulttolerance.views import Limits, Member, Policy, Situation, View, ViewRequest

TORCHFT_TICK_S = 0.1
"""Seconds between two decisions of torchft's lighthouse. The interval matters after an empty view,
which is issued again each time.
"""


class QuorumState:
    """Rounds of requests and views: replicas ask who trains together next, and a view answers them.

    Times are seconds of one clock, which never goes back. Call `decide` once after each request,
    when `on_heartbeat` returns True, and at `next_decision_s`. Don't call it in a loop until there
    is no view, because torchft's rules can issue an empty one again and again.
    """

    def __init__(self, policy: Policy, limits: Limits, last: View | None = None) -> None:
        """Begin with `last`, the view issued last: the one stored before a restart, or `BEGINNING`
        for a new job. If it is None, `strict` first listens for a heartbeat timeout to learn which
        replicas live.
        """
        self.last = last
        self._policy = policy
        self._limits = limits
        self._last_heartbeat_s: dict[str, float] = {}
        self._asks: dict[str, ViewRequest] = {}
        self._decided_s = float("-inf")

    def on_heartbeat(self, replica: str, now_s: float) -> bool:
        """Note a heartbeat. Returns True if a decision is due, because the replica asks for a view
        and had counted as dead.
        """
        before_s = self._last_heartbeat_s.get(replica)
        self._last_heartbeat_s[replica] = now_s
        return replica in self._asks and (
            before_s is None or now_s >= before_s + self._limits.heartbeat_timeout_s
        )

    def on_request(self, member: Member, now_s: float) -> None:
        """Note that a replica asks for a view, which also counts as a heartbeat.

        A replica that asks again keeps its place. A late request of an earlier incarnation is
        dropped.
        """
        ask = ViewRequest(member, now_s)
        before = self._asks.get(member.replica)
        if before is not None:
            if before.member.incarnation > member.incarnation:
                return
            if before.member.incarnation == member.incarnation:
                ask = ViewRequest(member, before.since_s, again_s=now_s)
        self._asks[member.replica] = ask
        self.on_heartbeat(member.replica, now_s)

    def cancel_request(self, replica: str) -> None:
        """Note that a replica has stopped waiting: its deadline passed, or its connection broke."""
        ask = self._asks.get(replica)
        if ask is not None:
            self._asks[replica] = replace(ask, waits=False)

    def decide(self, now_s: float) -> View | str:
        """Return the next view, or why there is none yet.

        A view answers all replicas that are in it. One that waits and isn't in it goes on waiting,
        as if it had just asked: it may be in the next view.
        """
        self._decided_s = now_s
        view = self._policy(
            Situation(now_s, self._last_heartbeat_s, self._asks, self.last), self._limits
        )
        if isinstance(view, View):
            self.last = view
            answered = {member.replica for member in view.members}
            self._asks = {
                replica: ViewRequest(ask.member, now_s)
                for replica, ask in self._asks.items()
                if ask.waits and replica not in answered
            }
            # Forget dead replicas; otherwise a job with many restarts would remember all its
            # processes.
            self._last_heartbeat_s = {
                replica: heartbeat_s
                for replica, heartbeat_s in self._last_heartbeat_s.items()
                if now_s < heartbeat_s + self._limits.heartbeat_timeout_s
            }
        return view

    def reset_for_restart(self) -> None:
        """Prepare for replicas that start from a checkpoint. Epochs go on from the last one."""
        self.last = View(self.last.epoch if self.last is not None else 0, ())

    @property
    def next_decision_s(self) -> float | None:
        """Return when the decision may change through the passing of time alone, which may be in
        the past; None: never.
        """
        limits, asks = self._limits, self._asks.values()
        if not asks:
            return None
        # An empty view with epoch 0 is only `BEGINNING`, and was never issued.
        if self.last is not None and self.last.epoch and not self.last.members:
            return self._decided_s + TORCHFT_TICK_S
        starts = {s for ask in asks for s in (ask.since_s, ask.again_s) if s is not None}
        ends = [start + limits.join_timeout_s for start in starts]
        ends += [
            s + limits.heartbeat_timeout_s for s in starts | set(self._last_heartbeat_s.values())
        ]
        return min((end for end in ends if end > self._decided_s), default=None)
