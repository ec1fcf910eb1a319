"""The ranks of one worker, as asyncio tasks.

The worker admits them, waits until every rank of the run has formed, runs the plan's steps,
verifies every byte, and reports.
"""

import asyncio
import math
import os
import random
import time
from array import array
from collections.abc import Awaitable
from pathlib import Path
from pkgutil import resolve_name
from types import FrameType
from typing import TYPE_CHECKING

import msgspec

from emucoll.collectives.send_window import WINDOW_BYTES
from emucoll.engine.gather import Engine
from emucoll.engine.gather_loop import PIECE_BYTES
from emucoll.errors import LocalProtocolError, UsageError
from emucoll.guard import stop_if_out_of_memory
from emucoll.harness.results.vitals import CPU, MEMORY, Vitals
from emucoll.harness.runtime.processes.child_main import measure_work
from emucoll.harness.runtime.processes.compiled_loops import load_engine
from emucoll.harness.runtime.processes.usage import core_wait_s, cpu_s, rss_bytes
from emucoll.harness.runtime.ranks.fault_injection import RankFaults
from emucoll.harness.runtime.ranks.initialization import Initialization
from emucoll.harness.runtime.ranks.rank_report import report_ranks
from emucoll.harness.runtime.ranks.stacks import report_stacks
from emucoll.harness.runtime.ranks.state import (
    ADMISSION,
    EXTERNAL,
    START_SKEW,
    count_checked_in,
    count_phases,
    rank_failure_report,
    slowest_ranks,
    waiting_ranks,
)
from emucoll.harness.runtime.rpc import messages
from emucoll.harness.runtime.rpc.client import RpcClient
from emucoll.harness.runtime.tcp.admission import Admission
from emucoll.harness.runtime.tcp.rank_task import RankTask, metered_task
from emucoll.harness.runtime.tcp.time_series import TimeSeries
from emucoll.harness.runtime.workloads import runner_of
from emucoll.harness.spec.resolved import resolve
from emucoll.hosts import Binding, HostName
from emucoll.loading import look_in
from emucoll.net.clock import TcpClock
from emucoll.net.delay import make_network
from emucoll.net.waits import DirectTask, Gate
from emucoll.programs.ports import FolderPorts
from emucoll.rank import Rank
from emucoll.spans import SpanLog
from emucoll.trace import IDLE, Metered, Trace, current_rank
from emucoll.wire.address import unpack_address
from emucoll.wire.nccl import layout_of_size, unpack_unique_ids

if TYPE_CHECKING:
    from emucoll.harness.runtime.ranks.program import ProgramRanks

MIN_PROGRESS_PAUSE_S, MAX_PROGRESS_PAUSE_S = 0.05, 0.5
"""The shortest and the longest pause between two progress messages, in seconds."""
CHECK_IN_POLL_S = 0.002
"""The pause between two progress messages while a fault waits for a number of check-ins."""
PAUSE_SHARE_OF_STAGE = 0.05
"""The pause between two progress messages as a share of the time that the stage has taken so far.
A stage of two seconds needs as many messages for its time left as one of ten.
"""
MAX_REPORTS_PER_S = 1000
"""The most progress messages that all workers together send in a second."""
PIECES_PER_CORE = 2
"""How many pieces of a pipelined ring are in flight per core. One would not keep every core busy,
since two pieces may be in the same worker.
"""


