"""Faults between the hosts of a modelled network, as rules that add up: delay, loss and cuts.

TCP turns loss into delay: a lost packet is sent again after 200 ms, then after intervals that
double (Linux: TCP_RTO_MIN, tcp_retries2 15). Data sent across a permanent cut never arrives, and no
process gets an error, just as when a host loses power.

The functions are pure: times and random numbers are arguments.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

RTO_S, RTO_MAX_S, RETRIES = 0.2, 120.0, 15
"""Linux's retransmissions: the first timeout and the largest, in seconds, and how many there
are.
"""


@dataclass(frozen=True)
class Link:
    """A rule for traffic between any host of one set and any host of another, in both directions
    unless `one_way`. The effects of several rules add up.
    """

    hosts: range
    others: range
    delay_s: float = 0.0
    loss: float = 0.0
    """The share of packets that is lost, from 0 to 1."""
    cut_from_s: float | None = None
    """When the cut begins, in seconds: from then on nothing passes; None: there is no cut."""
    cut_to_s: float | None = None
    """When the cut ends, in seconds; None: never."""
    one_way: bool = False
    """True if the rule applies only to traffic from `hosts` to `others`."""
    is_pause: bool = False
    """True if the cut stands for stopped processes whose kernel still works: connections are
    established and data is acknowledged, and it is read as soon as the cut ends.
    """

    def joins(self, host: int, other: int) -> bool:
        """Return whether the rule applies to traffic from `host` to `other`."""
        if host in self.hosts and other in self.others:
            return True
        return not self.one_way and host in self.others and other in self.hosts

    def is_cut(self, at_s: float) -> bool:
        """Return whether the cut lets nothing pass at `at_s`."""
        if self.cut_from_s is None or at_s < self.cut_from_s:
            return False
        return self.cut_to_s is None or at_s < self.cut_to_s


class Links:
    """All fault rules of one simulated world."""

    def __init__(self, rules: Sequence[Link], sample: Callable[[], float]) -> None:
        """Take the rules, and `sample`, which returns a random number from 0 to 1 for each possible
        loss.
        """
        self._rules = list(rules)
        self._sample = sample
        self.has_one_way_rule = any(rule.one_way for rule in rules)
        """True if a reply may be lost even though the request got through."""
        self._by_hosts: dict[tuple[int, int], tuple[Link, ...]] = {}

    def add_pause(self, hosts: range, everyone: range, from_s: float, to_s: float | None) -> None:
        """Stop the processes of `hosts` between these times: nothing that they write or that is
        written to them is read meanwhile. `to_s` is None if they never resume.
        """
        self.add(Link(hosts, everyone, cut_from_s=from_s, cut_to_s=to_s, is_pause=True))

    def add(self, rule: Link) -> None:
        """Add a rule that applies in both directions."""
        self._rules.append(rule)
        self._by_hosts.clear()

    def passes(self, host: int, other: int, at_s: float) -> bool:
        """Return whether one packet sent at `at_s` arrives, regardless of delays."""
        return all(
            not link.is_cut(at_s) and not (link.loss and self._sample() < link.loss)
            for link in self._links_between(host, other)
            # A paused process's kernel still answers, so a pause loses no packets.
            if not link.is_pause
        )

    def delay_s(self, host: int, other: int) -> float:
        """Return the seconds that a packet takes beyond its latency."""
        return sum(link.delay_s for link in self._links_between(host, other))

    def late_s(self, host: int, other: int, at_s: float) -> float | None:
        """Return how many seconds later than usual data sent at `at_s` arrives, including TCP's
        retransmissions; None if it never arrives.
        """
        if not self._links_between(host, other):
            return 0.0
        again_s, waited_s = RTO_S, 0.0
        for _ in range(RETRIES + 1):
            if self.passes(host, other, at_s + waited_s):
                paused_s = self._paused_s(host, other, at_s + waited_s)
                return None if paused_s is None else waited_s + paused_s + self.delay_s(host, other)
            waited_s += again_s
            again_s = min(2 * again_s, RTO_MAX_S)
        return None

    def _paused_s(self, host: int, other: int, at_s: float) -> float | None:
        """Return the seconds from `at_s` until neither host is paused; None if that is never."""
        resumed_s = at_s
        for link in self._links_between(host, other):  # pauses are added in the order of time
            if link.is_pause and link.is_cut(resumed_s):
                if link.cut_to_s is None:
                    return None
                resumed_s = link.cut_to_s
        return resumed_s - at_s

    def _links_between(self, host: int, other: int) -> tuple[Link, ...]:
        links = self._by_hosts.get((host, other))
        if links is None:
            links = tuple(rule for rule in self._rules if rule.joins(host, other))
            self._by_hosts[host, other] = links
        return links
