"""Chooses the faults that a search tries at each point of a program."""

import math
from collections.abc import Iterator, Sequence
from functools import partial

from emucoll.errors import ErrorCode
from emucoll.harness.resilience.ft.program_search.trial import Outcome, Point
from emucoll.harness.resilience.ft.search_spec import STORE_FAULTS, SearchSpec
from emucoll.harness.runtime.layer.observed import HALF_WRITE
from emucoll.harness.runtime.simulation.call_history import WITH_REPLY
from emucoll.harness.spec.faults import Outage, RankOutage, StoreOutage
from emucoll.hosts import HostMap
from emucoll.programs.calls import SLEEP

_LONG_PAUSE_SHARES = (0.55, 1.1)
"""The added pauses, as shares of the program's longest wait. After the longer one, the other ranks
may have finished, so that it can no longer harm them.
"""


class FaultChooser:
    """Knows which faults a program is meant to survive, from its run without faults."""

    def __init__(self, spec: SearchSpec, hosts: HostMap, baseline: Outcome) -> None:
        self._spec, self._hosts, self._baseline = spec, hosts, baseline
        self.long_pauses_s: list[float] = []
        if spec.adds_long_pauses and "pause" in spec.faults:
            waits_s = [wait_s for wait_s in baseline.usage.waits_s if wait_s <= spec.deadline_s]
            pauses_s = (math.floor(share * max(waits_s, default=0)) for share in _LONG_PAUSE_SHARES)
            self.long_pauses_s = [
                float(pause_s) for pause_s in pauses_s if pause_s > max(spec.back_s)
            ]
        # Only a peer on a stream can tell a dead host from a crash.
        is_like_crash = "crash" in spec.faults and not baseline.uses_streams
        self.kills_hosts = "dead" in spec.faults and not is_like_crash

    def at(self, point: Point, earlier: Sequence[Outage] = ()) -> Iterator[Outage]:
        """Yield the faults that may strike before a call, after the `earlier` ones."""
        spec, kinds = self._spec, self._spec.faults
        fault = partial(RankOutage, rank=point.rank, call=point.call, nth=point.nth)
        # The end of this rank would take the store along, which few programs are meant to survive.
        owns_store = point.rank == self._baseline.store_owner
        may_go = not owns_store and self._may_lose([point.rank], earlier)
        may_restart = ("store-restart" if owns_store else "restart") in kinds
        is_within_write = point.operation == HALF_WRITE

        if "term" in kinds and point.handles_sigterm and not is_within_write:
            # The rank then stays away or comes back, as it does after the other faults.
            is_only_ending = "crash" not in kinds and "restart" not in kinds
            if may_go and ("crash" in kinds or is_only_ending):
                yield fault(what="term")
            if may_restart or (is_only_ending and not owns_store):
                yield from (fault(what="term", back_s=back_s) for back_s in spec.back_s)
        if point.operation == SLEEP:
            return
        if "crash" in kinds and may_go:
            yield fault(what="crash")
        for back_s in spec.back_s:
            if "pause" in kinds and not is_within_write:
                yield fault(what="pause", back_s=back_s)
            if may_restart:
                yield fault(what="crash", back_s=back_s)
        if self.kills_hosts and self._may_lose_host(point.rank, earlier):
            yield fault(what="dead")
        if not is_within_write:
            yield from (fault(what="pause", back_s=pause_s) for pause_s in self.long_pauses_s)
        if not point.is_local:
            yield from self._of_store(point)

    def _of_store(self, point: Point) -> Iterator[Outage]:
        kinds = self._spec.faults
        fault = partial(StoreOutage, caller=point.rank, call=point.call, nth=point.nth)
        for back_s in self._spec.back_s:
            if "store-pause" in kinds:
                yield fault(what="pause", back_s=back_s)
            if "store-restart" in kinds and self._baseline.store_owner is None:
                yield fault(what="crash", back_s=back_s)
        if not STORE_FAULTS.isdisjoint(kinds) and point.operation in WITH_REPLY:
            yield RankOutage(rank=point.rank, what="lost-reply", call=point.call, nth=point.nth)

    def kind_of(self, fault: Outage) -> str:
        """Return the name that a fault has in `--faults`."""
        if fault.what == "crash" and fault.back_s is not None:
            is_of_store = fault.rank in (None, self._baseline.store_owner)
            return "store-restart" if is_of_store else "restart"
        return "store-pause" if fault.rank is None else fault.what

    def has_forced_timeout(self, schedule: Sequence[Outage], outcome: Outcome) -> bool:
        """Return whether a rank has given up during one of the added pauses. Every program with a
        timeout would do so, as it is meant to.
        """
        if outcome.error is None or outcome.error.code != ErrorCode.TIMEOUT:
            return False
        pauses_s = {str(fault): fault.back_s or 0.0 for fault in schedule}
        return any(
            outcome.ended_s < struck.at_s + pauses_s[struck.fault]
            for struck in outcome.recovery.faults
            if pauses_s[struck.fault] in self.long_pauses_s
        )

    def _host_mates(self, rank: int) -> range:
        return self._hosts.ranks_of(self._hosts.host_of(rank))

    def _may_lose(self, ranks: Sequence[int], earlier: Sequence[Outage]) -> bool:
        lost = set(ranks)
        for fault in earlier:
            if fault.is_for_good and fault.rank is not None:
                lost.update(self._host_mates(fault.rank) if fault.what == "dead" else [fault.rank])
        return len(lost) <= self._spec.allowed_crashes

    def _may_lose_host(self, rank: int, earlier: Sequence[Outage]) -> bool:
        mates = self._host_mates(rank)
        serves_all = self._baseline.store_owner in mates or self._baseline.only_server in mates
        return not serves_all and self._may_lose(mates, earlier)
