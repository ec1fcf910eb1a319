"""Samples a few ranks of a large job, and ends as soon as they have executed some lines.

These ranks start first, so they usually reach each line before the others have spent time on it.
This happens in a new process, since copying large buffers is several times faster in one whose
allocator has kept memory from earlier simulations.
"""

import signal
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from time import process_time
from types import FrameType
from typing import NoReturn

import msgspec

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.single_rank import run_single_rank
from emucoll.guard import Guard
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.runtime.simulation.plan import VectorizedInitialization
from emucoll.harness.runtime.simulation.tasks import without_allgather
from emucoll.harness.scaling.estimate.child.samplers import (
    CpuSampler,
    find_busiest_ranks,
)
from emucoll.harness.scaling.estimate.child.simulation import STOP
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.recording.metered_run import MeteredRun
from emucoll.harness.scaling.estimate.recording.users_lines import Line, Stack, loops_around, spans
from emucoll.harness.scaling.estimate.trial import (
    SAMPLE_INTERVAL_S,
    Ending,
    Timing,
    Trial,
)
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.loading import is_path
from emucoll.rank import Rank

_HEAD_START_S = 0.01
"""Far longer than a connection and a few requests take, and far shorter than any timeout."""


class _RankIsDone(BaseException):
    """Ends the AllGather of one rank."""


def may_come_again(stack: Stack, call_stacks: Sequence[Stack]) -> bool:
    """Return whether a loop around a computation also contains one of these calls."""
    return any(
        spans(loop, call[depth])
        for depth, line in enumerate(stack)
        for loop in loops_around(line)
        for call in call_stacks
        if call[:depth] == stack[:depth] and len(call) > depth and call[depth].file == line.file
    )


