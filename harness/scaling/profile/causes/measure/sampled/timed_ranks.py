"""Times the lines of a few ranks in a large job, and ends as soon as they have executed them.

These ranks start first, so they usually reach each line before the others have spent time on it.
This happens in a new process, since copying large buffers is several times faster in one whose
allocator has kept memory from earlier simulations.
"""

import signal
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from time import process_time
from typing import NoReturn

import msgspec

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.single_rank import run_single_rank
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.runtime.ranks.program import ProgramRanks
from emucoll.harness.runtime.simulation.plan import VectorizedInitialization
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.scaling.profile.causes.measure.meters import Meter, TimeMeter
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    Ending,
    Observation,
    Request,
    WantedLine,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.simulation import STOP
from emucoll.harness.scaling.profile.causes.measure.task_turns import TaskTurns
from emucoll.harness.scaling.profile.simulate import setting_of
from emucoll.harness.scaling.profile.spec import NO_ALLGATHER, ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.resolved import resolve
from emucoll.loading import is_path
from emucoll.programs.process import Shared
from emucoll.rank import Job, Rank

_HEAD_START_S = 0.01
"""Far longer than a connection and a few requests take, and far shorter than any timeout."""


class _WantedLinesMeter(TimeMeter):
    """Ends the run once each wanted line has been executed often enough by one of its ranks."""

    def __init__(
        self, wanted: list[WantedLine], ranks: set[int], end_run: Callable[[Ending], NoReturn]
    ) -> None:
        super().__init__(ranks)
        self._wanted, self._end_run = wanted, end_run

    def end_turn(self) -> None:
        """See Meter."""
        was_watching = self._trace is not None
        super().end_turn()
        if was_watching and all(map(self._has_seen, self._wanted)):
            self._end_run("finished")
        if self.unfinished:  # a rank has executed more lines than the meter counts
            self._end_run("stopped")

    def _has_seen(self, wanted: WantedLine) -> bool:
        return any(wanted.is_done(self.use_of(rank, wanted.line)) for rank in wanted.ranks)


@dataclass(kw_only=True, eq=False)
class _MeteredShared(Shared):
    meter: Meter

    def begin_turn(self, rank: Rank) -> None:
        """See Shared."""
        super().begin_turn(rank)
        self.meter.begin_turn(rank.rank)

    def end_turn(self, rank: Rank) -> float:
        """See Shared."""
        self.meter.end_turn()
        return super().end_turn(rank)


class _MeteredRun(VirtualRun):
    """A simulation of a program or a formation, in which some ranks have a head start."""

    def __init__(self, profile: ProfileSpec, n: int, meter: Meter, first_ranks: set[int]) -> None:
        spec = profile.virtual_run_spec(n)
        spec = msgspec.structs.replace(spec, charge_cpu=False, start_skew=None)
        setting = setting_of(spec, find_cluster(profile.cluster, profile.target))
        super().__init__(resolve(spec), replace(setting, times_only=False))
        self._meter, self._first_ranks = meter, first_ranks
        self._turns: TaskTurns | None = None
        if profile.workload.forms_ring:
            self._turns = TaskTurns(self.loop, meter.begin_turn, lambda _: meter.end_turn())

    def _make_program(self, make_ranks: Callable[..., ProgramRanks], job: Job) -> ProgramRanks:
        make_shared = partial(_MeteredShared, meter=self._meter)
        return super()._make_program(partial(make_ranks, make_shared=make_shared), job)

    async def _run_rank(self, rank: Rank, initialization: VectorizedInitialization) -> None:
        if rank.rank not in self._first_ranks:
            # The ranks that the first ones probably wait for come next.
            neighbours = ((rank.rank + step) % self.spec.nranks for step in (-1, 1))
            on_host = self.resolved.extent.host_map.beside(rank.rank)
            is_needed = not self._first_ranks.isdisjoint((*neighbours, *on_host))
            await self.world.clock.sleep(_HEAD_START_S if is_needed else 2 * _HEAD_START_S)
        running = super()._run_rank(rank, initialization)
        await (running if self._turns is None else self._turns.of_rank(rank.rank, running))


def time_ranks(request: Request, report: Callable[[Observation], NoReturn]) -> NoReturn:
    """Run the user's code until the request's lines are timed, and hand them to `report`."""
    spec, began_s = request.spec, process_time()
    ranks = {rank for wanted in request.wanted_lines for rank in wanted.ranks}

    def end(ending: Ending) -> NoReturn:
        signal.signal(STOP, signal.SIG_IGN)
        cpu_s = process_time() - began_s
        report(Observation(n=request.n, ending=ending, line_uses=meter.uses(), cpu_s=cpu_s))

    meter = _WantedLinesMeter(request.wanted_lines, ranks, end)
    signal.signal(STOP, lambda *_: end("stopped"))
    try:
        _MeteredRun(spec, min(spec.n), Meter(), set()).run()  # this pays for imports and caches
        began_s = process_time()
        if not spec.workload.forms_ring or is_path(spec.formation or ""):
            alone = spec
            if spec.workload.forms_ring:
                alone = msgspec.structs.replace(spec, allgather=NO_ALLGATHER, record_bytes=None)
            if _MeteredRun(alone, request.n, meter, ranks).run().trouble is not None:
                end("failed")
        for gather in resolve(spec.virtual_run_spec(request.n)).plan.gathers:
            if isinstance(gather.schedule, CoroutineAllGather):
                with pause_gc():
                    for rank in sorted(ranks):
                        run_single_rank(gather.schedule, rank, request.n, meter)
    except Exception:  # the run of the target reports failures, and this one only measures
        end("failed")
    end("finished")
