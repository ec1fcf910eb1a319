"""One sampled simulation. It ends its process, since freeing its ranks would take many seconds."""

import signal
import sys
from collections import Counter, defaultdict
from collections.abc import Callable
from time import process_time
from types import FrameType
from typing import Any, NoReturn

import msgspec
import numpy as np

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.dry_run import DryRun, allow_long_turns
from emucoll.collectives.script import Script
from emucoll.errors import Deadlock, EmucollError, OverLimit, TooManyEvents
from emucoll.guard import Guard, stop_if_out_of_memory
from emucoll.harness.exit_codes import exit_code_for_error
from emucoll.harness.results.failures import error_from_exception
from emucoll.harness.results.work import sum_work
from emucoll.harness.runtime.failure.errors import explain_failure
from emucoll.harness.runtime.processes.usage import peak_rss_bytes, rss_bytes
from emucoll.harness.runtime.result.assemble import count_sends
from emucoll.harness.runtime.simulation.progress import describe_places
from emucoll.harness.runtime.simulation.run import collect_result, describe_store
from emucoll.harness.runtime.simulation.strategy import is_vectorized
from emucoll.harness.runtime.simulation.tasks import Task, without_allgather
from emucoll.harness.runtime.simulation.times import (
    count_work,
    read_times,
    time_all_ranks,
    time_allgather,
)
from emucoll.harness.runtime.simulation.vectorized_peers import VectorizedPeers
from emucoll.harness.runtime.validation import validate_run
from emucoll.harness.scaling.estimate.child.longest_chain import (
    Computed,
    longest_chain,
)
from emucoll.harness.scaling.estimate.child.observing import observe, with_allgather_alone
from emucoll.harness.scaling.estimate.child.samplers import (
    CpuSampler,
    find_busiest_ranks,
)
from emucoll.harness.scaling.estimate.child.shared_work import SharedWork, describe_sites
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.recording.calls import COMPUTE, Call, Calls, Site
from emucoll.harness.scaling.estimate.recording.causes import Step
from emucoll.harness.scaling.estimate.recording.key_writes import CollisionLog
from emucoll.harness.scaling.estimate.recording.recorded_run import RecordedRun
from emucoll.harness.scaling.estimate.recording.timeouts import Timeouts
from emucoll.harness.scaling.estimate.recording.users_lines import (
    Line,
    Stack,
    location_of,
)
from emucoll.harness.scaling.estimate.trial import (
    CLEAR_S,
    NOTABLE_S,
    SAMPLE_INTERVAL_S,
    Ending,
    MemoryOfRank,
    Request,
    Status,
    Trial,
)
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.loading import users_modules
from emucoll.sharing.reuse import SLOW_S, Reuse, Sharing

STOP = signal.SIGUSR1
"""The signal with which the parent asks for what a run has shown so far."""
ASK = signal.SIGURG
"""The signal with which it asks for a Status. A process that cannot answer yet ignores this one."""
_NOTICEABLE_TURN_S = 1.0
_MIN_SLOW_SHARE = 0.1
_MIN_ALLOCATED_BYTES = 16 * 2**20
"""What the process must grow by between two readings, for one rank to be the cause."""


class _Run(RecordedRun):
    """A simulation that calls `on_end` before it cleans up."""

    on_first_fault: Callable[[], None]
    on_end: Callable[[], NoReturn]

    def before_fault(self) -> None:
        """See RecordedRun."""
        if self.outcome.recovery is not None and not self.outcome.recovery.faults:
            self.on_first_fault()
        super().before_fault()

    async def _run_all(self) -> None:
        await super()._run_all()
        self.on_end()

    def _note_standstill(self, error: Deadlock) -> None:
        super()._note_standstill(error)
        self.on_end()


