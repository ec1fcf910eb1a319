"""Measures runs on this machine: CPU, memory, connections and messages by role and size, and the
cost of the local loops of a user's plan.
"""

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.formatting import as_sentence
from emucoll.harness.report.progress import Silent
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.results.failures import error_from_exception
from emucoll.harness.results.program import ProgramResult
from emucoll.harness.results.schema import HotKey, RunFailed, RunResult, RunWarning
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.run import run
from emucoll.harness.runtime.tcp.local_work import time_one_rank
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.known_bottlenecks import gather_phase_names
from emucoll.harness.scaling.profile.phases import ALL_PHASES, GROUPS, SERVER_PHASE
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.spec.profiles.clusters import KNOWN_LOOPS, LOOPS_PREFIX
from emucoll.harness.spec.profiles.loader import Value
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec
from emucoll.net.base import Address
from emucoll.plans.steps import Plan
from emucoll.programs.program import PROGRAM
from emucoll.rank import Job
from emucoll.wire.nccl import UniqueId

Resource: TypeAlias = Literal["cpu", "memory", "connections", "messages", "bytes", "requests"]
_HARNESS_PHASES = ("bootstrap.barrier", "admission", "start-skew", "loop")
"""The phases of the harness itself, which no real job has."""


class Metric(NamedTuple):
    """A measured figure. CPU is in seconds of one rank or server; everything else is the sum over
    all ranks, or of the servers of a role.
    """

    entity: str
    phase: str
    resource: Resource


OWN_CPU = Metric("rank", PROGRAM, "cpu")
"""The CPU of a program's own code in the median rank."""
_MAX_OWN_CPU_SIZES = 6
"""The number of the largest sizes to which a program's CPU is fitted."""
_MIN_BUSIEST_FACTOR = 3.0
Series: TypeAlias = dict[Metric, dict[int, list[float]]]
"""The measured values by metric and size, one for each repeat."""


class RunsSummary(NamedTuple):
    """The results of the measuring runs other than their series of metrics."""

    totals_s: dict[int, float]
    """The duration of the last run of each size, in seconds."""
    saturated: list[int]
    """The sizes at which the cores, or a server of emucoll's own, were busy nearly all the time."""
    hot_keys: list[HotKey]
    """The keys that the store was asked for most at the largest size, the hottest first."""
    warnings: list[RunWarning]
    """The warnings of the last run at the largest size."""
    programs: dict[int, list[ProgramResult]]
    """What a program has done in each run, by size."""
    passes: int = 1
    """How often each size was run."""


def measure(
    spec: ProfileSpec, progress: Progress, series: Series, limit_s: float = math.inf
) -> RunsSummary:
    """Run every size on this machine, in `spec.repeat` passes over all sizes. A further pass is
    left out if it would end after `limit_s`.

    Each run's values are added to `series` at once, so that they are there even where a later run
    fails. Raises RunFailed.
    """
    totals_s: dict[int, float] = {}
    saturated: set[int] = set()
    hot_keys: list[HotKey] = []
    warnings: list[RunWarning] = []
    programs: dict[int, list[ProgramResult]] = {}
    total_ranks, ranks_done = spec.repeat * sum(spec.n), 0
    budget, passes = Budget(limit_s), 0
    for repeat in range(spec.repeat):
        if passes and budget.used_s / passes > budget.left_s():
            break
        passes += 1
        for n in spec.n:
            progress(f"repeat {repeat + 1} of {spec.repeat}: {n} ranks", ranks_done / total_ranks)
            run_spec = spec.real_run_spec(n)
            result = run(run_spec, Silent())
            if not result.ok:
                if result.error is not None and result.exit_code != INTERRUPTED:
                    # Add to the error which of the sizes failed.
                    text = f"at {n:,} ranks: {result.error.what}"
                    result.error = msgspec.structs.replace(result.error, what=text)
                raise RunFailed(result)
            for metric, value in extract_metrics(run_spec, result).items():
                series.setdefault(metric, {}).setdefault(n, []).append(value)
            totals_s[n] = result.total_s or 0.0
            if result.saturated:
                saturated.add(n)
            if result.program is not None:
                programs.setdefault(n, []).append(result.program)
            if n == max(spec.n):
                hot_keys, warnings = result.hot_keys, result.warnings
            ranks_done += n
    return RunsSummary(totals_s, sorted(saturated), hot_keys, warnings, programs, passes)


class _Regime(NamedTuple):
    """The side of each known threshold on which a size lies."""

    staggers: bool
    """Whether ranks delay their check-in with the root."""
    id_exchange: tuple[bool, bool]
    """Whether ranks fetch several unique ids from the store, and whether PyTorch's store needs
    several reads for that request.
    """
    root_fullness: str
    """The result of `_root_fullness`."""


