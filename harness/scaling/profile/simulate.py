"""Simulates runs on a cluster in virtual time, and divides their duration among the phases and
processes on the critical path. A target that is too large to simulate is extrapolated.
"""

import math
import sys
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from time import process_time
from typing import NamedTuple, Self

import msgspec
import numpy as np
import psutil

from emucoll.errors import HarnessError, TooManyEvents
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.results.analysis.growth import growth_factor
from emucoll.harness.results.schema import RunError, RunFailed, RunResult
from emucoll.harness.runtime.failure.errors import explain_failure
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.processes.usage import peak_rss_bytes
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.tasks import make_setting
from emucoll.harness.scaling.estimate.needs import predict_cost
from emucoll.harness.scaling.estimate.recording.source_lines import span_location
from emucoll.harness.scaling.estimate.schema import PathSegment
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.groups import STORE_PARTS, GroupTime, time_groups
from emucoll.harness.scaling.profile.phases import SERVER_PHASE
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.spec.profiles.clusters import Cluster, Setting, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.sim.path import Path, Piece, What
from emucoll.trace import Timed

_MIN_STRAGGLER_SHARE, _MIN_STRAGGLER_FACTOR = 0.9, 3.0
"""A single rank is named as the cause of a part of the path if it has this share of the part's
time, and took this many times as long over the phase as the median rank.
"""
MAX_EVENTS = 8_000_000
"""The number of events after which the simulation of one size is given up. They take a few minutes;
NCCL's plans have 37 events per rank.
"""
_EVENTS_PER_REPORT = 100_000
"""The number of events between two reports of progress."""
MIN_CPU_TO_PREDICT_S = 3.0
"""The CPU seconds that a simulation has to take before its growth is used to predict the next
one's.
"""
MIN_BYTES_TO_PREDICT = 256e6
"""The bytes by which the process has to grow before its growth is used to predict more."""
MAX_MEMORY_SHARE = 0.5
"""The most of the free memory that a simulation may be expected to need, as a share."""
MAX_SIMULATION_S = 300.0
"""The CPU seconds that simulating a size may be expected to take. A target that would take more is
extrapolated. NCCL's plans take at most half of this.
"""


class SimulationFailed(RunFailed):
    """The run of one size has failed in virtual time."""

    def __init__(self, result: RunResult, n: int, plain_error: RunError) -> None:
        """`plain_error` is the error of `result` without the size."""
        super().__init__(result)
        self.n, self.plain_error = n, plain_error

    @classmethod
    def of(cls, spec: Spec, outcome: Outcome) -> Self:
        """Return the failure of a run that did not finish. Its error names the size."""
        return cls.with_error(spec, *explain_failure(spec, outcome))

    @classmethod
    def with_error(cls, spec: Spec, error: RunError, exit_code: int) -> Self:
        """Return the failure of a run that has ended with this error."""
        where = f"{spec.nranks:,} ranks in virtual time"
        text = f"{error.what} ({where})" if exit_code == INTERRUPTED else f"{where}: {error.what}"
        with_size = msgspec.structs.replace(error, what=text)
        result = RunResult(ok=False, spec=spec, error=with_size, exit_code=exit_code)
        return cls(result, spec.nranks, error)

    @property
    def error(self) -> RunError:
        """The error of the failed run, whose text names the size."""
        assert self.result.error is not None
        return self.result.error

    @property
    def is_interruption(self) -> bool:
        """Whether a signal such as Ctrl-C ended the run."""
        return self.result.exit_code == INTERRUPTED


class Part(NamedTuple):
    """A share of the critical path: which role was waited for, in which phase, and what it did."""

    entity: str
    """`rank`, `root` or `store`."""
    phase: str
    activity: What


