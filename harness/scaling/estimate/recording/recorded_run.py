"""An ordinary simulation of the user's code, which records its critical path by call."""

import asyncio
import sys
from asyncio.futures import _set_result_unless_cancelled  # type: ignore[attr-defined]
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from types import FrameType
from typing import Any

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.runtime.ranks.program import ProgramRanks, describe_site
from emucoll.harness.runtime.ranks.state import DOWNTIME, START_SKEW
from emucoll.harness.runtime.simulation.plan import VectorizedInitialization
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.scaling.estimate.recording.calls import (
    COMPUTE,
    CONNECT,
    CONNECT_PEERS,
    FORM,
    SLEEP,
    TIMEOUT,
    Call,
    Calls,
    Site,
)
from emucoll.harness.scaling.estimate.recording.recorded_network import (
    RecordedLoop,
    RecordedWorld,
)
from emucoll.harness.scaling.estimate.recording.timeouts import TimedConnection, Timeouts
from emucoll.harness.scaling.estimate.recording.users_lines import Stack, users_stack
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.net.base import Channel
from emucoll.programs.calls import CallLog, CallSite
from emucoll.programs.process import CURRENT, Callback, NotEmulated, Shared
from emucoll.rank import Job, Rank
from emucoll.servers.store import StoreServer
from emucoll.sim.call_path import CallPath, PolledStoreState, Sleep
from emucoll.sim.channel import VirtualChannel
from emucoll.sim.network import VirtualNetwork
from emucoll.sim.path import Piece
from emucoll.sim.script_path import ScriptTimes, path_through_script
from emucoll.sim.sleep import sleep_until
from emucoll.wire.tcpstore import Op, Request


