"""Crashes, restarts and pauses the ranks of a user's program and their store, in virtual time."""

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial

from emucoll.harness.results.recovery import Recovery, StruckFault
from emucoll.harness.runtime.ranks.program import ProgramRanks
from emucoll.harness.runtime.simulation.call_history import MAX_RANKS, CallHistory, locate
from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.harness.spec.faults import Fault, HostDead, Outage, RankCrash, name_call
from emucoll.programs.calls import RETURN, CallSite
from emucoll.programs.green import suspend
from emucoll.programs.process import EmulatedProcess
from emucoll.rank import Rank
from emucoll.sim.sleep import Sleeper


class ProgramFaults:
    """The faults of one run that stop a process."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        program: ProgramRanks,
        end_rank: Callable[[Rank, bool], None],
        restart_rank: Callable[[Rank], None],
    ) -> None:
        """`end_rank` cancels the task of a rank, and learns whether the rank will come back.
        `restart_rank` gives it a new one.
        """
        self._cluster, self._program = cluster, program
        self._end_rank, self._restart_rank = end_rank, restart_rank
        self.recovery = Recovery()
        self.history = CallHistory() if cluster.spec.nranks <= MAX_RANKS else None
        self.waiting_for_calls: defaultdict[int, list[Outage]] = defaultdict(list)
        """The faults that have not struck yet, by the rank whose call they wait for."""
        self._call_counts: Counter[tuple[int, str]] = Counter()
        self._down: set[int] = set()
        program.expect_faults(self._before_call, is_small_job=self.history is not None)

    def schedule(self) -> None:
        """Let the faults strike at their times, or wait for their calls."""
        for fault in self._cluster.spec.inject:
            if isinstance(fault, Outage) and fault.calling_rank is not None:
                self.waiting_for_calls[fault.calling_rank].append(fault)
            elif isinstance(fault, Outage | RankCrash | HostDead):
                self._later(fault.at_s or 0.0, partial(self._strike, fault))

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        # As the end of a sleep, so that a profile scales this time as it does the program's own.
        loop, sleeper = self._cluster.loop, Sleeper()
        sleeper.reader = _Alarm(action)
        loop.at(loop.now + delay_s, Sleeper.end, sleeper)

    def _before_call(
        self, process: EmulatedProcess, site: CallSite, arguments: tuple[object, ...]
    ) -> Callable[[object], None] | None:
        """See `Shared.on_call`."""
        rank, history = process.rank.rank, self.history
        if self._has_ended() or (history is None and rank not in self.waiting_for_calls):
            return None
        # A fault may name a call by its line or by its operation.
        line = name_call(site)
        counts = self._call_counts
        counts.update({(rank, line), (rank, site.operation)})
        names = {(line, counts[rank, line]), (site.operation, counts[rank, site.operation])}
        call = (
            None if history is None else history.add(process, site, counts[rank, line], arguments)
        )
        waiting = self.waiting_for_calls.get(rank, [])
        if due := [fault for fault in waiting if (fault.call, fault.nth) in names]:
            self.waiting_for_calls[rank] = [fault for fault in waiting if fault not in due]
            # The faults strike outside of this thread, which goes on only if its process does.
            suspend(self._strike_all(due, None if site.operation == RETURN else locate(site)))
        if history is None or call is None:
            return None
        history.begin(call, self._cluster.loop.now)
        return partial(history.end, call, lambda: self._cluster.loop.now)

    async def _strike_all(self, faults: list[Outage], location: str | None) -> None:
        for fault in faults:
            self._strike(fault, location)

    def _strike(self, fault: Outage | RankCrash | HostDead, location: str | None = None) -> None:
        cluster = self._cluster
        if self._has_ended():
            return
        ranks = [rank for rank in self._ranks_of(fault) if rank not in self._down]
        is_of_store = isinstance(fault, Outage) and fault.rank is None
        if not (cluster.is_store_up if is_of_store else ranks):
            return  # an earlier fault has already ended the process
        cluster.before_fault()
        self._note(fault, location)
        back_s = fault.back_s if isinstance(fault, Outage) else None
        # A store that a rank has opened with `is_master=True` lives in that rank's process.
        stops_store = is_of_store or self._program.shared.store_owner in ranks
        if isinstance(fault, Outage) and fault.what == "pause":
            assert back_s is not None
            if stops_store:
                cluster.pause_store(back_s)
            for rank in ranks:
                self._later(back_s, self._program.pause(cluster.ranks[rank]))
            return
        if stops_store and cluster.is_store_up:
            cluster.crash_store()
            if back_s is not None:
                self._later(back_s, cluster.restart_store)
        for rank in ranks:
            self._crash(rank, back_s)

    def _has_ended(self) -> bool:
        cluster = self._cluster
        return cluster.done == cluster.spec.nranks or cluster.outcome.trouble is not None

    def _ranks_of(self, fault: Outage | RankCrash | HostDead) -> range:
        if isinstance(fault, HostDead):
            return self._cluster.spec.host_map.ranks_of(fault.host)
        return range(0) if fault.rank is None else range(fault.rank, fault.rank + 1)

    def _note(self, fault: Fault, location: str | None) -> None:
        what = f"host {fault.host} died" if isinstance(fault, HostDead) else fault.describe()
        now_s = self._cluster.loop.now
        self.recovery.faults.append(
            StruckFault(fault=str(fault), what=what, at_s=now_s, location=location)
        )

    def _crash(self, rank: int, back_s: float | None) -> None:
        self._down.add(rank)
        self._program.crash(self._cluster.ranks[rank])
        self._end_rank(self._cluster.ranks[rank], back_s is not None)
        self._cluster.networks[rank].close(resets=False)
        if back_s is None:
            self.recovery.crashed_ranks.append(rank)
        else:
            self._later(back_s, partial(self._restart, rank))

    def _restart(self, rank: int) -> None:
        if not self._has_ended():
            self._down.remove(rank)
            self._program.replace_process(self._cluster.ranks[rank])
            self._restart_rank(self._cluster.ranks[rank])

    def conclude(self) -> None:
        """Complete `recovery`, once the run has ended or failed."""
        recovery, cluster = self.recovery, self._cluster
        recovery.crashed_ranks.sort()
        recovery.shared_globals = self._program.assigned_globals()
        if cluster.outcome.trouble is None and recovery.faults:
            recovery.seconds = cluster.loop.now - recovery.faults[-1].at_s
        elif cluster.outcome.trouble is not None and self.history is not None:
            recovery.last_calls = self.history.last_calls()


class _Alarm:
    """Takes the place of a sleeping coroutine (see `emucoll.net.waits.Stepped`)."""

    waits_for = None

    def __init__(self, action: Callable[[], None]) -> None:
        self._action = action

    def step(self) -> None:
        self._action()