@dataclass(frozen=True)
class TimeBreakdown:
    """The total time of one simulated run, split into the parts of its critical path."""

    total_s: float
    """The time until the last rank is done, in seconds."""
    parts: dict[Part, float]
    """Seconds by part. They add up to `total_s`."""
    path: list[PathSegment]
    """The critical path in its order; empty where the run was not simulated but extrapolated."""
    stragglers: dict[tuple[str, str], str] = field(default_factory=dict)
    """The rank (as "rank 7") that alone causes a part, by entity and phase: nearly all the part's
    time is its own, and it took much longer over the phase than others.
    """
    served_s: dict[str, float] = field(default_factory=dict)
    """The CPU seconds by role that one server is charged, also while no rank waits for it."""
    cost_s: float = 0.0
    """The CPU seconds that the simulation has taken on this machine."""
    events: int = 0

    @property
    def is_simulated(self) -> bool:
        """Whether the run was simulated. If not, it was extrapolated from smaller sizes and has no
        path.
        """
        return bool(self.path)


def make_simulation(
    spec: ProfileSpec, n: int, cluster: Cluster, path: Path | None = None, runs_ranks: bool = False
) -> VirtualRun:
    """Return the simulation of `n` ranks on `cluster`, which has not begun. It has no process
    groups. With `runs_ranks`, each rank goes through all phases itself, even where their times
    could be computed.
    """
    run_spec = spec.without_groups().virtual_run_spec(n)
    setting = replace(setting_of(run_spec, cluster), times_only=not runs_ranks)
    return VirtualRun(resolve(run_spec), setting, path)


def setting_of(spec: Spec, cluster: Cluster) -> Setting:
    """Return the hosts and the costs of a run on `cluster`."""
    return make_setting(cluster, sequential_hosts(spec.nranks, spec.ranks_per_host))


def simulate_breakdown(
    spec: ProfileSpec,
    n: int,
    cluster: Cluster,
    locations: dict[str, str] | None = None,
    on_events: Callable[[int], object] = lambda events: None,
) -> TimeBreakdown:
    """Simulate `n` ranks on `cluster`, and return where the time goes.

    `locations` is filled with the line of code where each phase begins. `on_events` is called now
    and then with the number of events so far. Raises SimulationFailed, and TooManyEvents if the run
    is given up.
    """
    path, start_s = Path(), process_time()
    run = make_simulation(spec, n, cluster, path, runs_ranks=locations is not None)
    # The event loop calls `looks` after `looks_at` events.
    run.loop.looks_at, run.loop.looks = _EVENTS_PER_REPORT, partial(_report_events, on_events)
    if locations is not None:
        # The trace calls `moved` whenever a rank changes its phase.
        run.trace.moved = partial(_record_location, locations, run.trace.moved)
    outcome = run.run()
    if outcome.failure is not None:
        raise SimulationFailed.of(run.spec, outcome)
    assert run.last_done is not None
    # The CPU of one server of each role. All roots share a process, which reports their sum.
    served_s = {
        role: (server.work.cpu_s or 0.0) / (run.resolved.nroots if role == "root" else 1)
        for role, server in outcome.servers.items()
    }
    # The critical path is the one that leads to the rank that finished last.
    breakdown = _break_down(run, path.to(run.last_done), served_s)
    if spec.groups is not None:
        with_groups = spec.virtual_run_spec(n)
        breakdown = _add_groups(
            breakdown, time_groups(with_groups, setting_of(with_groups, cluster), run)
        )
    return replace(breakdown, cost_s=process_time() - start_s, events=run.loop.events)


def _add_groups(breakdown: TimeBreakdown, groups: Sequence[GroupTime]) -> TimeBreakdown:
    """Append the times of the process groups to those of the communicator of all ranks."""
    parts, path, total_s = dict(breakdown.parts), list(breakdown.path), breakdown.total_s
    served_s = dict(breakdown.served_s)
    for phase, activity, seconds in groups:
        parts[Part("rank", phase.name, activity)] = seconds
        from_s, total_s = total_s, total_s + seconds
        path.append(
            PathSegment(
                who="several", phase=phase.name, what=activity, from_s=from_s, until_s=total_s
            )
        )
        if phase.part in STORE_PARTS:  # the store is busy while ranks wait for it
            served_s["store"] = served_s.get("store", 0.0) + seconds
    return replace(breakdown, total_s=total_s, parts=parts, path=path, served_s=served_s)