class TargetRegime:
    """Selects the sizes that are on the target size's side of all known thresholds.

    Growth must not be extrapolated across a threshold: below some number of ranks, for example, no
    rank staggers its check-in, or there is only one root.
    """

    def __init__(self, spec: ProfileSpec) -> None:
        self._spec = spec
        self._regimes = {n: _find_regime(spec, n) for n in (*spec.n, spec.target)}

    def usable_sizes(self, metric: Metric) -> set[int]:
        """Return the measured sizes from which the metric can be extrapolated to the target."""
        return {n for n in self._spec.n if self._matches_target(metric, self._regimes[n])}

    def _matches_target(self, metric: Metric, regime: _Regime) -> bool:
        """Return whether a size with this `regime` behaves as the target size does, in the one
        respect that affects `metric`.
        """
        target = self._regimes[self._spec.target]
        is_rank = metric.entity == "rank"
        if is_rank and metric.phase.startswith("bootstrap.delay"):  # the wait before the check-in
            return regime.staggers == target.staggers
        # The store and PyTorch's start-up do other work once there are several unique ids.
        if metric.entity == "store" or (is_rank and metric.phase.startswith("pytorch")):
            return regime.id_exchange == target.id_exchange
        if metric == Metric("root", SERVER_PHASE, "cpu"):
            return regime.root_fullness == target.root_fullness
        return True  # no known threshold affects the metric

    def servers_lacking_sizes(self) -> dict[str, tuple[set[int], int]]:
        """Return the servers whose CPU cannot be extrapolated, because fewer than MIN_SIZES of the
        measured sizes are on the target's side of a threshold.

        The keys are "the store" and "a root". Each value has the usable sizes, and the smallest
        power of two that would be usable. Empty if fewer than MIN_SIZES sizes were requested at
        all, which has a warning of its own.
        """
        if len(self._spec.n) < MIN_SIZES:
            return {}
        plan = resolve(self._spec.real_run_spec(self._spec.target)).plan
        metrics = {}
        if plan.front is not None:  # the framework's start-up uses the store
            metrics["the store"] = Metric("store", SERVER_PHASE, "cpu")
        if "root" in plan.servers:
            metrics["a root"] = Metric("root", SERVER_PHASE, "cpu")
        return {
            server: (usable, self._first_usable_size(metric))
            for server, metric in metrics.items()
            if len(usable := self.usable_sizes(metric)) < MIN_SIZES
        }

    def _first_usable_size(self, metric: Metric) -> int:
        """Return the smallest power of two such that it and all larger ones up to the target are on
        the target's side of the metric's threshold.
        """
        first = self._spec.target
        # Go down from the largest power of two within the target, until one behaves differently.
        for exponent in reversed(range(1, self._spec.target.bit_length())):
            if 2**exponent < (self._spec.roots or 1):  # every root needs a rank
                break
            if not self._matches_target(metric, _find_regime(self._spec, 2**exponent)):
                break
            first = 2**exponent
        return first


def filter_to_target_regime(spec: ProfileSpec, series: Series) -> Series:
    """Return the measurements without the sizes that behave differently from the target size, such
    as sizes that are too small for ranks to stagger their check-ins.
    """
    regime = TargetRegime(spec)
    filtered: Series = {}
    for metric, by_size in series.items():
        kept = {n: values for n, values in by_size.items() if n in regime.usable_sizes(metric)}
        if kept:
            filtered[metric] = kept
    return filtered


MIN_FULLNESS = 0.9
"""The share of the most ranks that a root may have from which on it counts as full: its work is
then nearly that of a full one.
"""
_STORE_READ_BUFFER_BYTES = 4096
"""The most bytes that PyTorch's own store reads at once; emucoll's reads all that is there."""


def _find_regime(spec: ProfileSpec, n: int) -> _Regime:
    """Return how a run of `n` ranks behaves in the respects that change at some size: whether ranks
    stagger their check-ins, how they fetch the unique ids, and how full the roots are.
    """
    resolved = resolve(spec.without_groups().real_run_spec(n))
    run_spec, formation, nroots = resolved.spec, resolved.plan.formation, resolved.nroots
    root_ranks = math.ceil(n / max(1, nroots))
    # If any of a root's ranks staggers, the last one does.
    last_delay_s = formation.stagger_s(
        root_ranks - 1, root_ranks, run_spec.uid_stagger_threshold, run_spec.uid_stagger_rate
    )
    in_pieces = spec.store == "torch" and _is_read_in_pieces(resolved.plan, n, nroots)
    # --roots fixes the number of roots, so that there is no limit (0) to the ranks of each.
    capacity = 0 if spec.roots else formation.ranks_per_root
    fullness = _root_fullness(capacity, nroots, root_ranks)
    return _Regime(last_delay_s > 0, id_exchange=(nroots > 1, in_pieces), root_fullness=fullness)


