"""Times the lines of a few ranks in a large job, and ends as soon as they have executed them.

These ranks start first, so they usually reach each line before the others have spent time on it.
This happens in a new process, since copying large buffers is several times faster in one whose
allocator has kept memory from earlier simulations.
"""

import signal
from collections.abc import Callable
from time import process_time
from typing import NoReturn

from msgspec.structs import replace

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.single_rank import run_single_rank
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.experiments import Experiments
from emucoll.harness.scaling.profile.causes.meters import TimeMeter
from emucoll.harness.scaling.profile.causes.sampled.observation import (
    Ending,
    Observation,
    Request,
    WantedLine,
)
from emucoll.harness.scaling.profile.causes.sampled.simulation import STOP
from emucoll.harness.scaling.profile.spec import NO_ALLGATHER
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.resolved import resolve
from emucoll.loading import is_path


class _FirstRanksMeter(TimeMeter):
    """Calls `on_done` once each wanted line has been executed often enough by one of its ranks."""

    def __init__(self, wanted: list[WantedLine], on_done: Callable[[], NoReturn]) -> None:
        self.first_ranks = sorted({rank for line in wanted for rank in line.ranks})
        super().__init__(set(self.first_ranks))
        self._wanted, self._on_done = wanted, on_done

    def end_turn(self) -> None:
        """See Meter."""
        was_watching = self._trace is not None
        super().end_turn()
        if was_watching and all(map(self._has_seen, self._wanted)):
            self._on_done()

    def _has_seen(self, wanted: WantedLine) -> bool:
        return any(wanted.is_done(self.use_of(rank, wanted.line)) for rank in wanted.ranks)


def time_ranks(request: Request, report: Callable[[Observation], NoReturn]) -> NoReturn:
    """Run the user's code until the request's lines are timed, and hand them to `report`."""
    began_s = process_time()

    def end(ending: Ending) -> NoReturn:
        signal.signal(STOP, signal.SIG_IGN)
        cpu_s = process_time() - began_s
        report(Observation(n=request.n, ending=ending, line_uses=meter.uses(), cpu_s=cpu_s))

    meter = _FirstRanksMeter(request.wanted_lines, lambda: end("finished"))
    signal.signal(STOP, lambda *_: end("stopped"))
    spec = request.spec
    try:
        smallest = resolve(spec.virtual_run_spec(min(spec.n)))
        smallest.plan.scripts(min(spec.n))  # this pays for the imports and caches of an AllGather
        if not spec.workload.forms_ring or is_path(spec.formation or ""):
            if spec.workload.forms_ring:
                spec = replace(spec, allgather=NO_ALLGATHER, record_bytes=None)
            cluster = find_cluster(spec.cluster, spec.target)
            experiments = Experiments(spec, cluster, Budget(), lambda *_: None)
            experiments.run(min(spec.n))  # the same for a program or a formation
            began_s = process_time()
            experiments.run(request.n, meter=meter)
        for gather in resolve(request.spec.virtual_run_spec(request.n)).plan.gathers:
            if isinstance(gather.schedule, CoroutineAllGather):
                for rank in meter.first_ranks:
                    with pause_gc():
                        run_single_rank(gather.schedule, rank, request.n, meter)
    except Exception:  # the run of the target reports failures; this one only measures
        end("failed")
    end("finished")