def _break_down(
    run: VirtualRun, pieces: Sequence[Piece], served_s: dict[str, float]
) -> TimeBreakdown:
    """Sum the `pieces` of a finished run's critical path by role, phase and activity. `served_s` is
    the CPU of one server of each role.
    """
    loop_phases = {step.phase for step in (*run.plan.locals, *run.plan.charged)}
    parts: dict[Part, float] = {}
    by_process: dict[tuple[str, str], dict[int, float]] = {}
    elapsed_s = 0.0
    for piece in pieces:
        entity = run.name_of(piece.process).partition(" ")[0]  # `rank` of `rank 7`
        phase = piece.phase or SERVER_PHASE  # the pieces of servers have no phase
        part = Part(entity, phase, _activity(piece, loop_phases))
        piece_s = piece.until - elapsed_s  # a piece begins where the previous one ends
        parts[part] = parts.get(part, 0.0) + piece_s
        # Sum by process as well, to see below whether a single rank causes a phase's time.
        process_s = by_process.setdefault((entity, phase), {})
        process_s[piece.process] = process_s.get(piece.process, 0.0) + piece_s
        elapsed_s = piece.until
    stragglers = {
        (entity, phase): straggler
        for (entity, phase), rank_s in by_process.items()
        if entity == "rank" and (straggler := _find_straggler(run, phase, rank_s))
    }
    segments = _merge_pieces(run, pieces, loop_phases)
    return TimeBreakdown(elapsed_s, parts, segments, stragglers, served_s)


def _report_events(on_events: Callable[[int], object], events: int) -> int:
    """Pass the number of `events` so far to `on_events`, and return the number at which the event
    loop should call again. Raises TooManyEvents.
    """
    if events >= MAX_EVENTS:
        raise TooManyEvents(f"emucoll gave up after {events:,} events")
    on_events(events)
    return min(MAX_EVENTS, events + _EVENTS_PER_REPORT)


def _find_straggler(run: VirtualRun, phase: str, rank_s: dict[int, float]) -> str | None:
    """Return the rank, as "rank 7", that has nearly all of the critical path's time in `phase` and
    was much slower in it than the median rank. `rank_s` is each rank's time on the path.
    """
    slowest = max(rank_s, key=lambda rank: rank_s[rank])
    has_nearly_all = rank_s[slowest] >= _MIN_STRAGGLER_SHARE * sum(rank_s.values())
    # For a phase that the trace does not know, there are no times of other ranks to compare with.
    if not has_nearly_all or phase not in run.trace.names:
        return None
    wall_s = np.frombuffer(run.trace.wall[run.trace.phase(phase)])  # in this phase, by rank
    is_much_slower = wall_s[slowest] > _MIN_STRAGGLER_FACTOR * float(np.median(wall_s))
    return f"rank {slowest}" if is_much_slower else None


def _record_location(
    locations: dict[str, str], previous_hook: Callable[[Timed], None] | None, rank: Timed
) -> None:
    """The trace's hook for a rank that changes its phase: store in `locations` the source line at
    which the new phase begins, then call the hook that this one has replaced.
    """
    phase = rank.trace.names[rank.phase]
    # The rank's `with` statement that begins the phase is further up on the current call stack.
    if phase not in locations and (location := span_location(sys._getframe(1))) is not None:
        locations[phase] = location
    if previous_hook is not None:
        previous_hook(rank)


def _merge_pieces(
    run: VirtualRun, pieces: Sequence[Piece], loop_phases: Set[str]
) -> list[PathSegment]:
    """Join neighbouring pieces of the critical path that are of one process in one phase. A segment
    gets the activity that took most of its time.
    """
    segments = []
    elapsed_s = 0.0
    for (process, phase), group in groupby(pieces, key=lambda piece: (piece.process, piece.phase)):
        from_s, activity_s = elapsed_s, dict[What, float]()
        for piece in group:
            activity = _activity(piece, loop_phases)
            activity_s[activity] = activity_s.get(activity, 0.0) + piece.until - elapsed_s
            elapsed_s = piece.until
        longest = max(activity_s, key=lambda activity: activity_s[activity])
        who, phase = run.name_of(process), phase or SERVER_PHASE  # a server's pieces have no phase
        segments.append(
            PathSegment(who=who, phase=phase, what=longest, from_s=from_s, until_s=elapsed_s)
        )
    return segments