class RecordedRun(VirtualRun):
    """Tells the path which call each rank makes, and lets sampled computation take time."""

    loop_type, world_type = RecordedLoop, RecordedWorld
    loop: RecordedLoop
    world: RecordedWorld

    def __init__(
        self, resolved: Resolved, setting: Setting, calls: Calls, without: Site | None = None
    ) -> None:
        """The sleeps, the computation and the messages at `without` take no time."""
        nranks = resolved.spec.nranks
        self._first_label = calls.of_emucoll(FORM if resolved.workload.forms_ring else CONNECT)
        self.path = CallPath(nranks, self._first_label, setting.costs.send_s)
        super().__init__(resolved, setting, self.path)
        self.calls, self._without = calls, without
        self.timeouts: Timeouts | None = None
        self.refuses_sockets = False
        self.import_s: dict[Stack, float] = {}
        """What each rank would compute if it imported the modules that the ranks share."""
        self.counts_from_s = 0.0
        """The time of the first fault, if the profile is that of a recovery."""
        self.script_times: ScriptTimes | None = None
        self._last: Piece | None = None
        self._turn_s: dict[str, float] = {}
        """What a program has computed in its present turn, by label."""
        self._origins: dict[object, tuple[int, Stack]] = {}
        """The rank of each task of a formation, and the lines that have started it."""
        self._has_further_tasks = False
        self._batch_labels: dict[tuple[int, Op, bytes], str] = {}
        """The calls whose batches are on their way to the store, by rank, operation and key."""
        self.trace.moved, self.trace.on_store_batch = None, self._note_batch
        self.world.nranks, self.loop.on_timer = nranks, self._follow_workers_timer
        self.on_script = partial(setattr, self, "script_times")
        self.world.is_program = not resolved.workload.forms_ring
        if resolved.workload.forms_ring:
            self.world.locate = self._locate
            self.loop.set_task_factory(self._make_task)
        if without is not None:
            self.world.remove_calls(self._is_removed)

    def _is_removed(self, label: str) -> bool:
        return self._without is not None and self.calls.by_label[label].site == self._without

    def program_calls(self) -> list[ProgramCall]:
        """Return the exact counts of each line's traffic, which only a program has."""
        sites = [] if self._program is None else self._program.shared.calls.sites
        return list(map(describe_site, sites))

    # -- who runs, and where

    def running_rank(self) -> int | None:
        """Return the rank whose code is running."""
        if (process := CURRENT.get()) is not None:
            return process.rank.rank
        origin = self._origins.get(asyncio.current_task(self.loop))
        return None if origin is None else origin[0]

    def _make_task(self, loop: Any, coroutine: Any, **keywords: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=loop, **keywords)
        if (origin := self._origins.get(asyncio.current_task(loop))) is not None:
            self._origins[task] = origin[0], users_stack(sys._getframe()) or origin[1]
            task.add_done_callback(self._origins.pop)
            self._has_further_tasks = True
        return task

    async def _run_rank(self, rank: Rank, initialization: VectorizedInitialization) -> None:
        if self.spec.start_skew is not None and not self.loop.now:
            self.begin_call(rank.rank, self.calls.of_emucoll(START_SKEW))
        await super()._run_rank(rank, initialization)

    def _initialize(self, rank: Rank, initialization: VectorizedInitialization) -> Awaitable[None]:
        if self._program is None:
            self._origins[asyncio.current_task(self.loop)] = rank.rank, ()
        self.begin_call(rank.rank, self._first_label)
        for stack, seconds in self.import_s.items():
            self.compute(rank.rank, stack, seconds)
        return super()._initialize(rank, initialization)

    def begin_call(self, rank: int, label: str) -> None:
        """Tell the path that a rank makes a call."""
        self.path.begin_call(self.networks[rank], label, self.loop.now)

    def _locate(self, network: VirtualNetwork, operation: str | None = None) -> str | None:
        """Find the call with which a formation is using its network or its clock."""
        if (rank := network.number) >= self.spec.nranks:
            return None
        outer: Stack = ()
        if self._has_further_tasks:
            _, outer = self._origins.get(asyncio.current_task(self.loop), (rank, ()))
        if (label := self.calls.find(rank, sys._getframe(1), operation, None, outer)) is not None:
            self.path.begin_call(network, label, self.loop.now)
        return label

    # -- computation

    def ahead_s(self) -> float:
        """Return the computation of a program's present turn, which is yet to take its time."""
        return sum(self._turn_s.values())

    def compute(self, rank: int, stack: Stack, seconds: float) -> None:
        """Let the running rank compute. It can so lose a race, or let a timeout expire."""
        label = self.calls.label(Call(stack, COMPUTE, "computation"))
        if self._is_removed(label):
            return
        if self._program is not None and stack not in self.import_s:
            self._turn_s[label] = self._turn_s.get(label, 0.0) + seconds
            return
        # A formation goes on at once, but its messages and its sleeps come after this work.
        cpu, now = self.networks[rank].cpu, self.loop.now
        self.path.note_work(rank, label, max(now, cpu.free_at), cpu.spend(now, seconds))
        self.computing_until_s[rank] = cpu.free_at

    def end_turn(self, rank: int) -> float:
        """Return the seconds of a program's turn, which its CPU is about to get."""
        if not self._turn_s:
            return 0.0
        turn_s, self._turn_s, cpu = self._turn_s, {}, self.networks[rank].cpu
        from_s = max(self.loop.now, cpu.free_at)
        for label, seconds in turn_s.items():
            self.path.note_work(rank, label, from_s, from_s := from_s + cpu.slow * seconds)
        return sum(turn_s.values())

    # -- timers

    def create_ranks(self) -> None:
        """See SimulatedCluster."""
        if not self.ranks:
            super().create_ranks()
            for rank in self.ranks:
                rank.clock = _RanksClock(self, rank.rank)

    def sleep(self, rank: int, seconds: float) -> Coroutine[Any, Any, None]:
        """Return the sleep of a rank's clock."""
        if self._program is None:
            self._locate(self.networks[rank], SLEEP)
        return self._sleep(rank, self.path.phase_of(rank), seconds)

    async def _sleep(self, rank: int, label: str, seconds: float) -> None:
        sleep, until_s = self._begin_sleep(rank, label, seconds)
        await sleep_until(self.loop, until_s)
        self.path.end_sleep(self.networks[rank], sleep, self.loop.now)

    def _begin_sleep(self, rank: int, label: str, seconds: float) -> tuple[Sleep, float]:
        now, may_poll = self.loop.now, self.calls.may_poll(label)
        from_s = max(now + self.ahead_s(), self.computing_until_s.get(rank, 0.0))
        sleep = self.path.begin_sleep(self.networks[rank], label, now, from_s, may_poll)
        return sleep, from_s + (0.0 if self._is_removed(label) else seconds)

    def _waking(self, rank: int, sleep: Sleep, callback: Callback) -> Callback:
        def wake(*arguments: object) -> None:
            self.path.end_sleep(self.networks[rank], sleep, self.loop.now)
            callback(*arguments)

        return wake

    def _follow_workers_timer(self, when: float, callback: Callback) -> tuple[float, Callback]:
        """Follow the `asyncio.sleep` of a formation, and the timeout of a program's lock."""
        is_sleep = callback is _set_result_unless_cancelled
        is_ranks = is_sleep or getattr(callback, "__name__", "") == "_give_up"
        if not is_ranks or (rank := self.running_rank()) is None:
            return when, callback
        if is_sleep:
            self._locate(self.networks[rank], SLEEP)
        sleep, when = self._begin_sleep(rank, self.path.phase_of(rank), when - self.loop.now)
        return when, self._waking(rank, sleep, callback)

    def follow_programs_timer(self, delay_s: float, callback: Callback) -> tuple[float, Callback]:
        """See `Shared.on_timer`."""
        rank, operation = (
            self.running_rank(),
            SLEEP if callback is _set_result_unless_cancelled else TIMEOUT,
        )
        if rank is None or (label := self.calls.find(rank, sys._getframe(1), operation)) is None:
            return delay_s, callback
        sleep, _ = self._begin_sleep(rank, label, delay_s)
        is_removed = operation == SLEEP and self._is_removed(label)
        return 0.0 if is_removed else delay_s, self._waking(rank, sleep, callback)

    # -- the store

    def _make_store(self, network: VirtualNetwork) -> StoreServer:
        store = super()._make_store(network)
        store.state = state = PolledStoreState(store.state.wake)
        state.watch(self.path)
        return store

    def _note_batch(self, rank: int, request: Request) -> None:
        """See Trace.on_store_batch. The rank may have gone on by the time the store handles it."""
        self.world.locate(self.networks[rank])
        first_key = bytes(request.keys[0])  # a formation may pass a bytearray
        self._batch_labels[rank, request.op, first_key] = self.path.phase_of(rank)

    def _charge_batch(self, channel: Channel, request: Request) -> None:
        assert isinstance(channel, VirtualChannel)
        store, rank = channel.network, channel.peer.network.number
        label = self._batch_labels.pop((rank, request.op, request.keys[0]), channel.phase)
        if label is None or self._is_removed(label):
            return
        from_s, call = max(self.loop.now, store.cpu.free_at), self.calls.by_label[label]
        super()._charge_batch(channel, request)
        costs, until_s = store.costs.batch, max(from_s, store.cpu.free_at)
        once_s = min(until_s, from_s + (len(request.keys) - 1) * (costs.parse_s + costs.lookup_s))
        once, again = call._replace(work="store-keys"), call._replace(work="store-reparsing")
        self.path.note_work(store.number, self.calls.label(once), from_s, once_s)
        self.path.note_work(store.number, self.calls.label(again), once_s, until_s)

    # -- programs

    def _make_program(self, make_ranks: Callable[..., ProgramRanks], job: Job) -> ProgramRanks:
        return super()._make_program(partial(_Ranks, make_shared=partial(_Shared, run=self)), job)

    def _allows_direct_connections(self) -> bool:
        return self._without is None and super()._allows_direct_connections()

    def _prepare_program(self, job: Job) -> None:
        super()._prepare_program(job)
        shared = None if self._program is None else self._program.shared
        if shared is not None and shared.make_connection and self.timeouts is not None:
            shared.make_connection = partial(TimedConnection, self.timeouts, self.store)

    def before_fault(self) -> None:
        """A profile of a recovery counts from the first fault."""
        if self.outcome.recovery is not None and not self.outcome.recovery.faults:
            self.counts_from_s = self.loop.now

    def _end_crashed(self, rank: Rank, comes_back: bool) -> None:
        self.begin_call(rank.rank, self.calls.of_emucoll(DOWNTIME))
        super()._end_crashed(rank, comes_back)

    def follow_pause(self, rank: int, resume: Callback) -> Callback:
        """Return what ends the pause that a fault imposes on a rank from now on."""
        now, label = self.loop.now, self.calls.of_emucoll(DOWNTIME)
        return self._waking(
            rank, self.path.begin_sleep(self.networks[rank], label, now, now), resume
        )

    # -- the end

    def _count_finished(self, rank: Rank) -> None:
        super()._count_finished(rank)
        if self.done == self.spec.nranks:  # what follows is emucoll's cleanup
            self._last = self._close(rank.rank, self.loop.now)

    def _close(self, process: int, now: float) -> Piece | None:
        return self.path.close(process, now, self.world.networks[process].cpu.done_s(now))

    def last_piece(self) -> Piece | None:
        """Return the chain of causes of the job's end, or of the moment that it has reached."""
        if self.done < self.spec.nranks:
            return self.path.last_piece(self.path.latest_process()) if self.ranks else None
        assert self.last_done is not None
        last = self._last or self.path.last_piece(self.last_done)
        if last is not None and self.script_times is not None:
            before = last.before if last.what == "steps" else last
            return path_through_script(
                self.script_times, before, self.calls.of_emucoll(CONNECT_PEERS)
            )
        return last