class TimedRanks:
    """Times the ranks of a request, and hands what they have computed to `report`."""

    def __init__(
        self, question: Question, n: int, timing: Timing, report: Callable[[Trial], NoReturn]
    ) -> None:
        # Only the runs of whole jobs report timeouts.
        self._question = msgspec.structs.replace(question, has_limits=False)
        self._timing, self._report = timing, report
        self._spec = question.run_of(n)
        self._sampler = CpuSampler(self._note_sample, lambda *_: None)
        self._computed_s: dict[Stack, dict[int, float]] = defaultdict(lambda: defaultdict(float))
        self._rank: int | None = None
        self._in_turn: set[Stack] = set()
        self._done: dict[Line, set[int]] = defaultdict(set)
        """The ranks that have no more to compute at each line."""
        self._only_in_formation: set[Line] = set()
        """The lines that the formation has executed, and the AllGather has not so far."""
        self._is_in_handler = self._is_in_allgather = False

    def run(self) -> NoReturn:
        """Run the user's code until the lines are timed."""
        for number in (STOP, signal.SIGPROF):
            signal.signal(number, self._on_signal)
        signal.setitimer(signal.ITIMER_PROF, SAMPLE_INTERVAL_S, SAMPLE_INTERVAL_S)
        spec = self._spec
        try:
            if not workload_of(spec).forms_ring:
                self._simulate(spec)
            elif is_path(spec.formation):
                self._simulate(without_allgather(spec))
        except Exception:  # only the runs of whole jobs report failures
            self.end("failed")
        self.leave_simulation()

    def leave_simulation(self) -> NoReturn:
        """Time the AllGathers that follow, if there are any, and report."""
        spec, n = self._spec, self._spec.nranks
        if not workload_of(spec).forms_ring:
            self.end("finished")
        self._rank, self._is_in_allgather = None, True
        self._only_in_formation = set(self._done)
        try:
            for gather in resolve(spec).plan.gathers:
                for rank in self._timing.ranks if gather.is_coroutine else ():
                    assert isinstance(gather.schedule, CoroutineAllGather)
                    with pause_gc(), suppress(_RankIsDone):
                        run_single_rank(gather.schedule, rank, n, self)
                        self.note_return(rank)
        except Exception:
            self.end("failed")
        self.end("finished")

    def _simulate(self, spec: Spec) -> None:
        setting = replace(self._question.setting_of(spec.nranks), times_only=False)
        if _HeadStartRun(spec, setting, self, set(self._timing.ranks)).run().failure:
            self.end("failed")

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if number == STOP:
            self.end("stopped")
        if not self._is_in_handler:
            self._is_in_handler = True
            self._sampler.sample(frame)
            assert Guard.current is not None
            Guard.current.sample(frame)  # this handler has replaced the guard's own
            self._is_in_handler = False

    def _note_sample(self, stack: Stack, seconds: float) -> None:
        if self._rank is not None:
            self._computed_s[stack][self._rank] += seconds
            self._in_turn.add(stack)
            # Both may call the same helper, which is then not done yet.
            for line in self._only_in_formation & {stack[-1], self._sampler.refined(stack)[-1]}:
                self._only_in_formation.remove(line)
                self._done[line].clear()

    def _note_done(self, stack: Stack, rank: int) -> None:
        # A smaller run may have known the computation by the line at which its samples land.
        for line in (stack[-1], self._sampler.refined(stack)[-1]):
            self._done[line].add(rank)

    def _have_done_lines(self, ranks: Sequence[int] = ()) -> bool:
        """Return whether each line is done by some rank, and by all of these."""
        done = [self._done[line] for line in self._timing.lines]
        return bool(done) and all(each and each.issuperset(ranks) for each in done)

    def begin_turn(self, rank: int) -> None:
        """See Meter. Another rank gets its turn only when the chosen ones have to wait."""
        if rank not in self._timing.ranks and self._have_done_lines():
            self.leave_simulation()
        self._rank = rank

    def end_turn(self) -> None:
        """See Meter."""
        rank, self._rank = self._rank, None
        if rank is None or not self._in_turn:
            return
        stacks, self._in_turn = self._in_turn, set()
        with self._sampler.paused():
            for stack in stacks:
                if not may_come_again(stack, self._timing.call_stacks):
                    self._note_done(stack, rank)
        if self._is_in_allgather and self._have_done_lines([rank]):
            raise _RankIsDone
        if not self._is_in_allgather and self._have_done_lines(self._timing.ranks):
            self.leave_simulation()

    def note_return(self, rank: int) -> None:
        """Note that a rank is done with all that it has computed."""
        for stack, by_rank in list(self._computed_s.items()):
            if rank in by_rank:
                self._note_done(stack, rank)

    def note_other_rank(self) -> None:
        """See TurnObserver. All those that a rank waits for may have the same slow lines."""
        if self._have_done_lines():
            raise _RankIsDone

    def forget_rank(self, rank: int) -> None:
        """See TurnObserver."""
        for by_rank in self._computed_s.values():
            by_rank.pop(rank, None)

    def end(self, ending: Ending) -> NoReturn:
        """Report what the ranks have computed."""
        for number in (STOP, signal.SIGPROF):
            signal.signal(number, signal.SIG_IGN)
        sys.settrace(None)
        if ending == "out-of-memory":  # its page faults say nothing about a rank on its own host
            self._computed_s.clear()
        refined, n = self._sampler.refined, self._spec.nranks
        busiest = [
            each._replace(is_complete=bool(self._done[each.stack[-1]]))
            for each in find_busiest_ranks(self._computed_s, refined, n)
        ]
        self._report(
            Trial(
                n=n,
                ending=ending,
                kind="timing",
                busiest_ranks=busiest,
                moved_lines=self._sampler.moved_lines(),
                cpu_s=process_time(),
            )
        )


class _HeadStartRun(MeteredRun):
    """A simulation of a program or a formation, in which some ranks start first."""

    def __init__(self, spec: Spec, setting: Setting, timer: TimedRanks, first: set[int]) -> None:
        spec = msgspec.structs.replace(spec, charge_cpu=False, start_skew=None)
        super().__init__(resolve(spec), setting, timer)
        self._timer, self._first_ranks, self._running_first = timer, first, set(first)

    async def _run_rank(self, rank: Rank, initialization: VectorizedInitialization) -> None:
        if rank.rank not in self._first_ranks:
            # The ranks that the first ones probably wait for come next.
            neighbours = ((rank.rank + step) % self.spec.nranks for step in (-1, 1))
            on_host = self.resolved.extent.host_map.beside(rank.rank)
            is_needed = not self._first_ranks.isdisjoint((*neighbours, *on_host))
            await self.world.clock.sleep(_HEAD_START_S if is_needed else 2 * _HEAD_START_S)
        await super()._run_rank(rank, initialization)

    def _count_finished(self, rank: Rank) -> None:
        super()._count_finished(rank)
        self._timer.note_return(rank.rank)
        self._running_first.discard(rank.rank)
        if not self._running_first:
            self._timer.leave_simulation()
