"""Ends the real ranks' sleeps in the order of the cluster's time, mostly without waiting."""

import time
from collections import defaultdict
from dataclasses import dataclass

from emucoll.harness.runtime.script.failure import EndlessPolling
from emucoll.harness.runtime.script.lines import describe_caller
from emucoll.harness.runtime.script.messages import Reply, Sleep, Stack
from emucoll.harness.runtime.script.roster import Roster, host_mates

_PATIENCE_S = 5.0
"""The real time that a rank gets for whatever it may wait for outside the real ranks."""
_MIN_OVERDUE_S = 2.0
"""A sleep ends after its real length even if another rank is busy, which may be spinning for this
one. A short sleep lasts this long then, or its polls would count the emulation's own time.
"""
_POLLS_BEFORE_MATES = 2
_MAX_POLLS, _MAX_POLLING_S = 20_000, 7200.0


@dataclass
class _Polls:
    """The sleeps of one rank in one loop, since any real rank has last got further."""

    count: int = 0
    seconds: float = 0.0
    uses_store: bool = False


class Sleepers:
    """The ranks whose main thread sleeps."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._sleeps: dict[int, tuple[Sleep, float]] = {}
        """Each rank's request, with the real time at which it came."""
        self._polls: dict[int, _Polls] = defaultdict(_Polls)

    @property
    def has_sleepers(self) -> bool:
        """True if at least one real rank is sleeping."""
        return bool(self._sleeps)

    def that_may_end(self) -> list[tuple[int, Stack]]:
        """Return the ranks and the places of the sleeps that need no real time."""
        return [(r, sleep.stack) for r, (sleep, _) in self._sleeps.items() if not sleep.has_helpers]

    def receive(self, rank: int, sleep: Sleep) -> None:
        """Take a rank's request."""
        self._sleeps[rank] = sleep, time.monotonic()
        if not sleep.is_polling:
            self.note_progress()

    def note_progress(self) -> None:
        """Note that a rank has done something that a polling rank may be waiting for."""
        self._polls.clear()

    def note_store_request(self, rank: int) -> None:
        """Note that a rank may poll the store, which answers for the absent ranks itself."""
        self._polls[rank].uses_store = True

    def wake_overdue(self) -> None:
        """End the sleeps that have lasted as long as they should."""
        for rank, (sleep, began_at) in list(self._sleeps.items()):
            if time.monotonic() - began_at > max(sleep.seconds, _MIN_OVERDUE_S):
                self.wake(rank)

    def wake_earliest(self) -> bool:
        """End the sleep that would end first on the cluster, now that all ranks wait. Return False
        if it has to last longer. Raises EndlessPolling.
        """
        rank = min(self._sleeps, key=self._ends_at_s)
        (sleep, began_at), polls = self._sleeps[rank], self._polls[rank]
        real_s = min(sleep.seconds, _PATIENCE_S) if sleep.has_helpers else 0.0
        is_fruitless = polls.count >= _POLLS_BEFORE_MATES and all(
            other.is_polling for other, _ in self._sleeps.values()
        )
        if is_fruitless and not polls.uses_store and self._start_host_mates(rank, sleep):
            return True
        if is_fruitless and not sleep.has_helpers:
            if polls.count > _MAX_POLLS or polls.seconds > _MAX_POLLING_S:
                raise EndlessPolling(rank, sleep.stack, polls.seconds)
            if polls.seconds < _PATIENCE_S:
                real_s = min(sleep.seconds, _PATIENCE_S)
        if time.monotonic() - began_at < real_s:
            return False
        self.wake(rank)
        return True

    def _ends_at_s(self, rank: int) -> float:
        return self._roster.path(rank).total_s + self._sleeps[rank][0].seconds

    def _start_host_mates(self, rank: int, sleep: Sleep) -> bool:
        """The first rank of a host is the likeliest to be waited for, so it gets a chance alone."""
        leader, *others = host_mates(self._roster.hosts, [rank])
        why = f"waited for at {describe_caller(sleep.stack)['location']}"
        has_started = self._roster.add([leader], why) or self._roster.add(others, why)
        if has_started:
            self.note_progress()
        return has_started

    def wake(self, rank: int) -> None:
        """End a rank's sleep."""
        sleep, _ = self._sleeps.pop(rank)
        if sleep.is_polling and all(other.is_polling for other, _ in self._sleeps.values()):
            self._polls[rank].count += 1
            self._polls[rank].seconds += sleep.seconds
        self._roster.reply(rank, Reply(sleep.serial))
