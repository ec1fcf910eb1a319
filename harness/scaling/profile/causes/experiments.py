"""Runs the traced simulations of one profile, within its time."""

import gc
import math
from dataclasses import replace

import msgspec

from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.causes.meters import Meter
from emucoll.harness.scaling.profile.causes.traced_formation import TracedFormation
from emucoll.harness.scaling.profile.causes.traced_program import TracedProgram
from emucoll.harness.scaling.profile.causes.traced_run import Limits, Trace, TracedRun
from emucoll.harness.scaling.profile.causes.users_lines import defining_line
from emucoll.harness.scaling.profile.phases import ALGORITHM, FORMATION
from emucoll.harness.scaling.profile.simulate import SimulationFailed, setting_of
from emucoll.harness.scaling.profile.source_lines import users_functions
from emucoll.harness.scaling.profile.spec import NO_ALLGATHER, ProfileSpec, Progress
from emucoll.harness.spec.profiles.clusters import Cluster
from emucoll.harness.spec.resolved import resolve
from emucoll.programs.program import PROGRAM
from emucoll.sim.causes.trail import Scaling, Site, pieces_of

_UNSCALED = Scaling()
_EVENTS_PER_COLLECTION = 50_000
"""The events after which the cycles of finished simulations are freed."""


class GivenUp(Exception):
    """A simulation has taken more time or events than it was allowed."""

    def __init__(self, run: TracedRun) -> None:
        super().__init__()
        self.calls = run.calls
        """The calls until then."""


class Experiments:
    """Simulates the user's code, as it is or with other costs."""

    def __init__(
        self, spec: ProfileSpec, cluster: Cluster, budget: Budget, progress: Progress
    ) -> None:
        self.spec, self.cluster, self.budget = spec, cluster, budget
        self.entry = defining_line(users_functions(resolve(spec.virtual_run_spec(spec.n[0])))[0])
        """The line that defines the user's code."""
        self.noun = FORMATION if spec.allgather == NO_ALLGATHER else ALGORITHM
        self.noun = self.noun if spec.workload.forms_ring else PROGRAM
        """What the user's code is called. The names of its phases begin with this, too."""
        self.pauses: frozenset[Site] = frozenset()
        """The sleeps with which ranks poll, once they are known."""
        self.has_own_tracer = False
        self._progress = progress
        self._uncollected_events = 0

    def report(self, stage: str) -> None:
        """Show what the profile is doing."""
        self._progress(stage, min(1.0, self.budget.used_s / self.budget.total_s))

    def run(
        self,
        n: int,
        scaling: Scaling = _UNSCALED,
        meter: Meter | None = None,
        wall_s: float = math.inf,
        events: float = math.inf,
    ) -> Trace:
        """Simulate `n` ranks for at most `wall_s` and `events`. Raises GivenUp and
        SimulationFailed.
        """
        if self._uncollected_events > _EVENTS_PER_COLLECTION:
            gc.collect()
            self._uncollected_events = 0
        spec = msgspec.structs.replace(self.spec.virtual_run_spec(n), charge_cpu=False)
        traced_run = TracedFormation if self.spec.workload.forms_ring else TracedProgram
        run = traced_run(
            resolve(spec),
            replace(setting_of(spec, self.cluster), times_only=False, vectorize_above=math.inf),
            entry=self.entry,
            scaling=scaling,
            meter=meter or Meter(),
            pauses=self.pauses,
            limits=Limits(wall_s=wall_s, events=events),
        )
        outcome = run.run()
        self._uncollected_events += run.loop.events
        if outcome.trouble is not None:
            failure = SimulationFailed.of(run.spec, outcome)
            # The watchdog ends a rank that computes beyond the limit, which is not its failure.
            if not failure.is_interruption and (run.was_given_up or run.wall_s > wall_s):
                raise GivenUp(run)
            raise failure
        self.has_own_tracer |= run.meter.was_displaced
        return Trace(
            n=n,
            total_s=0.0 if run.last_trail is None else run.last_trail.until_s,
            path=list(pieces_of(run.last_trail)),
            loads=run.loads,
            calls=run.calls,
            polls=frozenset(run.world.polls),
            batches=run.batches,
            program_calls=run.program_calls(),
            cpu_s=run.cpu_s,
            turns=run.turns,
            events=run.loop.events,
            wall_s=run.wall_s,
        )

    def attempt(
        self, n: int, scaling: Scaling, meter: Meter | None, wall_s: float, events: float = math.inf
    ) -> Trace | None:
        """Return an experiment's trace, or None if it has failed or has taken too long. A failure
        is not the program's, since changed costs can break what it rightly assumes about timing.
        """
        if wall_s <= 0:
            return None
        try:
            return self.run(n, scaling, meter, wall_s, events)
        except GivenUp:
            return None
        except SimulationFailed as failure:
            if failure.is_interruption:
                raise
            return None
