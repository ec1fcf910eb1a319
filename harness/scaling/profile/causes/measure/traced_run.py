"""One traced simulation of the user's code, and what it has shown."""

import math
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from time import thread_time
from traceback import walk_tb
from typing import NamedTuple

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.runtime.ranks.program import ProgramRanks
from emucoll.harness.runtime.ranks.state import DOWNTIME, START_SKEW
from emucoll.harness.runtime.simulation.plan import VectorizedInitialization
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.state_machine import DeadlineMissed
from emucoll.harness.scaling.profile.causes.measure.meters import Meter
from emucoll.harness.scaling.profile.causes.users_lines import Owner, line_of, owner_of
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.programs.watchdog import Blocked
from emucoll.rank import Rank
from emucoll.servers.store import StoreServer
from emucoll.sim.causes.loop import Timeouts, TracingLoop
from emucoll.sim.causes.network import TracedNetwork, TracedWorld
from emucoll.sim.causes.store import Batches, TracedStore
from emucoll.sim.causes.trail import Call, Cost, Line, Piece, Scaling, Site, Step, graft, pieces_of
from emucoll.sim.network import VirtualNetwork

CONNECT, SLEEP, TIMEOUT, LISTEN = "connect", "sleep", "timeout", "listen"
_EVENTS_PER_LOOK = 200
_ROUNDING_S = 1e-9


class Load(NamedTuple):
    """The seconds of one cost in one run, whether or not the job had to wait for them."""

    most_s: float
    """In the process that has spent most."""
    total_s: float
    busiest: int
    """That process."""
    peers: int
    """The number of processes that have spent at least half as much."""


@dataclass(frozen=True)
class Trace:
    """What a traced simulation has shown."""

    n: int
    total_s: float
    path: list[Piece]
    loads: dict[Cost, Load]
    calls: Counter[Site]
    polls: frozenset[Site]
    batches: Mapping[Site, Batches]
    program_calls: list[ProgramCall]
    """The exact counts of each line's traffic, which only a program has."""
    cpu_s: dict[int, float]
    """The measured CPU time of each rank's turns."""
    turns: Counter[int]
    events: int
    cost_s: float
    """The CPU time that the simulation has taken on this machine."""
    timeouts: Mapping[Site, Timeouts]

    @property
    def busiest_rank(self) -> int:
        """The rank that has used most CPU time."""
        return max(self.cpu_s, key=self.cpu_s.__getitem__)