class _RanksClock:
    """See `emucoll.net.base.Clock`."""

    __slots__ = ("_rank", "_run", "now")

    def __init__(self, run: RecordedRun, rank: int) -> None:
        self._run, self._rank, self.now = run, rank, run.world.clock.now

    def sleep(self, s: float) -> Coroutine[Any, Any, None]:
        return self._run.sleep(self._rank, s)


class _CallLog(CallLog):
    """Tells the run of each call that a program makes."""

    def __init__(self, run: RecordedRun) -> None:
        super().__init__()
        self._run = run

    def count_method(self, operation: str, caller: FrameType) -> CallSite:
        return self._note(super().count_method(operation, caller), caller)

    def count(self, operation: str, is_method: bool = False) -> CallSite:
        site = super().count(operation, is_method)
        if operation == "socket" and self._run.refuses_sockets:
            raise NotEmulated("a real socket", "its waits do not pass in virtual time")
        return site if is_method else self._note(site, sys._getframe(1))

    def _note(self, site: CallSite, frame: FrameType) -> CallSite:
        if (process := CURRENT.get()) is not None:
            run, rank = self._run, process.rank.rank
            if (label := run.calls.find(rank, frame, site.operation, site)) is not None:
                run.begin_call(rank, label)
        return site


@dataclass(kw_only=True, eq=False)
class _Shared(Shared):
    is_profiled = True
    run: RecordedRun

    def __post_init__(self) -> None:
        self.calls, self.on_timer = _CallLog(self.run), self.run.follow_programs_timer

    def ahead_s(self) -> float:
        return self.run.ahead_s()

    def end_turn(self, rank: Rank) -> float:
        """Only the sampled time counts. That of the whole turn would include emucoll's own work."""
        super().end_turn(rank)
        return self.run.end_turn(rank.rank)


class _Ranks(ProgramRanks):
    shared: _Shared

    def pause(self, rank: Rank) -> Callable[[], None]:
        return self.shared.run.follow_pause(rank.rank, super().pause(rank))  # type: ignore[return-value]