def hides_stagger(spec: ProfileSpec, n: int) -> bool:
    """Return whether ranks sleep before their check-in at the target, but not yet among `n`."""
    return _find_regime(spec, spec.target).staggers and not _find_regime(spec, n).staggers


def _root_fullness(capacity: int, nroots: int, root_ranks: int) -> str:
    """Classify `nroots` roots with `root_ranks` ranks each as "full", "one" (a single root that is
    still filling) or "not full".

    A root takes at most `capacity` ranks, and further ranks get a new root, so its work stops
    growing once it is full. Roots without a capacity (0) count as full at every size, since they
    have no such threshold.
    """
    if not capacity or root_ranks >= MIN_FULLNESS * capacity:
        return "full"
    return "one" if nroots == 1 else "not full"


def _is_read_in_pieces(plan: Plan, n: int, nroots: int) -> bool:
    """Return whether the framework's start-up sends a request that PyTorch's store needs several
    reads for. The request for the unique ids grows with the number of roots.
    """
    if plan.front is None or nroots < 2:
        return False
    # Only the sizes of the requests matter here, so the job is made of placeholders.
    dummy_ids = (UniqueId(magic=0, root=Address("127.0.0.1", 1)),) * nroots
    start_up = plan.front.requests(Job(nranks=n, magic=0, comm="", roots=dummy_ids))
    if not start_up:  # the framework does not list its requests, so any of them may be large
        return True
    return any(request.request_bytes > _STORE_READ_BUFFER_BYTES for request in start_up.requests)


def record_largest_run(spec: ProfileSpec, directory: str) -> list[RunWarning]:
    """Run the largest size once more and keep every span in `directory`. Returns a warning where
    that failed. Raises RunFailed where it is interrupted.
    """
    try:
        result = run(
            msgspec.structs.replace(spec.real_run_spec(max(spec.n)), out=directory), Silent()
        )
        if result.exit_code == INTERRUPTED:
            raise RunFailed(result)
        error = result.error
    except UsageError as usage_error:
        error = error_from_exception(usage_error)
    if error is None:
        return []
    text = f"The HTML report has no timeline, because its run failed. {as_sentence(error.what)}"
    return [RunWarning(code="not-recorded", text=text)]


def extract_metrics(spec: Spec, result: RunResult) -> dict[Metric, float]:
    """Return the CPU, memory and traffic of one run, by role.

    Where only some steps of an AllGather were run, its CPU, messages and bytes are scaled to all
    steps.
    """
    resolved = resolve(spec)
    values = _rank_cpu_by_phase(spec, resolved.plan, result)
    ranks = result.work.ranks
    if ranks is not None:
        if ranks.peak_rss_bytes is not None and ranks.idle_rss_bytes is not None:
            # Count only what the ranks add to their workers. An idle worker's memory includes the
            # compiler if ranks run compiled loops.
            grown = ranks.peak_rss_bytes - ranks.idle_rss_bytes
            values[Metric("rank", ALL_PHASES, "memory")] = float(grown)
        values |= _counter_metrics("rank", ranks)
        skipped_messages, skipped_bytes = _skipped_traffic(spec, resolved.plan)
        values[Metric("rank", ALL_PHASES, "messages")] += skipped_messages
        values[Metric("rank", ALL_PHASES, "bytes")] += skipped_bytes
    for entity, work in (("root", result.work.root), ("store", result.work.store)):
        if work is not None:
            values |= _counter_metrics(entity, work)
            if work.cpu_s is not None:
                # All roots run in one process, and the metric is the CPU of one of them.
                servers = count_all_roots(resolved) if entity == "root" else 1
                values[Metric(entity, SERVER_PHASE, "cpu")] = work.cpu_s / servers
            if work.peak_rss_bytes is not None:
                values[Metric(entity, ALL_PHASES, "memory")] = float(work.peak_rss_bytes)
    return values


def count_all_roots(resolved: Resolved) -> int:
    """Return the number of roots in their process, including those of the process groups."""
    return max(1, resolved.nroots + len(resolved.groups.roots))


