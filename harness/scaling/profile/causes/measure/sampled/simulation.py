"""One sampled simulation. It ends its process, since freeing its ranks would take many seconds."""

import random
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from time import process_time, sleep
from types import FrameType
from typing import Any, NoReturn, TypeAlias

import msgspec
import numpy as np

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.dry_run import DryRun, allow_long_turns
from emucoll.collectives.script import Script
from emucoll.errors import Deadlock, EmucollError, OverLimit, TooManyEvents
from emucoll.guard import Guard, stop_if_out_of_memory
from emucoll.harness.exit_codes import exit_code_for_error
from emucoll.harness.results.failures import error_from_exception
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.work import sum_work
from emucoll.harness.runtime.failure.errors import explain_failure
from emucoll.harness.runtime.processes.usage import peak_rss_bytes, rss_bytes
from emucoll.harness.runtime.ranks.program import ProgramRanks, describe_site
from emucoll.harness.runtime.simulation.progress import describe_places
from emucoll.harness.runtime.simulation.run import describe_store
from emucoll.harness.runtime.simulation.strategy import is_vectorized
from emucoll.harness.runtime.simulation.times import count_work, time_allgather
from emucoll.harness.runtime.simulation.vectorized_peers import VectorizedPeers
from emucoll.harness.runtime.statement_marks import set_guard
from emucoll.harness.runtime.validation import validate_run
from emucoll.harness.scaling.profile.causes.measure.key_writes import CollisionLog
from emucoll.harness.scaling.profile.causes.measure.sampled.longest_chain import (
    Computed,
    longest_chain_s,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    CLEAR_S,
    BusiestRank,
    Ending,
    MemoryOfRank,
    Observation,
    Request,
    SkippedStatement,
    Skipping,
    Stack,
    StackActivity,
    Status,
    TimeOfStack,
    is_retried,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.running import (
    KnowsRunningRank,
    running_rank,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.samplers import CpuSampler, Timeline
from emucoll.harness.scaling.profile.causes.measure.sampled.skip_search import find_skippable
from emucoll.harness.scaling.profile.causes.measure.sampled.skipping import Skipper
from emucoll.harness.scaling.profile.causes.users_lines import (
    Owner,
    enclosing_loop,
    line_of,
    location_of,
    owner_of,
    users_stack,
)
from emucoll.harness.scaling.profile.simulate import setting_of
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.resolved import resolve
from emucoll.net.base import Channel
from emucoll.programs import watchdog
from emucoll.programs.calls import CallSite
from emucoll.programs.green import current_thread
from emucoll.programs.process import Shared
from emucoll.rank import Job, Rank
from emucoll.sim.causes.trail import Line
from emucoll.sim.channel import VirtualChannel
from emucoll.wire.tcpstore import Op
from emucoll.wire.tcpstore import Request as StoreRequest

STOP = signal.SIGUSR1
"""The signal with which the profile asks for what a run has shown so far."""
ASK = signal.SIGURG
"""The signal with which it asks for a Status. A process that cannot answer yet ignores this one."""
_SAMPLE_INTERVAL_S = 0.004
_WAITING_POLL_S = 0.1
_NOTICEABLE_TURN_S = 1.0
_MIN_ALLOCATED_BYTES = 16 * 2**20
"""What the process must grow by between two readings, for one rank to be the cause."""
_MIN_SLOW_S = 2.0
"""The computation of all ranks from which on another attempt is worth starting a process."""
_MIN_SLOW_SHARE = 0.05
"""The share of that computation from which on a stack is slow."""
_SEEDED_RANKS = 2
"""They skip nothing, like the first and the last rank. Each may compute for half a minute."""
_Divide: TypeAlias = Callable[[Stack], list[tuple[Stack, float]]]
"""Returns the stacks that have really taken the time of a charged one, each with its share."""


@dataclass(kw_only=True, eq=False)
class _SampledShared(Shared):
    """Lets a rank's sampled computation pass as virtual time, so that it can lose a race, keep
    others polling, or let their timeouts expire.
    """

    sampled_s: float = 0.0
    """The computation of the present turn."""
    timed_s: Callable[[], float] = lambda: 0.0
    """Returns the time so far of a statement that is timed, and charged only at its end."""
    on_turn: Callable[[], None] = lambda: None

    def begin_turn(self, rank: Rank) -> None:
        """See Shared."""
        super().begin_turn(rank)
        self.on_turn()

    def ahead_s(self) -> float:
        """See Shared."""
        return self.sampled_s + self.timed_s()

    def end_turn(self, rank: Rank) -> float:
        """See Shared."""
        super().end_turn(rank)
        seconds, self.sampled_s = self.sampled_s, 0.0
        return seconds


class _Run(KnowsRunningRank):
    """A simulation that calls `on_end` before it cleans up."""

    timeline: Timeline
    skipper: Skipper
    on_first_fault: Callable[[], None]
    on_end: Callable[[], NoReturn]
    shared: _SampledShared | None = None
    batch_stacks: dict[tuple[int, Op, bytes], Stack]
    """The calls whose batches are on their way to the store, by rank, operation and first key."""

    def note_batch(self, rank: int, request: StoreRequest) -> None:
        """See Trace.on_store_batch. The rank may have gone on by the time the store handles it."""
        first_key = bytes(request.keys[0])  # a formation may pass a bytearray
        self.batch_stacks[rank, request.op, first_key] = users_stack(sys._getframe())

    def _charge_batch(self, channel: Channel, request: StoreRequest) -> None:
        assert isinstance(channel, VirtualChannel)
        cpu, rank = channel.network.cpu, channel.peer.network.number
        from_s = max(self.loop.now, cpu.free_at)
        super()._charge_batch(channel, request)
        stack = self.batch_stacks.pop((rank, request.op, request.keys[0]), ())
        self.timeline.add_batch(stack, from_s, cpu.free_at)

    def _make_program(self, make_ranks: Callable[..., ProgramRanks], job: Job) -> ProgramRanks:
        program = super()._make_program(partial(make_ranks, make_shared=_SampledShared), job)
        assert isinstance(program.shared, _SampledShared)
        self.shared = program.shared
        self.shared.on_turn = self.timeline.watch
        self.shared.timed_s = lambda: self.skipper.running_s
        self.timeline.knows_turns = True
        return program

    def before_fault(self) -> None:
        """A profile of a recovery counts from the first fault."""
        if self.outcome.recovery is not None and not self.outcome.recovery.faults:
            self.timeline.forget()
            self.on_first_fault()

    def _count_finished(self, rank: Rank) -> None:
        super()._count_finished(rank)
        if self.done == self.spec.nranks and self.shared is not None:
            self.timeline.note_end()

    async def _run_all(self) -> None:
        await super()._run_all()
        self.on_end()

    def _note_standstill(self, error: Deadlock) -> None:
        super()._note_standstill(error)
        self.on_end()


class SampledSimulation:
    """Simulates a request, and hands its observation to `report` however it ends."""

    def __init__(
        self,
        request: Request,
        report: Callable[[Observation], NoReturn],
        send_status: Callable[[Status], None],
    ) -> None:
        self._request, self._report, self._send_status = request, report, send_status
        self._is_watched = False
        """Whether the profile has begun to follow this run, and would stop it if necessary."""
        self._is_in_handler = self._is_status_due = self._is_stopping = self._has_ended = False
        self._skipping = request.skipping
        self._sampler = CpuSampler(self._note_sample, self._note_memory)
        self._skipper = self._make_skipper()
        set_guard(self._skipper)
        self._began_s = process_time()
        self._unskipped_s: dict[Stack, float] = defaultdict(float)
        """The computation of all ranks outside of the skipped statements."""
        self._skippable: dict[Stack, list[SkippedStatement]] = {}
        """The statements that would spare ranks each of those stacks, once it was examined."""
        self._run: _Run | None = None
        self._collisions = CollisionLog()
        self._computed_s: dict[Stack, dict[int, float]] = defaultdict(lambda: defaultdict(float))
        """By stack and rank."""
        self._dry_run_turn = (0, 0.0)
        """The rank that has computed last in the dry run of an AllGather, and for how long."""
        self._dry_run_charges: list[tuple[Computed, bool]] = []
        """What its ranks have computed, and whether that was timed instead of sampled."""
        self._script: Script | None = None
        """The messages of an AllGather that the simulated ranks do not run again."""
        self._allocated_bytes: dict[int, Counter[Stack]] = defaultdict(Counter)
        """By rank and stack. Unlike the held bytes of each rank, these never fall."""
        self._held_bytes: Counter[int] = Counter()
        self._peak_bytes: Counter[int] = Counter()

    def _make_skipper(self) -> Skipper:
        n, generator = self._request.n, random.Random(self._request.spec.seed)
        seeded = [generator.randrange(n) for _ in range(_SEEDED_RANKS)]
        return Skipper(
            self._skipping.statements,
            self._running_rank,
            partial(self._charge, is_timed=True),
            chosen_ranks={0, n - 1, *seeded, *self._skipping.slow_ranks},
        )

    def _running_rank(self) -> int | None:
        return running_rank(self._run, self._request.n)

    def run(self) -> NoReturn:
        """Simulate the job with its computation, its timeouts and the limits of its cluster."""
        profile = self._request.spec
        signal.signal(STOP, self._on_signal)
        signal.signal(ASK, self._on_signal)
        signal.signal(signal.SIGPROF, self._on_signal)
        signal.setitimer(signal.ITIMER_PROF, _SAMPLE_INTERVAL_S, _SAMPLE_INTERVAL_S)
        is_loaded = False
        try:
            cluster = find_cluster(profile.cluster, profile.target)
            spec = msgspec.structs.replace(
                profile.sampled_run_spec(self._request.n),
                unshared_globals=self._request.unshared_globals,
            )
            resolved = resolve(spec)
            is_loaded = True
            with allow_long_turns(2 * self._request.max_cpu_s):
                validate_run(resolved)
            setting = replace(setting_of(spec, cluster), limits=cluster.limits)
            for gather in resolved.plan.gathers:
                if not isinstance(gather.schedule, CoroutineAllGather):
                    continue
                if is_vectorized(spec, setting, gather):
                    self._script = gather.schedule.script(spec.nranks)
                else:  # the ranks will run it again
                    self._computed_s.clear()
            run = _Run(resolved, setting)
            run.skipper = self._skipper
            run.on_first_fault = self._computed_s.clear
            run.trace.on_store_request = self._collisions.note
            run.batch_stacks, run.trace.on_store_batch = {}, run.note_batch
            run.on_end = self._end_with_outcome
            run.timeline = Timeline(run.loop, self._is_polling)
            self._run = run
            run.run()
        except OverLimit:  # one rank has computed for twice the budget, or is blocked
            self.end("stopped")
        except EmucollError as error:
            # The profile has loaded the same code, so an error in loading is not the job's.
            is_emucolls_fault = isinstance(error, TooManyEvents) or not is_loaded
            ending: Ending = "refused" if is_emucolls_fault else "failed"
            exit_code = exit_code_for_error(error)
            self.end(ending, error=error_from_exception(error), exit_code=exit_code)
        self._end_with_outcome()

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """Take a sample. This interrupts the user's code, so no error may leave it."""
        self._is_stopping |= number == STOP
        self._is_status_due |= number == ASK
        self._is_watched |= number != signal.SIGPROF  # the other signals come from the profile
        if self._has_ended or self._is_in_handler:
            return
        self._is_in_handler = True
        try:
            self._sampler.sample(frame)
            assert Guard.current is not None
            Guard.current.sample(frame)  # this handler has replaced the guard's own
            if self._is_stopping:
                self.end("stopped")
            if self._is_status_due:
                self._is_status_due = False
                with self._sampler.paused():
                    self._send_status(self._status())
        except MemoryError as error:
            stop_if_out_of_memory(error)
        except RecursionError:  # the user's code is about to meet that limit by itself
            pass
        finally:
            self._is_in_handler = False
        # Only the user's own code may be left half-way.
        if frame is not None and owner_of(frame.f_code.co_filename) is Owner.USER:
            self._skipper.end_long_probe()

    def _status(self) -> Status:
        run, busy = self._run, self._sampler.busiest_stack()
        timed_s, is_skipping = self._skipper.running_s, bool(self._skipping.statements)
        if run is None:
            return Status(
                turn_s=self._dry_run_turn[1] + timed_s, busy=busy, is_skipping=is_skipping
            )
        places = describe_places(run)
        turn_s = timed_s + (0.0 if run.shared is None else run.shared.sampled_s)
        if turn_s > _NOTICEABLE_TURN_S and busy:
            places = f"rank {run.running_rank()} computes at {location_of(busy[-1])}, {places}"
        return Status(
            events=run.loop.events,
            calls=self._calls(),
            places=places,
            turn_s=turn_s,
            busy=busy,
            rss_bytes=rss_bytes(),
            is_skipping=is_skipping,
        )

    def _wait_until_watched(self) -> None:
        """Spend nothing more until the profile knows from its small sizes whether that is worth it.
        From then on, it stops the run if necessary.
        """
        if self._is_watched:
            return
        with watchdog.paused():
            while not self._is_watched:
                sleep(_WAITING_POLL_S)

    def _sites(self) -> list[CallSite]:
        return [] if self._run is None or self._run.shared is None else self._run.shared.calls.sites

    def _calls(self) -> list[ProgramCall]:
        return list(map(describe_site, self._sites()))

    def _is_polling(self, frame: FrameType) -> bool:
        thread = current_thread()
        if thread is not None and not thread.is_main:  # such as a heartbeat
            return True
        return any(site.code is frame.f_code and is_retried(site) for site in self._sites())

    def _note_sample(self, stack: Stack, seconds: float) -> None:
        """Charge a sample of the user's own work, unless its statement is timed as a whole."""
        if self._skipper.is_timing:
            self._skipper.note_sample(stack, seconds)
            return
        self._charge(stack, seconds, is_timed=False)
        if self._skipping.is_final:
            return
        self._unskipped_s[stack] += seconds
        is_slow = self._unskipped_s[stack] > _MIN_SLOW_SHARE * _MIN_SLOW_S
        if is_slow and stack not in self._skippable:
            with self._sampler.paused():  # the rank's frames are still below this signal handler
                self._skippable[stack] = find_skippable(sys._getframe())

    def _end_if_worth_skipping(self) -> None:
        """Ask for another attempt once skippable computation has taken more time than all that
        would have to be repeated.
        """
        slow_s = {stack: self._unskipped_s[stack] for stack in self._skippable}
        skippable_s = sum(seconds for stack, seconds in slow_s.items() if self._skippable[stack])
        other_s = process_time() - self._began_s - sum(self._unskipped_s.values())
        # Skipping gains little if most of the computation remains.
        if skippable_s < max(_MIN_SLOW_S, other_s, sum(slow_s.values()) - skippable_s):
            return
        statements, ranks = list(self._skipping.statements), list(self._skipping.slow_ranks)
        for stack, seconds in slow_s.items():
            by_rank = self._computed_s.get(stack)
            if by_rank and self._skippable[stack] and seconds > _MIN_SLOW_SHARE * skippable_s:
                statements += self._skippable[stack]
                ranks.append(max(by_rank, key=by_rank.__getitem__))
        # One statement may be slow itself, and need the result of another. Then it sorts last.
        distinct = {statement[:4]: statement for statement in sorted(statements)}
        if (merged := list(distinct.values())) != self._skipping.statements:
            self._try_again(Skipping(statements=merged, slow_ranks=ranks))

    def _try_again(self, skipping: Skipping) -> NoReturn:
        self._skipping = skipping
        self.end("try-again")

    def _charge(self, stack: Stack, seconds: float, is_timed: bool) -> None:
        run, rank = self._run, self._running_rank()
        if rank is None:
            return
        self._computed_s[stack][rank] += seconds
        if run is None:
            assert DryRun.current is not None
            computed = Computed(DryRun.current.operations, rank, stack, seconds)
            self._dry_run_charges.append((computed, is_timed))
            if not is_timed:
                last_rank, turn_s = self._dry_run_turn
                self._dry_run_turn = rank, (turn_s + seconds if rank == last_rank else seconds)
            return
        run.timeline.add_computation(rank, stack, seconds)
        if run.shared is not None:
            run.shared.sampled_s += seconds
            if not is_timed and run.shared.sampled_s > self._request.long_turn_s:
                self._wait_until_watched()
        else:  # a formation goes on at once, but its messages queue behind this work
            run.networks[rank].cpu.spend(run.loop.now, seconds)

    def _note_memory(self, stack: Stack, used_bytes: int, growth_bytes: int) -> None:
        """Attribute a large change of memory to the running rank, and review the run."""
        rank = self._run.running_rank() if self._run is not None and stack else None
        if rank is not None and abs(growth_bytes) > _MIN_ALLOCATED_BYTES:
            self._allocated_bytes[rank][stack] += max(0, growth_bytes)
            self._held_bytes[rank] += growth_bytes
            self._peak_bytes[rank] = max(self._peak_bytes[rank], self._held_bytes[rank])
        if used_bytes > self._request.soft_limit_bytes:
            self._wait_until_watched()
        self._end_if_worth_skipping()

    def _end_with_outcome(self) -> NoReturn:
        assert self._run is not None
        self._has_ended = True
        if self._run.outcome.trouble is None:
            self._review_skipping()
            work = sum_work(report.work for report in self._run.outcome.finished.values())
            # The number of polls depends on how long the sampled computation has taken.
            is_steady = not any(site.retries or site.is_background for site in self._calls())
            self.end(
                "finished",
                counts=count_work(self._run.resolved, work) if is_steady else {},
                allgather_s=time_allgather(self._run),
                allgather_at_once_s=self._time_allgather_at_once(),
                store_content=describe_store(self._run),
            )
        error, exit_code = explain_failure(self._run.spec, self._run.outcome)
        self.end("failed", error=error, exit_code=exit_code)

    def _time_allgather_at_once(self) -> float | None:
        assert self._run is not None
        if self._script is None:
            return None
        peers, starts_s = VectorizedPeers(self._run, tagged_apart=False), np.zeros(self._request.n)
        return float(peers.compute(self._run.plan.gathers[-1], starts_s).mean())

    def _allgather_computation_s(self) -> dict[Stack, float]:
        """Return the computation of the dry run that the job has to wait for."""
        if self._script is None:
            return {}
        # A long chain would collect the single samples of thousands of ranks that compute briefly.
        clear = {s for s, by_rank in self._computed_s.items() if max(by_rank.values()) > CLEAR_S}
        computations = [
            computed
            for computed, is_timed in self._dry_run_charges
            if is_timed or computed.stack in clear
        ]
        return longest_chain_s(self._script, computations)

    def _review_skipping(self) -> None:
        """Ask for another attempt if a run has finished, but may owe that to skipping."""
        skipper, known = self._skipper, self._skipping
        if skipper.has_raised and skipper.skipping_ranks:
            # Something has handled the exception, which the other ranks have not even raised.
            self._try_again(Skipping(is_final=True))
        if (ranks := skipper.ranks_at_untimed()) and not known.is_final:
            self._try_again(msgspec.structs.replace(known, slow_ranks=known.slow_ranks + ranks))

    def end(self, ending: Ending, **fields: Any) -> NoReturn:
        """Report what the run has shown."""
        self._has_ended = True
        sys.settrace(None)
        skipper = self._skipper
        skipper.charge_unfinished()
        timeline = None if self._run is None else self._run.timeline
        reached_s, times = timeline.finish(ending == "failed") if timeline else (0.0, [])
        if ending == "finished":
            chain_s = self._allgather_computation_s()
            times += [TimeOfStack(stack, True, seconds) for stack, seconds in chain_s.items()]
            reached_s += sum(chain_s.values())
        refined = self._sampler.refined

        def divide(stack: Stack) -> list[tuple[Stack, float]]:
            return [(refined(inner), share) for inner, share in skipper.divide(stack).items()]

        retried = [line_of(site.code, site.line) for site in self._sites() if is_retried(site)]
        memory = None
        if self._peak_bytes:
            [(rank, peak_bytes)] = self._peak_bytes.most_common(1)
            [(stack, _)] = self._allocated_bytes[rank].most_common(1)
            memory = MemoryOfRank(rank, refined(stack), peak_bytes)
        observation = Observation(
            n=self._request.n,
            ending=ending,
            reached_s=reached_s,
            times=_by_cause(times, divide, retried),
            busy=_at_retried_call(self._sampler.busiest_stack(), retried),
            busiest_ranks=_busiest_ranks(self._computed_s, divide),
            skipping=self._skipping,
            timed_ranks=skipper.timed_ranks,
            skipping_ranks=len(skipper.skipping_ranks),
            skipped_s=skipper.skipped_s,
            calls=self._calls(),
            collisions=self._collisions.collisions(has_finished=ending == "finished"),
            memory=memory,
            cpu_s=process_time(),
            peak_rss_bytes=peak_rss_bytes(),
            max_bytes=self._request.max_bytes,
            **fields,
        )
        self._report(observation)


def _busiest_ranks(
    computed_s: Mapping[Stack, Mapping[int, float]], divide: _Divide
) -> list[BusiestRank]:
    stacks: dict[Line, Stack] = {}
    by_line: dict[Line, dict[int, float]] = defaultdict(lambda: defaultdict(float))
    for charged, by_rank in computed_s.items():
        for stack, share in divide(charged):
            stacks.setdefault(stack[-1], stack)
            for rank, seconds in by_rank.items():
                by_line[stack[-1]][rank] += share * seconds
    busiest = []
    for line, by_rank in by_line.items():
        rank = max(by_rank, key=by_rank.__getitem__)
        all_ranks_s = sum(by_rank.values())
        is_alone = by_rank[rank] > 0.9 * all_ranks_s
        busiest.append(BusiestRank(stacks[line], rank, by_rank[rank], is_alone, all_ranks_s))
    return busiest


def _at_retried_call(stack: Stack, retried: list[Line]) -> Stack:
    """Return the call that a loop tries again and again, in place of the loop's other lines. They
    run so often only because that call fails.
    """
    for call in retried:
        first, last = enclosing_loop(call) or (0, 0)
        for depth, line in enumerate(stack):
            if line.file == call.file and first <= line.number <= last:
                return (*stack[:depth], call)
    return stack


def _by_cause(times: list[TimeOfStack], divide: _Divide, retried: list[Line]) -> list[TimeOfStack]:
    """Return the sampled times at the lines that have caused them."""
    seconds: dict[StackActivity, float] = defaultdict(float)
    for time in times:
        for inner, share in divide(time.stack) if time.is_computation else [(time.stack, 1.0)]:
            stack = _at_retried_call(inner, retried)
            is_computation = time.is_computation and stack[-1] not in retried
            seconds[StackActivity(stack, is_computation)] += share * time.seconds
    return [TimeOfStack(*key, value) for key, value in seconds.items()]
