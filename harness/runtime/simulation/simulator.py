"""Simulates a run in virtual time: the same ranks, roots and stores as in a real run, on a modelled
cluster and in this one process.

Each rank, root and store is simulated as a process with a CPU of its own. What they did is reported
in the same form as in a measured run.
"""

import asyncio
import hashlib
import inspect
import math
import sys
from array import array
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, nullcontext, redirect_stdout, suppress
from functools import partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from emucoll.errors import Deadlock, UsageError
from emucoll.guard import MAX_CPU_S, guarded, has_stopped, stop_if_out_of_memory
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.failure.deadlock import join_stacks
from emucoll.harness.runtime.failure.files import reject_if_disk_is_full
from emucoll.harness.runtime.failure.program import is_timeout
from emucoll.harness.runtime.failure.recovery import judge_returns
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.processes.signals import interrupt_between_events
from emucoll.harness.runtime.processes.skip_cleanup import (
    abandon,
    may_abandon,
    pause_gc,
    skip_last_collection,
)
from emucoll.harness.runtime.ranks.program import ProgramRanks
from emucoll.harness.runtime.ranks.rank_report import report_ranks
from emucoll.harness.runtime.ranks.server_report import report_servers
from emucoll.harness.runtime.ranks.stack_dump import offer_stacks
from emucoll.harness.runtime.ranks.stacks import report_stacks
from emucoll.harness.runtime.ranks.state import (
    CRASHED,
    NEVER_STARTED,
    START_SKEW,
    waiting_ranks,
)
from emucoll.harness.runtime.ranks.unawaited import report_missing_awaits
from emucoll.harness.runtime.rpc.messages import Finished, Progress, RankStacks
from emucoll.harness.runtime.simulation.cluster import WORKER, SimulatedCluster
from emucoll.harness.runtime.simulation.limits import LimitWatch
from emucoll.harness.runtime.simulation.plan import VectorizedInitialization
from emucoll.harness.runtime.simulation.program_faults import ProgramFaults
from emucoll.harness.runtime.simulation.strategy import is_vectorized
from emucoll.harness.runtime.simulation.vectorized_path import last_rank
from emucoll.harness.runtime.state_machine import (
    DeadlineMissed,
    Interruption,
    RankFailure,
    Standstill,
)
from emucoll.harness.runtime.workloads import runner_of
from emucoll.harness.spec.faults import RankCrash
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.program import STOPPING_FAULTS
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.start_times import start_delay_s
from emucoll.loading import is_path
from emucoll.net.waits import DirectTask
from emucoll.programs.direct_connection import DirectConnection
from emucoll.programs.ports import SimulatedPorts
from emucoll.programs.process import Stopped
from emucoll.rank import Job, Rank
from emucoll.sharing.reuse import Sharing
from emucoll.sim.network import VirtualNetwork
from emucoll.sim.path import Path
from emucoll.sim.rounds import Times
from emucoll.sim.sleep import sleep_until
from emucoll.sim.store_link import supports
from emucoll.trace import IDLE

if TYPE_CHECKING:
    from emucoll.harness.runtime.private_files.process import ProcessFiles

MAX_STUCK_KEYS = 8
"""The largest number of the store's unset keys that a failed run reports."""
_SHORTEST_TOTAL_S = 1e-12
_MAX_FINALIZED_RANKS = 8192
"""Freeing the cycles of so many ranks at the end of a command takes up to half a second."""


