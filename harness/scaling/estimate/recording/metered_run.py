"""A simulation that tells a meter when the code of each rank begins and ends to run."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.ranks.program import ProgramRanks
from emucoll.harness.runtime.simulation.plan import VectorizedInitialization
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.scaling.estimate.recording.task_turns import TaskTurns
from emucoll.harness.spec.profiles.clusters import Setting
from emucoll.harness.spec.resolved import Resolved
from emucoll.programs.process import Shared
from emucoll.rank import Job, Rank
from emucoll.sharing.reuse import Sharing


class Meter(Protocol):
    """Watches the turns of ranks."""

    def begin_turn(self, rank: int) -> None:
        """Note that a rank is about to run."""

    def end_turn(self) -> None:
        """Note that it has begun to wait, or has returned."""


@dataclass(kw_only=True, eq=False)
class _MeteredShared(Shared):
    is_profiled = True
    meter: Meter

    def begin_turn(self, rank: Rank) -> None:
        super().begin_turn(rank)
        self.meter.begin_turn(rank.rank)

    def end_turn(self, rank: Rank) -> float:
        self.meter.end_turn()
        return super().end_turn(rank)


class MeteredRun(VirtualRun):
    """A simulation of a program, a formation or an AllGather."""

    def __init__(self, resolved: Resolved, setting: Setting, meter: Meter) -> None:
        super().__init__(resolved, setting)
        self._meter = meter
        self._turns: TaskTurns | None = None
        if resolved.workload.forms_ring:
            self._turns = TaskTurns(self.loop, meter.begin_turn, lambda _: meter.end_turn())
        self.on_end: Callable[[], None] = lambda: None
        """Is called when the last rank has returned, before emucoll cleans up."""

    def run(self) -> Outcome:
        """See VirtualRun. A meter has to see what each rank does by itself."""
        with Sharing(slow_s=math.inf).chosen():
            return super().run()

    def _make_program(self, make_ranks: Callable[..., ProgramRanks], job: Job) -> ProgramRanks:
        make_shared = partial(_MeteredShared, meter=self._meter)
        return super()._make_program(partial(make_ranks, make_shared=make_shared), job)

    async def _run_rank(self, rank: Rank, initialization: VectorizedInitialization) -> None:
        running = super()._run_rank(rank, initialization)
        await (running if self._turns is None else self._turns.of_rank(rank.rank, running))

    def _count_finished(self, rank: Rank) -> None:
        super()._count_finished(rank)
        if self.done == self.spec.nranks:
            self.on_end()