class SampledSimulation:
    """Simulates a request, and hands its trial to `report` however it ends."""

    def __init__(
        self,
        question: Question,
        request: Request,
        report: Callable[[Trial], NoReturn],
        send_status: Callable[[Status], None],
    ) -> None:
        self._request, self._report, self._send_status = request, report, send_status
        self._question, self._spec = question, question.run_of(request.n)
        self._is_in_handler = self._is_status_due = self._is_stopping = self._has_ended = False
        self._is_loaded = False
        self._sampler = CpuSampler(self._note_sample, self._note_memory)
        self._began_s, self._began_bytes = process_time(), rss_bytes()
        self._calls = Calls(self._spec)
        self._run: _Run | None = None
        self._collisions = CollisionLog()
        self._computed_s: dict[Stack, dict[int, float]] = defaultdict(lambda: defaultdict(float))
        """By stack and rank."""
        self._charged_s: dict[Stack, float] = defaultdict(float)
        self._held_back_s: dict[Stack, dict[int, float]] = defaultdict(lambda: defaultdict(float))
        """The first samples of a stack, which take no virtual time unless more follow."""
        self._dry_run_charges: list[Computed] = []
        self._import_s: dict[Stack, float] = defaultdict(float)
        """The samples from before any rank ran. Later, only those of modules that ranks share."""
        self._script: Script | None = None
        """The messages of an AllGather that the simulated ranks do not run again."""
        self._allocated_bytes: dict[int, Counter[Stack]] = defaultdict(Counter)
        """By rank and stack. Unlike the held bytes of each rank, these never fall."""
        self._held_bytes: Counter[int] = Counter()
        self._peak_bytes: Counter[int] = Counter()
        # A smaller run has to share what the target will, or it would not predict the target.
        slow_s = SLOW_S * max(_MIN_SLOW_SHARE, request.n / question.target)
        self._sharing = Sharing(slow_s, self._note_reuse)
        self._shared_work = SharedWork(is_target=request.n == question.target)
        self._reused_s: dict[Stack, float] = defaultdict(float)
        """The part of all ranks' computation that they have not executed."""
        self._holders: set[tuple[int | None, object]] = set()
        """The ranks that have been charged the memory of a site's result, each with the site."""

    def _running_rank(self) -> int | None:
        if self._run is not None:
            return self._run.running_rank()
        dry_run = DryRun.current
        return dry_run.running_rank if dry_run and dry_run.nranks == self._request.n else None

    def run(self) -> NoReturn:
        """Simulate the job with its computation, its timeouts and the limits of its cluster."""
        question, spec = self._question, self._spec
        signal.signal(STOP, self._on_signal)
        signal.signal(ASK, self._on_signal)
        signal.signal(signal.SIGPROF, self._on_signal)
        signal.setitimer(signal.ITIMER_PROF, SAMPLE_INTERVAL_S, SAMPLE_INTERVAL_S)
        try:
            resolved, setting = resolve(spec), question.setting_of(spec.nranks)
            if self._request.is_only_formation:
                times = time_all_ranks(Task(without_allgather(spec), setting))
                self.end("finished", reached_s=times.total_s, times=times._replace(formed=None))
            self._is_loaded = True
            self._sampler.forget_recent()  # an import that has ended cannot hold the run up
            self._keep_shared_imports(resolved.workload.user_modules)
            DryRun.locate = self._calls.in_dry_run
            self._began_s, self._began_bytes = process_time(), rss_bytes()
            with self._sharing.chosen():
                self._simulate(resolved, setting)
        except OverLimit:  # one rank has computed for twice the budget, or is blocked
            self.end("stopped")
        except EmucollError as error:
            # The parent has loaded the same code, so an error in loading is not the job's.
            is_emucolls_fault = isinstance(error, TooManyEvents) or not self._is_loaded
            ending: Ending = "refused" if is_emucolls_fault else "failed"
            exit_code = exit_code_for_error(error)
            self.end(ending, error=error_from_exception(error), exit_code=exit_code)
        self._end_with_outcome()

    def _simulate(self, resolved: Resolved, setting: Setting) -> None:
        question, spec = self._question, self._spec
        with allow_long_turns(2 * self._request.max_cpu_s):
            validate_run(resolved)
        for gather in resolved.plan.gathers:
            if not isinstance(gather.schedule, CoroutineAllGather):
                continue
            if is_vectorized(spec, setting, gather):
                self._script = gather.schedule.script(spec.nranks)
                self._remove_messages(self._script)
            else:  # the ranks will run it again
                self._computed_s.clear()
        run = _Run(resolved, setting, self._calls, self._request.without)
        run.import_s = dict(self._import_s)
        run.on_first_fault = self._computed_s.clear
        run.trace.on_store_request = self._collisions.note
        run.on_end = self._end_with_outcome
        run.timeouts = None if self._request.n == question.target else Timeouts()
        self._run = run
        run.run()

    def _keep_shared_imports(self, module_names: list[str]) -> None:
        """A rank that imports its own copy of a module is sampled while it does so."""
        shared = users_modules(module_names, are_copied=False)
        files = {spec.origin for modules in shared for spec in modules.specs.values()}
        for stack, seconds in list(self._import_s.items()):
            if stack[0].file not in files or seconds < NOTABLE_S:
                del self._import_s[stack]

    def _remove_messages(self, script: Script) -> None:
        """Empty the messages of the site that is to take no time, so that they are not sent."""
        if (without := self._request.without) is not None:
            calls = self._calls.by_label
            for entry, label in zip(script.order, script.labels, strict=True):
                if calls[label].site == without:
                    script.sizes[max(entry, ~entry)] = 0

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """Take a sample. This interrupts the user's code, so no error may leave it."""
        self._is_stopping |= number == STOP
        self._is_status_due |= number == ASK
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

    def _status(self) -> Status:
        if (run := self._run) is None:
            return Status()
        places, busy = describe_places(run), self._sampler.busiest_stack()
        if run.ahead_s() > _NOTICEABLE_TURN_S and busy:
            places = f"rank {run.running_rank()} computes at {location_of(busy[-1])}, {places}"
        return Status(events=run.loop.events, places=places)

    def _note_sample(self, stack: Stack, seconds: float, is_reused: bool = False) -> None:
        """Charge a sample of the user's own work to the rank that is running."""
        if not self._question.measures_computation:
            return
        if not self._is_loaded:
            self._import_s[stack] += seconds
            return
        run, rank = self._run, self._running_rank()
        if rank is None:
            return
        self._computed_s[stack][rank] += seconds
        self._shared_work.note(self._sharing.running_sites(), stack, seconds)
        if run is None:
            assert DryRun.current is not None
            self._dry_run_charges.append(
                Computed(DryRun.current.operations, rank, stack, seconds, is_reused)
            )
            return
        if not self._request.uncharged_lines.isdisjoint(
            (stack[-1], self._sampler.refined(stack)[-1])
        ):
            return
        held_back_s = self._held_back_s[stack]
        held_back_s[rank] += seconds
        # A sample stands for 4 ms, which may be longer than a whole small job takes.
        if self._charged_s[stack] + seconds > NOTABLE_S:
            run.compute(rank, stack, held_back_s.pop(rank))
        self._charged_s[stack] += seconds

    def _note_reuse(self, reuse: Reuse) -> None:
        """Charge the running rank for a result that another has computed."""
        self._is_in_handler = True  # a sample would change the same tables
        shares, rank = self._shared_work.divide(reuse), self._running_rank()
        for stack, seconds in shares:
            self._reused_s[stack] += seconds
            self._note_sample(stack, seconds, is_reused=True)
        # It is unknown when the rank would free the result, so a repeated one counts once.
        is_large = rank is not None and reuse.size_bytes > _MIN_ALLOCATED_BYTES
        if is_large and (rank, reuse.site) not in self._holders:
            self._holders.add((rank, reuse.site))
            self._note_memory(shares[0][0], reuse.size_bytes)
        self._is_in_handler = False

    def _note_memory(self, stack: Stack, growth_bytes: int) -> None:
        """Attribute a large change of memory to the running rank."""
        # The ranks' imports come one after another, so a reading may cover several.
        is_of_one_rank = bool(stack) and stack[0].function != "<module>"
        rank = self._run.running_rank() if self._run is not None and is_of_one_rank else None
        if rank is not None and abs(growth_bytes) > _MIN_ALLOCATED_BYTES:
            self._allocated_bytes[rank][stack] += max(0, growth_bytes)
            self._held_bytes[rank] += growth_bytes
            self._peak_bytes[rank] = max(self._peak_bytes[rank], self._held_bytes[rank])

    def _end_with_outcome(self) -> NoReturn:
        assert self._run is not None
        self._has_ended = True
        if self._run.outcome.failure is None:
            work = sum_work(report.work for report in self._run.outcome.finished.values())
            # The number of polls depends on how long the sampled computation has taken.
            is_steady = not any(
                call.retries or call.is_background for call in self._run.program_calls()
            )
            gathers, n = self._run.plan.gathers, self._request.n
            self.end(
                "finished",
                sends=[call for gather in gathers for call in count_sends(gather, n)],
                counts=count_work(self._run, work) if is_steady else {},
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
        self._run.on_script = lambda times: None  # the job's critical path keeps its own times
        peers, starts_s = VectorizedPeers(self._run, tagged_apart=False), np.zeros(self._request.n)
        return float(peers.compute(self._run.plan.gathers[-1], starts_s).mean())

    def _allgather_computation(self) -> list[Step]:
        """Return the computation of the dry run that the job has to wait for."""
        if self._script is None:
            return []
        without, seconds_by_stack = self._request.without, self._computed_s
        stacks = {s for s in seconds_by_stack if Site(self._refined(s)[-1], COMPUTE) != without}
        # A long chain would collect the single samples of thousands of ranks that compute briefly.
        clear = {stack for stack in stacks if max(seconds_by_stack[stack].values()) > CLEAR_S}
        exact = (each for each in self._dry_run_charges if each.stack in stacks)
        computations = [each for each in exact if each.is_reused or each.stack in clear]
        steps = [
            Step(each.rank, Call(each.stack, COMPUTE), "computation", each.seconds)
            for each in longest_chain(self._script, computations)
        ]
        for stack in stacks - clear - self._reused_s.keys():
            if (all_ranks_s := sum(seconds_by_stack[stack].values())) > CLEAR_S:
                steps.append(
                    Step(0, Call(stack, COMPUTE), "computation", all_ranks_s / self._request.n)
                )
        return steps

    def _refined(self, stack: Stack) -> Stack:
        return self._sampler.refined(self._shared_work.as_divided(stack))

    def end(self, ending: Ending, **fields: Any) -> NoReturn:
        """Report what the run has shown."""
        self._has_ended = True
        sys.settrace(None)
        refined, run, cpu_s = self._refined, self._run, process_time()
        start_s = self._began_s if self._is_loaded else cpu_s
        trial = Trial(n=self._request.n, ending=ending)
        if run is not None:
            chain = self._allgather_computation() if ending == "finished" else []
            trial = observe(run, ending, refined, chain)
            needs_phases = self._question.needs_phases
            if ending == "finished" and (needs_phases or run.spec.nranks < self._question.target):
                trial = with_allgather_alone(trial, run)
            if ending == "finished" and needs_phases:
                fields["times"] = read_times(run, collect_result(run, 0.0, 0.0), needs_leads=True)
        busiest = find_busiest_ranks(self._computed_s, refined, self._request.n)
        reused_s = Counter[Line]()
        for stack, seconds in self._reused_s.items():
            reused_s[refined(stack)[-1]] += seconds  # type: ignore[assignment]
        busiest = [each.with_reuse(reused_s[each.stack[-1]]) for each in busiest]
        for each in find_busiest_ranks({s: {0: t} for s, t in self._import_s.items()}, refined, 1):
            busiest.append(each._replace(is_alone=False, is_shared_import=True))
        memory = None
        if self._peak_bytes:
            [(rank, peak_bytes)] = self._peak_bytes.most_common(1)
            [(stack, _)] = self._allocated_bytes[rank].most_common(1)
            memory = MemoryOfRank(rank, refined(stack), peak_bytes)
        trial = msgspec.structs.replace(
            trial,
            busy=self._sampler.busiest_stack(),
            busiest_ranks=busiest,
            shared=describe_sites(self._sharing.saved_s),
            moved_lines=self._sampler.moved_lines(),
            collisions=self._collisions.collisions(has_finished=ending == "finished"),
            memory=memory,
            cpu_s=process_time(),
            start_s=start_s,
            running_s=cpu_s - start_s,
            grown_bytes=max(0, peak_rss_bytes() - self._began_bytes),
            peak_rss_bytes=peak_rss_bytes(),
            max_bytes=self._question.max_bytes,
            **fields,
        )
        self._report(trial)