class VirtualRun(SimulatedCluster):
    """One simulated bring-up of a spec on a cluster."""

    def __init__(self, resolved: Resolved, setting: Setting, path: Path | None = None) -> None:
        super().__init__(resolved, setting, path)
        if self.spec.nranks > _MAX_FINALIZED_RANKS:
            skip_last_collection()
        self.last_done: int | None = None
        """The rank that finished last."""
        self._tasks: dict[int, DirectTask] = {}
        """The task of each rank that was started, in the order of their start."""
        self._starts_s = array("d", [math.inf]) * self.spec.nranks
        """When each rank first began to run."""
        self._all_done: asyncio.Future[None] = self.loop.create_future()
        self._job: Job | None = None
        self._program: ProgramRanks | None = None
        self.program_faults: ProgramFaults | None = None
        self.files: ProcessFiles | None = None
        self._cleanup = ExitStack()
        self.on_output: Callable[[str], None] = lambda line: None
        """Gets each line that the ranks of a user's program print."""

    def run(self) -> Outcome:
        """Simulate the run until it is completed or fails, and return its outcome. Ctrl-C and
        SIGTERM end it with an outcome, too. Raises OverLimit.
        """
        if not self.resolved.workload.user_modules:
            return self._simulate(has_users_code=False)
        from emucoll.harness.runtime.private_files.runs import simulating

        coroutines = (gather for gather in self.plan.gathers if gather.is_coroutine)
        replays = any(is_vectorized(self.spec, self.setting, gather) for gather in coroutines)
        with (
            simulating(self.outcome.files, self.spec.private_files, replays) as self.files,
            Sharing.job() as sharing,
        ):
            sharing.on_time = self._add_to_turn
            self._simulate(has_users_code=True)
        reject_if_disk_is_full(self.outcome)
        return self.outcome

    def _add_to_turn(self, seconds: float) -> None:
        if self._program is not None:
            self._program.shared.exclude_from_turn(-seconds)

    def _simulate(self, has_users_code: bool) -> Outcome:
        with (
            guarded(max(MAX_CPU_S, self.spec.deadline_s)) if has_users_code else nullcontext(),
            pause_gc(),
            self._cleanup,
            redirect_stdout(sys.stderr) if self._runs_users_code() else nullcontext(),
            report_missing_awaits(self._fail_forgotten_await),
            interrupt_between_events(self.loop, self._interrupt),
            # This answers `emucoll stacks` and SIGQUIT.
            offer_stacks(lambda reply: reply(join_stacks(self._collect_stacks()))),
        ):
            runner = asyncio.Runner(loop_factory=lambda: self.loop)
            try:
                runner.run(self._run())
            except Deadlock as error:
                self._note_standstill(error)
            except KeyboardInterrupt:
                self._note_interruption()
                # After Ctrl-C the process is about to exit, so nothing need be cleaned up.
                if may_abandon() and not has_stopped():
                    abandon((self, runner))
                    return self.outcome
                self._cancel_ranks()
            with suppress(Deadlock):  # raised if ranks go on waiting after they were cancelled
                runner.close()
        return self.outcome

    def _runs_users_code(self) -> bool:
        """Return whether ranks may print. In this process stdout is for the result."""
        spec = self.spec
        return any(is_path(name or "") for name in (spec.plan, spec.formation, spec.allgather))

    async def _run(self) -> None:
        """Run all processes, then stop those that are left and report what the servers did."""
        try:
            await self._run_all()
        finally:
            if self._program is not None:
                await self._program.stop()
            # Gathering costs each task a turn of the loop, so finished ones are left out.
            all_tasks = (*self._tasks.values(), *self._server_tasks)
            tasks = [task for task in all_tasks if not _has_returned(task)]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._report_servers()

    async def _run_all(self) -> None:
        """Start all servers and ranks, and wait for the last rank, or for a failure."""
        LimitWatch(self)  # attaches itself to the network and the loop
        if not self.may_do_without_ranks():
            self.create_ranks()
        self._job = self._start_servers()
        initialization = VectorizedInitialization(self, self._job)
        self._prepare_program(self._job)
        if initialization.formed_s is None:  # the ring formation could not be computed beforehand
            all_ranks = self._start_ranks(initialization)
        else:
            all_ranks = asyncio.create_task(
                self._skip_ahead(initialization, initialization.formed_s)
            )
        self.loop.end_at(self.spec.deadline_s, self._miss_deadline)
        await asyncio.wait({all_ranks, self._failed}, return_when=asyncio.FIRST_COMPLETED)
        if self.done < self.spec.nranks:
            await self._failed  # a rank is missing: wait for the deadlock or the deadline
        if self.program_faults is not None:
            self._judge_program(self.program_faults)
        if self._failed.done():
            return
        ended_s = self.loop.time()
        if self._program is not None:
            await self._program.finish()
        self.outcome.finished[WORKER] = self._report_ranks(initialization, ended_s)

    def _judge_program(self, faults: ProgramFaults) -> None:
        """Check what the ranks have returned, unless the run has failed already."""
        assert self._program is not None
        if self.outcome.failure is None:
            missed = [fault for waiting in faults.waiting_for_calls.values() for fault in waiting]
            rejection = judge_returns(self._program.returned, self.spec.invariant, missed)
            if rejection is not None:
                self.fail(rejection)
        faults.conclude()

    def task_of(self, rank: Rank) -> DirectTask | None:
        """Return the task of a rank; None if it has not been started."""
        return self._tasks.get(rank.slot)

    def watches_calls(self) -> bool:
        """Return whether a program's calls and results are needed, for faults or an invariant."""
        has_faults = any(isinstance(fault, STOPPING_FAULTS) for fault in self.spec.inject)
        is_replay = self.spec.private_files and not self.setting.times_only
        return has_faults or self.spec.invariant is not None or is_replay

    def _prepare_program(self, job: Job) -> None:
        """Patch this process for the user's code, if the ranks run any, until the end."""
        if (ranks := runner_of(self.spec).ranks) is None:
            return
        self._program = self._make_program(resolve_name(ranks), job)
        self._cleanup.callback(self._program.close)
        if self.store is not None and self._allows_direct_connections():
            self._program.shared.make_connection = partial(DirectConnection, self.store)

    def _allows_direct_connections(self) -> bool:
        """Return whether a program's requests may skip their encoding. Faults need the ordinary
        connections.
        """
        assert self.store_network is not None
        is_supported = supports(self.world.costs) and supports(self.store_network.costs)
        return is_supported and not self.watches_calls() and self.world.links is None

    def _make_program(self, make_ranks: Callable[..., ProgramRanks], job: Job) -> ProgramRanks:
        return make_ranks(
            self.resolved,
            job,
            self.faults,
            self.rank_failed,
            self.on_output,
            SimulatedPorts(),
            self._occupy_cpu if self.spec.charge_cpu else None,
        )

    def _occupy_cpu(self, rank: Rank, seconds: float) -> Awaitable[None]:
        return sleep_until(self.loop, self.networks[rank.slot].cpu.spend(self.loop.time(), seconds))

    def _start_ranks(self, initialization: VectorizedInitialization) -> asyncio.Future[Any]:
        """Start a task for each rank, and return a future that is done when all have finished.
        Injected faults keep a rank from starting, or schedule its crash.
        """
        crashes_s = {fault.rank: fault.at_s for fault in self.spec.faults(RankCrash)}
        self.create_ranks()
        if self._program is not None and self.watches_calls():
            crashes_s = {}
            self._schedule_program_faults(self._program, initialization)
        for rank in map(self.ranks.__getitem__, self.start_order()):
            if self.faults.never_starts(rank.rank):
                rank.phase = self.trace.phase(NEVER_STARTED)
                continue
            self._tasks[rank.slot] = DirectTask(self._run_rank(rank, initialization))
            if rank.rank in crashes_s:
                self.loop.at(crashes_s[rank.rank], VirtualRun._crash, self, rank)
        return self._all_done

    def _schedule_program_faults(
        self, program: ProgramRanks, initialization: VectorizedInitialization
    ) -> None:
        restart = partial(self._restart, initialization=initialization)
        self.program_faults = ProgramFaults(self, program, self._end_crashed, restart)
        self.outcome.recovery = self.program_faults.recovery
        self.program_faults.schedule()

    def _end_crashed(self, rank: Rank, comes_back: bool) -> None:
        """End the task of a program's rank. The run waits for it only if it comes back."""
        if (task := self._tasks.get(rank.slot)) is not None:
            task.cancel()
        rank.phase, rank.peer = self.trace.phase(CRASHED), None
        if self.files is not None:
            self.files.calls.release_locks()
        has_returned = bool(self.totals[rank.slot])
        if comes_back and has_returned:
            self.totals[rank.slot] = 0.0
            self.done -= 1
        elif not comes_back and not has_returned:
            self._count_finished(rank)

    def _restart(self, rank: Rank, initialization: VectorizedInitialization) -> None:
        self._tasks[rank.slot] = DirectTask(self._run_rank(rank, initialization))

    async def _skip_ahead(self, initialization: VectorizedInitialization, formed_s: Times) -> None:
        """Advance the clock through an initialization that is computed without running any rank.
        `formed_s` has when each rank has formed the ring.
        """
        await sleep_until(self.loop, float(formed_s.max()))
        self.note_formed(self.spec.nranks)
        if (ends_s := initialization.compute_steps(formed_s)) is not None:
            await sleep_until(self.loop, float(ends_s.max()))
            np.frombuffer(self.totals)[:] = ends_s - initialization.starts_s
            self.done, self.last_done = self.spec.nranks, last_rank(ends_s)

    async def _run_rank(self, rank: Rank, initialization: VectorizedInitialization) -> None:
        """Run one rank from its start to its end."""
        # A rank that is restarted has no further delay.
        late_s = start_delay_s(self.spec.start_skew, rank.rank, self.spec.seed) - self.loop.now
        if late_s > 0:
            with rank.span(START_SKEW):
                await self.world.clock.sleep(late_s)
        # The rank's total time counts from here, without the delay of --start-skew.
        rank.phase = self.trace.phase(IDLE)
        self._starts_s[rank.slot] = min(self._starts_s[rank.slot], self.loop.now)
        try:
            await self._initialize(rank, initialization)
        except (Exception, SystemExit, Stopped) as error:  # a user's code may call sys.exit
            self.rank_failed(rank, error)
            return
        self._count_finished(rank)
        if self.program_faults is not None:
            self.program_faults.note_return(rank.rank)

    def _count_finished(self, rank: Rank) -> None:
        # A total of 0 would mean that the rank has not finished.
        total_s = self.loop.now - self._starts_s[rank.slot]
        self.totals[rank.slot] = max(total_s, _SHORTEST_TOTAL_S) if self.program_faults else total_s
        self.done += 1
        self.last_done = rank.rank
        if self.done == self.spec.nranks:
            self._all_done.set_result(None)

    def _initialize(self, rank: Rank, initialization: VectorizedInitialization) -> Awaitable[None]:
        return initialization.run(rank) if self._program is None else self._program.start(rank)

    def rank_failed(self, rank: Rank, error: BaseException) -> None:
        """End the run with a rank's exception. If a program has timed out, record where the other
        ranks wait.
        """
        stop_if_out_of_memory(error)
        is_first = self.outcome.failure is None
        super().rank_failed(rank, error)
        failure = self.outcome.failure
        if is_first and isinstance(failure, RankFailure) and self._program is not None:
            self.outcome.stacks = {}
            if is_timeout(failure.report):
                self._record_stacks_and_keys()

    def _crash(self, rank: Rank) -> None:
        """End the process of a rank that has not finished: the kernel resets its connections."""
        task = self._tasks[rank.slot]
        if not task.done():
            task.cancel()
            rank.phase, rank.peer = self.trace.phase(CRASHED), None
            self.networks[rank.slot].close()

    def _fail_forgotten_await(self, error: UsageError) -> None:
        """End the run with `error`, which says that the running rank's code did not await a
        coroutine. If no rank is running, nothing happens.
        """
        if (slot := self._running_slot()) is not None:
            self.rank_failed(self.ranks[slot], error)

    def _running_slot(self) -> int | None:
        running: object = asyncio.current_task(self.loop)
        return next((slot for slot, task in self._tasks.items() if task is running), None)

    def _interrupt(self) -> None:
        """Handle Ctrl-C or SIGTERM between two events. If this process is going to exit anyway
        (`may_abandon`), an exception ends the run at once; otherwise every rank is cancelled.
        """
        if may_abandon():
            raise KeyboardInterrupt
        self._note_interruption()
        self._cancel_ranks()

    def _cancel_ranks(self) -> None:
        """Cancel the tasks of all ranks. A task that has not begun yet will never run."""
        for task in self._tasks.values():
            task.cancel()

    def _note_interruption(self) -> None:
        """End the run as interrupted, with the progress it had made."""
        # The error of an interrupted run shows only how many ranks had formed and were done.
        self.outcome.progress[WORKER] = Progress(
            phases={}, checked_in=0, formed=self.formed, gathered=self.done, share=0.0
        )
        self.fail(Interruption(self.outcome.stage))

    def _miss_deadline(self) -> None:
        """End the run because its deadline has passed."""
        if self.outcome.failure is None:
            self._record_who_waits()
            self.fail(DeadlineMissed(self.outcome.stage))

    def _note_standstill(self, error: Deadlock) -> None:
        """End the run because no event is left that could wake a waiting rank."""
        if self.outcome.failure is None:
            self._record_who_waits()
            self.outcome.failure = Standstill(error.at_s)
            if self.program_faults is not None:
                self.program_faults.conclude()

    def _record_who_waits(self) -> None:
        """Record which peer each rank waits for, and the store's keys that clients wait for."""
        self.create_ranks()
        self.outcome.waiting[WORKER] = waiting_ranks(self.ranks, self.trace, self.totals)
        self._record_stacks_and_keys()

    def _record_stacks_and_keys(self) -> None:
        self.outcome.stacks = self._collect_stacks()
        if self.store is not None:
            self.outcome.stuck_keys = self.store.state.stuck_waits()[:MAX_STUCK_KEYS]

    def _collect_stacks(self) -> dict[str, RankStacks]:
        """Return where the ranks wait, as the report of a single worker. Nothing is changed, so a
        signal handler may call this in the middle of an event.
        """
        if self._job is None:  # no rank has been started yet
            return {}
        running = inspect.currentframe()
        first_rank = 0
        report = report_stacks(self.ranks, first_rank, self._tasks, self.totals, self._job, running)
        return {WORKER: report}

    def _report_ranks(self, initialization: VectorizedInitialization, ended_s: float) -> Finished:
        """Return the report of all ranks, in the form of a worker's."""
        # The networks have not seen the traffic of vectorized AllGathers, so it is added below.
        work = _total_work(self.networks)
        return report_ranks(
            self.trace,
            initialization,
            self.totals,
            msgspec.structs.replace(
                work,
                messages=(work.messages or 0) + initialization.vectorized_messages,
                bytes=(work.bytes or 0) + initialization.vectorized_bytes,
            ),
            ranks=self.spec.nranks,
            skewed=self.spec.start_skew is not None,
            began=0.0,
            ended=ended_s,
            program=None if self._program is None else self._program.report(),
            cpu_s={},
            peak_descriptors=max(
                (network.peak_descriptors for network in self.networks), default=0
            ),
            held_descriptors=sum(network.held_descriptors for network in self.networks)
            + initialization.vectorized_peers.descriptors,
        )

    def _report_servers(self) -> None:
        """Add the reports of the roots and the store to the outcome."""
        servers = self.outcome.servers
        if self.roots:
            work = _total_work(self.root_networks)
            servers["root"] = report_servers(self.roots, work, self._root_spans)
        if self.store is not None and self.store_network is not None:
            stores = [*self.crashed_stores, self.store]
            servers["store"] = report_servers(stores, _total_work([self.store_network]))

    def ends_s(self) -> Times:
        """Return when each rank has finished, in a run that was completed."""
        skew, seed = self.spec.start_skew, self.spec.seed
        starts_s = [start_delay_s(skew, rank, seed) for rank in range(self.spec.nranks)]
        return np.frombuffer(self.totals) + starts_s

    def digest(self) -> str:
        """Return a hash of every rank's time in every phase and of everything that was sent. It is
        the same for equal runs.
        """
        digest = hashlib.blake2b(digest_size=16)
        for name, wall in zip(self.trace.names, self.trace.wall, strict=True):
            digest.update(name.encode() + b"\0" + wall.tobytes())
        digest.update(self.totals.tobytes())
        for network in self.world.networks:
            counters = network.counters
            sent = (counters.messages, counters.bytes_sent, counters.connects, network.cpu.busy_s)
            digest.update(repr(sent).encode())
        digest.update(repr((self.loop.events, self.loop.time())).encode())
        return digest.hexdigest()


def _has_returned(task: DirectTask) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None


def _total_work(networks: list[VirtualNetwork]) -> Work:
    """Return the work of the processes that these networks belong to."""
    return Work(
        messages=sum(network.counters.messages for network in networks),
        bytes=sum(network.counters.bytes_sent for network in networks),
        connections=sum(network.counters.connects for network in networks),
        retries=0,
        cpu_s=sum(network.cpu.busy_s for network in networks),
    )