def _activity(piece: Piece, loop_phases: Set[str]) -> What:
    """Return what a piece of the critical path spent its time on. A plan's local loops, whose
    phases are `loop_phases`, are simulated as waiting but count as CPU.
    """
    return "cpu" if piece.phase in loop_phases else piece.what


def simulate_sizes(
    spec: ProfileSpec,
    cluster: Cluster,
    locations: dict[str, str],
    progress: Progress,
    limit_s: float = math.inf,
) -> dict[int, TimeBreakdown]:
    """Simulate all sizes and the target, and return where the time goes by size.

    The target is extrapolated from the other sizes if simulating it would take too much CPU or
    memory, or end after `limit_s`. `locations` is filled with the line of code where each phase
    begins. Raises SimulationFailed and HarnessError.
    """
    breakdowns: dict[int, TimeBreakdown] = {}
    # What each simulation has cost, as (size, cost), from which the next one's cost is predicted.
    cpu_s: list[tuple[int, float]] = []
    rss_growth: list[tuple[int, float]] = []
    max_bytes = psutil.virtual_memory().available * MAX_MEMORY_SHARE
    budget = Budget(limit_s)
    initial_rss = peak_rss_bytes()

    def is_too_costly(n: int) -> bool:
        expected_s = predict_cost(cpu_s, n, MIN_CPU_TO_PREDICT_S)
        expected_bytes = predict_cost(rss_growth, n, MIN_BYTES_TO_PREDICT)
        return expected_s > min(MAX_SIMULATION_S, budget.left_s()) or expected_bytes > max_bytes

    for n in spec.simulated_sizes:
        is_required = n <= max(spec.n)  # the measured sizes are compared with their simulations
        if not is_required and (n > (spec.max_np or n) or is_too_costly(n)):
            break
        ranks_done = sum(breakdowns.keys())
        stage, share = f"simulating {n:,} ranks", ranks_done / sum(spec.simulated_sizes)
        progress(stage, share)

        # The defaults bind this iteration's values.
        def on_events(events: int, stage: str = stage, share: float = share) -> None:
            progress(f"{stage}, {events:,} events", share)

        locations_to_fill = None if breakdowns else locations  # only at the first size
        try:
            breakdowns[n] = simulate_breakdown(spec, n, cluster, locations_to_fill, on_events)
        except TooManyEvents as error:
            if not is_required:
                break
            raise HarnessError(
                f"{n:,} ranks are too many to simulate ({error}). Give -np smaller sizes."
            ) from error
        cpu_s.append((n, breakdowns[n].cost_s))
        rss_growth.append((n, float(peak_rss_bytes() - initial_rss)))
    if spec.target not in breakdowns:
        breakdowns[spec.target] = extrapolate_breakdown(breakdowns, spec.target)
    return breakdowns


def extrapolate_breakdown(breakdowns: dict[int, TimeBreakdown], n: int) -> TimeBreakdown:
    """Return where the time would go at `n` ranks if each phase went on growing as before.

    Whole phases are extrapolated, and keep the largest size's division into activities. Single
    activities have no steady growth: their shares depend on which rank happens to come last.
    """
    # Collect the seconds of each phase and the CPU of each server, by size.
    phases: dict[tuple[str, str], dict[int, float]] = {}
    servers: dict[str, dict[int, float]] = {}
    for size, breakdown in breakdowns.items():
        for part, part_s in breakdown.parts.items():
            seconds = phases.setdefault((part.entity, part.phase), dict.fromkeys(breakdowns, 0.0))
            seconds[size] += part_s
        for role, served_s in breakdown.served_s.items():
            servers.setdefault(role, {})[size] = served_s
    # Scale the largest size's times by how much each of them grows from there to `n`.
    largest = breakdowns[max(breakdowns)]
    factors = {key: growth_factor(seconds)(n) for key, seconds in phases.items()}
    parts = {
        part: part_s * factors[part.entity, part.phase] for part, part_s in largest.parts.items()
    }
    served = {
        role: cpu_s * growth_factor(servers[role])(n) for role, cpu_s in largest.served_s.items()
    }
    total_s = sum(parts.values())
    return TimeBreakdown(total_s, parts, path=[], stragglers=largest.stragglers, served_s=served)