def _rank_cpu_by_phase(spec: Spec, plan: Plan, result: RunResult) -> dict[Metric, float]:
    """Return the CPU seconds of one rank in each phase, without the phases nested in it. An
    AllGather that was cut short is scaled to all its steps.
    """
    if result.program is not None:  # its other phases are the CPU of emucoll's stand-ins
        return {OWN_CPU: result.program.median_cpu_s}
    n, merged_names = spec.nranks, gather_phase_names(plan)  # several AllGathers count as one
    to_all_steps = {
        gather.phase: gather.schedule.rounds(n) / max(1, gather.rounds(n, spec.steps))
        for gather in plan.gathers
    }
    nested_s: dict[str | None, float] = {}  # by phase, the CPU of the phases directly within it
    for phase in result.phases:
        nested_s[phase.within] = nested_s.get(phase.within, 0.0) + (phase.cpu_s or 0.0)
    loop_phases = {loop.phase for loop in plan.locals}
    values: dict[Metric, float] = {}
    for phase in result.phases:
        if phase.name in _HARNESS_PHASES:
            continue
        if phase.name in loop_phases and phase.kind == "charged" and phase.mean_s is not None:
            # A charged loop was timed on one rank, and the ranks only waited that long.
            values[Metric("rank", phase.name, "cpu")] = phase.mean_s
        elif phase.cpu_s is not None:
            self_s = phase.cpu_s - nested_s.get(phase.name, 0.0)
            per_rank_s = self_s / n * to_all_steps.get(phase.name, 1.0)
            # A framework's groups have hundreds of phases, which count as one.
            name = GROUPS if phase.name.partition(".")[0] == GROUPS else phase.name
            metric = Metric("rank", merged_names.get(name, name), "cpu")
            values[metric] = values.get(metric, 0.0) + per_rank_s
    return values


def own_cpu_series(programs: Mapping[int, Sequence[ProgramResult]]) -> Series:
    """Return the CPU of a program's own code, from its runs by size: that of the median rank, or
    that of one rank which takes far more and grows. A mean would hide such a rank.
    """
    sizes = sorted(programs)[-_MAX_OWN_CPU_SIZES:]
    typical = {n: [run.median_cpu_s for run in programs[n]] for n in sizes}
    most = {n: [run.max_cpu_s for run in programs[n]] for n in sizes}
    # The first rank of a process warms it up, which takes the same time at every size.
    baseline_s = max(median(typical[sizes[-1]]), min(median(values) for values in most.values()))
    if median(most[sizes[-1]]) <= _MIN_BUSIEST_FACTOR * baseline_s:
        return {OWN_CPU: typical}
    # A pause of the machine also makes one rank stand out, but rarely at two sizes in a row.
    before, busiest = sizes[-2], programs[sizes[-1]][-1].busiest_rank
    is_confirmed = programs[before][-1].busiest_rank == busiest or (
        median(most[before]) > _MIN_BUSIEST_FACTOR * median(typical[before])
    )
    return {Metric(f"rank {busiest}", PROGRAM, "cpu"): most} if is_confirmed else {OWN_CPU: typical}


def _skipped_traffic(spec: Spec, plan: Plan) -> tuple[int, int]:
    """Return the messages and bytes that all ranks would have sent in the AllGather steps that
    `spec.steps` leaves out.
    """
    n, messages, size_bytes = spec.nranks, 0, 0
    for gather in plan.gathers:
        whole = gather.schedule.traffic(n, gather.schedule.rounds(n), gather.record_bytes)
        sent = gather.schedule.traffic(n, gather.rounds(n, spec.steps), gather.record_bytes)
        messages += n * (whole.messages - sent.messages)
        size_bytes += n * (whole.sent_bytes - sent.sent_bytes)
    return messages, size_bytes


def _counter_metrics(entity: str, work: Work) -> dict[Metric, float]:
    """Return as metrics of `entity` those counters of its `work` that were reported."""
    counts: dict[Resource, int | None] = {
        "messages": work.messages,
        "bytes": work.bytes,
        "connections": work.connections,
        "requests": work.requests,
    }
    return {
        Metric(entity, ALL_PHASES, resource): float(count)
        for resource, count in counts.items()
        if count is not None
    }


def time_user_loops(spec: ProfileSpec) -> dict[str, Value]:
    """Return the seconds per iteration of each local loop that the user's plan defines, as values
    of a cluster profile.

    No cluster profile knows these loops, and one loop's iteration may take ten times as long as
    another's, so they are timed here on one rank at the largest size. Raises the errors of
    `time_one_rank`.
    """
    resolved = resolve(spec.real_run_spec(max(spec.n)))
    extent = resolved.extent
    # By phase, the name of the loop and the count of its iterations in one rank.
    loops = {
        loop.phase: (loop.work.name, loop.work.iterations(extent) * loop.work.calls(extent))
        for loop in resolved.local_work
        if loop.work.name not in KNOWN_LOOPS
    }
    if not any(iterations for _, iterations in loops.values()):
        return {}
    phase_s = time_one_rank(resolved.spec)
    iteration_s = {name: phase_s[phase] / count for phase, (name, count) in loops.items() if count}
    source = "No cluster file has this loop, so an iteration was timed on this machine."
    return {
        LOOPS_PREFIX + name: Value(seconds, low=seconds, high=seconds, source=source, why=source)
        for name, seconds in iteration_s.items()
    }