class TracedRun(VirtualRun):
    """A simulation in which every event has its trail. Subclasses report what their ranks do."""

    loop_type, world_type = TracingLoop, TracedWorld
    loop: TracingLoop
    world: TracedWorld

    def __init__(
        self,
        resolved: Resolved,
        setting: Setting,
        *,
        entry: Line,
        scaling: Scaling,
        meter: Meter,
        pauses: frozenset[Site],
        max_cost_s: float,
        max_events: float,
    ) -> None:
        """`entry` is the line that defines the user's code. `pauses` are the sleeps with which
        ranks poll. The run is given up after `max_cost_s` of CPU time, or after `max_events`.
        """
        super().__init__(resolved, setting)
        self.loop.scaling, self.meter, self.pauses = scaling, meter, pauses
        self.entry = entry
        self._max_cost_s, self._max_events = max_cost_s, max_events
        self._began_s = thread_time()
        self.was_given_up = False
        self.blocked_at: tuple[Line, ...] = ()
        """The lines of a rank that the watchdog has stopped."""
        self.last_trail: Step | None = None
        """What has led to the end of the last rank."""
        self.counts_from_s = 0.0
        """The time of the first fault, if the profile is that of a recovery."""
        self.loads: dict[Cost, Load] = {}
        self.cpu_s: dict[int, float] = defaultdict(float)
        self.turns: Counter[int] = Counter()
        self._turn_began_cpu_s = 0.0
        self._last_wakeups: dict[int, Step | None] = {}
        """What has resumed each rank last, apart from its own pauses."""
        self.calls: Counter[Site] = Counter()
        # The loop calls `_look` after so many events, which checks the limits.
        self.loop.looks_at, self.loop.looks = _EVENTS_PER_LOOK, self._look

    @property
    def cost_s(self) -> float:
        """The CPU time that the simulation has taken so far."""
        return thread_time() - self._began_s

    @property
    def max_turn_s(self) -> float | None:
        """How long a rank may run without waiting. No event could end such a turn."""
        return None if self._max_cost_s == math.inf else max(1.0, self._max_cost_s)

    @property
    def batches(self) -> Mapping[Site, Batches]:
        """The requests of several keys, which take extra time only in a user's code."""
        if isinstance(self.store, TracedStore) and self.store.on_batch is not None:
            return dict(self.store.batches)
        return {}

    def program_calls(self) -> list[ProgramCall]:
        """Return the counts of each line of a finished run."""
        return []

    def rank_failed(self, rank: Rank, error: BaseException) -> None:
        """See VirtualRun."""
        if isinstance(error, Blocked) and self.outcome.trouble is None:
            frames = walk_tb(error.__traceback__)
            lines = (line_of(frame.f_code, number) for frame, number in frames)
            own = tuple(line for line in lines if owner_of(line.file) is Owner.USER)
            self.blocked_at = own or (self.entry,)
        super().rank_failed(rank, error)

    def before_fault(self) -> None:
        """Forget the costs before the first fault, since they are no part of the recovery."""
        assert self.outcome.recovery is not None
        self.loop.call = Call(Site(self.entry, DOWNTIME), rank=0)
        if not self.outcome.recovery.faults:
            self.counts_from_s = self.loop.now
            self.loop.loads.clear()
            self.meter.forget()

    def _schedule_program_faults(
        self, program: ProgramRanks, initialization: VectorizedInitialization
    ) -> None:
        self.loop.call = Call(Site(self.entry, DOWNTIME), rank=0)
        super()._schedule_program_faults(program, initialization)

    def critical_path(self) -> list[Piece]:
        """Return the pieces of what has led to the end of a finished run."""
        pieces, until_s = [], 0.0
        for piece in pieces_of(self.last_trail):
            until_s += piece.seconds
            if (counted_s := until_s - self.counts_from_s) >= piece.seconds:
                pieces.append(piece)
            elif counted_s > _ROUNDING_S:
                pieces.append(piece._replace(seconds=counted_s))
        return pieces

    def note_call(self, call: Call) -> Call:
        """Charge whatever is scheduled from now on to `call`, and return it."""
        self.loop.call = call
        self.calls[call.site] += 1
        return call

    def begin_turn(self, rank: int) -> None:
        """Note that a rank's own code is about to run."""
        trail = self.loop.trail
        is_timer = trail is not None and trail.call is None
        if not self.skip_pause(rank) and not is_timer:
            self._last_wakeups[rank] = trail
        self.turns[rank] += 1
        self._turn_began_cpu_s = thread_time()
        self.meter.begin_turn(rank)

    def end_turn(self, rank: int) -> None:
        """Note that the rank has begun to wait."""
        self.meter.end_turn()
        used_s = thread_time() - self._turn_began_cpu_s
        self.cpu_s[rank] += used_s
        if used_s > 1e-3:  # long turns make events rare, so check the limits here too
            self._check_limits()

    def skip_pause(self, rank: int) -> bool:
        """Return whether a pause has just ended. A rank that polls its own state has really waited
        for whatever reached it during that pause, so the trail is led through that.
        """
        pause = self.loop.trail
        if pause is None or pause.call is None or pause.call.site not in self.pauses:
            return False
        began_s = 0.0 if pause.previous is None else pause.previous.until_s
        if (cause := self._last_wakeups.get(rank)) is not None and cause.until_s > began_s:
            self.loop.trail = graft(pause, cause)
        return True

    def charge(self, rank: int, computed: Mapping[Call, float]) -> float:
        """Keep a rank's CPU busy with its computation, and return when that is done."""
        loop, cpu = self.loop, self.networks[rank].cpu
        next_call, done_s = loop.call, loop.now
        for call, seconds in computed.items():
            loop.call = call._replace(rank=rank)
            done_s = max(done_s, cpu.spend(loop.now, seconds))
        loop.call = next_call
        return done_s

    def _look(self, events: int) -> int:
        self._check_limits()
        return events + _EVENTS_PER_LOOK

    def _check_limits(self) -> None:
        is_over = self.cost_s > self._max_cost_s or self.loop.events > self._max_events
        if is_over and self.outcome.trouble is None and self.done < self.spec.nranks:
            self.was_given_up = True
            self.fail(DeadlineMissed(self.outcome.stage))

    def _make_store(self, network: VirtualNetwork) -> StoreServer:
        assert isinstance(network, TracedNetwork)
        network.become_store()
        return TracedStore(self.world, self.store_handshake_s)

    async def _run_rank(self, rank: Rank, initialization: VectorizedInitialization) -> None:
        self.loop.call = Call(Site(self.entry, START_SKEW), rank.rank)
        await super()._run_rank(rank, initialization)

    def _count_finished(self, rank: Rank) -> None:
        super()._count_finished(rank)
        self.last_trail = self.loop.trail
        if self.done == self.spec.nranks:  # what follows is emucoll's cleanup
            self.meter.end_job()
            self.loads = {cost: _summarize(seconds) for cost, seconds in self.loop.loads.items()}


def _summarize(seconds: Mapping[int, float]) -> Load:
    busiest = max(seconds, key=seconds.__getitem__)
    most_s = seconds[busiest]
    peers = sum(2 * value >= most_s for value in seconds.values())
    return Load(most_s, sum(seconds.values()), busiest, peers)