class Worker:
    """The ranks of one process, from their setup to their report."""

    def __init__(self, rpc: RpcClient, setup: messages.Setup) -> None:
        """Prepare the ranks. None runs before the controller sends `Start`."""
        self._rpc = rpc
        self._setup = setup
        self._spec = setup.spec
        look_in(setup.folder, *setup.search_path)  # the spec may name the user's modules
        self._resolved = resolved = resolve(self._spec)
        self._plan = resolved.plan
        self._faults = RankFaults(self._spec, self._plan)

        # What measures the ranks, and the network and the clock that they share.
        self._trace = Trace(setup.count)
        if setup.record:
            self._trace.spans = SpanLog(setup.count)
        self._series = TimeSeries(self._series_columns)
        self._network = make_network(setup.source, self._spec.hop_delay_s, self._trace.to_loop)
        self._network.notes_lines = resolved.has_users_formation
        if any(gather.is_coroutine for gather in self._plan.gathers):
            # A new connection's window is only 64 KiB, and most carry a single long message.
            self._network.receive_buffer_bytes = WINDOW_BYTES // 2  # the kernel doubles it
            self._network.receives_both_ways = True
        self._clock = TcpClock()
        self._loop = asyncio.get_running_loop()  # looking it up costs a system call
        self._admission_phase = self._trace.phase(ADMISSION)
        self._trace.phase(START_SKEW)  # results list the phases in the order of their first use
        self._idle_phase = self._trace.phase(IDLE)

        self._ranks = self._create_ranks()
        self._in_ring_order = self._spec.serve == "in-ring-order"
        self._engine_obstacle: str | None = None
        engine = self._make_engine()
        self._initialization = Initialization(
            setup,
            resolved,
            self._ranks,
            self._faults,
            self._since_start_s,
            self._on_rank_formed,
            engine,
        )

        self._program: ProgramRanks | None = None
        """The run of a user's program, which the ranks run in place of the initialization."""

        # External ranks are other programs. They keep their slots, but never run here.
        external = set(self._spec.external_ranks)
        own_ranks = [rank for rank in self._ranks if rank.rank not in external]
        self._admission = Admission(
            self._spec, own_ranks, self._faults, self._trace, self._since_start_s, self._launch
        )
        self._own_rank_count = len(own_ranks)
        """The number of ranks that run here: all of the worker's but the external ones."""
        for rank in self._ranks:
            if rank.rank in external:
                rank.phase = self._trace.phase(EXTERNAL)

        # The state of the run.
        self._tasks: list[DirectTask | None] = [None] * setup.count
        """The task of each rank by its slot; None unless it runs."""
        self._totals_s = array("d", bytes(8 * setup.count))
        """The total time of each rank, by slot; 0 until it has finished."""
        self._listening_ranks: dict[HostName, Rank] = {}
        """The rank of this worker at each name that other workers can see."""
        self._all_formed = Gate()
        self._is_ending = False
        """True once a rank has failed or the worker is closed."""
        self._began_at = self._began_time_of_day = self._gather_began_at = 0.0
        """When the ranks started (by their clock, and as the time of day), and when the AllGathers
        began. Each is 0 until then.
        """
        self._formed_count = self._finished_count = 0
        self._reads_before = self._writes_before = self._bytes_sent_before = 0
        self._cpu_before_s, self._core_wait_before_s = cpu_s(), core_wait_s()
        self._idle_rss_bytes: int | None = None
        self._results: messages.Finished
        self._progress_task: asyncio.Task[None] | None = None
        self._finishing_task: asyncio.Task[None] | None = None
        self._returned_at: float | None = None
        """When the last rank returned from a user's program."""
        # The CPU time of tasks that a rank creates is to count as that rank's.
        self._loop.set_task_factory(metered_task)

    def _create_ranks(self) -> list[Rank]:
        """Return the worker's ranks. A rank's slot is its index in this list."""
        setup = self._setup
        # The large factor gives each pair of seed and worker random numbers of its own.
        jitter = random.Random(self._spec.seed * 1_000_003 + setup.first)
        return [
            Rank(
                number,
                slot,
                self._network,
                self._clock,
                self._trace,
                jitter,
                self._faults.slowdown_factor(number),
                self._admission_phase,
            )
            for slot, number in enumerate(range(setup.first, setup.first + setup.count))
        ]

    @property
    def _has_backward_stream(self) -> bool:
        """Whether one of the plan's AllGathers is a pipelined ring that goes both ways."""
        schedules = (gather.schedule for gather in self._plan.gathers)
        return any(each.flow == "cut-through" and each.lanes > 1 for each in schedules)

    def _make_engine(self) -> Engine | None:
        """Return the compiled engine, which runs ring AllGathers in machine code. Return None if
        the spec or this machine rules it out; Python runs them then.
        """
        if not self._resolved.workload.uses_engine:
            return None
        compiled, self._engine_obstacle = load_engine("worker")
        if compiled is None:
            return None
        flows = {gather.schedule.flow for gather in self._plan.gathers}
        if flows == {"cut-through"}:
            # All AllGathers are pipelined rings, which send many blocks in one piece. A new
            # connection's window is only 64 KiB, and the sender cuts its segments to half of it.
            self._network.receive_buffer_bytes = PIECE_BYTES
            self._network.receives_both_ways = self._has_backward_stream
        # On one host, pieces are merged until just enough are in flight to keep its cores busy.
        is_one_host = self._spec.launch is None
        min_pieces = PIECES_PER_CORE * len(os.sched_getaffinity(0)) if is_one_host else None
        return Engine(compiled, self._network, self._trace, self._in_ring_order, min_pieces)

    # -- the controller's messages, in the order in which they come

    def handle(self, message: messages.AnyMessage) -> None:
        """Act on one message of the controller."""
        match message:
            case messages.Start():
                self._start(message)
            case messages.Listening():
                self._learn_name(message)
            case messages.Collect():  # on several hosts: all workers have finished
                self._rpc.send(self._results)
            case messages.Records(file=str(file)):
                # On several hosts, all workers of a host read the ranks' addresses from one file.
                self._prepare_records(Path(file).read_bytes(), first_rank=0)
            case messages.Records():
                self._prepare_records(message.addresses, message.first_rank)
            case messages.Begin():
                self._begin_allgathers()
            case messages.DumpStacks():
                self.send_stacks()
            case messages.Dump():  # the run hangs: report whom each rank waits for
                if self._formed_count < self._own_rank_count:
                    self._rpc.send(self._initialization.report_ring())
                self._rpc.send(waiting_ranks(self._ranks, self._trace, self._totals_s))
            case _:
                raise AssertionError(f"unexpected {type(message).__name__}")

    def _start(self, start: messages.Start) -> None:
        """Start the ranks, now that it is known where the servers are."""
        roots = unpack_unique_ids(start.unique_ids)
        # The job is what every rank knows at its start. A root's unique id brings its own magic.
        job = self._resolved.job(
            magic=roots[0].magic if roots else self._setup.magic,
            comm=self._setup.comm,
            store=None if start.store is None else unpack_address(start.store),
            roots=roots,
            check_in=None if start.check_in_bytes is None else layout_of_size(start.check_in_bytes),
            attempt=self._setup.attempt,
        )
        job.host_names.on_listen = self._announce_name
        self._initialization.start(job, unpack_unique_ids(start.group_ids))
        if (ranks := runner_of(self._spec).ranks) is not None:
            make_ranks: type[ProgramRanks] = resolve_name(ranks)
            ports_folder = self._setup.ports_folder
            self._program = make_ranks(
                self._resolved,
                job,
                self._faults,
                on_failure=self._report_rank_failure,
                on_output=lambda line: self._rpc.send(messages.Printed(line=line)),
                ports=None if ports_folder is None else FolderPorts(ports_folder, job.magic),
            )

        # Memory, CPU and time are measured from here.
        self._idle_rss_bytes = rss_bytes()
        self._cpu_before_s, self._core_wait_before_s = cpu_s(), core_wait_s()
        self._began_at = self._clock.now()
        self._began_time_of_day = time.time()
        self._progress_task = asyncio.create_task(self._report_progress())

        # Fill the start window. Each rank that has formed its ring then admits the next one.
        front = self._plan.front  # without one, all ranks are given the ids, so none leads
        leaders = set() if front is None else set(front.leaders(self._spec.nranks, len(roots)))
        self._admission.open(self._setup.window or self._setup.count, leaders)
        if not self._own_rank_count:  # all are external, so no rank will send this
            self._report_formed()

    def _announce_name(self, slot: int, name: HostName, binding: Binding) -> None:
        """Let the other workers of a rank's emulated host know that it listens at a name."""
        first, count = self._setup.first, self._setup.count
        host = self._initialization.job.host_ranks(first + slot)
        if host.start < first or host.stop > first + count:
            self._listening_ranks[name] = self._ranks[slot]
            self._rpc.send(messages.Listening(rank=first + slot, name=name, binding=binding))

    def _learn_name(self, message: messages.Listening) -> None:
        """Enter a name at which a rank of another worker listens."""
        try:
            self._initialization.job.host_names.bind(message.name, message.binding)
        except LocalProtocolError as error:
            # If both ranks are in other workers, those report it.
            if (rank := self._listening_ranks.get(message.name)) is not None:
                rank.peer = None  # whom it waits for by now is not to blame
                self._report_rank_failure(rank, error)

    def _begin_allgathers(self) -> None:
        """Release the ranks that wait for all others to form, and count the traffic from here."""
        self._gather_began_at = self._clock.now()
        counters = self._network.counters
        self._reads_before, self._writes_before = counters.reads, counters.writes
        self._bytes_sent_before = counters.bytes_sent
        self._all_formed.open()
        if self._program is not None:  # the ranks of all workers have returned from it
            self._finishing_task = asyncio.create_task(self._finish_program(self._program))
        elif not self._own_rank_count:  # all are external, so no rank will finish here
            self._finish()

    async def _finish_program(self, program: ProgramRanks) -> None:
        await program.finish()
        self._finish()

    def _launch(self, rank: Rank) -> None:
        """Run a rank as a task of its own, whose CPU time is metered as that rank's."""
        rank.phase = self._idle_phase
        run = self._initialization.run if self._program is None else self._run_program
        self._tasks[rank.slot] = RankTask(Metered(run(rank), rank), self._loop, self)

    async def _run_program(self, rank: Rank) -> None:
        assert self._program is not None
        await self._program.start(rank)

    def rank_failed(self, slot: int, error: BaseException) -> None:
        """Report the exception that has ended a rank."""
        self._tasks[slot] = None
        self._report_rank_failure(self._ranks[slot], error)

    def rank_returned(self, slot: int) -> None:
        """Record a rank's total time. The last rank to finish reports the results of all."""
        self._tasks[slot] = None
        rank = self._ranks[slot]
        began = self._began_at + self._admission.delay_s(slot)
        # `overslept_s` is how much too late this busy process woke the rank from an intended sleep.
        self._totals_s[rank.slot] = self._clock.now() - began - rank.overslept_s
        self._finished_count += 1
        if self._finished_count < self._own_rank_count:
            return
        if self._program is None:
            self._finish()
        else:  # ranks of other workers may still need the threads and servers of these
            self._returned_at = self._clock.now()
            self._report_formed()

    def _since_start_s(self) -> float:
        """Return the seconds since the ranks were started."""
        return self._clock.now() - self._began_at

    def _on_rank_formed(self, rank: Rank) -> Awaitable[None]:
        """Count a rank that has formed and admit the next one. Return what waits until all ranks of
        the run have formed.
        """
        self._formed_count += 1
        if self._formed_count == self._own_rank_count:
            self._report_formed()
        self._admission.admit_next()
        return self._all_formed.wait(rank.span("bootstrap.barrier", peer="all"))

    def _report_formed(self) -> None:
        formed = messages.Formed(seconds=self._since_start_s())
        self._rpc.send(self._initialization.report_ring())
        self._rpc.send(formed)

    def _prepare_records(self, addresses: bytes | None, first_rank: int) -> None:
        """Prepare the records against which the AllGathers are verified, and report to be ready.
        `addresses` are those of the listeners of the ranks from `first_rank` on, which the records
        contain.
        """
        self._initialization.make_tables(addresses, first_rank, self._own_rank_count)
        # A pipelined ring needs ring order, so that many blocks travel in one piece.
        is_pipelined = any(gather.schedule.flow == "cut-through" for gather in self._plan.gathers)
        if self._in_ring_order or is_pipelined:
            self._serve_in_ring_order()
        self._rpc.send(messages.Prepared())

    def _serve_in_ring_order(self) -> None:
        """Serve the connections between this worker's ranks in ring order, and read from the
        previous worker only when none of them has data. Blocks then pass through the worker in
        large pieces.
        """
        # Each rank has a `Ring`: its connections to the next and the previous rank.
        rings = self._initialization.rings
        self._network.dispatch_in_order(  # the lowest is served first
            (channel, rank.slot)
            for rank, ring in zip(self._ranks, rings, strict=True)
            if ring is not None
            for channel in (ring.next, ring.prev)
        )
        if first := next(filter(None, rings), None):  # it reads from the previous worker
            self._network.dispatch_in_order([(first.prev, math.inf)])
        if self._has_backward_stream:
            # It passes through the ranks in the opposite order, after the forward stream.
            backward = [ring.next for ring in reversed(rings) if ring is not None]
            orders = [math.inf, *range(len(rings), 2 * len(rings))]
            self._network.dispatch_in_order(zip(backward, orders, strict=False))

    # -- reports to the controller

    def send_stacks(self, running: FrameType | None = None) -> None:
        """Report where the ranks wait. `running` is the frame that a signal has interrupted."""
        if not self._began_at:  # no rank has started yet
            self._rpc.send(messages.RankStacks())
            return
        first, job = self._setup.first, self._initialization.job
        tasks = dict(enumerate(self._tasks))
        self._rpc.send(report_stacks(self._ranks, first, tasks, self._totals_s, job, running))

    def _vitals(self) -> Vitals:
        """Return what a live page shows of this worker."""
        counters = self._network.counters
        return Vitals(
            at_s=self._clock.now(),
            totals={
                **(
                    {"ranks formed": self._formed_count}
                    if self._resolved.workload.forms_ring
                    else {"ranks done": self._finished_count}
                ),
                "connections": counters.connects,
                "messages": counters.messages,
                "bytes": counters.bytes_sent,
                CPU: cpu_s(),
            },
            levels={MEMORY: rss_bytes()},
            slowest=slowest_ranks(
                self._ranks, self._setup.first, self._trace, self._since_start_s()
            ),
        )

    async def _report_progress(self) -> None:
        """Report progress whenever it has changed, and take samples if the run is recorded or shown
        live.
        """
        last_progress = None
        sampled_at = -math.inf
        while True:
            now = self._clock.now()
            if now - sampled_at >= MAX_PROGRESS_PAUSE_S:
                sampled_at = now
                if self._setup.record:
                    self._series.sample()
                if self._setup.live:
                    self._rpc.send(self._vitals())
            progress = self._progress()
            if progress != last_progress:
                self._rpc.send(progress)
                last_progress = progress
            # Short stages report more often than long ones, and many workers less often than few.
            in_stage_s = now - (self._gather_began_at or self._began_at)
            pause_s = max(MIN_PROGRESS_PAUSE_S, PAUSE_SHARE_OF_STAGE * in_stage_s)
            pause_s = max(
                min(MAX_PROGRESS_PAUSE_S, pause_s), self._setup.workers / MAX_REPORTS_PER_S
            )
            # A fault that is injected at a number of check-ins needs that number without delay.
            await asyncio.sleep(CHECK_IN_POLL_S if self._setup.report_check_ins else pause_s)

    def _progress(self) -> messages.Progress:
        """Return how many ranks are in which phase, and the share of the AllGathers
        that is done.
        """
        phases = count_phases(self._ranks, self._totals_s, self._trace.names)
        share = 0.0
        if self._gather_began_at:
            sent_bytes = self._network.counters.bytes_sent - self._bytes_sent_before
            sent_bytes_per_rank = sent_bytes / max(1, self._own_rank_count)
            share = self._initialization.gathered_share(sent_bytes_per_rank)
        return messages.Progress(
            phases=phases,
            checked_in=count_checked_in(phases, self._plan.front),
            formed=self._formed_count,
            gathered=self._finished_count,
            share=share,
        )

    def _report_rank_failure(self, rank: Rank, error: BaseException) -> None:
        """Report a rank's exception to the controller, unless one was reported before. If an
        AllGather has delivered wrong data earlier, mention that too.
        """
        if self._is_ending:
            return
        stop_if_out_of_memory(error)
        self._is_ending = True
        self._admission.close()
        failed = rank_failure_report(rank, error)
        if wrong := self._initialization.first_wrong():
            failed = msgspec.structs.replace(failed, what=f"{failed.what}. Earlier, {wrong}")
        self._rpc.send(failed)

    def _finish(self) -> None:
        """Report that all ranks are done. On several hosts the results are held back until
        `Collect`, so that they do not load the network while other ranks are being timed.
        """
        try:
            results = self._finished_message()
            self._results = msgspec.structs.replace(results, engine_obstacle=self._engine_obstacle)
            is_one_host = self._spec.launch is None
            self._rpc.send(self._results if is_one_host else messages.Done())
        except Exception as error:
            # This runs in the last rank's task, which nobody awaits: the error would be lost.
            reason = f"could not report its results: {type(error).__name__}: {error}"
            self._rpc.send(
                messages.Broken(kind="harness", what=f"{self._rpc.process_name} {reason}")
            )

    def _finished_message(self) -> messages.Finished:
        """Return the results of all ranks."""
        trace, counters = self._trace, self._network.counters
        now = self._returned_at or self._clock.now()
        trace.to_loop()  # book the running rank's CPU time; what follows belongs to no rank
        if self._setup.record:
            self._series.sample()
        work = measure_work(
            counters,
            self._cpu_before_s,
            connections=counters.connects,
            idle_rss_bytes=self._idle_rss_bytes,
        )
        assert work.cpu_s is not None
        cpu_by_phase = dict(zip(trace.names, trace.cpu, strict=True))
        # Whatever CPU time belongs to no phase of a rank is the event loop's.
        ranks_cpu_s = sum(seconds for name, seconds in cpu_by_phase.items() if name != "loop")
        cpu_by_phase["loop"] = work.cpu_s - ranks_cpu_s
        return report_ranks(
            trace,
            self._initialization,
            self._totals_s,
            work,
            ranks=self._own_rank_count,
            skewed=self._spec.start_skew is not None,
            began=self._began_at,
            ended=now,
            cpu_s=cpu_by_phase,
            core_wait_s=core_wait_s() - self._core_wait_before_s,
            # The network knows the highest descriptor number, and these start at 0.
            peak_descriptors=self._network.peak_descriptors + 1,
            held_descriptors=self._network.held_descriptors,
            reads=counters.reads - self._reads_before,
            writes=counters.writes - self._writes_before,
            series=self._series.columns,
            started_at=self._began_time_of_day,
            program=None if self._program is None else self._program.report(),
        )

    def _series_columns(self) -> dict[str, float]:
        """Return the worker's columns for its time series."""
        formed = {"formed": float(self._formed_count)}
        return {
            **(formed if self._resolved.workload.forms_ring else {}),
            "done": float(self._finished_count),
            "descriptors": float(self._network.held_descriptors),
        }

    def report_missing_await(self, error: UsageError) -> None:
        """Report a coroutine that was never awaited as a failure of the rank that is running, if
        there is one.
        """
        rank = current_rank(self._loop)
        if isinstance(rank, Rank):
            self._report_rank_failure(rank, error)

    def close(self) -> None:
        """Cancel all ranks and reset all connections."""
        self._is_ending = True
        self._admission.close()
        for task in filter(None, self._tasks):
            task.cancel()
        if self._progress_task is not None:
            self._progress_task.cancel()
        if self._program is not None:
            self._program.close()
        self._network.close()
