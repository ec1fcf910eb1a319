"""Crashes, restarts and pauses the ranks of a user's program and their store, in virtual time."""

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial

from emucoll.harness.formatting import format_duration
from emucoll.harness.results.recovery import Recovery, StruckFault
from emucoll.harness.runtime.ranks.program import ProgramRanks
from emucoll.harness.runtime.simulation.call_history import (
    MAX_RANKS,
    WITH_REPLY,
    CallHistory,
    locate,
)
from emucoll.harness.runtime.simulation.call_names import is_named
from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.harness.spec.faults import STORE_HOST, Fault, HostDead, Outage, RankCrash
from emucoll.programs.calls import RETURN, CallSite
from emucoll.programs.green import suspend
from emucoll.programs.process import EmulatedProcess
from emucoll.programs.signals import send_sigterm
from emucoll.programs.sockets import close_sockets
from emucoll.programs.store import ReplyLost
from emucoll.rank import Rank
from emucoll.sim.sleep import Sleeper

GRACE_S = 30.0
"""The time from SIGTERM to SIGKILL. It is the default of Slurm and of Kubernetes."""
_EXIT_S = 0.1
"""About how long Python takes to exit. Until then, a store in its process still answers."""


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
        """How many calls of a rank each name of a waiting fault has stood for."""
        self._down: set[int] = set()
        program.shared.sends_signals = any(
            fault.what == "term" for fault in cluster.spec.faults(Outage)
        )
        program.shared.on_server_freed = self._note_server_freed
        program.shared.on_call = self._before_call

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
        call = None if history is None else history.add(process, site, arguments)
        due = self._take_due_faults(rank, site)
        if due:
            # The faults strike outside of this thread, which goes on only if its process does.
            suspend(self._strike_all(due, None if site.operation == RETURN else locate(site)))
        if history is not None and call is not None:
            history.begin(call, self._cluster.loop.now)

        def on_end(outcome: object) -> None:
            if any(fault.what == "lost-reply" for fault in due) and not isinstance(
                outcome, Exception
            ):
                raise ReplyLost("Connection reset by peer")
            if history is not None and call is not None:
                history.end(call, self._cluster.loop.now, outcome)

        return on_end

    def _take_due_faults(self, rank: int, site: CallSite) -> list[Outage]:
        """Count a call, and return the faults that have waited for it."""
        waiting = self.waiting_for_calls.get(rank, [])
        here = [fault for fault in waiting if is_named(site, str(fault.call))]
        self._call_counts.update({(rank, str(fault.call)) for fault in here})
        due = [fault for fault in here if self._call_counts[rank, str(fault.call)] == fault.nth]
        if site.operation not in WITH_REPLY:
            due = [fault for fault in due if fault.what != "lost-reply"]
        for fault in due:
            waiting.remove(fault)
        return due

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
        if fault.what == "pause":
            assert back_s is not None
            if is_of_store or self._program.shared.store_owner in ranks:
                cluster.pause_store(back_s)
            for rank in ranks:
                self._later(back_s, self._program.pause(cluster.ranks[rank]))
        elif is_of_store:
            cluster.crash_store()
            if back_s is not None:
                self._later(back_s, cluster.restart_store)
        elif fault.what == "term":
            self._terminate(ranks[0], back_s)
        elif fault.what == "crash":
            self._crash(ranks[0], back_s)
        elif fault.what == "dead":
            host = cluster.networks[ranks[0]].host
            cluster.cut_off(host)
            if self._program.shared.store_owner in ranks:
                cluster.cut_off(STORE_HOST)
            for rank in ranks:
                self._crash(rank, back_s=None, is_silent=True)
            for transport in list(self._program.shared.transports):
                transport.note_dead_host(host, self._later)

    def _terminate(self, rank: int, back_s: float | None) -> None:
        """Send SIGTERM, and SIGKILL after the grace period. `back_s` counts from the exit."""
        process = self._program.process_of(self._cluster.ranks[rank])

        def kill() -> None:
            if not process.is_dead and not self._has_ended():
                self._crash(rank, back_s)

        async def end() -> None:
            kill()

        process.end = process.end or end
        if rank not in self._program.returned and send_sigterm(process):
            self._later(GRACE_S, kill)
        else:
            kill()

    def note_return(self, rank: int) -> None:
        """Let the store end soon, if the rank that has returned hosts it."""
        if rank == self._program.shared.store_owner:
            process = self._program.process_of(self._cluster.ranks[rank])
            self._later(_EXIT_S, partial(self._end_store_of, process, "had returned"))

    def _note_server_freed(self, process: EmulatedProcess) -> None:
        """End the store right after this turn, unless its rank returns or opens it again."""
        server = self._program.shared.store_server

        def end_store() -> None:
            is_replaced = self._program.shared.store_server is not server
            if not is_replaced and process.rank.rank not in self._program.returned:
                self._end_store_of(process, "no longer had a reference to its TCPStore")

        if not process.is_dead and not self._has_ended():
            self._later(0.0, end_store)

    def _end_store_of(self, process: EmulatedProcess, why: str) -> None:
        is_hosting = self._program.shared.reopen_store is None and not process.is_dead
        if is_hosting and not self._has_ended():
            self.recovery.store_ended = (
                f"The store ended at {format_duration(self._cluster.loop.now)}, because rank "
                f"{process.rank.rank}, which hosted it, {why}."
            )
            self._end_hosted_store()

    def _end_hosted_store(self) -> None:
        """End a store that a rank has opened with `is_master=True`, until a rank does so again."""

        async def reopen() -> None:
            self._program.shared.reopen_store = None
            self._cluster.restart_store()

        self._program.shared.reopen_store = reopen
        if self._cluster.is_store_up:
            self._cluster.crash_store()

    def _has_ended(self) -> bool:
        cluster = self._cluster
        return cluster.done == cluster.spec.nranks or cluster.outcome.failure is not None

    def _ranks_of(self, fault: Outage | RankCrash | HostDead) -> range:
        hosts = self._cluster.spec.host_map
        if isinstance(fault, HostDead):
            return hosts.ranks_of(fault.host)
        if fault.rank is None:
            return range(0)
        if fault.what == "dead":
            return hosts.ranks_of(hosts.host_of(fault.rank))
        return range(fault.rank, fault.rank + 1)

    def _note(self, fault: Fault, location: str | None) -> None:
        what = f"host {fault.host} died" if isinstance(fault, HostDead) else fault.describe()
        now_s = self._cluster.loop.now
        self.recovery.faults.append(
            StruckFault(fault=str(fault), what=what, at_s=now_s, location=location)
        )

    def _crash(self, rank: int, back_s: float | None, is_silent: bool = False) -> None:
        if rank == self._program.shared.store_owner:
            self._end_hosted_store()
        if not is_silent:
            close_sockets(self._program.process_of(self._cluster.ranks[rank]))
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
        if cluster.outcome.failure is None and recovery.faults:
            recovery.seconds = cluster.loop.now - recovery.faults[-1].at_s
        elif cluster.outcome.failure is not None and self.history is not None:
            recovery.last_calls = self.history.last_calls()


class _Alarm:
    """Takes the place of a sleeping coroutine (see `emucoll.net.waits.Stepped`)."""

    waits_for = None

    def __init__(self, action: Callable[[], None]) -> None:
        self._action = action

    def step(self) -> None:
        self._action()
